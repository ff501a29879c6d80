//! Detects that this process lacks CPU time, from the lateness of a timer. That covers a cgroup's quota, an overloaded or
//! paused machine, and a thread that is blocked.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::rpc::CpuShortage;

/// The timer's period. It does not divide a cgroup's period of 100 ms, so the timer cannot keep avoiding the throttling.
const STEP: Duration = Duration::from_millis(70);
/// The period after a late wake-up. Time that is lost while the timer sleeps cannot be measured.
const QUICK_STEP: Duration = Duration::from_millis(10);
/// Lateness that the timer's granularity explains.
const TOLERANCE: Duration = Duration::from_millis(5);
/// The excess of lost time from which a shortage is brief, and its limit.
const BRIEF_FROM: Duration = Duration::from_millis(250);
const BRIEF_MAX: Duration = Duration::from_secs(1);
/// The same for a lasting shortage, for which time that is not lost counts twice.
const LASTING_FROM: Duration = Duration::from_secs(10);
const LASTING_MAX: Duration = Duration::from_secs(14);
/// The most that one pause contributes, so that a single pause is never a lasting shortage.
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// Compares the time that a process has lost with the time that it has not. It reads no clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Meter {
    brief: Duration,
    lasting: Duration,
}

impl Meter {
    /// How long to sleep before the next measurement.
    pub fn step(&self) -> Duration {
        if self.brief.is_zero() { STEP } else { QUICK_STEP }
    }

    /// Records that a sleep for `slept` has taken `elapsed`.
    pub fn record(&mut self, slept: Duration, elapsed: Duration) {
        let lost = elapsed.saturating_sub(slept + TOLERANCE).min(PAUSE_MAX);
        self.brief = (self.brief.saturating_sub(slept) + lost).min(BRIEF_MAX);
        self.lasting = (self.lasting.saturating_sub(2 * slept) + lost).min(LASTING_MAX);
    }

    /// The shortage as of the last measurement.
    pub fn shortage(&self) -> CpuShortage {
        if self.lasting >= LASTING_FROM {
            CpuShortage::Lasting
        } else if self.brief >= BRIEF_FROM {
            CpuShortage::Brief
        } else {
            CpuShortage::None
        }
    }
}

/// Measures the thread or runtime that polls it, and passes each result to `report`. Never returns.
pub async fn watch(mut report: impl FnMut(CpuShortage)) {
    let mut meter = Meter::default();
    let mut woken_at = Instant::now();
    let mut has_warned = false;
    loop {
        let step = meter.step();
        sleep(step).await;
        // The time that `report` has waited for a lock counts too.
        let before = std::mem::replace(&mut woken_at, Instant::now());
        meter.record(step, woken_at - before);
        let shortage = meter.shortage();
        if shortage == CpuShortage::Lasting && !has_warned {
            has_warned = true;
            tracing::warn!("this process lacks CPU time; check its CPU limit and the host's load");
        } else if shortage == CpuShortage::None && std::mem::take(&mut has_warned) {
            tracing::info!("this process has enough CPU time again");
        }
        report(shortage);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shortage at each wake-up of a process that is stopped at the end of each period, for `starved_ms`.
    fn shortages(period_ms: u64, stopped_ms: u64, starved_ms: u64) -> Vec<(u64, CpuShortage)> {
        let mut meter = Meter::default();
        let mut now = 0;
        let mut seen = Vec::new();
        while now < starved_ms + 20_000 {
            let step = meter.step();
            let mut woken = now + step.as_millis() as u64 + 1;
            if woken < starved_ms && woken % period_ms >= period_ms - stopped_ms {
                woken = woken.next_multiple_of(period_ms);
            }
            meter.record(step, Duration::from_millis(woken - now));
            now = woken;
            seen.push((now, meter.shortage()));
        }
        seen
    }

    #[test]
    fn severe_starvation_is_noticed_at_once_reported_later_and_soon_forgotten() {
        for (period, stopped) in [(100, 98), (400, 396), (1_000, 900), (3_200, 3_000)] {
            let seen = shortages(period, stopped, 64_000);
            let first = |wanted| seen.iter().find(|(_, found)| *found == wanted).map(|(at, _)| *at);
            assert!(
                first(CpuShortage::Brief).is_some_and(|at| at <= period.max(1_000)),
                "{period}"
            );
            let lasting = first(CpuShortage::Lasting);
            assert!(
                lasting.is_some_and(|at| (10_000..20_000).contains(&at)),
                "{period}: {lasting:?}"
            );
            let last = seen.iter().rfind(|(_, found)| *found != CpuShortage::None);
            assert!(
                last.is_some_and(|(at, _)| (64_000..67_000).contains(at)),
                "{period}: {last:?}"
            );
        }
    }

    #[test]
    fn a_busy_machine_and_a_single_pause_are_no_lasting_shortage() {
        for (period, stopped, worst) in [
            (100, 0, CpuShortage::None),
            (500, 200, CpuShortage::None),
            (2_000, 1_200, CpuShortage::Brief),
            (600_000, 599_000, CpuShortage::Brief),
        ] {
            let found = shortages(period, stopped, 600_000).into_iter().map(|(_, found)| found);
            assert_eq!(found.max(), Some(worst), "{stopped} of {period} ms");
        }
    }
}
