//! The load of the fleet and predict scenarios, and when the planner starts to act.

use std::time::Duration;

use super::{report::Screen, trace::Recorded};
use crate::contention::Program;

pub(super) const STEP: Duration = Duration::from_secs(1);
/// A day of the predict scenario, and of a recorded trace.
pub(super) const DAY_STEPS: usize = 48;
/// The forecaster trusts a period only from its third occurrence.
const LEARNING_DAYS: usize = 3;
/// The demo ends after this many days even if it has not shown everything.
const DAYS_MAX: usize = 9;

/// How a scenario relates a migration to a peak.
#[derive(Clone, Copy)]
pub(super) struct Peaks {
    /// The lowest request rate of a peak.
    pub(super) rate: f64,
    /// A migration counts as made for a peak that starts within this many steps of the decision.
    pub(super) lead_steps: usize,
}

pub(super) struct Script {
    pub(super) programs: Vec<Program>,
    pub(super) day_steps: usize,
    pub(super) learning_steps: usize,
    pub(super) last_step: usize,
    /// Whether the load is a recorded trace, which runs to its end and has no faults.
    pub(super) is_recorded: bool,
    peaks: Peaks,
}

impl Script {
    /// The rates of each program must cover exactly one day.
    pub(super) fn daily(programs: Vec<Program>, peaks: Peaks) -> Self {
        let day_steps = programs[0].rates.len();
        let learning_steps = LEARNING_DAYS * day_steps;
        let last_step = DAYS_MAX * day_steps;
        Self { programs, day_steps, learning_steps, last_step, is_recorded: false, peaks }
    }

    /// Also prints which series each program follows.
    pub(super) fn recorded(recorded: Recorded, peaks: Peaks, screen: &Screen) -> Self {
        let Recorded { programs, sources, learning_steps } = recorded;
        for (program, source) in programs.iter().zip(sources) {
            screen.print_line(&format!(
                "program    {} follows {source:?} of the trace",
                program.name
            ));
        }
        let last_step = programs[0].rates.len();
        screen.print_line(&format!("starting   the trace then plays for {last_step} s"));
        Self { programs, day_steps: DAY_STEPS, learning_steps, last_step, is_recorded: true, peaks }
    }

    /// The first step of the program's peak that is under way in `step` or follows it soon.
    pub(super) fn peak_after(&self, name: &str, step: usize) -> Option<usize> {
        let program = self.programs.iter().find(|program| program.name == name)?;
        let is_peak = |step: &usize| program.rate(*step) >= self.peaks.rate;
        let during = (step..step + self.peaks.lead_steps).find(is_peak)?;
        (0..=during).rev().take_while(is_peak).last()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_belongs_to_the_running_or_the_next_peak() {
        let programs = vec![Program::daily("shop", 48, 12..20)];
        let script = Script::daily(programs, Peaks { rate: 100.0, lead_steps: 24 });
        let peaks = [0, 15, 20, 40].map(|step| script.peak_after("shop", step));
        assert_eq!(peaks, [Some(12), Some(12), None, Some(60)]);
    }
}
