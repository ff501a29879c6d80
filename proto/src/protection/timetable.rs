//! The times at which a policy's copies are due.

use std::{ops::Range, time::Duration};

use jiff::{ToSpan as _, civil::Time};

use super::{Zone, timestamp};
use crate::{rpc::PolicySettings, units::Span};

/// Divides time into slots, each of which begins at a scheduled time and needs one copy.
#[derive(Clone, Debug)]
pub struct Timetable {
    zone: Zone,
    every_ms: u64,
    times: Vec<Time>,
}

impl Timetable {
    /// Fails if the time zone is unknown.
    pub fn of(settings: &PolicySettings) -> Result<Self, String> {
        let zone = Zone::named(&settings.time_zone)?;
        let times = settings.at_minutes.iter();
        let times =
            times.map(|&minutes| Time::midnight().wrapping_add(i64::from(minutes).minutes()));
        Ok(Self { zone, every_ms: settings.every_ms, times: times.collect() })
    }

    /// The policy's time zone.
    pub fn zone(&self) -> &Zone {
        &self.zone
    }

    /// The slot that contains `unix_ms`. Intervals count from the Unix epoch, so they do not drift.
    pub fn slot(&self, unix_ms: u64) -> Range<u64> {
        if let Some(elapsed) = unix_ms.checked_rem(self.every_ms) {
            let start = unix_ms - elapsed;
            return start..start.saturating_add(self.every_ms);
        }
        let today = self.zone.0.to_datetime(timestamp(unix_ms)).date();
        let mut slot = 0..u64::MAX;
        // A change of offset can move a time into the next day, so one day to each side is not enough.
        for day in (-2..=2).map(|days: i32| today.saturating_add(days.days())) {
            for &time in &self.times {
                // A time that daylight saving skips moves later by the gap. A repeated time counts the first time.
                let Ok(instant) = self.zone.0.to_timestamp(day.to_datetime(time)) else { continue };
                let due_ms = instant.as_millisecond().max(0).cast_unsigned();
                if due_ms <= unix_ms {
                    slot.start = slot.start.max(due_ms);
                } else {
                    slot.end = slot.end.min(due_ms);
                }
            }
        }
        slot
    }
}

impl PolicySettings {
    /// Describes the schedule, such as `every 1h` or `at 02:00, 14:00`.
    pub fn timing(&self) -> String {
        if self.every_ms > 0 {
            return format!("every {}", Span(Duration::from_millis(self.every_ms)));
        }
        let times = self.at_minutes.iter().map(|at| format!("{:02}:{:02}", at / 60, at % 60));
        format!("at {}", times.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::protection::{parse_time, readable_time};

    fn daily(zone: &str, minutes: u32) -> Timetable {
        let settings = PolicySettings {
            at_minutes: vec![minutes],
            time_zone: zone.into(),
            ..PolicySettings::default()
        };
        Timetable::of(&settings).unwrap()
    }

    #[test]
    fn daylight_saving_neither_skips_nor_repeats_a_time() {
        let timetable = daily("Europe/Berlin", 150);
        let next = |after| readable_time(timetable.slot(parse_time(after)).end);
        assert_eq!(next("2027-03-27T01:30:00Z"), "2027-03-28T01:30:00Z");
        assert_eq!(next("2027-03-28T01:30:00Z"), "2027-03-29T00:30:00Z");
        assert_eq!(next("2027-10-30T00:30:00Z"), "2027-10-31T00:30:00Z");
        assert_eq!(next("2027-10-31T00:30:00Z"), "2027-11-01T01:30:00Z");
    }

    proptest! {
        #[test]
        fn daily_slots_adjoin_and_last_about_a_day(
            zone in proptest::sample::select(&["America/Nuuk", "America/Santiago", "Australia/Lord_Howe"][..]),
            minutes in 0..1_440_u32,
        ) {
            let timetable = daily(zone, minutes);
            let mut slot = timetable.slot(parse_time("2027-03-20T00:00:00Z"));
            for _ in 0..20 {
                let next = timetable.slot(slot.end);
                prop_assert_eq!(next.start, slot.end);
                prop_assert_eq!(&timetable.slot(next.end - 1), &next);
                prop_assert!((23..=25).contains(&((next.end - next.start) / 3_600_000)));
                slot = next;
            }
        }
    }
}
