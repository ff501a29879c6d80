//! The steps of a cluster's restore, and how far each has come.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use tidewater_backup::{
    Repository,
    settings::{Omission, Omitted, Plan, Planned},
};
use tidewater_client::rpc;
use tidewater_proto::units::counted;

use super::{source::Lost, supplies};
use crate::output::{item, or_dash, time};

/// The unfinished steps that `health` names.
const STEPS_NAMED: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum State {
    Planned,
    /// A live restore of the volume is unfinished.
    Usable,
    /// Refused during a live restore, and tried again at its end.
    Deferred,
    Restored,
    Skipped,
    Failed,
    /// The operator has to do this.
    Manual,
}

/// One line of the plan or of the result.
#[derive(Clone, Serialize)]
pub(super) struct Row {
    pub(super) state: State,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) detail: String,
}

item! {
    "ClusterRestoreStep" for Row, |self, _|
    name: format!("{}/{}", self.kind, self.name);
    "STATE" => format!("{:?}", self.state).to_lowercase(),
    "TYPE" => self.kind,
    "NAME" => or_dash(Some(&self.name)),
    "DETAIL" => self.detail,
}

impl Row {
    pub(super) fn new(state: State, kind: &str, name: &str, detail: impl Into<String>) -> Self {
        Self { state, kind: kind.to_owned(), name: name.to_owned(), detail: detail.into() }
    }

    pub(super) fn end(&mut self, state: State, cause: impl std::fmt::Display) {
        self.state = state;
        self.detail = cause.to_string();
    }
}

pub(super) struct VolumeStep {
    pub(super) planned: Planned,
    /// The volume in this cluster, once it exists.
    pub(super) local: Option<rpc::Volume>,
    /// Whether the cluster has recorded where `local` came from.
    pub(super) is_recorded: bool,
    pub(super) row: Row,
}

pub(super) struct SettingStep {
    pub(super) setting: rpc::Setting,
    pub(super) row: Row,
}

pub(super) struct Steps {
    /// The lost cluster's id.
    pub(super) cluster: String,
    pub(super) groups: Vec<Vec<VolumeStep>>,
    omitted: Vec<Row>,
    pub(super) settings: Vec<SettingStep>,
    manual: Vec<Row>,
}

impl Steps {
    /// `volumes` are those of this cluster.
    pub(super) async fn new(
        repository: &Repository,
        lost: &Lost,
        plan: Plan,
        restored: &rpc::ListRestoredReply,
        volumes: &[rpc::Volume],
    ) -> Self {
        let deleted = plan.omitted.iter().filter(|volume| volume.why == Omission::Deleted);
        let listings =
            lost.last_listings(repository, deleted.map(|volume| volume.id).collect()).await;
        let omitted = plan.omitted.iter().map(|volume| omitted_row(volume, &listings)).collect();
        let manual = supplies::rows(lost.chosen.contents(), &plan);

        let by_id = volumes.iter().map(|volume| (volume.id, volume)).collect();
        let by_name = volumes.iter().map(|volume| (volume.name.as_str(), volume)).collect();
        let step = |planned| volume_step(planned, restored, &by_id, &by_name);
        let groups = plan.groups.into_iter().map(|group| group.into_iter().map(step).collect());
        let mut steps = Self {
            cluster: lost.id().to_owned(),
            groups: groups.collect(),
            omitted,
            settings: Vec::new(),
            manual,
        };
        steps.settings = steps.setting_steps(lost.chosen.contents(), restored);
        steps
    }

