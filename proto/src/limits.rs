//! Parses and checks changes to a volume's settings, such as its limits and its weight.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use crate::rpc::{LimitChange, LimitSetting, VolumeLimits};

/// The weight of a volume that has none set.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The highest weight.
pub const WEIGHT_MAX: u32 = 10_000;
/// The burst of a volume that has none set. It is long enough to make up for late timers.
pub const BURST_DEFAULT_MS: u64 = 100;

/// Fixed cost of a request, in bytes. Flash takes about as long to start an operation as to move this much.
const REQUEST_BYTES: u64 = 16 << 10;

/// The cost of a request that moves `bytes`. Volumes share a device's work, measured in this unit, by their weights.
pub const fn cost(bytes: u64) -> u64 {
    REQUEST_BYTES + bytes
}

/// A value that a setting cannot have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {}: {reason}", .setting.name())]
pub struct BadLimit {
    setting: LimitSetting,
    reason: String,
}

impl LimitSetting {
    /// The setting's name in messages.
    pub fn name(self) -> &'static str {
        self.definition().name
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
        let parsed = self.definition().kind.parse(text);
        parsed.map(|value| self.change(value)).map_err(|reason| BadLimit { setting: self, reason })
    }

    /// Checks the range of a value in the unit of [`VolumeLimits`].
    ///
    /// # Errors
    ///
    /// Fails if the value is out of range.
    pub fn check(self, value: u64) -> Result<(), BadLimit> {
        self.definition().kind.check(value).map_err(|reason| BadLimit { setting: self, reason })
    }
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
            for setting in LimitSetting::ALL {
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
