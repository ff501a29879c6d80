#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies the planner's commands. The checks here enforce INV-PLAN whatever the leader proposes.

mod handover;
#[cfg(test)]
mod tests;

use tidewater_proto::{feature_level::RELEASE_0_5, ids::VolumeId, reason::Reason};

use super::{Step, events::Note, migration, old_logs};
use crate::state::{
    ClusterState,
    decision::{Act, Course, Expiry},
    migration::{self as migrations, Phase, Reason::Proximity, Spec, Start},
    outcome::{Applied, Outcome, Rejected},
    predict::{
        Choices, DAY_MS, DAYS_MAX, Day, DecisionRow, INTERVALS_MS, Mode, Op, Recommendation,
        Standing, Status, Totals,
    },
    rows::EventKind,
    slo,
    table::Single,
};

/// The actor in events of changes that the planner makes by itself.
pub(crate) const ACTOR: &str = "planner";
pub(crate) const PENDING_MAX: usize = 64;
const DECISIONS_MAX: usize = 1_000;
/// Longer planner intervals are averages of telemetry intervals of up to this length.
const TELEMETRY_INTERVAL_MAX_MS: u64 = 10_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Set { choices, actor } => set(step, *choices, actor),
        Op::Retrain { actor } => {
            update_totals(step, |totals| totals.retrains += 1);
            planner_event(step, actor, "retraining requested".to_owned());
            Ok(Applied::Done)
        }
        Op::SetFollowing { volume, follows, actor } => set_following(step, volume, *follows, actor),
        Op::Decide { recommendation, start } => decide(step, recommendation, start),
        Op::Approve { id, start } => approve(step, *id, start),
        Op::HandOver { recommendation } => handover::decide(step, recommendation),
        Op::ApproveHandover { id, actor } => handover::approve(step, *id, actor),
        Op::Tally(day) => {
            tally(step, *day);
            Ok(Applied::Done)
        }
        Op::Veto { id, actor } => veto(step, *id, actor),
        Op::Settle { id, outcome, paid } => settle(step, *id, outcome, *paid),
    }
}

/// Drops the rows that refer to a purged volume. Its decisions stay in the history.
pub(super) fn forget_volume(step: &mut Step<'_>, volume: VolumeId) {
    step.state.predict.standings.remove(&volume);
    expire_pending(step, Expiry::Deleted, |row| row.recommendation.volume == volume);
}

pub(crate) fn find(state: &ClusterState, id: u64) -> Result<&DecisionRow, Rejected> {
    let row = state.predict.decisions.get(&id);
    row.ok_or_else(|| {
        Rejected::not_found(format!("decision {id} does not exist"))
            .because(Reason::UnknownDecision)
    })
}

pub(crate) fn wrong_status(row: &DecisionRow, action: &str) -> Rejected {
    let id = row.id;
    let status = row.status.name();
    Rejected::conflict(format!("cannot {action} decision {id}: its state is {status}"))
}

fn update_totals(step: &mut Step<'_>, change: impl FnOnce(&mut Totals)) {
    let mut totals = step.state.predict_totals();
    change(&mut totals);
    step.state.predict.totals.insert(Single, totals);
}

/// Adds to the present day's record, and drops the records that are too old.
fn tally(step: &mut Step<'_>, added: Day) {
    if !old_logs::tallies_days(step.state) {
        return;
    }
    let days = &mut step.state.predict.days;
    let today = step.now_ms / DAY_MS;
    days.insert(today, days.get(&today).copied().unwrap_or_default().plus(added));
    // Counting rows instead of comparing dates keeps a wrong clock from erasing the report.
    if days.len() as u64 > DAYS_MAX {
        let farthest = days.keys().copied().max_by_key(|day| day.abs_diff(today));
        farthest.and_then(|day| days.remove(&day));
    }
}

pub(super) fn update_standing(
    step: &mut Step<'_>,
    volume: VolumeId,
    change: impl FnOnce(&mut Standing),
) {
    if step.state.volumes.contains(&volume) {
        let mut standing = step.state.standing(volume);
        change(&mut standing);
        step.state.predict.standings.insert(volume, standing);
    }
}

fn planner_event(step: &mut Step<'_>, actor: &str, detail: String) {
    step.event(EventKind::PredictChanged, Note::by(actor, "planner", detail));
}

