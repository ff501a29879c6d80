//! The ranges, defaults and spellings of a volume's limits and weight.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::ops::RangeInclusive;

use crate::rpc::{LimitChange, LimitSetting, VolumeLimits};

/// The weight of a volume that has none set.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The highest weight.
pub const WEIGHT_MAX: u32 = 10_000;
/// The burst of a volume that has none set. It is long enough to make up for late timers.
pub const BURST_DEFAULT_MS: u64 = 100;

/// Words that remove a setting.
const REMOVALS: [&str; 4] = ["none", "unlimited", "off", "default"];

/// A value that a setting cannot have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {}: {reason}", .setting.name())]
pub struct BadLimit {
    setting: LimitSetting,
    reason: &'static str,
}

impl LimitSetting {
    /// The setting's name in messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Iops => "IOPS limit",
            Self::Bandwidth => "bandwidth limit",
            Self::Burst => "burst",
            Self::Weight => "weight",
        }
    }

    /// The change that sets `value`, or removes the setting.
    pub fn change(self, value: Option<u64>) -> LimitChange {
        LimitChange { setting: self.into(), value }
    }

    /// Reads a value such as `5k`, `100MiB/s` or `10s`, or `none` to remove the setting.
    ///
    /// # Errors
    ///
    /// Fails if the text is malformed or the value is out of range.
    pub fn parse(self, text: &str) -> Result<LimitChange, BadLimit> {
        let text = text.trim();
        if REMOVALS.iter().any(|word| word.eq_ignore_ascii_case(text)) {
            return Ok(self.change(None));
        }
        let exact = split(text)
            .and_then(|(number, unit)| Some(number * self.unit(&unit.replace(' ', ""))?));
        let is_whole =
            |exact: &f64| self == Self::Bandwidth || (exact - exact.round()).abs() < 1e-6;
        let exact = exact.filter(is_whole).ok_or_else(|| self.bad(self.expectation()))?;
        // The cast saturates, so a huge number is refused as out of range.
        let value = exact.round() as u64;
        self.check(value).map(|()| self.change(Some(value)))
    }

    /// Checks the range of a value in the unit of [`VolumeLimits`].
    ///
    /// # Errors
    ///
    /// Fails if the value is out of range.
    pub fn check(self, value: u64) -> Result<(), BadLimit> {
        let (range, reason): (RangeInclusive<u64>, _) = match self {
            Self::Iops | Self::Bandwidth if value == 0 => {
                return Err(self.bad("0 would stop all I/O; use \"none\" to remove the limit"));
            }
            Self::Iops => {
                (1..=100_000_000, "it must be at most 100,000,000; use \"none\" for no limit")
            }
            Self::Bandwidth => (
                64 << 10..=1 << 40,
                "it must be from 64KiB/s to 1TiB/s, and a number without a unit means bytes; use \"none\" for no limit",
            ),
            Self::Burst => {
                (10..=3_600_000, "it must be from 10ms to 1h; use \"default\" for 100ms")
            }
            Self::Weight => {
                (1..=WEIGHT_MAX.into(), "it must be from 1 to 10,000; use \"default\" for 100")
            }
        };
        if range.contains(&value) { Ok(()) } else { Err(self.bad(reason)) }
    }

    fn bad(self, reason: &'static str) -> BadLimit {
        BadLimit { setting: self, reason }
    }

    fn expectation(self) -> &'static str {
        match self {
            Self::Iops => {
                "expected a whole number of requests per second, such as 5000 or 5k, or \"none\""
            }
            Self::Bandwidth => "expected a rate, such as 100MiB/s, 100MB/s or 1Gbit/s, or \"none\"",
            Self::Burst => {
                "expected the duration of unused allowance that the volume may save, such as 500ms or 10s"
            }
            Self::Weight => "expected a whole number from 1 to 10,000",
        }
    }

    /// The value of one `unit`.
    fn unit(self, unit: &str) -> Option<f64> {
        let lower = unit.to_ascii_lowercase();
        match self {
            Self::Iops => {
                let count = per_second(&lower);
                match count.strip_suffix("iops").unwrap_or(count) {
                    "" => Some(1.0),
                    "k" => Some(1e3),
                    "m" => Some(1e6),
                    _ => None,
                }
            }
            // Only its letter case tells "Mbps" and "Mb/s" from "MBps" and "MB/s".
            Self::Bandwidth => match unit.as_bytes() {
                [b'K' | b'M' | b'G' | b'T', b'b', b'/', b's'] | [_, b'b', b'p', b's'] => {
                    bytes(&format!("{}bit", lower.get(..1)?))
                }
                _ => bytes(lower.strip_suffix("ps").unwrap_or_else(|| per_second(&lower))),
            },
            Self::Burst => match lower.as_str() {
                "ms" => Some(1.0),
                "s" | "sec" | "second" | "seconds" => Some(1e3),
                "m" | "min" | "minute" | "minutes" => Some(6e4),
                "h" | "hour" => Some(3.6e6),
                _ => None,
            },
            Self::Weight => unit.is_empty().then_some(1.0),
        }
    }
}

