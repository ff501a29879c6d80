//! The distribution of stalls over several runs.

use std::{fmt, time::Duration};

/// The longest stall of each run with lasting faults.
#[derive(Clone, Debug, Default)]
pub struct Stalls {
    /// In ascending order.
    served: Vec<Duration>,
    unpromised: u64,
}

impl Stalls {
    /// Adds the result of [`World::longest_stall`](crate::World::longest_stall).
    pub fn add(&mut self, stall: Option<Duration>) {
        match stall {
            Some(stall) => self.served.insert(self.served.partition_point(|s| *s < stall), stall),
            None => self.unpromised += 1,
        }
    }

    /// The number of runs in which the volume had to be served.
    pub fn count(&self) -> usize {
        self.served.len()
    }

    /// The stall that `percent` of those runs did not exceed.
    pub fn percentile(&self, percent: usize) -> Duration {
        let rank = (self.count() * percent).div_ceil(100);
        self.served.get(rank.saturating_sub(1)).copied().unwrap_or_default()
    }
}

impl fmt::Display for Stalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "longest stall in {} runs:", self.count())?;
        for (name, percent) in [("median", 50), ("p90", 90), ("p99", 99), ("maximum", 100)] {
            write!(f, " {name} {:.1} s;", self.percentile(percent).as_secs_f64())?;
        }
        write!(f, " {} more runs had no working majority", self.unpromised)
    }
}
