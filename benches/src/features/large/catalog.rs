//! Builds the catalog of a server whose replicas are full of zeroes, and have long received random writes.

use std::{fs, path::Path, sync::Arc, thread};

use anyhow::{Context as _, ensure};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use tidewater_chunkserver::store::{
    catalog::{
        Batch, Catalog, Indexed, RocksCatalog, SimCatalog,
        rows::{self, ChunkRow, FORMAT_VERSION, Marker, Owner, Place},
    },
    disk::SimClock,
};
use tidewater_launcher::is_interrupted;
use tidewater_proto::{
    checksum::zero_block_sum,
    geometry::{CHUNK_BYTES, SEGMENT_BYTES},
    ids::{ReplicaId, Sequence},
};

const CHUNKS_PER_SEGMENT: u32 = (SEGMENT_BYTES / CHUNK_BYTES) as u32;
/// A table then has about RocksDB's default size of 64 MiB.
const SEGMENTS_PER_TABLE: usize = 30;
/// Every Nth chunk has rows in the last level, and in the two above it. With empty upper levels, a short run would
/// cause no compaction into the last.
const LEVEL_STRIDES: [usize; 3] = [1, 10, 100];
/// The chunkserver's limit. Random writes leave every length of patch equally often.
const PATCH_BLOCKS_MAX: usize = 24;

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Replaces the chunk rows of the catalog at `path`. The nth replica gets the nth GiB of the first device.
pub(super) fn fill(path: &Path) -> anyhow::Result<()> {
    let mut kept = scan(&RocksCatalog::open(path)?, &[])?;
    kept.retain(|(key, _)| {
        !key.starts_with(rows::CHUNK_PREFIX) && !key.starts_with(rows::INDEX_PREFIX)
    });
    // An old table with a wide key range would keep the new ones out of the last level.
    fs::remove_dir_all(path)?;
    let catalog = RocksCatalog::open(path)?;
    catalog.ingest(&kept)?;
    let marker = Marker::decode(&catalog.get(rows::MARKER_KEY)?.context("no marker")?)?;
    let marker = Marker { version: FORMAT_VERSION, ..marker }.encode();
    catalog.write(vec![(rows::MARKER_KEY.to_vec(), Some(marker.clone()))])?;
    let device =
        scan(&catalog, rows::DEVICE_PREFIX)?.pop().context("the catalog lists no device")?;
    let builder = Builder { catalog: &catalog, marker, device: rows::parse_device_key(&device.0)? };
    let replicas = scan(&catalog, rows::REPLICA_PREFIX)?.into_iter().zip(0..);
    let replicas = replicas.map(|((key, _), n)| Ok((rows::parse_replica_key(&key)?, n)));
    let replicas: Vec<(ReplicaId, u32)> = replicas.collect::<anyhow::Result<_>>()?;
    let threads = thread::available_parallelism()?.get();
    for stride in LEVEL_STRIDES {
        let tables: Vec<_> = replicas.chunks(SEGMENTS_PER_TABLE * stride).collect();
        let build = |tables: &[&[(ReplicaId, u32)]]| {
            tables.iter().try_for_each(|replicas| builder.add_tables(replicas, stride))
        };
        thread::scope(|scope| {
            let shares = tables.chunks(tables.len().div_ceil(threads).max(1));
            let running: Vec<_> = shares.map(|share| scope.spawn(|| build(share))).collect();
            running.into_iter().try_for_each(|thread| thread.join().expect("no builder panics"))
        })?;
    }
    Ok(())
}

fn scan(catalog: &dyn Catalog, prefix: &[u8]) -> anyhow::Result<Rows> {
    let mut found = Rows::new();
    catalog.scan(prefix, &mut |key, row| {
        found.push((key.to_vec(), row.to_vec()));
        Ok(())
    })?;
    Ok(found)
}

struct Builder<'a> {
    catalog: &'a RocksCatalog,
    marker: Vec<u8>,
    device: u16,
}

impl Builder<'_> {
    /// Adds a table of bases and one of heads, for every `stride`th chunk of the replicas.
    fn add_tables(&self, replicas: &[(ReplicaId, u32)], stride: usize) -> anyhow::Result<()> {
        ensure!(!is_interrupted(), "interrupted");
        let mut tables = [Rows::new(), Rows::new()];
        for &(replica, position) in replicas {
            // The server's own code encodes the rows.
            let memory = Indexed(Arc::new(SimCatalog::new(&SimClock::new(1))));
            memory.write(vec![(rows::MARKER_KEY.to_vec(), Some(self.marker.clone()))])?;
            for batch in self.history(replica, position, stride) {
                memory.write(batch)?;
            }
            for (key, row) in scan(&*memory.0, &[])? {
                if key != rows::MARKER_KEY {
                    tables[usize::from(key.starts_with(rows::INDEX_PREFIX))].push((key, row));
                }
            }
        }
        Ok(tables.iter().try_for_each(|table| self.catalog.ingest(table))?)
    }

    /// The rows of a replica before and after small writes have replaced its last blocks that were not zeroes.
    fn history(&self, replica: ReplicaId, position: u32, stride: usize) -> [Batch; 2] {
        let mut random = SmallRng::seed_from_u64(replica.0);
        let mut row = ChunkRow { references: 1, ..ChunkRow::hole(Sequence(0)) };
        row.sums.fill(Some(zero_block_sum()));
        let [mut before, mut after] = [Batch::new(), Batch::new()];
        for chunk in (0..CHUNKS_PER_SEGMENT).step_by(stride) {
            let key = rows::chunk_key(replica, chunk, Owner::Volume);
            let slot = position * CHUNKS_PER_SEGMENT + chunk;
            let patched = random.random_range(0..=PATCH_BLOCKS_MAX);
            row.place = Some(Place { device: self.device, slot });
            row.changed = Sequence(1);
            row.sums[..patched].fill(Some(0));
            before.push((key.clone(), Some(row.encode())));
            row.changed = Sequence(2);
            row.sums[..patched].fill(Some(zero_block_sum()));
            after.extend((patched > 0).then(|| (key, Some(row.encode()))));
        }
        [before, after]
    }
}