fn set(step: &mut Step<'_>, choices: Choices, actor: &str) -> Outcome {
    if choices.interval_ms.is_some_and(|interval| !INTERVALS_MS.contains(&interval)) {
        return Err(Rejected::invalid("the interval must be between 100ms and 1h"));
    }
    if choices.cooldown_ms.is_some_and(|cooldown| cooldown > 365 * DAY_MS) {
        return Err(Rejected::invalid("the cooldown may last at most 365 days"));
    }
    if choices.probation_ms.is_some_and(|probation| probation > 7 * DAY_MS) {
        return Err(Rejected::invalid("probation may last at most 7 days"));
    }
    let earlier = step.state.predict.settings.get(&Single).copied().unwrap_or_default();
    if choices.or(earlier) == earlier {
        return Ok(Applied::Unchanged);
    }
    if let Some(interval_ms) = choices.interval_ms {
        let interval_ms = interval_ms / interval_ms.div_ceil(TELEMETRY_INTERVAL_MAX_MS);
        super::slo::apply(step, &slo::Op::SetInterval { interval_ms })?;
    }
    step.state.predict.settings.insert(Single, choices.or(earlier));
    let now = step.state.predict_settings();
    if now.mode != Mode::Approve {
        expire_pending(step, Expiry::ModeChanged, |_| true);
    }
    let detail = format!(
        "mode {}, interval {} ms, cooldown {} ms, probation {} ms, budget {} bytes per day{}",
        now.mode.name(),
        now.interval_ms,
        now.cooldown_ms,
        now.probation_ms,
        now.budget_bytes_per_day,
        if now.react_only { ", react only" } else { "" }
    );
    planner_event(step, actor, detail);
    Ok(Applied::Done)
}

fn approaches(row: &DecisionRow, volume: VolumeId) -> bool {
    row.recommendation.volume == volume && row.recommendation.reason == Proximity
}

pub(super) fn set_following(
    step: &mut Step<'_>,
    name: &str,
    follows: bool,
    actor: &str,
) -> Outcome {
    let volume = super::volumes::named(step.state, name)?.id;
    if step.state.standing(volume).stays != follows {
        return Ok(Applied::Unchanged);
    }
    update_standing(step, volume, |standing| standing.stays = !follows);
    expire_pending(step, Expiry::Unfollowed, |row| approaches(row, volume));
    let verb = if follows { "follows" } else { "does not follow" };
    planner_event(step, actor, format!("volume {name:?} {verb} its program"));
    Ok(Applied::Done)
}

fn records_courses(state: &ClusterState) -> bool {
    state.feature_level() >= RELEASE_0_5
}

pub(super) fn expire_pending(
    step: &mut Step<'_>,
    cause: Expiry,
    selected: impl Fn(&DecisionRow) -> bool,
) {
    let rows: Vec<_> = step.state.pending_decisions().filter(|r| selected(r)).cloned().collect();
    for mut row in rows {
        row.course.expiry = records_courses(step.state).then_some(cause);
        enter(step, row, Status::Expired, ACTOR);
    }
}

/// Stores a decision in a new state and records the event.
fn enter(step: &mut Step<'_>, mut row: DecisionRow, status: Status, actor: &str) {
    row.status = status;
    let volume = row.recommendation.volume;
    let at_ms = step.now_ms;
    let act = records_courses(step.state).then(|| Act { at_ms, actor: actor.to_owned() });
    match status {
        Status::Started => row.course.started = act,
        Status::Vetoed | Status::Expired => row.course.ended = act,
        Status::Shadow | Status::Pending => {}
    }
    let now_ms = Some(step.now_ms);
    let vetoed_ms = now_ms.filter(|_| old_logs::records_vetoes(step.state));
    match (status, row.recommendation.is_handover()) {
        (Status::Shadow, false) => update_standing(step, volume, |s| s.shadowed_ms = now_ms),
        (Status::Shadow, true) => {
            update_standing(step, volume, |s| s.shadowed_handover_ms = now_ms);
        }
        (Status::Started, false) => update_standing(step, volume, |standing| {
            standing.acted_ms = now_ms;
            if row.recommendation.reason == Proximity {
                standing.record_copy_for(&row.recommendation.host, at_ms);
            }
        }),
        (Status::Vetoed, _) => {
            update_standing(step, volume, |s| (s.acted_ms, s.vetoed_ms) = (now_ms, vetoed_ms));
        }
        (Status::Started | Status::Pending | Status::Expired, _) => {}
    }
    let note = Note {
        actor,
        reason: row.recommendation.reason.name(),
        subject: row.volume_name.clone(),
        detail: format!("decision {}: {}", row.id, status.name()),
    };
    step.event(EventKind::DecisionChanged, note);
    step.state.predict.decisions.insert(row.id, row);
}

