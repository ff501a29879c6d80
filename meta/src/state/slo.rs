#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Service level objectives and the telemetry interval. Table tags 20 to 29 are reserved for them.

use std::{fmt, ops::RangeInclusive};

use serde::{Deserialize, Serialize};
use tidewater_proto::ids::VolumeId;

use super::{
    ClusterState,
    table::{Single, tables},
};

const INTERVAL_DEFAULT_MS: u64 = 10_000;
pub(crate) const INTERVALS_MS: RangeInclusive<u64> = 100..=3_600_000;

tables! {
    volumes: VolumeId => Slo = 20,
    programs: String => Slo = 21,
    /// The telemetry interval in milliseconds, if it was ever set.
    interval: Single => u64 = 22,
}

/// A latency ceiling, and the throughput that must be available within it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Slo {
    pub(crate) p99_us: Option<u64>,
    pub(crate) iops: Option<u64>,
    pub(crate) bytes_per_second: Option<u64>,
}

impl Slo {
    /// Fills the targets that are not set from `fallback`.
    pub(crate) fn or(self, fallback: Self) -> Self {
        Self {
            p99_us: self.p99_us.or(fallback.p99_us),
            iops: self.iops.or(fallback.iops),
            bytes_per_second: self.bytes_per_second.or(fallback.bytes_per_second),
        }
    }

    fn strictest(self, other: Self) -> Self {
        Self {
            p99_us: self.p99_us.into_iter().chain(other.p99_us).min(),
            iops: self.iops.max(other.iops),
            bytes_per_second: self.bytes_per_second.max(other.bytes_per_second),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Subject {
    Volume(String),
    Program(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// Changes the targets that `slo` sets, and keeps the others.
    Set {
        subject: Subject,
        slo: Slo,
        actor: String,
    },
    Clear {
        subject: Subject,
        actor: String,
    },
    SetInterval {
        interval_ms: u64,
    },
}

impl fmt::Display for Slo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let targets =
            [(self.p99_us, "us p99"), (self.iops, "IOPS"), (self.bytes_per_second, "B/s")];
        let set =
            targets.into_iter().filter_map(|(value, unit)| Some(format!("{} {unit}", value?)));
        f.write_str(&set.collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(f, "volume {name}"),
            Self::Program(name) => write!(f, "program {name}"),
        }
    }
}

impl ClusterState {
    pub(crate) fn telemetry_interval_ms(&self) -> u64 {
        self.policies.slo.interval.get(&Single).copied().unwrap_or(INTERVAL_DEFAULT_MS)
    }

    /// The SLO that applies to `volume`. Each target is the volume's own, or else the strictest among the programs
    /// that have it attached.
    pub(crate) fn slo_of(&self, volume: VolumeId) -> Option<Slo> {
        let programs = self.attachments_of(volume).flat_map(|row| row.holder.programs());
        let inherited = programs.filter_map(|name| self.policies.slo.programs.get(name)).copied();
        let own = self.policies.slo.volumes.get(&volume).copied();
        own.into_iter().chain(inherited.reduce(Slo::strictest)).reduce(Slo::or)
    }
}
