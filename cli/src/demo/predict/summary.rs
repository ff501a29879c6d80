//! The predict scenario's account of each move, and its final summary.

use tidewater_proto::rpc;

use super::{STEP, Script, Seen};
use crate::{
    demo::report::Screen,
    failure::{Code, Failure},
    harness::contention::{Load, Report, SLO},
    units::ByteSize,
};

/// A move counts as made for a peak that starts within this many steps of the decision.
const LEAD_STEPS_MAX: usize = 24;

fn servers(ids: &[u64]) -> String {
    ids.iter().map(|id| format!("s{id}")).collect::<Vec<_>>().join(",")
}

pub(super) fn decided(decision: &rpc::Decision, load: &Load) -> String {
    let rpc::Decision { id, volume, reason, sources, targets, .. } = decision;
    let grounds = decision.explanation.clone().unwrap_or_default();
    let steps = load.step_at(decision.peak_ms) - load.step_at(decision.created_ms);
    let why = match reason.as_str() {
        "make-room" => format!("quiet, and {} needs the room", grounds.room_for),
        "predicted" => format!(
            "score {:.0}, overload forecast in {:.0} s",
            grounds.affinity.unwrap_or_default().score,
            steps.max(0.0) * STEP.as_secs_f64()
        ),
        _ => "overloaded now".to_owned(),
    };
    format!(
        "decision   {id} ({reason}): {volume} {} -> {}; {why}",
        servers(sources),
        servers(targets)
    )
}

/// The seconds from the end of a move to the start of the real peak that it was made for; negative if it was late.
/// `None` if no peak followed.
pub(super) fn lead_seconds(decision: &rpc::Decision, script: &Script, load: &Load) -> Option<f64> {
    let program = script.programs.iter().find(|program| program.name == decision.volume)?;
    let decided = load.step_at(decision.created_ms) as usize;
    let during = (decided..decided + LEAD_STEPS_MAX).find(|&step| program.is_peak(step))?;
    let start = program.peaks(during + 1).last()?;
    Some((start as f64 - load.step_at(decision.migration_ended_ms?)) * STEP.as_secs_f64())
}

pub(super) fn ended(
    decision: &rpc::Decision,
    migration: &rpc::Migration,
    script: &Script,
    load: &Load,
) -> String {
    let rpc::Migration { id, volume, state, detail, .. } = migration;
    if state != "done" {
        return format!("rollback   migration {id} of {volume} ended as {state}: {detail}");
    }
    let took_ms = migration.ended_ms.unwrap_or_default().saturating_sub(migration.started_ms);
    let timing = match lead_seconds(decision, script, load) {
        _ if decision.reason == "make-room" => String::new(),
        Some(lead) if lead >= 0.0 => format!(", {lead:.1} s before the peak"),
        Some(lead) => format!(", {:.1} s after the peak began", -lead),
        None => ", but no peak follows".to_owned(),
    };
    let (verified, seconds) = (ByteSize(migration.verified_bytes), took_ms as f64 / 1e3);
    format!(
        "moved      migration {id} of {volume}: {verified} verified, done in {seconds:.1} s{timing}"
    )
}

/// Prints the summary. Fails if data was wrong, or if the synthetic load did not show all that it should.
pub(super) fn print(
    screen: &Screen,
    script: &Script,
    seen: &Seen,
    load: &Load,
    report: &Report,
) -> Result<(), Failure> {
    screen.say("summary");
    // The fast server's failure is not part of the comparison.
    let end = seen.destination_killed.unwrap_or(script.last_step).min(load.step());
    let periods = [0..script.learning_steps.min(end), script.learning_steps..end];
    for (index, program) in script.programs.iter().enumerate() {
        let [without, with] = periods.clone().map(|steps| {
            let peak: Vec<_> = steps.filter(|&step| program.is_peak(step)).collect();
            let p99 =
                |steps: &[usize]| report.p99(|t| t.program == index && steps.contains(&t.step));
            let missed = peak.iter().filter(|&&step| p99(&[step]) > Some(SLO)).count();
            p99(&peak).map_or("no peak".to_owned(), |p99| {
                format!("{} ms (SLO missed in {missed} of {} s)", p99.as_millis(), peak.len())
            })
        });
        let name = &program.name;
        screen
            .say(&format!("  {name:8} peak p99 without the move {without}, with the move {with}"));
    }
    let is_early =
        |d: &&rpc::Decision| lead_seconds(d, script, load).is_some_and(|lead| lead >= 0.0);
    let (finished, early) = (seen.finished().count(), seen.finished().filter(is_early).count());
    let evictions = seen.moves.values().filter(|decision| decision.reason == "make-room").count();
    let rollbacks = seen.rolled_back().count();
    screen.say(&format!(
        "  moves    {early} of {finished} finished before the peak; {evictions} more made room; {rollbacks} rolled back"
    ));
    let resumed = seen.leader_killed.and_then(|id| seen.moves.get(&id));
    if let Some(rpc::Decision { migration: Some(id), migration_state, .. }) = resumed {
        screen.say(&format!("  leader   killed during migration {id}, which is {migration_state}"));
    }
    let (requests, verified) = (report.timings.len(), ByteSize(report.bytes_verified));
    screen.say(&format!("  verified {verified} in {requests} requests"));
    if let Some(wrong) = &report.wrong {
        screen.say(&format!("data check FAIL: {wrong}"));
        return Err(Failure::new(Code::Unhealthy, wrong));
    }
    screen.say("data check PASS: nothing acknowledged was lost");
    let expected = [
        (early > 0, "a move that finishes before its peak"),
        (resumed.is_some(), "a leader change during a migration"),
        (rollbacks > 0, "a rollback"),
    ];
    match expected.into_iter().find(|(shown, _)| !shown && !script.is_recorded) {
        Some((_, what)) => {
            Err(Failure::new(Code::Unhealthy, format!("the demo did not show {what}")))
        }
        None => Ok(()),
    }
}