    fn setting_steps(
        &self,
        contents: &rpc::SettingsContents,
        restored: &rpc::ListRestoredReply,
    ) -> Vec<SettingStep> {
        let names: BTreeMap<_, _> =
            contents.volumes.iter().map(|own| (own.id, &own.name)).collect();
        let name_of = |id: &u64| names.get(id).map_or("?", |name| name.as_str());
        let coming = self.volumes().filter(|step| step.row.state != State::Skipped);
        let coming: BTreeSet<_> = coming.map(|step| step.planned.id).collect();
        let applied = restored.settings.iter().map(|own| (&own.kind, &own.name, &own.volumes));
        let applied: BTreeSet<_> = applied.collect();
        let step = |setting: &rpc::Setting| {
            let rpc::Setting { kind, name, volumes, value } = setting;
            let members = volumes.iter().map(name_of).collect::<Vec<_>>().join(", ");
            let mut row = if name.is_empty() || members.is_empty() {
                Row::new(State::Planned, kind, &format!("{name}{members}"), summary(value))
            } else {
                Row::new(State::Planned, kind, name, format!("on {members}: {}", summary(value)))
            };
            if applied.contains(&(kind, name, volumes)) {
                row.end(State::Restored, "by an earlier run");
            } else if let Some(id) = volumes.iter().find(|id| !coming.contains(id)) {
                row.end(State::Skipped, format!("volume {} is not restored", name_of(id)));
            }
            SettingStep { setting: setting.clone(), row }
        };
        contents.settings.iter().map(step).collect()
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = &VolumeStep> {
        self.groups.iter().flatten()
    }

    pub(super) fn rows(&self) -> Vec<Row> {
        let volumes = self.volumes().map(|step| &step.row).chain(&self.omitted);
        let settings = self.settings.iter().map(|step| &step.row);
        let is_lost = |row: &Row| {
            self.settings.iter().any(|step| {
                (&step.setting.kind, &step.setting.name) == (&row.kind, &row.name)
                    && matches!(step.row.state, State::Skipped | State::Failed)
            })
        };
        // A program that is not restored cannot be installed.
        let manual = self.manual.iter().filter(|row| !is_lost(row));
        volumes.chain(settings).chain(manual).cloned().collect()
    }

    pub(super) fn has(&self, state: State) -> bool {
        self.rows().iter().any(|row| row.state == state)
    }

    /// Describes the steps that have failed or have yet to run. The cluster watches live restores by itself.
    pub(super) fn unrestored(&self) -> rpc::Unrestored {
        let mut rows = self.rows();
        rows.retain(|row| matches!(row.state, State::Planned | State::Deferred | State::Failed));
        let name = |row: &Row| format!("{} {}", row.kind, row.name).trim_end().to_owned();
        let named = rows.iter().take(STEPS_NAMED).map(name).collect::<Vec<_>>().join(", ");
        let steps = match rows.len() {
            0 => String::new(),
            count @ 1..=STEPS_NAMED => format!("{}: {named}", counted(count, "step")),
            count => format!("{count} steps, starting with {named}"),
        };
        rpc::Unrestored { cluster: self.cluster.clone(), steps }
    }

    /// Whether the local volume `id` comes from the lost cluster.
    pub(super) fn owns(&self, id: u64) -> bool {
        self.volumes().any(|step| step.local.as_ref().is_some_and(|local| local.id == id))
    }
}

fn volume_step(
    planned: Planned,
    restored: &rpc::ListRestoredReply,
    by_id: &BTreeMap<u64, &rpc::Volume>,
    by_name: &BTreeMap<&str, &rpc::Volume>,
) -> VolumeStep {
    let Planned { id, name, backup, passed_over, apart_from, .. } = &planned;
    let mut detail =
        vec![format!("backup {} of {}", backup.id, time(backup.manifest.source.snapshot_ms))];
    detail.extend(
        passed_over.iter().map(|id| format!("the newer {id} is damaged or lacks its group")),
    );
    detail.extend(apart_from.iter().map(|other| format!("NOT of the same instant as {other}")));
    let mut row = Row::new(State::Planned, "volume", name, detail.join("; "));

    let recorded = restored.volumes.get(id);
    let namesake = by_name.get(name.as_str()).copied();
    // A run can be killed between creating a live volume and recording it.
    let is_own = |volume: &&rpc::Volume| {
        let source = volume.restore.as_ref().and_then(|restore| restore.source.as_ref());
        source.is_some_and(|source| source.id == backup.id)
    };
    let local = recorded.map_or(namesake.filter(is_own), |id| by_id.get(id).copied());
    match local {
        Some(volume) if volume.restore.is_some() => row.end(State::Usable, "by an earlier run"),
        Some(_) => row.end(State::Restored, "by an earlier run"),
        None if recorded.is_some() => {
            row.end(State::Skipped, "was restored, and has been deleted since");
        }
        None if namesake.is_some() => {
            row.end(
                State::Failed,
                "another volume has this name; rename that one, and repeat the command",
            );
        }
        None => {}
    }
    VolumeStep { local: local.cloned(), is_recorded: recorded.is_some(), row, planned }
}

fn omitted_row(volume: &Omitted, listings: &BTreeMap<u64, String>) -> Row {
    let backup = volume.backup.as_deref().unwrap_or_default();
    let detail = match (volume.why, listings.get(&volume.id)) {
        (Omission::NoBackup, _) => "has no backup in this repository".to_owned(),
        (Omission::Standby, _) => "was a standby; follow its source again".to_owned(),
        (Omission::NameTaken, _) => {
            format!("another volume has this name; its last backup is {backup}")
        }
        (Omission::Deleted, None) => format!("was deleted; its last backup is {backup}"),
        (Omission::Deleted, Some(id)) => {
            format!("was deleted; its last backup is {backup}, and `--settings {id}` includes it")
        }
    };
    Row::new(State::Skipped, "volume", &volume.name, detail)
}

/// Shows a setting's JSON as `KEY=VALUE` words, without the fields that are unset.
fn summary(json: &str) -> String {
    fn collect(key: &str, value: &serde_json::Value, words: &mut Vec<String>) {
        use serde_json::Value;
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    // The rules for snapshots and for backups have the same field names.
                    let is_rule = key.ends_with("keep");
                    collect(
                        &if is_rule { format!("{key}.{name}") } else { name.clone() },
                        field,
                        words,
                    );
                }
            }
            Value::Null | Value::Bool(false) => {}
            Value::Array(items) if items.is_empty() => {}
            Value::String(text) if text.is_empty() => {}
            Value::Number(number) if key.contains('.') && number.as_u64() == Some(0) => {}
            _ if key.is_empty() => words.push(value.to_string()),
            _ => words.push(format!("{key}={value}")),
        }
    }
    let mut words = Vec::new();
    collect("", &serde_json::from_str(json).unwrap_or_else(|_| json.into()), &mut words);
    words.join(" ")
}
