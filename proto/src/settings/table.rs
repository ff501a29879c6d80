//! The settings of a volume. CONTRIBUTING.md explains how to add one.

use super::{Definition, Kind, Number, Unit};
use crate::{
    feature_level,
    limits::{BURST_DEFAULT_MS, WEIGHT_DEFAULT, WEIGHT_MAX},
    rpc::{LimitSetting, VolumeLimits},
};

/// Pairs each value of `LimitSetting` with its field of `VolumeLimits` and its definition. The matches and the pattern
/// are exhaustive, so a value or a field without a row does not compile.
macro_rules! settings {
    ($($setting:ident in $field:ident: $definition:expr,)*) => {
        impl LimitSetting {
            /// Every setting, in the order of help texts and stored rows.
            pub const ALL: &[Self] = &[$(Self::$setting),*];

            /// The setting's row of the table.
            pub fn definition(self) -> &'static Definition {
                match self {
                    $(Self::$setting => const { &$definition },)*
                }
            }

            /// The name of the setting's field, in `VolumeLimits` and in stored rows.
            pub fn field(self) -> &'static str {
                match self {
                    $(Self::$setting => stringify!($field),)*
                }
            }
        }

        impl VolumeLimits {
            /// The value of `setting`, if it is set.
            pub fn get(&self, setting: LimitSetting) -> Option<u64> {
                let Self { $($field),* } = *self;
                match setting {
                    $(LimitSetting::$setting => $field,)*
                }
            }

            /// Sets or removes a setting, without checking its range.
            pub fn set(&mut self, setting: LimitSetting, value: Option<u64>) {
                match setting {
                    $(LimitSetting::$setting => self.$field = value,)*
                }
            }
        }
    };
}

const ZERO_LIMIT: &str = "0 would stop all I/O; use \"none\" to remove the limit";

settings! {
    Iops in iops: Definition {
        name: "IOPS limit",
        flag: "iops-limit",
        value_name: "IOPS",
        parameter: "iopsLimit",
        help: "Requests per second, such as 5000 or 5k; \"none\" removes the limit",
        level: feature_level::SEGMENT_PLANNING,
        summary: "{} IOPS",
        kind: Kind::Number(Number {
            unit: Unit::RequestsPerSecond,
            range: 1..=100_000_000,
            default: None,
            if_malformed: "expected a whole number of requests per second, such as 5000 or 5k, or \"none\"",
            if_out_of_range: "it must be at most 100,000,000; use \"none\" for no limit",
            if_zero: Some(ZERO_LIMIT),
        }),
    },
    Bandwidth in bytes_per_second: Definition {
        name: "bandwidth limit",
        flag: "bandwidth-limit",
        value_name: "RATE",
        parameter: "bandwidthLimit",
        help: "Bytes read and written per second, such as 100MiB/s; \"none\" removes the limit",
        level: feature_level::SEGMENT_PLANNING,
        summary: "{} B/s",
        kind: Kind::Number(Number {
            unit: Unit::BytesPerSecond,
            range: 64 << 10..=1 << 40,
            default: None,
            if_malformed: "expected a rate, such as 100MiB/s, 100MB/s or 1Gbit/s, or \"none\"",
            if_out_of_range: "it must be from 64KiB/s to 1TiB/s, and a number without a unit means bytes; \
                              use \"none\" for no limit",
            if_zero: Some(ZERO_LIMIT),
        }),
    },
    Burst in burst_ms: Definition {
        name: "burst",
        flag: "burst",
        value_name: "DURATION",
        parameter: "burst",
        help: "How much unused time under its limits the volume may save; \"default\" is 100ms",
        level: feature_level::SEGMENT_PLANNING,
        summary: "burst {} ms",
        kind: Kind::Number(Number {
            unit: Unit::Milliseconds,
            range: 10..=3_600_000,
            default: Some(BURST_DEFAULT_MS),
            if_malformed: "expected the duration of unused allowance that the volume may save, such as 500ms or 10s",
            if_out_of_range: "it must be from 10ms to 1h; use \"default\" for 100ms",
            if_zero: None,
        }),
    },
    Weight in weight: Definition {
        name: "weight",
        flag: "weight",
        value_name: "WEIGHT",
        parameter: "weight",
        help: "The volume's relative share of a busy server, from 1 to 10000; \"default\" is 100",
        level: feature_level::SEGMENT_PLANNING,
        summary: "weight {}",
        kind: Kind::Number(Number {
            unit: Unit::Count,
            range: 1..=WEIGHT_MAX as u64,
            default: Some(WEIGHT_DEFAULT as u64),
            if_malformed: "expected a whole number from 1 to 10,000",
            if_out_of_range: "it must be from 1 to 10,000; use \"default\" for 100",
            if_zero: None,
        }),
    },
    FollowProgram in follow_program: Definition {
        name: "follow-program setting",
        flag: "follow-program",
        value_name: "on|off",
        parameter: "followProgram",
        help: "Whether the planner brings the volume's data near to the host that reads it; \"default\" is on",
        level: feature_level::RELEASE_0_4,
        summary: "follow-program {}",
        kind: Kind::Flag { default: true },
    },
}
