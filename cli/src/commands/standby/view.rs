//! The output of the standby commands.

use serde::Serialize;
use tidewater_backup::standby::Updated;
use tidewater_client::rpc::{self, StandbyState};

use crate::output::{item, or_dash, time};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StandbyView {
    volume: String,
    state: String,
    size_bytes: u64,
    source_cluster: String,
    source_volume: String,
    source_volume_id: u64,
    backup: Option<String>,
    snapshot_time: Option<String>,
    /// Equal for the standbys that are promoted together.
    group: Option<u64>,
    lag_ms: Option<u64>,
    every_ms: Option<u64>,
    overdue: bool,
}

/// Whether the standby still holds its own data, because it has received no backup since its demotion.
pub(super) fn is_only_demoted(standby: &rpc::Standby) -> bool {
    standby.state() != StandbyState::Promoted
        && standby.backup.as_ref().is_some_and(|held| held.snapshot_id == 0)
}

impl From<rpc::Standby> for StandbyView {
    fn from(standby: rpc::Standby) -> Self {
        let state = standby.state();
        let is_demoted = state == StandbyState::Ready && is_only_demoted(&standby);
        let state_name = if is_demoted { "demoted" } else { state.as_str_name() };
        let source = standby.source.unwrap_or_default();
        let held = standby.backup;
        Self {
            volume: standby.volume,
            state: state_name.trim_start_matches("STANDBY_STATE_").to_lowercase(),
            size_bytes: standby.size_bytes,
            source_cluster: source.cluster,
            source_volume: source.volume,
            source_volume_id: source.volume_id,
            snapshot_time: held.as_ref().map(|held| time(held.snapshot_ms)),
            backup: held.map(|held| held.id).filter(|id| !id.is_empty()),
            group: (standby.group != 0).then_some(standby.group),
            lag_ms: (state != StandbyState::Promoted).then_some(standby.lag_ms),
            every_ms: (standby.every_ms != 0).then_some(standby.every_ms),
            overdue: standby.overdue,
        }
    }
}

item! {
    "Standby" for StandbyView, |self, _|
    name: self.volume;
    "VOLUME" => self.volume,
    "STATE" => format!("{}{}", self.state, if self.overdue { ", behind" } else { "" }),
    "SOURCE" => self.source_volume,
    "BACKUP" => or_dash(self.backup.as_ref()),
    "TAKEN" => or_dash(self.snapshot_time.as_ref()),
    "LAG" => or_dash(self.lag_ms.map(|ms| format!("{}s", ms / 1000))),
    "GROUP" => or_dash(self.group),
}

item! {
    "StandbyUpdate" for Updated, |self, sizes|
    name: self.volume;
    "VOLUME" => self.volume,
    "BACKUP" => self.backup,
    "TAKEN" => self.snapshot_time,
    "FETCHED" => sizes.show(self.fetched_bytes),
}

/// What a promotion would do with one volume.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Prospect {
    volume: String,
    /// `ready`, `promoted`, `blocked`, `unavailable` or `missing`.
    pub(super) outcome: &'static str,
    source_cluster: Option<String>,
    source_volume: Option<String>,
    backup: Option<String>,
    snapshot_time: Option<String>,
    lag_ms: Option<u64>,
    overdue: bool,
    group: Option<u64>,
    detail: Option<String>,
}

impl Prospect {
    pub(super) fn of(
        standby: &rpc::Standby,
        outcome: &'static str,
        detail: Option<String>,
    ) -> Self {
        let view = StandbyView::from(standby.clone());
        Self {
            volume: view.volume,
            outcome,
            source_cluster: Some(view.source_cluster),
            source_volume: Some(view.source_volume),
            backup: view.backup,
            snapshot_time: view.snapshot_time,
            lag_ms: view.lag_ms,
            overdue: view.overdue,
            group: view.group,
            detail,
        }
    }

    pub(super) fn missing(volume: &str, cause: &str) -> Self {
        let volume = volume.to_owned();
        let detail = Some(cause.to_owned());
        Self { volume, outcome: "missing", detail, ..Self::default() }
    }
}

item! {
    "Promotion" for Prospect, |self, _|
    name: self.volume;
    "VOLUME" => self.volume,
    "OUTCOME" => format!("{}{}", self.outcome, if self.overdue { ", behind" } else { "" }),
    "SOURCE" => or_dash(self.source_volume.as_ref()),
    "CLUSTER" => or_dash(self.source_cluster.as_ref().map(|id| id.chars().take(8).collect::<String>())),
    "TAKEN" => or_dash(self.snapshot_time.as_ref()),
    "AGE" => or_dash(self.lag_ms.map(|ms| format!("{}s", ms / 1000))),
    "GROUP" => or_dash(self.group),
    "DETAIL" => or_dash(self.detail.as_ref()),
}
