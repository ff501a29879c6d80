#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The settings of each volume, such as its limits and its weight. Table tags 140 to 144 are reserved for them.

use std::fmt;

use serde::{Deserialize, Serialize, Serializer};
pub(crate) use tidewater_proto::rpc::LimitSetting as Setting;
use tidewater_proto::{feature_level, ids::VolumeId, limits::WEIGHT_DEFAULT, rpc};

use super::{ClusterState, command::CreateVolume, table::tables};

tables! {
    rows: VolumeId => Limits = 140,
}

/// One volume's settings. A stored row has at least one setting set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub(crate) struct Limits(rpc::VolumeLimits);

impl Serialize for Limits {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // A row must have the same bytes in every release that can write it. The settings of feature level 2 are
        // therefore stored even if unset, and settings added later only if set.
        let fields = Setting::ALL.iter().filter_map(|&setting| {
            let value = self.0.get(setting);
            let is_always_stored = setting.definition().level == feature_level::SEGMENT_PLANNING;
            (is_always_stored || value.is_some()).then_some((setting.field(), value))
        });
        serializer.collect_map(fields)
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

impl Limits {
    pub(super) fn with(mut self, &(setting, value): &Change) -> Self {
        self.0.set(setting, value);
        self
    }

    /// The changes that give a volume without settings these settings.
    pub(crate) fn changes(self) -> Vec<Change> {
        let all = Setting::ALL.iter().map(|&setting| (setting, self.0.get(setting)));
        all.filter(|(_, value)| value.is_some()).collect()
    }
}

impl From<rpc::VolumeLimits> for Limits {
    fn from(limits: rpc::VolumeLimits) -> Self {
        Self(limits)
    }
}

impl From<Limits> for rpc::VolumeLimits {
    fn from(limits: Limits) -> Self {
        limits.0
    }
}

impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let summarize = |&setting: &Setting| {
            let definition = setting.definition();
            Some(definition.summarize(definition.kind.decode(self.0.get(setting)?)))
        };
        let set: Vec<_> = Setting::ALL.iter().filter_map(summarize).collect();
        if set.is_empty() { f.write_str("none") } else { f.write_str(&set.join(", ")) }
    }
}

impl ClusterState {
    /// The volume's settings, unless it has none.
    pub(crate) fn settings_of(&self, volume: VolumeId) -> Option<rpc::VolumeLimits> {
        let mut settings = self.limits_of(volume);
        if self.standing(volume).stays {
            settings.get_or_insert_default().follow_program = Some(0);
        }
        settings
    }

    /// The volume's row, which has every setting but [`Setting::FollowProgram`].
    pub(crate) fn limits_of(&self, volume: VolumeId) -> Option<rpc::VolumeLimits> {
        self.policies.limits.rows.get(&volume).map(|&limits| limits.into())
    }

    pub(crate) fn weight_of(&self, volume: VolumeId) -> u32 {
        let weight = self.policies.limits.rows.get(&volume).and_then(|limits| limits.0.weight);
        weight.map_or(WEIGHT_DEFAULT, |weight| weight as u32)
    }

    /// The weights that are set.
    pub(crate) fn weights(&self) -> impl Iterator<Item = (VolumeId, u32)> {
        self.policies
            .limits
            .rows
            .iter()
            .filter_map(|(&id, limits)| Some((id, limits.0.weight? as u32)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_commands_and_events_keep_their_released_bytes() {
        let row = r#"{"iops":5,"bytes_per_second":null,"burst_ms":null,"weight":null}"#;
        let limits = Limits::default().with(&(Setting::Iops, Some(5)));
        assert_eq!(serde_json::to_string(&limits).unwrap(), row);
        assert_eq!(serde_json::from_str::<Limits>(row).unwrap(), limits);

        let logged = r#"[["iops",1],["bandwidth",2],["burst",3],["weight",4]]"#;
        let changes: Vec<Change> = serde_json::from_str(logged).unwrap();
        assert_eq!(serde_json::to_string(&changes).unwrap(), logged);
        let event = changes.iter().fold(limits, Limits::with).to_string();
        assert_eq!(event, "1 IOPS, 2 B/s, burst 3 ms, weight 4");
    }

    #[test]
    fn every_setting_survives_storage() {
        for &setting in Setting::ALL {
            let limits = Limits::default().with(&(setting, Some(1)));
            let row = serde_json::to_string(&limits).unwrap();
            assert_eq!(serde_json::from_str::<Limits>(&row).unwrap(), limits, "{row}");
        }
    }
}