fn per_second(unit: &str) -> &str {
    let bare = ["/s", "/sec", "/second"].iter().find_map(|suffix| unit.strip_suffix(suffix));
    bare.unwrap_or(unit)
}

/// The bytes in a lower-case unit. As in sizes, `m` and `mi` abbreviate `mib`, and `mb` is decimal.
fn bytes(unit: &str) -> Option<f64> {
    let power = unit.chars().next().and_then(|prefix| "kmgt".find(prefix)).map_or(0, |at| at + 1);
    let (binary, decimal) = (1024_f64.powf(power as f64), 1000_f64.powf(power as f64));
    match &unit[power.min(1)..] {
        "" => Some(binary),
        "i" | "ib" if power > 0 => Some(binary),
        "b" => Some(decimal),
        "bit" => Some(decimal / 8.0),
        _ => None,
    }
}

/// Splits "1,500.5 MiB" into its number and its unit. Separators must group thousands, because "1,5" may mean 1.5.
fn split(text: &str) -> Option<(f64, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && !".,_".contains(c)).unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let mut groups = whole.split([',', '_']);
    if groups.next()?.is_empty() || groups.any(|group| group.len() != 3) {
        return None;
    }
    let digits = format!("{}.{fraction}", whole.replace([',', '_'], ""));
    Some((digits.parse().ok()?, unit))
}

impl VolumeLimits {
    /// Whether an IOPS or bandwidth limit is set.
    pub fn is_limited(&self) -> bool {
        self.iops.is_some() || self.bytes_per_second.is_some()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::rpc::LimitSetting::{Bandwidth, Burst, Iops, Weight};

    #[test]
    fn ordinary_spellings_are_read() {
        let cases: [(LimitSetting, Option<u64>, &[&str]); 10] = [
            (
                Iops,
                Some(5_000),
                &["5000", " 5k ", "5K", "5,000", "5_000", "5000/s", "5k IOPS", "5000.0"],
            ),
            (Iops, Some(1_100_000), &["1.1M", "1,100k"]),
            (
                Bandwidth,
                Some(100 << 20),
                &["100MiB/s", "100 mib / s", "100Mi", "100M", "100m/s", "104857600"],
            ),
            (
                Bandwidth,
                Some(100_000_000),
                &["100MB/s", "100mb/s", "100MBps", "0.1GB/sec", "100000000B/s"],
            ),
            (Bandwidth, Some(125_000_000), &["1Gbit/s", "1Gbps", "1gbps", "1000 Mb/s", "1gbit"]),
            (Bandwidth, Some(1_153_434), &["1.1MiB"]),
            (Burst, Some(90_000), &["90s", "1.5m", "90000ms", "90 seconds"]),
            (Weight, Some(1_000), &["1000", "1,000"]),
            (Iops, None, &["none", "Unlimited", "OFF"]),
            (Weight, None, &["default"]),
        ];
        for (setting, value, texts) in cases {
            for text in texts {
                assert_eq!(setting.parse(text), Ok(setting.change(value)), "{text}");
            }
        }
    }

    #[test]
    fn bad_values_are_refused_with_the_reason() {
        let cases: [(LimitSetting, &str, &[&str]); 9] = [
            (Iops, "would stop all I/O", &["0", "0k"]),
            (Iops, "at most", &["101M", "99999999999999999999999"]),
            (Iops, "whole number", &["", "-1", "1.5", "1,5k", "5MiB", "1e3", "NaN", "1.2.3", "５"]),
            (Bandwidth, "would stop all I/O", &["0", "0MiB/s"]),
            (Bandwidth, "means bytes", &["100", "2TiB/s"]),
            (Bandwidth, "expected a rate", &["fast", "5MiB/h", "5iB", "5ébps"]),
            (Burst, "from 10ms to 1h", &["0s", "2h"]),
            (Burst, "duration", &["1000", "64MiB"]),
            (Weight, "from 1 to 10,000", &["0", "10001", "0.5", "5%"]),
        ];
        for (setting, reason, texts) in cases {
            for text in texts {
                let error = setting.parse(text).expect_err(text).to_string();
                assert!(
                    error.contains(reason) && error.contains(setting.name()),
                    "{text}: {error}"
                );
            }
        }
    }

    proptest! {
        #[test]
        fn any_text_gives_an_error_or_a_value_in_range(text in "[0-9.,_]{0,12} ?[kKmMgGiBbpst/é]{0,5}") {
            for setting in [Iops, Bandwidth, Burst, Weight] {
                if let Ok(LimitChange { value: Some(value), .. }) = setting.parse(&text) {
                    prop_assert_eq!(setting.check(value), Ok(()));
                }
            }
        }

        #[test]
        fn a_plain_number_is_read_exactly(value in 65_536..=1_u64 << 40) {
            prop_assert_eq!(Bandwidth.parse(&value.to_string()), Ok(Bandwidth.change(Some(value))));
        }
    }
}
