//! The predict scenario's final summary.

use tidewater_base::failure::Failure;

use super::Faults;
use crate::{
    contention::{Load, Report, SLO},
    observer::{self, Moves},
    report::Screen,
    script::Script,
};

/// Prints the summary. Fails if data was wrong, or if the synthetic load did not show all that it should.
pub(super) fn print(
    screen: &Screen,
    script: &Script,
    (moves, faults): (&Moves, &Faults),
    load: &Load,
    report: &Report,
) -> Result<(), Failure> {
    screen.print_line("summary");
    // The fast server's failure is not part of the comparison.
    let end = faults.destination_killed.unwrap_or(script.last_step).min(load.step());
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
        screen.print_line(&format!(
            "  {name:8} peak p99 without the move {without}, with the move {with}"
        ));
    }
    let finished = moves.finished().count();
    let early = moves.early(script, load);
    let evictions = moves.copies().filter(|decision| decision.reason == "make-room").count();
    let rollbacks = moves.rollbacks();
    screen.print_line(&format!(
        "  moves    {early} of {finished} finished before the peak; {evictions} more made room; {rollbacks} rolled back"
    ));
    observer::report_leader_kill(screen, faults.leader_killed.and_then(|id| moves.get(id)));
    let expected = [
        (early > 0, "a move that finishes before its peak"),
        (faults.leader_killed.is_some(), "a leader change during a migration"),
        (rollbacks > 0, "a rollback"),
    ];
    observer::conclude(screen, script, report, &expected)
}
