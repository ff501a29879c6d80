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
    table::Single,
};

const REASON: &str = "planner decision";

/// The change that hands a segment from one server to another, if the segment is healthy and still led by `from`.
fn change(
    state: &ClusterState,
    segment: SegmentId,
    [from, to]: [&[ServerId]; 2],
    actor: &str,
) -> Option<ChangeSet> {
    let record = state.segment(segment)?;
    let &from = from.first()?;
    let &to = to.first()?;
    let is_possible = is_settled(record)
        && from != to
        && record.primary_member().server == from
        && state.migrations.intent(segment).is_none()
        && state.servers.get(&to).is_some_and(|row| !row.gives_away());
    let successor = member_on(record, to).filter(|_| is_possible)?;
    Some(ChangeSet::of(record, SetChange::Handover { to: successor.replica }, actor, REASON))
}

fn forward(
    state: &ClusterState,
    volume: VolumeId,
    step: &SegmentMove,
    actor: &str,
) -> Option<ChangeSet> {
    change(state, SegmentId { volume, index: step.index }, [&step.source, &step.target], actor)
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
    recommendation.moves.retain(|planned| forward(state, volume, planned, ACTOR).is_some());
    if recommendation.moves.is_empty() {
        return Err(Rejected::conflict(format!(
            "cannot hand over primaries of volume {:?}: its segments have changed or are being repaired",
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
        if let Some(change) = forward(step.state, volume, planned, actor) {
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
    let back = |done: &SegmentMove| {
        let segment = SegmentId { volume, index: done.index };
        change(step.state, segment, [&done.target, &done.source], actor)
    };
    let changes: Vec<_> = row.recommendation.moves.iter().filter_map(back).collect();
    if changes.is_empty() {
        return Err(Rejected::conflict(format!(
            "cannot veto decision {}: its segments have moved again or are being repaired",
            row.id
        )));
    }
    changes.iter().try_for_each(|change| change_set(step, change).map(drop))
}
