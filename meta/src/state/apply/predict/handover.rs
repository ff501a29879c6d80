//! Applies decisions that only hand over primaries. They copy nothing, so they need no migration.

use tidewater_proto::{
    ids::{SegmentId, ServerId, VolumeId},
    record::SetChange,
};

use super::{ACTOR, enter, find, record, tally, wrong_status};
use crate::state::{
    ClusterState,
    apply::{Step, segments::change_set},
    command::ChangeSet,
    index::is_settled,
    migration::member_on,
    outcome::{Applied, Outcome, Rejected},
    predict::{Day, DecisionRow, Recommendation, SegmentMove, Status},
    rows::ServerRow,
    table::Single,
};

const REASON: &str = "planner decision";
const MOVED: &str = "its segments have moved since";

/// The change that hands a segment from one server to another, or the reason why it is impossible.
fn change(
    state: &ClusterState,
    segment: SegmentId,
    [from, to]: [&[ServerId]; 2],
    actor: &str,
) -> Result<ChangeSet, &'static str> {
    let record = state.segment(segment).ok_or(MOVED)?;
    let (&from, &to) = from.first().zip(to.first()).ok_or(MOVED)?;
    let is_in_place = from != to && record.primary_member().server == from;
    let successor = member_on(record, to).filter(|_| is_in_place).ok_or(MOVED)?;
    if state.migrations.intent(segment).is_some() {
        Err("its segments are migrating")
    } else if !record.is_active() {
        Err("its segments are not serving I/O yet; retry in a moment")
    } else if !is_settled(record) {
        Err("its segments are being repaired")
    } else if state.servers.get(&to).is_none_or(ServerRow::gives_away) {
        Err("the receiving server is being drained, or is much slower than its peers")
    } else {
        Ok(ChangeSet::of(record, SetChange::Handover { to: successor.replica }, actor, REASON))
    }
}

fn forward(
    state: &ClusterState,
    volume: VolumeId,
    step: &SegmentMove,
    actor: &str,
) -> Result<ChangeSet, &'static str> {
    change(state, SegmentId { volume, index: step.index }, [&step.source, &step.target], actor)
}

pub(super) fn backward(
    state: &ClusterState,
    volume: VolumeId,
    step: &SegmentMove,
    actor: &str,
) -> Result<ChangeSet, &'static str> {
    change(state, SegmentId { volume, index: step.index }, [&step.target, &step.source], actor)
}

/// Drops the moves that are no longer possible, and checks the rest against the rate limit.
fn admit(step: &Step<'_>, recommendation: &mut Recommendation) -> Result<(), Rejected> {
    let state = &*step.state;
    let volume = recommendation.volume;
    let row = state.volumes.get(&volume).ok_or(Rejected::UnknownVolumeId { id: volume })?;
    let is_ordered = recommendation.moves.is_sorted_by(|a, b| a.index < b.index);
    if !recommendation.is_handover() || !is_ordered {
        return Err(Rejected::invalid("a handover lists each segment once and keeps its members"));
    }
    recommendation.bytes = 0;
    let mut obstacle = MOVED;
    recommendation.moves.retain(|planned| {
        forward(state, volume, planned, ACTOR).inspect_err(|&cause| obstacle = cause).is_ok()
    });
    if recommendation.moves.is_empty() {
        return Err(Rejected::conflict(format!(
            "cannot hand over primaries of volume {:?}: {obstacle}",
            row.name
        )));
    }
    if recommendation.moves.len() as u64 > state.handovers_left(step.now_ms) {
        return Err(Rejected::conflict("too many primaries were handed over; retry in a minute"));
    }
    Ok(())
}

/// Carries out an admitted decision and charges it to the rate limit.
fn launch(step: &mut Step<'_>, row: DecisionRow, actor: &str) -> Outcome {
    let Recommendation { volume, ref moves, .. } = row.recommendation;
    for planned in moves {
        if let Ok(change) = forward(step.state, volume, planned, actor) {
            change_set(step, &change)?;
        }
    }
    let handovers = moves.len() as u64;
    let used = step.state.handover_use(handovers, step.now_ms);
    step.state.predict.handovers.insert(Single, used);
    tally(step, Day { handovers, ..Day::default() });
    enter(step, row, Status::Started, actor);
    Ok(Applied::Done)
}

pub(super) fn decide(step: &mut Step<'_>, recommendation: &Recommendation) -> Outcome {
    let (mut recommendation, volume) = (recommendation.clone(), recommendation.volume);
    admit(step, &mut recommendation)?;
    let state = &*step.state;
    let now_ms = step.now_ms;
    if state.is_vetoed(volume, now_ms) || state.has_shadowed_handover(volume, now_ms) {
        return Err(Rejected::conflict("the volume is in cooldown"));
    }
    record(step, recommendation, |step, row| launch(step, row, ACTOR))
}

pub(super) fn approve(step: &mut Step<'_>, id: u64, actor: &str) -> Outcome {
    let mut row = find(step.state, id)?.clone();
    match row.status {
        Status::Started => return Ok(Applied::Unchanged),
        Status::Pending => {}
        _ => return Err(wrong_status(&row, "approve")),
    }
    admit(step, &mut row.recommendation)?;
    launch(step, row, actor)
}

/// Hands back the primaries of a started decision that are still where it put them.
pub(super) fn undo(step: &mut Step<'_>, row: &DecisionRow, actor: &str) -> Result<(), Rejected> {
    let volume = row.recommendation.volume;
    let mut obstacle = MOVED;
    let back = |done: &SegmentMove| {
        backward(step.state, volume, done, actor).inspect_err(|&cause| obstacle = cause).ok()
    };
    let changes: Vec<_> = row.recommendation.moves.iter().filter_map(back).collect();
    if changes.is_empty() {
        return Err(Rejected::conflict(format!("cannot veto decision {}: {obstacle}", row.id)));
    }
    changes.iter().try_for_each(|change| change_set(step, change).map(drop))
}
