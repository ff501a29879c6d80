//! Which meta nodes lack CPU time. A timeout between two nodes says nothing about the network if either is starved.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::{Duration, Instant};

use tidewater_proto::rpc::CpuShortage;

/// A shortage explains timeouts for this multiple of its duration afterwards, because probes take a while to pass again.
const AFTERMATH: u32 = 3;
/// The lower limit exceeds the interval between a node's reports.
const AFTERMATH_MIN: Duration = Duration::from_secs(2);
const AFTERMATH_MAX: Duration = Duration::from_secs(15);

/// What one node has reported about itself.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shortage {
    pub(super) latest: CpuShortage,
    /// The first and the last report of the latest shortage.
    episode: Option<(Instant, Instant)>,
}

impl Shortage {
    pub(super) fn record(&mut self, shortage: CpuShortage, now: Instant) {
        if shortage != CpuShortage::None {
            let ongoing = self.episode.filter(|_| self.latest != CpuShortage::None);
            self.episode = Some((ongoing.map_or(now, |(began, _)| began), now));
        }
        self.latest = shortage;
    }

    pub(super) fn explains_timeouts(&self, now: Instant) -> bool {
        self.episode.is_some_and(|(began, ended)| {
            now < ended + (AFTERMATH * (ended - began)).clamp(AFTERMATH_MIN, AFTERMATH_MAX)
        })
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an `Instant` has no other constructor")]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_shortage_explains_timeouts_for_long() {
        let start = Instant::now();
        for (starved, explained) in [(0..1, 2), (0..3, 8), (0..60, 74)] {
            let mut shortage = Shortage::default();
            let first_unexplained = (0..100).find(|second| {
                let now = start + Duration::from_secs(*second);
                let is_starved = starved.contains(second);
                shortage
                    .record(if is_starved { CpuShortage::Brief } else { CpuShortage::None }, now);
                !shortage.explains_timeouts(now)
            });
            assert_eq!(first_unexplained, Some(explained));
        }
    }
}
