//! Makes each replica primary in turn, so that the final reads cover all replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hasher as _},
    time::Duration,
};

use anyhow::Context as _;
use tidewater_client::{Volume, blocking::Disk, rpc};
use tidewater_launcher::Cluster;

use crate::{
    history::{ContentOf, Op},
    recorder::Recorder,
};

/// Bytes that are read at once; volumes and segments are multiples of it.
const PIECE_BYTES: u32 = 1 << 20;

/// Every placed segment.
pub(crate) fn segments(cluster: &Cluster) -> anyhow::Result<Vec<rpc::Segment>> {
    let list = cluster.control().list_volumes(rpc::ListVolumesRequest::default());
    let volumes = cluster.block_on(list)?.volumes;
    let segments = volumes.iter().map(|volume| cluster.segments(volume.id));
    Ok(segments.collect::<Result<Vec<_>, _>>()?.concat())
}

/// Records a hash of each segment's contents, as read from its current primary.
pub(crate) fn note_contents(
    cluster: &Cluster,
    volume: &Volume,
    recorder: &Recorder,
) -> anyhow::Result<()> {
    let disk = Disk::new(volume.clone())?;
    let end = disk.info().size_bytes;
    let segment_bytes = cluster.spec().segment_bytes;
    for segment in segments(cluster)? {
        let server = primary(&segment).context("the primary is not a member of its segment")?;
        let begin = u64::from(segment.index) * segment_bytes;
        let mut sum = DefaultHasher::new();
        for offset in (begin..end.min(begin + segment_bytes)).step_by(PIECE_BYTES as usize) {
            sum.write(&disk.read_at(offset, PIECE_BYTES)?);
        }
        let segment = format!("v{}.{}", segment.volume, segment.index);
        let content = ContentOf { segment, server, sum: sum.finish() };
        recorder.nemesis(Op::Content, content.to_string());
    }
    Ok(())
}

/// Which servers have led each segment, by volume and index.
#[derive(Debug, Default)]
pub(crate) struct PrimaryRotation(BTreeMap<(u64, u32), BTreeSet<u64>>);

impl PrimaryRotation {
    /// Moves each segment's primary to a member that has not had a turn, then waits for full redundancy.
    pub(crate) fn rotate(&mut self, cluster: &mut Cluster, limit: Duration) -> anyhow::Result<()> {
        let list = cluster.control().list_volumes(rpc::ListVolumesRequest::default());
        for volume in cluster.block_on(list)?.volumes {
            for segment in cluster.segments(volume.id)? {
                let led = self.0.entry((segment.volume, segment.index)).or_default();
                led.extend(primary(&segment));
            }
            cluster.await_condition("other members to lead", limit, |cluster| {
                let segments = cluster.segments(volume.id).map_err(|error| error.to_string())?;
                let wait = segments.iter().filter(|segment| !self.moved(cluster, segment)).count();
                if wait == 0 { Ok(()) } else { Err(format!("{wait} segments have not moved")) }
            })?;
            cluster.await_full_redundancy(volume.id, limit)?;
        }
        Ok(())
    }

    /// Whether the segment has an active new primary. Requests the move if it is still needed.
    fn moved(&self, cluster: &Cluster, segment: &rpc::Segment) -> bool {
        let volume = segment.volume;
        let index = segment.index;
        let Some(led) = self.0.get(&(volume, index)) else { return true };
        let new = |server: &u64| !led.contains(server);
        let next = segment.members.iter().map(|member| member.server).find(new);
        let Some(to_server) = next.filter(|_| !primary(segment).is_some_and(|p| new(&p))) else {
            return segment.active_epoch == Some(segment.epoch);
        };
        let actor = "final reads".to_owned();
        let request = rpc::MovePrimaryRequest { volume, index, to_server, actor };
        // The move is refused if the replica set has just changed. The caller retries.
        drop(cluster.block_on(cluster.control().move_primary(request)));
        false
    }
}

pub(crate) fn primary(segment: &rpc::Segment) -> Option<u64> {
    let leads = |member: &&rpc::Member| member.replica == segment.primary;
    segment.members.iter().find(leads).map(|member| member.server)
}
