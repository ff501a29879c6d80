#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Verification orders and results, which travel in heartbeats.
//!
//! The leader repeats an order until its result is committed, and the primary repeats a result while the order
//! stands. Neither side persists anything, and lost messages need no special handling.

use tidewater_proto::{
    ids::{Epoch, ReplicaId, SegmentId, ServerId, VolumeId},
    rpc,
};

use crate::state::{
    ClusterState,
    command::Command,
    migration::{Certificate, Op, Phase, Traffic},
};

/// Orders per heartbeat reply.
const ORDERS_MAX: usize = 32;
/// Longest digest or mismatch description that is committed, in characters.
const TEXT_MAX: usize = 256;

/// The comparisons that `server` should be running as primary.
pub(crate) fn orders(state: &ClusterState, server: ServerId) -> Vec<rpc::VerifyOrder> {
    let verifying = state.migrations.running.iter().filter(|(_, row)| {
        (Phase::Verifying..=Phase::Retiring).contains(&row.phase) && !row.paused
    });
    let segments = verifying.flat_map(|(&volume, _)| {
        let key = |index| (server, SegmentId { volume, index });
        state.index.copies.range(key(0)..=key(u32::MAX))
    });
    segments.filter_map(|&(_, segment)| order(state, server, segment)).take(ORDERS_MAX).collect()
}

fn order(state: &ClusterState, server: ServerId, segment: SegmentId) -> Option<rpc::VerifyOrder> {
    let intent = state.migrations.intent(segment)?;
    let record = state.segment(segment)?;
    let primary = record.primary_member();
    let can_verify = primary.server == server && intent.trusts(&primary) && record.is_served();
    let is_due =
        intent.is_copied(record) && !intent.is_verified(record) && intent.mismatched.is_empty();
    let unverified = record.members.iter().filter(|member| !intent.trusts(member));
    (can_verify && is_due).then(|| rpc::VerifyOrder {
        volume: segment.volume.0,
        index: segment.index,
        epoch: record.epoch.0,
        replicas: unverified.map(|member| member.replica.0).collect(),
    })
}

/// The command that commits `result`, or `None` if the result is stale or already committed.
pub(crate) fn certify(
    state: &ClusterState,
    server: ServerId,
    result: &rpc::VerifyResult,
) -> Option<Command> {
    let segment = SegmentId { volume: VolumeId(result.volume), index: result.index };
    let order = order(state, server, segment).filter(|order| order.epoch == result.epoch)?;
    let ordered = |reported: &[u64]| -> Vec<_> {
        order.replicas.iter().filter(|id| reported.contains(id)).copied().map(ReplicaId).collect()
    };
    let traffic = result.traffic.unwrap_or_default();
    let certificate = Certificate {
        segment,
        epoch: Epoch(result.epoch),
        primary: server,
        matched: ordered(&result.matched),
        mismatched: ordered(&result.mismatched),
        digest: result.digest.chars().take(TEXT_MAX).collect(),
        bytes: result.bytes,
        traffic: Traffic {
            sent: traffic.sent_bytes,
            zero: traffic.zero_bytes,
            deduplicated: traffic.deduplicated_bytes,
            compressed: traffic.compressed_bytes,
        },
        detail: result.detail.chars().take(TEXT_MAX).collect(),
    };
    let is_news = !certificate.matched.is_empty() || !certificate.mismatched.is_empty();
    is_news.then_some(Command::Migration(Op::Certify(certificate)))
}
