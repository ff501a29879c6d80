#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies erasure-coding commands: volume policies and orders here, and the life of a base in [`bases`].

pub(crate) mod bases;
pub(super) mod cancel;
pub(super) mod restore;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    erasure::{BaseState, Coding, CodingPolicy, Order, Scheme},
    geometry::CHUNK_BYTES,
    ids::{SegmentId, ServerId, VolumeId},
    record::SegmentRecord,
    units::counted,
};

use super::{Step, events::Note, volumes::named};
use crate::state::{
    ClusterState,
    domains::check_scheme,
    erasure::Op,
    migration::{Intent, Reason, Start},
    outcome::{Applied, Outcome, Rejected},
    rows::{EventKind, VolumeRow},
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::SetPolicy { volume, policy } => set_policy(step, &named(step.state, volume)?, *policy),
        Op::Encode { volume } => encode(step, &named(step.state, volume)?),
        Op::Thaw { volume } => {
            let volume = named(step.state, volume)?;
            update(step, volume.id, thaw);
            event(step, &volume, "thaw".to_owned());
            Ok(Applied::Done)
        }
        Op::Segment { segment, change } => bases::apply(step, *segment, change),
    }
}

fn event(step: &mut Step<'_>, volume: &VolumeRow, detail: String) {
    let note = Note::by("operator", volume.name.clone(), detail);
    step.event(EventKind::CodingChanged, note);
}

/// Drains every base, and forbids new ones until the last has been retired.
fn thaw(coding: &mut Coding) {
    coding.order = Some(Order::Thaw);
    for base in &mut coding.bases {
        base.state = BaseState::Draining;
    }
}

/// Stores a changed record, without its order to thaw if that is finished.
fn commit(step: &mut Step<'_>, mut record: SegmentRecord) {
    let is_held = step.state.erasure.holds.contains(&record.segment);
    if record.coding.order == Some(Order::Thaw) && record.coding.bases.is_empty() && !is_held {
        record.coding.order = None;
    }
    if step.state.segment(record.segment).is_none_or(|before| **before != record) {
        step.put_segment(record);
    }
}

/// Changes the coding of every segment of a volume.
fn update(step: &mut Step<'_>, volume: VolumeId, change: impl Fn(&mut Coding)) {
    for mut record in step.records_of(volume) {
        change(&mut record.coding);
        commit(step, record);
    }
}

fn release_holds(step: &mut Step<'_>, volume: VolumeId) {
    let held: Vec<_> = step.state.erasure.holds_of(volume).collect();
    for (segment, _) in held {
        step.state.erasure.holds.remove(&segment);
    }
}

fn set_policy(step: &mut Step<'_>, volume: &VolumeRow, policy: Option<CodingPolicy>) -> Outcome {
    let id = volume.id;
    let Some(policy) = policy else {
        step.state.erasure.policies.remove(&id);
        release_holds(step, id);
        update(step, id, |coding| {
            coding.policy = None;
            thaw(coding);
        });
        event(step, volume, "off".to_owned());
        return Ok(Applied::Done);
    };
    step.state.check_restored(id, "erasure-coded")?;
    check_scheme(step.state, policy.scheme, volume.replicas)?;
    if step.state.erasure.policies.get(&id) == Some(&policy) {
        return Ok(Applied::Unchanged);
    }
    step.state.erasure.policies.insert(id, policy);
    update(step, id, |coding| coding.policy = Some(policy));
    let when = policy.cold_after_ms.map(|ms| format!("after {ms} ms without a write"));
    event(step, volume, format!("{} {}", policy.scheme, when.as_deref().unwrap_or("on request")));
    Ok(Applied::Done)
}

/// 4+2, with more parity if the volume's replicas tolerate more than two losses.
pub(crate) fn default_scheme(replicas: u8) -> Scheme {
    Scheme { data: 4, parity: replicas.saturating_sub(1).max(2) }
}

fn encode(step: &mut Step<'_>, volume: &VolumeRow) -> Outcome {
    let default = CodingPolicy { scheme: default_scheme(volume.replicas), cold_after_ms: None };
    let policy = step.state.erasure.policies.get(&volume.id).copied().unwrap_or(default);
    set_policy(step, volume, Some(policy))?;
    release_holds(step, volume.id);
    let id = step.revision.0;
    update(step, volume.id, |coding| coding.order = Some(Order::Encode { id }));
    event(step, volume, format!("encode as {}", policy.scheme));
    Ok(Applied::Done)
}

/// Fails if the volume's coded data would tolerate fewer losses than this many replicas.
pub(super) fn check_replicas(
    state: &ClusterState,
    id: VolumeId,
    replicas: u8,
) -> Result<(), Rejected> {
    let bases = state.segments_of(id, 0).flat_map(|record| &record.coding.bases);
    let kept = bases.filter(|base| base.state != BaseState::Draining).map(|base| base.scheme);
    let mut schemes = state.erasure.policies.get(&id).map(|p| p.scheme).into_iter().chain(kept);
    schemes.find(|scheme| scheme.parity < replicas - 1).map_or(Ok(()), |scheme| {
        Err(Rejected::conflict(format!(
            "the volume is erasure-coded as {scheme}, which survives fewer losses than {replicas} replicas; \
             turn coding off with `volume set --erasure off` first"
        )))
    })
}

/// Fails if `server` has a fragment that is not retired.
pub(super) fn check_no_fragments(state: &ClusterState, server: ServerId) -> Result<(), Rejected> {
    match state.index.erasure.count(server).all {
        0 => Ok(()),
        count => Err(Rejected::conflict(format!(
            "{server} still holds {}; drain it, or thaw their volumes",
            counted(count, "erasure-coded fragment")
        ))),
    }
}

pub(super) fn forget_volume(step: &mut Step<'_>, volume: VolumeId) {
    step.state.erasure.policies.remove(&volume);
    release_holds(step, volume);
}

/// Thaws the segments that are migrating for speed, because fragments do not move with the replicas. A segment stays
/// coded if its thawed chunks would fill a source or a destination.
pub(super) fn migration_started(
    step: &mut Step<'_>,
    start: &Start,
    intents: &[(SegmentId, Intent)],
) {
    let mut room: BTreeMap<_, _> = start.free_bytes.iter().copied().collect();
    for (segment, intent) in intents {
        let Some(record) = step.state.segment(*segment) else { continue };
        let chunks = record.coding.bases.iter().map(|base| base.chunks.len()).max();
        let bytes = u64::from(chunks.unwrap_or_default()) * CHUNK_BYTES;
        let servers: BTreeSet<_> = intent.source.iter().chain(&intent.target).collect();
        let fits =
            servers.iter().all(|&server| room.get(server).is_some_and(|&free| free >= bytes));
        if fits && is_for_speed(step.state, start.spec.reason, intent) {
            for &server in servers {
                room.entry(server).and_modify(|free| *free -= bytes);
            }
            let mut record = record.as_ref().clone();
            thaw(&mut record.coding);
            commit(step, record);
        }
    }
}

fn is_for_speed(state: &ClusterState, reason: Reason, intent: &Intent) -> bool {
    let primary_tier = |servers: &[ServerId]| state.servers.get(servers.first()?)?.tier();
    match reason {
        Reason::Predicted | Reason::Reactive => true,
        Reason::Manual => {
            let tiers = primary_tier(&intent.target).zip(primary_tier(&intent.source));
            tiers.is_some_and(|(to, from)| to < from)
        }
        Reason::MakeRoom | Reason::Rebalance | Reason::Proximity => false,
    }
}
