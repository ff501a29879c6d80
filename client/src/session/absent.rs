//! Leases on the absence of segments, which let reads of unplaced segments skip the metadata lookup. See
//! docs/internals/protocol.md.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

/// Maximum number of cached ranges. Expired ranges are evicted first, then the lowest.
const RANGES_MAX: usize = 1_024;
/// Percentage of a lease that the client relies on. The remainder allows for clock drift.
pub(super) const HOLDER_PERCENT: u64 = 95;

/// Microseconds on a monotonic clock that includes system suspend.
pub(crate) type BootTime = u64;

#[derive(Clone, Copy, Debug)]
struct Range {
    end: u32,
    until: BootTime,
}

/// Leased ranges of absent segments, keyed by their first index.
#[derive(Debug, Default)]
pub(crate) struct Absent {
    ranges: BTreeMap<u32, Range>,
}

impl Absent {
    /// Records that segments `first..end` stay unplaced for `lease_ms` after the request time `asked`.
    pub(crate) fn learn(&mut self, first: u32, end: u32, asked: BootTime, lease_ms: u32) {
        if lease_ms == 0 {
            return;
        }
        if self.ranges.len() >= RANGES_MAX {
            self.ranges.retain(|_, range| range.until > asked);
            if self.ranges.len() >= RANGES_MAX {
                self.ranges.pop_first();
            }
        }
        let until = asked + u64::from(lease_ms) * 1_000 * HOLDER_PERCENT / 100;
        self.ranges.insert(first, Range { end, until });
    }

    /// Whether `segment` is certainly not placed at `now`.
    pub(crate) fn contains(&self, segment: u32, now: BootTime) -> bool {
        let range = self.ranges.range(..=segment).next_back();
        range.is_some_and(|(_, range)| segment < range.end && now < range.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_absence_is_cached_within_its_range_for_less_than_its_lease() {
        let mut absent = Absent::default();
        absent.learn(5, 9, 1_000_000, 500);
        for (segment, now, expected) in [
            (5, 1_000_000, true),
            (8, 1_474_999, true),
            (8, 1_475_000, false),
            (4, 1_000_000, false),
            (9, 1_000_000, false),
        ] {
            assert_eq!(absent.contains(segment, now), expected, "{segment} at {now}");
        }
        absent.learn(5, 9, 2_000_000, 0);
        assert!(!absent.contains(5, 2_000_000), "absence is not cached without a lease");
    }

    #[test]
    fn ranges_are_bounded() {
        let mut absent = Absent::default();
        for number in 0..2 * RANGES_MAX as u32 {
            absent.learn(2 * number, 2 * number + 1, 0, 500);
            assert!(absent.contains(2 * number, 1));
        }
        assert_eq!(absent.ranges.len(), RANGES_MAX);
        absent.learn(1, 2, 1_000_000, 500);
        assert_eq!(absent.ranges.len(), 1, "expired ranges are evicted");
    }
}