/// Checks that `start` is a valid move of `volume` within the cooldown and the budget. Returns its size.
fn admit(step: &Step<'_>, volume: VolumeId, start: &Start) -> Result<u64, Rejected> {
    if start.spec.volume != volume {
        return Err(Rejected::invalid("the migration is for another volume than the decision"));
    }
    let (migration, _) = migration::prepare(step.state, start)?;
    let name = migration.volume_name;
    let bytes = migration.bytes;
    let is_pinned = step.state.migrations.homes.contains(&volume);
    if is_pinned && old_logs::pins_bind_the_planner(step.state) {
        return Err(Rejected::conflict(format!("volume {name:?} is pinned")));
    }
    if let wait_ms @ 1.. = step.state.cooldown_left_ms(volume, step.now_ms) {
        let seconds = wait_ms.div_ceil(1_000);
        return Err(Rejected::conflict(format!("volume {name:?} is in cooldown for {seconds} s")));
    }
    let left = step.state.budget_left(step.now_ms);
    if bytes > left {
        return Err(Rejected::conflict(format!(
            "moving volume {name:?} copies {} MiB, and {} MiB of the planner's budget are left",
            bytes.div_ceil(1 << 20),
            left >> 20
        )));
    }
    Ok(bytes)
}

/// Starts the migration of an admitted decision and charges it to the budget.
fn launch(step: &mut Step<'_>, mut row: DecisionRow, start: &Start) -> Outcome {
    let spec = Spec { decision: Some(row.id), ..start.spec.clone() };
    let started = migration::start(step, &Start { spec, ..start.clone() })?;
    if let Applied::Id(migration) = started {
        row.migration = Some(migration);
    }
    let now_ms = step.now_ms;
    let spent = step.state.budget_spent(now_ms).saturating_add(row.recommendation.bytes);
    update_totals(step, |totals| (totals.spent_bytes, totals.spent_ms) = (spent, now_ms));
    tally(step, Day { migrations: 1, bytes: row.recommendation.bytes, ..Day::default() });
    enter(step, row, Status::Started, &start.actor);
    Ok(Applied::Done)
}

fn decide(step: &mut Step<'_>, recommendation: &Recommendation, start: &Start) -> Outcome {
    let bytes = admit(step, recommendation.volume, start)?;
    let recommendation = Recommendation { bytes, ..recommendation.clone() };
    record(step, recommendation, |step, row| launch(step, row, start))
}

