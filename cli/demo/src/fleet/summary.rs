//! The fleet scenario's measurements and final summary.

use std::{fmt, ops::Range, time::Duration};

use tidewater_base::failure::Failure;
use tidewater_proto::units::ByteSize;

use super::Seen;
use crate::{
    contention::{Load, Report, fleet::SLO},
    observer::{self, Moves},
    report::Screen,
    script::Script,
};

/// What the clients measured in some steps.
pub(super) struct Outcome {
    p99: Duration,
    /// The seconds in which a volume's p99 missed the SLO, summed over volumes.
    missed: usize,
}

impl Outcome {
    pub(super) fn of(report: &Report, steps: &Range<usize>) -> Self {
        let p99 = report.p99(|timing| steps.contains(&timing.step)).unwrap_or_default();
        let missed = report.misses(SLO).iter().filter(|(step, _)| steps.contains(step)).count();
        Self { p99, missed }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { p99, missed } = self;
        write!(f, "p99 {:4} ms, {missed:3} volume-seconds over the SLO", p99.as_millis())
    }
}

/// Prints the summary. Fails if data was wrong, or if the synthetic load did not show all that it should.
///
/// `control` is the report of a cluster that had the same load with the planner off. Without one, the comparison is
/// with the last day of learning, whose load is the same as that of any other day.
pub(super) fn print(
    screen: &Screen,
    script: &Script,
    (moves, seen): (&Moves, &Seen),
    load: &Load,
    (report, control): (&Report, Option<&Report>),
) -> Result<(), Failure> {
    screen.print_line("summary");
    let mut has_gained = false;
    if let Some(steps) = &seen.measured {
        let learned = script.learning_steps.saturating_sub(steps.len())..script.learning_steps;
        let without = control
            .map_or_else(|| Outcome::of(report, &learned), |control| Outcome::of(control, steps));
        let with = Outcome::of(report, steps);
        screen.print_line(&format!("  without  the planner, in {} s: {without}", steps.len()));
        screen.print_line(&format!("  with     the planner, in {} s: {with}", steps.len()));
        has_gained = with.missed < without.missed;
    }
    let handovers = moves.handovers();
    let rollbacks = moves.rollbacks();
    let finished = moves.finished().count();
    let early = moves.early(script, load);
    let copied = ByteSize(moves.finished().map(|decision| decision.bytes).sum());
    screen.print_line(&format!("  moves    {handovers} primaries handed over, {copied} copied"));
    screen.print_line(&format!(
        "  copies   {early} of {finished} finished before the peak; {rollbacks} rolled back"
    ));
    if let Some(width) = seen.narrowest {
        screen.print_line(&format!("  striping every volume spans at least {width} servers"));
    }
    let has_resumed =
        observer::report_leader_kill(screen, seen.leader_killed.and_then(|id| moves.get(id)));
    let expected = [
        (handovers > 0, "a handover"),
        (rollbacks > 0, "a rollback"),
        (has_resumed, "a migration that outlives its meta leader"),
        (has_gained, "fewer SLO misses with the planner"),
    ];
    let wrong = report.wrong.clone().or_else(|| control?.wrong.clone());
    observer::conclude(screen, script, &Report { wrong, ..report.clone() }, &expected)
}
