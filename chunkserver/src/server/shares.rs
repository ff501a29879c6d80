//! Passes the volumes' weights and SLOs from heartbeat replies to the shards.

use std::sync::Arc;

use tidewater_proto::rpc::VolumeShares;

use crate::shard::{Commands, ShardCommand};

/// A version that no list has.
const MIXED: u64 = u64::MAX;

/// Sends a list to every shard, and returns the version to report in the next heartbeat.
///
/// Heartbeats must not block on a shard. If a channel is full, the returned version makes meta repeat the list.
pub(super) fn relay(mut shares: VolumeShares, shards: &[Commands]) -> u64 {
    shares.volumes.sort_unstable_by_key(|share| share.volume);
    let shares = Arc::new(shares);
    let send = |shard: &Commands| shard.try_send(ShardCommand::Shares(Arc::clone(&shares)));
    shards.iter().try_for_each(send).map_or(MIXED, |()| shares.version)
}
