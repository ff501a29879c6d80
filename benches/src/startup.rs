//! Start-up time of a chunkserver with a large catalog. The catalog is synthetic and the slot file is sparse.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use rustix::fs::{Advice, fadvise};
use tidewater_chunkserver::store::catalog::{
    Catalog, Indexed, RocksCatalog,
    rows::{self, ChunkRow, Owner, Place, ReplicaRow},
};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, is_interrupted};
use tidewater_proto::{
    geometry::{CHUNK_BYTES, SEGMENT_BYTES},
    ids::{ReplicaId, SegmentId, Sequence, VolumeId},
};

const SERVER: Daemon = Daemon::Chunkserver(0);
const CHUNKS_PER_SEGMENT: u32 = (SEGMENT_BYTES / CHUNK_BYTES) as u32;
const SEGMENTS_PER_BATCH: usize = 8;
const LIMIT: Duration = Duration::from_mins(1);

/// A measured start.
#[derive(Debug)]
pub struct Start {
    /// Size of the catalog's files.
    pub catalog_bytes: u64,
    /// Time from launching the process until meta reports it as alive.
    pub took: Duration,
}

/// Restarts a chunkserver that stores every chunk of `segments` segments, with `blocks` checksums per chunk. The
/// catalog is evicted from the page cache first.
pub fn measure(segments: u32, blocks: usize, parent: Option<PathBuf>) -> anyhow::Result<Start> {
    let stored_bytes = u64::from(segments) * SEGMENT_BYTES;
    let mut cluster = Cluster::start(ClusterSpec {
        metas: 1,
        chunkservers: 1,
        segment_bytes: SEGMENT_BYTES,
        devices: vec![DeviceSpec { capacity_bytes: 2 * stored_bytes, ..DeviceSpec::default() }],
        // Disable the scrub, because the synthetic checksums match no data.
        scrub_bytes_per_second: Some(0),
        parent,
        ..ClusterSpec::default()
    })?;
    cluster.stop(SERVER)?;
    let directory = cluster.directory().join(SERVER.to_string());
    fill(&directory.join("catalog"), segments, blocks)?;
    // The first chunk of the file is its header.
    File::options()
        .write(true)
        .open(directory.join("d0/slots"))?
        .set_len(CHUNK_BYTES + stored_bytes)?;
    let catalog_bytes = evict(&directory.join("catalog"))?;

    let began = Instant::now();
    cluster.restart(SERVER)?;
    let took = began.elapsed();
    cluster.await_condition("the server to report its chunks", LIMIT, |cluster| {
        let used = cluster.server(SERVER).map_err(|error| error.to_string())?.devices[0].used_bytes;
        if used >= stored_bytes { Ok(()) } else { Err(format!("{used} bytes are used")) }
    })?;
    Ok(Start { catalog_bytes, took })
}

fn fill(path: &Path, segments: u32, blocks: usize) -> anyhow::Result<()> {
    let catalog = Indexed(Arc::new(RocksCatalog::open(path)?));
    let mut device = None;
    catalog.scan(rows::DEVICE_PREFIX, &mut |key, _| {
        device = Some(rows::parse_device_key(key)?);
        Ok(())
    })?;
    let device = device.context("the catalog lists no device")?;
    let mut random = SmallRng::seed_from_u64(1);
    let mut row = ChunkRow { references: 1, ..ChunkRow::hole(Sequence(0)) };
    for indices in (0..segments).collect::<Vec<_>>().chunks(SEGMENTS_PER_BATCH) {
        ensure!(!is_interrupted(), "interrupted");
        let mut batch = Vec::new();
        for &index in indices {
            let replica = ReplicaId(u64::from(index) + 1);
            let state = ReplicaRow::empty(SegmentId { volume: VolumeId(1), index });
            batch.push((rows::replica_key(replica), Some(state.encode())));
            for chunk in 0..CHUNKS_PER_SEGMENT {
                row.place = Some(Place { device, slot: index * CHUNKS_PER_SEGMENT + chunk });
                row.sums[..blocks].fill_with(|| Some(random.random()));
                batch.push((rows::chunk_key(replica, chunk, Owner::Volume), Some(row.encode())));
            }
        }
        catalog.write(batch)?;
    }
    Ok(())
}

/// Drops the directory's files from the page cache, and returns their total size.
pub(crate) fn evict(directory: &Path) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let file = File::open(entry?.path())?;
        file.sync_all()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
        bytes += file.metadata()?.len();
    }
    Ok(bytes)
}
