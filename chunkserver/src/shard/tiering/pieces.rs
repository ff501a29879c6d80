//! Keeps the store's pieces (parts of slow chunks, cached on the fastest tier) in step with the policy, and loads
//! pieces in the idle time of slow devices.

use std::time::Duration;

use super::{Context, segment_id, space};
use crate::{
    store::{PieceEvent, piece_slots_for},
    tiering::{Access, ShardTiering, Source},
};

/// Enables pieces while the server has a slow device that is neither drained nor failed. They may fill the fastest
/// tier, as far as the shard's memory allows.
pub(super) fn enable(policy: &mut ShardTiering, cx: &Context<'_>) {
    let store = &cx.contents.store;
    let devices = store.devices();
    if !devices
        .iter()
        .any(|device| store.is_slow(device) && !device.is_draining() && !device.has_failed())
    {
        policy.pieces = None;
        return;
    }
    if policy.pieces.is_some() {
        return;
    }
    let fastest = devices.iter().filter(|device| device.tier() == devices[0].tier());
    let slots: u64 = fastest.map(|device| u64::from(device.room().1)).sum();
    policy.set_timing(space::timing(devices));
    policy.enable_pieces(slots.min(piece_slots_for(store.config.cache_bytes)));
}

/// Records a request, and lets its read fill the pieces that the policy chooses.
pub(super) fn access(
    policy: &mut ShardTiering,
    cx: &mut Context<'_>,
    now: Duration,
    access: &Access,
) {
    let mut fills = Vec::new();
    policy.access_routed(now, access, cx, |_, source| {
        if let Source::Fill(run) = source {
            fills.push(run);
        }
    });
    for run in &fills {
        cx.reads.pieces.want(run);
    }
    reconcile(policy, cx);
}

/// Reports loaded and lost pieces to the policy, and removes the pieces that the policy has dropped. Must be called
/// after each fill or load, because the policy may already have evicted some of the new pieces.
pub(super) fn reconcile(policy: &mut ShardTiering, cx: &mut Context<'_>) {
    let events = cx.reads.pieces.take_events();
    let Some(pieces) = &mut policy.pieces else { return };
    for event in events {
        match event {
            PieceEvent::Ready(id) => pieces.loaded(id),
            PieceEvent::Lost(id) => pieces.lost(id),
        }
    }
    for id in pieces.take_dropped() {
        cx.reads.pieces.remove(id);
    }
}

/// Frees the slots that pieces occupy beyond the policy's limit.
pub(super) fn shrink(policy: &mut ShardTiering, cx: &mut Context<'_>) {
    reconcile(policy, cx);
    cx.reads.pieces.limit(policy.pieces.as_ref().map_or(0, |pieces| pieces.room()));
    reconcile(policy, cx);
}

/// Starts loading the next pieces if their device is idle, so that a client's cache miss waits for one load at most.
pub(super) fn start_load(policy: &mut ShardTiering, cx: &mut Context<'_>) {
    let Some(chunk) = policy.pieces.as_ref().and_then(|pieces| pieces.next_loaded_chunk()) else {
        return;
    };
    let contents = cx.contents;
    let replica_of = |segment| cx.replicas.by_segment.get(&segment_id(segment)).copied();
    let device_of = |replica, chunk: u16| contents.device_for(replica, chunk.into());
    let time = cx.local.now();
    if let Some(device) = replica_of(chunk.segment).map(|replica| device_of(replica, chunk.chunk)) {
        let is_idle = device.is_idle() && !cx.reads.pieces.is_filling();
        if !is_idle || !cx.pace.allowance.may_use_idle_time(&device.budget(), time) {
            return;
        }
    }
    let Some(run) = policy.next_load(cx.uptime()) else { return };
    let chunk = run.first().chunk();
    cx.reads.pieces.want(&run);
    reconcile(policy, cx);
    if let Some(replica) = cx.replicas.by_segment.get(&segment_id(chunk.segment)).copied() {
        let bytes = run.extent().1;
        let device = device_of(replica, chunk.chunk);
        cx.pace.allowance.charge_idle_move(&mut device.budget(), time, bytes);
        cx.reads.load_pieces(contents, replica, chunk.chunk.into());
    }
}
