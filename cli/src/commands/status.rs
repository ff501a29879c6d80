//! `tidewater status`: a summary of the cluster.

use serde::Serialize;
use tidewater_meta::findings::Finding;
use tidewater_proto::{rpc, units::counted};

use super::{HostNames, cluster, iscsi, node};
use crate::{commands::Context, failure::Failure, output::item};

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let status = cluster::status(context).await?;
    let servers = node::list(context).await?;
    let found = context.cluster.get_health(rpc::Empty {}).await?;
    let names = HostNames::known_to(&context.cluster).await;
    // A leader of release 0.4.0 has no targets, and does not know the call.
    let targets = iscsi::list(context).await.unwrap_or_default();
    let summary = Status {
        iscsi: IscsiSummary::of(&targets),
        ..Status::new(&status, &servers, &found, names)
    };
    context.output.one(&summary)?;
    context.output.section(summary.iscsi.as_slice())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    cluster: String,
    /// Number of problems that `tidewater health` reports.
    findings: u64,
    leader: Option<u64>,
    meta_nodes: usize,
    meta_nodes_alive: usize,
    servers: usize,
    servers_alive: usize,
    tiers: Vec<TierView>,
    volumes: u64,
    segments: u64,
    segments_degraded: u64,
    segments_inactive: u64,
    /// Absent without targets.
    #[serde(skip_serializing_if = "Option::is_none")]
    iscsi: Option<IscsiSummary>,
    #[serde(skip)]
    meta_nodes_down: Vec<String>,
    #[serde(skip)]
    servers_down: Vec<String>,
    #[serde(skip)]
    names: HostNames,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TierView {
    tier: String,
    capacity_bytes: u64,
    used_bytes: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct IscsiSummary {
    targets: usize,
    targets_serving: usize,
    sessions: usize,
}

impl IscsiSummary {
    fn of(targets: &[iscsi::TargetView]) -> Option<Self> {
        (!targets.is_empty()).then(|| Self {
            targets: targets.len(),
            targets_serving: targets.iter().filter(|target| target.phase == "serving").count(),
            sessions: targets.iter().map(|target| target.sessions.len()).sum(),
        })
    }
}

item! {
    "IscsiSummary" for IscsiSummary, |self, _|
    name: self.targets;
    "ISCSI TARGETS" => self.targets,
    "SERVING" => self.targets_serving,
    "SESSIONS" => self.sessions,
}

impl Status {
    fn new(
        status: &rpc::StatusReply,
        servers: &[rpc::Server],
        found: &rpc::HealthReport,
        names: HostNames,
    ) -> Self {
        let groups = || found.groups.iter();
        let count = |finding: Finding| {
            groups().find(|group| group.code == finding.code()).map_or(0, |group| group.total)
        };
        let down = groups().filter(|group| group.code == Finding::MetaNodeDown.code());
        let meta_nodes_down: Vec<_> =
            down.flat_map(|group| &group.findings).map(|one| one.subject.clone()).collect();
        let servers_down = servers.iter().filter(|server| !server.alive);
        Self {
            cluster: status.cluster.clone(),
            findings: groups().map(|group| group.total).sum(),
            leader: status.leader,
            meta_nodes: status.nodes.len(),
            meta_nodes_alive: status.nodes.len().saturating_sub(meta_nodes_down.len()),
            servers: servers.len(),
            servers_alive: servers.iter().filter(|server| server.alive).count(),
            tiers: tiers(servers),
            volumes: found.volumes,
            segments: found.segments,
            segments_degraded: count(Finding::SegmentDegraded),
            segments_inactive: count(Finding::SegmentInactive),
            iscsi: None,
            meta_nodes_down,
            servers_down: servers_down.map(|server| format!("s{}", node::id_of(server))).collect(),
            names,
        }
    }

    /// Appends the first of the processes that are `down` to `summary`, and names their hosts.
    fn with_down(&self, summary: &str, down: &[String]) -> String {
        const NAMED_MAX: usize = 5;
        self.names.annotate(&match down.len() {
            0 => summary.to_owned(),
            1..=NAMED_MAX => format!("{summary}; down: {}", down.join(", ")),
            _ => format!("{summary}; down: {}, ...", down[..NAMED_MAX].join(", ")),
        })
    }
}

/// Space of the devices in service, by tier.
fn tiers(servers: &[rpc::Server]) -> Vec<TierView> {
    let devices = || servers.iter().flat_map(|s| &s.devices).filter(|device| !device.failed);
    let of_tier = |tier: rpc::Tier| {
        let sum = |bytes: fn(&rpc::Device) -> u64| {
            devices().filter(|device| device.tier() == tier).map(bytes).sum()
        };
        TierView {
            tier: tier.as_str_name().to_lowercase(),
            capacity_bytes: sum(|device| device.capacity_bytes),
            used_bytes: sum(|device| device.used_bytes),
        }
    };
    let all = [rpc::Tier::Nvme, rpc::Tier::Ssd, rpc::Tier::Hdd].map(of_tier);
    all.into_iter().filter(|tier| tier.capacity_bytes > 0).collect()
}

item! {
    "Status" for Status, |self, sizes|
    name: self.cluster;
    let leader = self.leader.map_or_else(|| "none".to_owned(), |id| format!("m{id}"));
    let space = |t: &TierView| {
        format!("{} {} of {}", t.tier, sizes.show(t.used_bytes), sizes.show(t.capacity_bytes))
    };
    let meta = format!("{}, leader {leader}", counted(self.meta_nodes, "node"));
    let servers = format!("{} of {} up", self.servers_alive, self.servers);
    "CLUSTER" => self.cluster,
    "HEALTH" => match self.findings {
        0 => "OK".to_owned(),
        1 => "1 finding: see `tidewater health`".to_owned(),
        many => format!("{many} findings: see `tidewater health`"),
    },
    "META" => self.with_down(&meta, &self.meta_nodes_down),
    "SERVERS" => self.with_down(&servers, &self.servers_down),
    "SPACE" => self.tiers.iter().map(space).collect::<Vec<_>>().join(", "),
    "VOLUMES" => self.volumes,
    "SEGMENTS" => format!(
        "{} placed, {} degraded, {} inactive",
        self.segments, self.segments_degraded, self.segments_inactive
    ),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_summed_by_tier_without_devices_out_of_service() {
        let device = |tier: rpc::Tier, used_bytes, failed| rpc::Device {
            tier: tier.into(),
            capacity_bytes: 100,
            used_bytes,
            failed,
            ..Default::default()
        };
        let devices = vec![device(rpc::Tier::Ssd, 10, false), device(rpc::Tier::Ssd, 90, true)];
        let server = rpc::Server { devices, ..Default::default() };
        let tiers = tiers(&[server.clone(), server]);
        let shown: Vec<_> =
            tiers.iter().map(|t| (t.tier.as_str(), t.capacity_bytes, t.used_bytes)).collect();
        assert_eq!(shown, [("ssd", 200, 20)]);
    }
}
