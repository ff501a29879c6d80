//! Keeps chunks moving between each server's two devices, so that faults strike tier moves.

use std::sync::Arc;

use tidewater_chunkserver::{
    shard::{Shard, ShardCommand},
    tiering::Classes,
};
use tidewater_proto::{ids::ServerId, rpc, tiering::MOVE_BYTES_PER_SECOND};

use crate::queue::{Micros, SECOND};

const PHASE: Micros = 7 * SECOND;

/// Cycles through a pin to the slower tier, automatic promotion, a drain and a pin to the faster tier. The servers
/// are out of step.
pub(crate) fn orders(shard: &Shard, server: ServerId, now: Micros) -> ShardCommand {
    let (pin, draining) = match (now + server.0 * PHASE * 6 / 5) / PHASE % 4 {
        0 => (rpc::Tier::Ssd, None),
        1 => (rpc::Tier::Unspecified, None),
        2 => (rpc::Tier::Unspecified, Some("d1".to_owned())),
        _ => (rpc::Tier::Nvme, None),
    };
    let rule = |volume| rpc::TierRule { volume, pin: pin.into(), ..rpc::TierRule::default() };
    let orders = rpc::TierOrders {
        move_bytes_per_second: MOVE_BYTES_PER_SECOND,
        rules: shard.copies().map(|replica| rule(replica.segment().volume.0)).collect(),
        draining: draining.into_iter().collect(),
        ..rpc::TierOrders::default()
    };
    ShardCommand::TierOrders(Arc::new((orders, Classes::default())))
}
