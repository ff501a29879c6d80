//! Limits the CPU time that training takes from a meta node.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tidewater_proto::numeric::TokenBucket;
use tokio_util::sync::CancellationToken;

use super::Predictor;

/// The share of one core that training may use.
const CPU_SHARE: f64 = 0.05;
/// The share of an interval by which training may delay its forecasts.
const DELAY_SHARE: f64 = 0.25;
/// Training releases the models this often, so that requests can read them.
const SLICE: Duration = Duration::from_millis(50);
const PAUSE: Duration = Duration::from_millis(2);

fn thread_cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// The CPU seconds that training may still use. A job that overruns is paid for in later steps.
#[derive(Debug, Default)]
pub(super) struct Allowance(TokenBucket);

impl Allowance {
    /// Runs the training jobs that are due and affordable in one step. Blocks.
    pub(super) fn train(
        &mut self,
        predictor: &Predictor,
        step: Duration,
        stop: &CancellationToken,
    ) {
        let share = CPU_SHARE * step.as_secs_f64();
        self.0.add(share, share);
        let deadline = Instant::now() + step.mul_f64(DELAY_SHARE);
        let cpu_before = thread_cpu_seconds();
        let is_allowed = || {
            thread_cpu_seconds() - cpu_before < self.0.balance()
                && Instant::now() < deadline
                && !stop.is_cancelled()
        };
        loop {
            let slice_end = Instant::now() + SLICE;
            let mut interrupted = false;
            predictor.models().series.engine.train(&mut || {
                interrupted = Instant::now() >= slice_end;
                !interrupted && is_allowed()
            });
            if !interrupted || !is_allowed() {
                break;
            }
            std::thread::sleep(PAUSE);
        }
        self.0.take(thread_cpu_seconds() - cpu_before);
    }
}
