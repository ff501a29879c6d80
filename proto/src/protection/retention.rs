//! Selects the copies to keep. The present time is not an input, so a wrong clock or an outage expires nothing.

use std::{collections::BTreeSet, fmt};

use super::{Zone, timestamp};
use crate::rpc::KeepRules;

const RULE_NAMES: [&str; 5] = ["last", "hourly", "daily", "weekly", "monthly"];

impl KeepRules {
    fn counts(&self) -> [u32; 5] {
        [self.last, self.hourly, self.daily, self.weekly, self.monthly]
    }

    /// The most copies that the rules keep.
    pub fn total(&self) -> u64 {
        self.counts().into_iter().map(u64::from).sum()
    }

    /// Returns whether to keep each copy. `times_ms` must be in the order of creation, even if the clock went back.
    ///
    /// Each rule keeps the last copy of each of its latest periods, and also the oldest copy until it has enough
    /// periods. The newest copy is always kept. Without any rule, all are.
    pub fn kept(&self, zone: &Zone, times_ms: &[u64]) -> Vec<bool> {
        let mut kept = vec![self.total() == 0; times_ms.len()];
        let mut rules = self.counts().map(|count| (count as usize, BTreeSet::new()));
        for (index, &time_ms) in times_ms.iter().enumerate().rev() {
            for ((count, seen), period) in rules.iter_mut().zip(periods(zone, index, time_ms)) {
                if seen.len() < *count && (seen.insert(period) || index == 0) {
                    kept[index] = true;
                }
            }
        }
        kept
    }
}

/// Identifies a copy's period under each rule. For the rule `last`, every copy has its own.
fn periods(zone: &Zone, index: usize, time_ms: u64) -> [i64; 5] {
    let instant = timestamp(time_ms);
    let local = zone.0.to_datetime(instant);
    let year = i64::from(local.year());
    let week = local.date().iso_week_date();
    // An instant, so that the hour that repeats at the end of daylight saving counts twice.
    let hour = instant.as_second() - 60 * i64::from(local.minute()) - i64::from(local.second());
    [
        index.cast_signed() as i64,
        hour,
        1_000 * year + i64::from(local.day_of_year()),
        100 * i64::from(week.year()) + i64::from(week.week()),
        100 * year + i64::from(local.month()),
    ]
}

impl fmt::Display for KeepRules {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules = self.counts().into_iter().zip(RULE_NAMES).filter(|&(count, _)| count > 0);
        let rules = rules.map(|(count, name)| match name {
            "last" => format!("last {count}"),
            _ => format!("{count} {name}"),
        });
        formatter.write_str(&rules.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::protection::{parse_time, readable_time};

    const HOUR: u64 = 3_600_000;

    fn survivors(rules: KeepRules, times: &[u64]) -> Vec<u64> {
        let kept = rules.kept(&Zone::named("europe/berlin").unwrap(), times);
        times.iter().zip(kept).filter_map(|(&time, is_kept)| is_kept.then_some(time)).collect()
    }

    fn rules() -> impl Strategy<Value = KeepRules> {
        proptest::array::uniform5(0..4_u32)
            .prop_map(|[last, hourly, daily, weekly, monthly]| KeepRules {
                last,
                hourly,
                daily,
                weekly,
                monthly,
            })
            .prop_filter("no rule", |rules| rules.total() > 0)
    }

    #[test]
    fn periods_follow_the_local_calendar() {
        // At this time, Berlin's clocks show 02:00 for the second time.
        let end = parse_time("2027-10-31T01:00:00Z");
        let times: Vec<_> = (0..2_000).rev().map(|hours| end - hours * HOUR).collect();
        let rules = KeepRules { last: 0, hourly: 2, daily: 2, weekly: 2, monthly: 2 };
        let kept: Vec<_> = survivors(rules, &times).into_iter().map(readable_time).collect();
        let expected = [
            "2027-09-30T21:00:00Z",
            "2027-10-24T21:00:00Z",
            "2027-10-30T21:00:00Z",
            "2027-10-31T00:00:00Z",
            "2027-10-31T01:00:00Z",
        ];
        assert_eq!(kept, expected);
    }

    #[test]
    fn oldest_copy_is_kept_until_a_rule_has_enough_periods() {
        let rules = KeepRules { daily: 2, ..KeepRules::default() };
        assert_eq!(survivors(rules, &[0, HOUR, 2 * HOUR]), [0, 2 * HOUR]);
        assert_eq!(survivors(rules, &[0, HOUR, 30 * HOUR]), [HOUR, 30 * HOUR]);
    }

    proptest! {
        #[test]
        fn newest_copy_survives_any_clock(
            rules in rules(),
            times in proptest::collection::vec(prop_oneof![0..2_000 * HOUR, any::<u64>()], 1..40),
        ) {
            let kept = survivors(rules, &times);
            prop_assert_eq!(kept.last(), times.last());
            prop_assert!(kept.len() as u64 <= rules.total());
            prop_assert_eq!(survivors(rules, &kept), kept);
        }

        #[test]
        fn pruning_after_each_copy_equals_pruning_once(
            rules in rules(),
            times in proptest::collection::btree_set(0..2_000 * HOUR, 1..40),
        ) {
            let times = Vec::from_iter(times);
            let mut kept = Vec::new();
            for &time in &times {
                kept.push(time);
                kept = survivors(rules, &kept);
            }
            prop_assert_eq!(kept, survivors(rules, &times));
        }
    }
}
