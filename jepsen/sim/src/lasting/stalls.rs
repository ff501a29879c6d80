//! The distributions of stalls, and of the times to resume, over several runs.

use std::{fmt, time::Duration};

use crate::world::World;

/// The longest stall of each run with lasting faults, and the time that it needed to resume after them.
#[derive(Clone, Debug, Default)]
pub struct Stalls {
    served: Times,
    unpromised: u64,
    resumed: Times,
}

/// In ascending order.
#[derive(Clone, Debug, Default)]
struct Times(Vec<Duration>);

impl Times {
    fn add(&mut self, time: Duration) {
        self.0.insert(self.0.partition_point(|other| *other < time), time);
    }

    fn percentile(&self, percent: usize) -> Duration {
        let rank = (self.0.len() * percent).div_ceil(100);
        self.0.get(rank.saturating_sub(1)).copied().unwrap_or_default()
    }
}

impl Stalls {
    /// Adds a finished run.
    pub fn add(&mut self, world: &World) {
        match world.longest_stall() {
            Some(stall) => self.served.add(stall),
            None => self.unpromised += 1,
        }
        if let Some(time) = world.time_to_resume() {
            self.resumed.add(time);
        }
    }

    /// The number of runs in which the volume had to be served.
    pub fn count(&self) -> usize {
        self.served.0.len()
    }

    /// The stall that `percent` of those runs did not exceed.
    pub fn percentile(&self, percent: usize) -> Duration {
        self.served.percentile(percent)
    }
}

impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} runs:", self.0.len())?;
        for (name, percent) in [("median", 50), ("p90", 90), ("p99", 99)] {
            write!(f, " {name} {:.1} s;", self.percentile(percent).as_secs_f64())?;
        }
        write!(f, " maximum {:.1} s", self.percentile(100).as_secs_f64())
    }
}

impl fmt::Display for Stalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "longest stall in {}; ", self.served)?;
        write!(f, "{} more runs had no working majority", self.unpromised)?;
        if !self.resumed.0.is_empty() {
            write!(f, "\ntime until I/O and an attach resumed in {}", self.resumed)?;
        }
        Ok(())
    }
}
