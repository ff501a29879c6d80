//! The weights and SLOs that heartbeat replies carry to the chunkservers.

use std::{
    collections::BTreeSet,
    sync::Mutex,
    time::{Duration, Instant},
};

use prost::Message as _;
use tidewater_proto::{
    ids::VolumeId,
    rpc::{VolumeShare, VolumeShares},
};
use xxhash_rust::xxh3::xxh3_64;

use crate::{state::ClusterState, sync::lock};

/// The list is rebuilt, and so resent, at most this often, however fast volumes and attachments change.
const REBUILD_INTERVAL: Duration = Duration::from_millis(500);
/// Keeps a heartbeat reply below gRPC's 4 MiB.
const VOLUMES_MAX: usize = 65_536;

/// The latest list, shared by the heartbeats of all servers.
#[derive(Debug, Default)]
pub(crate) struct ShareCache(Mutex<Cached>);

#[derive(Debug, Default)]
struct Cached {
    shares: VolumeShares,
    state_hash: u64,
    built_at: Option<Instant>,
}

impl ShareCache {
    /// Returns the list, unless the server has this version of it.
    pub(super) fn newer_than(&self, state: &ClusterState, version: u64) -> Option<VolumeShares> {
        let mut cached = lock(&self.0);
        let is_outdated =
            |at: Instant| cached.state_hash != state.hash() && at.elapsed() >= REBUILD_INTERVAL;
        if cached.built_at.is_none_or(is_outdated) {
            let shares = list(state);
            let built_at = Some(Instant::now());
            *cached = Cached { shares, state_hash: state.hash(), built_at };
        }
        (cached.shares.version != version).then(|| cached.shares.clone())
    }
}

/// Lists the volumes that have a weight or an SLO.
fn list(state: &ClusterState) -> VolumeShares {
    let mut volumes: BTreeSet<VolumeId> = state.weights().map(|(volume, _)| volume).collect();
    volumes.extend(state.policies.slo.volumes.iter().map(|(&volume, _)| volume));
    let attachments = state.attachments.values();
    let inheriting = attachments
        .filter(|a| a.holder.programs().any(|name| state.policies.slo.programs.contains(name)));
    volumes.extend(inheriting.map(|attachment| attachment.volume));

    let shards: usize = state.servers.iter().map(|(_, server)| server.address.shards.len()).sum();
    let segment_bytes = state.cluster().map_or(u64::MAX, |cluster| cluster.segment_bytes);
    let share = |volume: VolumeId| {
        let segments = state.volumes.get(&volume)?.size_bytes.div_ceil(segment_bytes);
        // A shard sees only its own requests, so it gets an equal part of a throughput target.
        let part = |floor: u64| floor.div_ceil(segments.min(shards as u64).max(1));
        let slo = state.slo_of(volume).unwrap_or_default();
        Some(VolumeShare {
            volume: volume.0,
            weight: state.weight_of(volume),
            p99_us: slo.p99_us,
            iops: slo.iops.map(part),
            bytes_per_second: slo.bytes_per_second.map(part),
        })
    };
    let volumes = volumes.into_iter().filter_map(share).take(VOLUMES_MAX).collect();
    let mut shares = VolumeShares { version: 0, volumes };
    if !shares.volumes.is_empty() {
        shares.version = xxh3_64(&shares.encode_to_vec());
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::{
            command::Command,
            limits::{self, Setting},
            slo::{self, Slo, Subject},
        },
        testing::{World, volume},
    };

    fn set_weight(world: &mut World, weight: Option<u64>) {
        let changes = vec![(Setting::Weight, weight)];
        let set = limits::Op::Set { volume: "a".into(), changes };
        world.run(Command::Limits(set)).expect("valid");
    }

    fn world() -> World {
        let mut world = World::new(4);
        for name in ["a", "b", "c"] {
            world.run(Command::CreateVolume(volume(name, 1))).expect("created");
        }
        world
    }

    #[test]
    fn only_weights_and_slos_are_listed_and_throughput_is_split_among_shards() {
        let mut world = world();
        assert_eq!(list(&world.state), VolumeShares::default());
        set_weight(&mut world, Some(300));
        let slo = Slo { p99_us: Some(5_000), iops: Some(1_000), bytes_per_second: None };
        let set = slo::Op::Set { subject: Subject::Volume("c".into()), slo, actor: "t".into() };
        world.run(Command::Slo(set)).expect("valid");
        let weighted = VolumeShare { volume: 1, weight: 300, ..VolumeShare::default() };
        let p99_us = Some(5_000);
        let iops = Some(250);
        let with_slo = VolumeShare { volume: 3, weight: 100, p99_us, iops, bytes_per_second: None };
        assert_eq!(list(&world.state).volumes, [weighted, with_slo]);
    }

    #[test]
    fn a_list_is_sent_only_to_servers_with_another_version() {
        let mut world = world();
        let newer = |world: &World, known| ShareCache::default().newer_than(&world.state, known);
        assert_eq!(newer(&world, 0), None);
        set_weight(&mut world, Some(300));
        let version = newer(&world, 0).expect("changed").version;
        assert_eq!(newer(&world, version), None);
        set_weight(&mut world, None);
        assert_eq!(newer(&world, version), Some(VolumeShares::default()));
    }
}