/// Stores a new decision as the mode requires. In auto mode, `carry_out` starts it.
fn record(
    step: &mut Step<'_>,
    recommendation: Recommendation,
    carry_out: impl FnOnce(&mut Step<'_>, DecisionRow) -> Outcome,
) -> Outcome {
    let volume = recommendation.volume;
    let is_excluded =
        step.state.standing(volume).stays || step.state.migrations.homes.contains(&volume);
    if recommendation.reason == Proximity && is_excluded {
        return Err(Rejected::conflict("the volume is pinned, or does not follow its program"));
    }
    // A decision against overload replaces a pending one for proximity.
    let is_relief = recommendation.reason != Proximity;
    let is_replaced = |row: &DecisionRow| is_relief && approaches(row, volume);
    let pending = step.state.pending_decisions().filter(|row| !is_replaced(row));
    let pending: Vec<_> = pending.map(|row| row.recommendation.volume).collect();
    if pending.contains(&volume) || pending.len() >= PENDING_MAX {
        return Err(Rejected::conflict("earlier decisions are waiting for approval"));
    }
    let id = step.state.predict_totals().decisions + 1;
    let row = DecisionRow {
        id,
        recommendation,
        volume_name: step.state.volume_name(volume).to_owned(),
        status: Status::Pending,
        created_ms: step.now_ms,
        migration: None,
        outcome: None,
        paid: None,
        course: Course::default(),
    };
    match step.state.predict_settings().mode {
        Mode::Off => return Err(Rejected::conflict("the planner is off")),
        Mode::Shadow => enter(step, row, Status::Shadow, ACTOR),
        Mode::Approve => {
            expire_pending(step, Expiry::Replaced, is_replaced);
            enter(step, row, Status::Pending, ACTOR);
        }
        Mode::Auto => _ = carry_out(step, row)?,
    }
    update_totals(step, |totals| totals.decisions = id);
    if let Some(evicted) = surplus_decision(step.state) {
        step.state.predict.decisions.remove(&evicted);
    }
    Ok(Applied::Id(id))
}

/// The decision to drop from an overfull history. Every attach can cause a proximity decision, so if those fill more
/// than half of the history, one of them is dropped. Otherwise the oldest decision is dropped.
fn surplus_decision(state: &ClusterState) -> Option<u64> {
    let decisions = &state.predict.decisions;
    if decisions.len() <= DECISIONS_MAX {
        return None;
    }
    let proximity = || decisions.values().filter(|row| row.recommendation.reason == Proximity);
    if proximity().count() > DECISIONS_MAX / 2 {
        // An unsettled decision can still be approved or vetoed.
        proximity().min_by_key(|row| (row.outcome.is_none(), row.id)).map(|row| row.id)
    } else {
        decisions.keys().next().copied()
    }
}

fn approve(step: &mut Step<'_>, id: u64, start: &Start) -> Outcome {
    let mut row = find(step.state, id)?.clone();
    match row.status {
        Status::Started => return Ok(Applied::Unchanged),
        Status::Pending if !row.recommendation.is_handover() => {}
        _ => return Err(wrong_status(&row, "approve")),
    }
    row.recommendation.bytes = admit(step, row.recommendation.volume, start)?;
    launch(step, row, start)
}

/// Whether a veto would undo the decision's move now.
pub(crate) fn can_undo(state: &ClusterState, row: &DecisionRow) -> bool {
    row.status == Status::Started
        && match row.migration {
            Some(id) => state.migrations.get(id).is_some_and(|row| row.phase.can_roll_back()),
            None => row.recommendation.moves.iter().any(|done| {
                handover::backward(state, row.recommendation.volume, done, ACTOR).is_ok()
            }),
        }
}

fn veto(step: &mut Step<'_>, id: u64, actor: &str) -> Outcome {
    let row = find(step.state, id)?.clone();
    match (row.status, row.migration) {
        (Status::Vetoed, _) => return Ok(Applied::Unchanged),
        (Status::Pending, _) => {}
        (Status::Started, Some(id)) => {
            let phase = step.state.migrations.get(id).map(|migration| migration.phase);
            if matches!(phase, Some(Phase::Retiring | Phase::Done)) {
                return Err(Rejected::conflict(format!(
                    "cannot veto decision {}: its copy has finished and the old replicas are \
                     released; `tidewater volume migrate` moves the data back",
                    row.id
                )));
            }
            if phase > Some(Phase::Done) && records_courses(step.state) {
                let message =
                    format!("cannot veto decision {}: its copy was already abandoned", row.id);
                return Err(Rejected::conflict(message));
            }
            let actor = actor.to_owned();
            let cause = format!("decision {} was vetoed", row.id);
            migration::apply(step, &migrations::Op::RollBack { id, actor, cause })?;
        }
        (Status::Started, None) => handover::undo(step, &row, actor)?,
        _ => return Err(wrong_status(&row, "veto")),
    }
    enter(step, row, Status::Vetoed, actor);
    Ok(Applied::Done)
}

fn settle(step: &mut Step<'_>, id: u64, outcome: &str, paid: Option<bool>) -> Outcome {
    let mut row = find(step.state, id)?.clone();
    if row.outcome.is_some() {
        return Ok(Applied::Unchanged);
    }
    row.outcome = Some(outcome.to_owned());
    row.paid = paid.filter(|_| row.status == Status::Started);
    if let Some(paid) = row.paid.filter(|_| !row.recommendation.is_handover()) {
        update_standing(step, row.recommendation.volume, |standing| {
            standing.strikes = if paid { 0 } else { standing.strikes.saturating_add(1) };
        });
    }
    if row.status == Status::Pending {
        enter(step, row, Status::Expired, ACTOR);
    } else {
        step.state.predict.decisions.insert(id, row);
    }
    Ok(Applied::Done)
}
