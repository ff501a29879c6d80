#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The limits and the weight of each volume. Table tags 140 to 144 are reserved for them.

use std::fmt;

use serde::{Deserialize, Serialize};
use tidewater_proto::{feature_level, ids::VolumeId, limits::WEIGHT_DEFAULT, rpc};

use super::{State, command::CreateVolume, table::tables};

tables! {
    rows: VolumeId => Limits = 140,
}

/// At least one field of a stored row is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Limits {
    pub(crate) iops: Option<u64>,
    pub(crate) bytes_per_second: Option<u64>,
    pub(crate) burst_ms: Option<u64>,
    pub(crate) weight: Option<u64>,
}

/// A field of [`Limits`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Setting {
    Iops,
    Bandwidth,
    Burst,
    Weight,
}

impl Setting {
    /// The number of settings.
    pub(crate) const COUNT: usize = 4;

    fn required_level(self) -> u32 {
        match self {
            Self::Iops | Self::Bandwidth | Self::Burst | Self::Weight => {
                feature_level::SEGMENT_PLANNING
            }
        }
    }
}

impl From<rpc::LimitSetting> for Setting {
    fn from(setting: rpc::LimitSetting) -> Self {
        match setting {
            rpc::LimitSetting::Iops => Self::Iops,
            rpc::LimitSetting::Bandwidth => Self::Bandwidth,
            rpc::LimitSetting::Burst => Self::Burst,
            rpc::LimitSetting::Weight => Self::Weight,
        }
    }
}

/// A setting and its new value. `None` removes the setting.
pub(crate) type Change = (Setting, Option<u64>);

/// The proposer checks the ranges of the values, so that a release can change them without changing `apply`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Set { volume: String, changes: Vec<Change> },
    Create { volume: CreateVolume, changes: Vec<Change> },
}

impl Op {
    pub(super) fn required_level(&self) -> u32 {
        let (Self::Set { changes, .. } | Self::Create { changes, .. }) = self;
        let levels = changes.iter().map(|(setting, _)| setting.required_level());
        let created = match self {
            Self::Set { .. } => None,
            Self::Create { volume, .. } => Some(volume.required_level()),
        };
        levels.chain(created).fold(feature_level::SEGMENT_PLANNING, u32::max)
    }
}

impl Limits {
    pub(super) fn with(self, &(setting, value): &Change) -> Self {
        match setting {
            Setting::Iops => Self { iops: value, ..self },
            Setting::Bandwidth => Self { bytes_per_second: value, ..self },
            Setting::Burst => Self { burst_ms: value, ..self },
            Setting::Weight => Self { weight: value, ..self },
        }
    }
}

impl From<Limits> for rpc::VolumeLimits {
    fn from(Limits { iops, bytes_per_second, burst_ms, weight }: Limits) -> Self {
        Self { iops, bytes_per_second, burst_ms, weight }
    }
}

impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let settings = [
            self.iops.map(|iops| format!("{iops} IOPS")),
            self.bytes_per_second.map(|bytes| format!("{bytes} B/s")),
            self.burst_ms.map(|ms| format!("burst {ms} ms")),
            self.weight.map(|weight| format!("weight {weight}")),
        ];
        let set: Vec<_> = settings.into_iter().flatten().collect();
        if set.is_empty() { f.write_str("none") } else { f.write_str(&set.join(", ")) }
    }
}

impl State {
    /// The volume's settings, unless it has none.
    pub(crate) fn limits_of(&self, volume: VolumeId) -> Option<rpc::VolumeLimits> {
        self.policies.limits.rows.get(&volume).map(|&limits| limits.into())
    }

    pub(crate) fn weight_of(&self, volume: VolumeId) -> u32 {
        let weight = self.policies.limits.rows.get(&volume).and_then(|limits| limits.weight);
        weight.map_or(WEIGHT_DEFAULT, |weight| weight as u32)
    }

    /// The weights that are set.
    pub(crate) fn weights(&self) -> impl Iterator<Item = (VolumeId, u32)> {
        self.policies
            .limits
            .rows
            .iter()
            .filter_map(|(&id, limits)| Some((id, limits.weight? as u32)))
    }
}
