//! Views that no CLI command prints: pages of long lists, and the data of charts.

mod forms;
mod lists;
mod load;

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tidewater_client::Cluster;
use tidewater_meta::findings::Finding;
use tidewater_proto::rpc;

use super::{actions::ACTIONS, api::FAST};
use crate::{
    commands::{Context, HostNames, failover::program as supervised, health},
    failure::{Code, Failure},
    target::DEFAULT_ENDPOINT,
};

/// The query string of a request.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Parameters {
    pub(super) name: Option<String>,
    pub(super) repo: String,
    pub(super) volume_id: u64,
    query: String,
    sort: String,
    descending: bool,
    offset: u32,
    limit: u32,
    unhealthy: bool,
    server: u64,
    scope: load::Scope,
    range_ms: u64,
    step_ms: u64,
    until_ms: u64,
}

impl Parameters {
    fn name(&self) -> Result<String, Failure> {
        let missing = || Failure::new(Code::Usage, "this view needs the parameter `name`");
        self.name.clone().ok_or_else(missing)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum View {
    Summary,
    VolumePage,
    VolumeDetail,
    ProgramPage,
    EventPage,
    HostNames,
    Standbys,
    Planner,
    Load,
    Outlook,
    Policies,
    Actions,
}

impl View {
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "summary" => Self::Summary,
            "volume-page" => Self::VolumePage,
            "volume-detail" => Self::VolumeDetail,
            "program-page" => Self::ProgramPage,
            "event-page" => Self::EventPage,
            "host-names" => Self::HostNames,
            "standbys" => Self::Standbys,
            "planner" => Self::Planner,
            "load" => Self::Load,
            "outlook" => Self::Outlook,
            "policies" => Self::Policies,
            "actions" => Self::Actions,
            _ => return None,
        })
    }

    /// The time for which an answer is shared.
    pub(super) fn lifetime(self, parameters: &Parameters) -> Duration {
        match self {
            // A long range reads many points, and changes little between refreshes.
            Self::Load => FAST.max(Duration::from_millis(parameters.range_ms.min(1 << 32) / 500)),
            Self::Outlook => 2 * FAST,
            _ => FAST,
        }
    }

    pub(super) async fn fetch(
        self,
        context: &Context,
        parameters: &Parameters,
    ) -> Result<Value, Failure> {
        let cluster = &context.cluster;
        Ok(match self {
            Self::Summary => summary(&cluster.get_summary(rpc::Empty {}).await?),
            Self::VolumePage => lists::volumes(cluster, parameters).await?,
            Self::VolumeDetail => lists::volume(context, parameters.name()?).await?,
            Self::ProgramPage => lists::programs(cluster, parameters).await?,
            Self::EventPage => lists::events(cluster, parameters).await?,
            Self::HostNames => {
                let hosts = HostNames::known_to(cluster).await.into_map();
                json!({ "hosts": hosts })
            }
            Self::Standbys => {
                let items = supervised::list(context).await?;
                json!({ "items": items })
            }
            Self::Planner => planner(&cluster.get_predict_status(rpc::Empty {}).await?),
            Self::Policies => forms::policies(cluster, parameters.name.clone()).await?,
            Self::Actions => json!({ "items": *ACTIONS, "endpoint": endpoint_option(cluster) }),
            Self::Load => load::history(cluster, parameters).await?,
            Self::Outlook => load::outlook(&cluster.get_outlook(rpc::Empty {}).await?),
        })
    }
}

/// The `--endpoint` of the commands that the pages offer. The default is left out, so that the commands also work on
/// the cluster's other hosts.
pub(super) fn endpoint_option(cluster: &Cluster) -> Option<String> {
    Some(cluster.endpoints().join(",")).filter(|endpoints| endpoints != DEFAULT_ENDPOINT)
}

fn findings(groups: &[rpc::FindingGroup]) -> Value {
    let finding = |one: &rpc::Finding| json!({ "subject": one.subject, "message": one.message });
    let summary = |all: &rpc::FindingSummary| {
        let first = all.first.as_ref()?;
        let (label, message) = health::summarise(first, all.count);
        Some(
            json!({ "subject": first.subject, "label": label, "message": message, "count": all.count }),
        )
    };
    let group = |group: &rpc::FindingGroup| {
        let known = Finding::from_code(&group.code);
        json!({
            "code": group.code,
            "remedy": known.map(Finding::remedy),
            "isAboutVolume": known.is_some_and(Finding::is_about_volume),
            "severity": group.severity().label(),
            "total": group.total,
            "findings": group.findings.iter().map(finding).collect::<Value>(),
            "summaries": group.summaries.iter().filter_map(summary).collect::<Value>(),
        })
    };
    groups.iter().map(group).collect()
}

fn summary(summary: &rpc::ClusterSummary) -> Value {
    let health = summary.health.clone().unwrap_or_default();
    let server = |row: &rpc::ServerLoadRow| {
        let load = row.load.as_ref().map(load::present);
        json!({ "server": row.server, "load": load, "utilization": row.utilisation })
    };
    json!({
        "timeMs": summary.time_ms,
        "cluster": summary.cluster,
        "pendingDecisions": summary.pending_decisions,
        "groups": findings(&health.groups),
        "healthAgeMs": summary.health_age_ms,
        "volumes": health.volumes,
        "volumesWarning": summary.volumes_warning,
        "volumesError": summary.volumes_error,
        "servers": summary.servers_total,
        "serversAlive": summary.servers_alive,
        "intervalMs": summary.telemetry_interval_ms,
        "load": summary.load.as_ref().map(load::present),
        "serverLoads": summary.servers.iter().map(server).collect::<Value>(),
    })
}

/// `predict status` without the scores, of which there is one per volume.
fn planner(status: &rpc::PredictStatus) -> Value {
    let server = |row: &rpc::ServerOutlook| json!({ "server": row.server, "limit": row.limit });
    json!({
        "mode": status.mode,
        "reactOnly": status.react_only,
        "intervalMs": status.interval_ms,
        "pendingDecisions": status.pending_decisions,
        "volumesTracked": status.volumes,
        "volumesWithRhythm": status.volumes_with_rhythm,
        "waitingFor": status.waiting_for,
        "servers": status.servers.iter().map(server).collect::<Value>(),
    })
}
