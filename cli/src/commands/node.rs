//! `tidewater node`: chunkservers, their devices and whether they take new segments.

use clap::Subcommand;
use serde::Serialize;
use tidewater_proto::rpc;

use super::ServerArg;
use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::item,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List all chunkservers
    List,
    /// Show a chunkserver and its devices
    Show {
        /// Host name, or chunkserver id such as s3
        node: ServerArg,
    },
    /// Stop placing new replicas on a chunkserver
    Cordon {
        /// Host name, or chunkserver id such as s3
        node: ServerArg,
    },
    /// Move all replicas and fragments off a chunkserver and stop placing new ones there
    Drain {
        /// Host name, or chunkserver id such as s3
        node: ServerArg,
    },
    /// Allow new replicas on a chunkserver again, cancelling any drain
    Uncordon {
        /// Host name, or chunkserver id such as s3
        node: ServerArg,
    },
    /// Permanently remove a chunkserver that holds no replicas or fragments
    Remove {
        /// Host name, or chunkserver id such as s3
        node: ServerArg,
    },
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::List => {
            let servers = list(context).await?;
            context.output.list(&servers.iter().map(NodeView::from).collect::<Vec<_>>())
        }
        Verb::Show { node } => {
            let id = node.resolve(context).await?;
            let servers = list(context).await?;
            let server = servers.iter().find(|s| id_of(s) == id);
            let server = server.ok_or_else(|| {
                Failure::new(Code::NotFound, format!("chunkserver s{id} not found"))
                    .hint("`tidewater node list` shows the registered chunkservers")
            })?;
            context.output.one(&NodeView::from(server))
        }
        Verb::Cordon { node } => set(context, node, Some(true), None).await,
        Verb::Drain { node } => set(context, node, None, Some(true)).await,
        Verb::Uncordon { node } => set(context, node, Some(false), None).await,
        Verb::Remove { node } => {
            let server = node.resolve(context).await?;
            context.confirm(&format!(
                "Remove chunkserver s{server}? Its data directory can never rejoin the cluster."
            ))?;
            let request = rpc::RemoveServerRequest { server };
            context.cluster.remove_server(request).await?;
            context.output.done()
        }
    }
}

async fn set(
    context: &Context,
    node: ServerArg,
    cordoned: Option<bool>,
    draining: Option<bool>,
) -> Result<(), Failure> {
    let mut changed = Vec::new();
    for server in ServerArg::resolve_all(context, &[node]).await? {
        let request = rpc::SetServerRequest { server, cordoned, draining };
        if let Err(error) = context.cluster.set_server(request).await {
            if !changed.is_empty() {
                eprintln!("warning: the change remains in effect for {}", changed.join(", "));
            }
            return Err(error.into());
        }
        changed.push(format!("s{server}"));
    }
    context.output.done()
}

/// All chunkservers.
pub(crate) async fn list(context: &Context) -> Result<Vec<rpc::Server>, Failure> {
    Ok(context.cluster.list_servers(rpc::Empty {}).await?.servers)
}

/// Id of a server; 0 if the reply lacks it.
pub(crate) fn id_of(server: &rpc::Server) -> u64 {
    server.address.as_ref().map_or(0, |a| a.server)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_excessive_bools, reason = "each flag is a field of the JSON output")]
struct NodeView {
    id: u64,
    state: &'static str,
    alive: bool,
    cordoned: bool,
    draining: bool,
    slow: bool,
    control: String,
    shards: Vec<String>,
    topology: TopologyView,
    segments: u32,
    primaries: u32,
    fragments: u32,
    devices: Vec<DeviceView>,
}

/// Location of a server or client.
#[derive(Clone, Serialize)]
pub(crate) struct TopologyView {
    region: String,
    zone: String,
    rack: String,
    host: String,
}

impl From<Option<&rpc::Topology>> for TopologyView {
    fn from(t: Option<&rpc::Topology>) -> Self {
        let rpc::Topology { region, zone, rack, host } = t.cloned().unwrap_or_default();
        Self { region, zone, rack, host }
    }
}

impl TopologyView {
    /// The location as a table cell, or "-" if unknown.
    pub(crate) fn text(&self) -> String {
        let shown = self.to_string();
        if shown.is_empty() { "-".to_owned() } else { shown }
    }
}

impl std::fmt::Display for TopologyView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts = [&self.region, &self.zone, &self.rack, &self.host];
        let named: Vec<_> = parts.iter().filter(|p| !p.is_empty()).map(|p| p.as_str()).collect();
        f.write_str(&named.join("/"))
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeviceView {
    name: String,
    tier: String,
    capacity_bytes: u64,
    used_bytes: u64,
    failed: bool,
    #[serde(flatten)]
    backing: Backing,
}

/// Where a device is stored.
#[derive(Serialize)]
pub(crate) struct Backing {
    /// Absent for a server of release 0.4.0.
    pub(crate) path: Option<String>,
    /// Several for a software RAID, and none if they are unknown.
    pub(crate) disks: Vec<DiskView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DiskView {
    pub(crate) node: String,
    pub(crate) model: String,
    pub(crate) serial: String,
    pub(crate) wear_percent: Option<u32>,
    pub(crate) health: &'static str,
}

impl Backing {
    pub(crate) fn of(server: &rpc::Server, device: &str) -> Self {
        let reports = || server.disks.iter().filter(|report| report.device == device);
        let disks = reports().filter(|report| !report.node.is_empty()).map(|report| DiskView {
            node: report.node.clone(),
            model: report.model.clone(),
            serial: report.serial.clone(),
            wear_percent: report.wear_percent,
            health: report.health().label(),
        });
        Self { path: reports().next().map(|report| report.path.clone()), disks: disks.collect() }
    }
}

impl From<&rpc::Server> for NodeView {
    fn from(s: &rpc::Server) -> Self {
        let address = s.address.clone().unwrap_or_default();
        Self {
            id: address.server,
            state: if s.alive { "up" } else { "down" },
            alive: s.alive,
            cordoned: s.cordoned,
            draining: s.draining,
            slow: s.slow,
            control: address.control,
            shards: address.shards,
            topology: s.topology.as_ref().into(),
            segments: s.segments,
            primaries: s.primaries,
            fragments: s.fragments,
            devices: s.devices.iter().map(|device| DeviceView::new(s, device)).collect(),
        }
    }
}

impl DeviceView {
    fn new(server: &rpc::Server, d: &rpc::Device) -> Self {
        Self {
            name: d.name.clone(),
            tier: d.tier().as_str_name().to_lowercase(),
            capacity_bytes: d.capacity_bytes,
            used_bytes: d.used_bytes,
            failed: d.failed,
            backing: Backing::of(server, &d.name),
        }
    }
}

item! {
    "Node" for NodeView, |self, sizes|
    name: format!("s{}", self.id);
    let marks = [
        (self.cordoned && !self.draining, "cordoned"),
        (self.draining, "draining"),
        (self.slow, "slow"),
    ];
    let marks = marks.iter().filter(|(is, _)| *is).map(|(_, mark)| *mark);
    let devices = self.devices.iter().map(|d| {
        let failed = if d.failed { " failed" } else { "" };
        format!("{}:{}{failed}", d.name, d.tier)
    });
    let working = || self.devices.iter().filter(|d| !d.failed);
    "ID" => self.name(),
    "STATE" => std::iter::once(self.state).chain(marks).collect::<Vec<_>>().join(","),
    "ADDRESS" => self.control,
    "LOCATION" => self.topology.text(),
    "SEGMENTS" => self.segments,
    "PRIMARIES" => self.primaries,
    "USED" => sizes.show(working().map(|d| d.used_bytes).sum()),
    "CAPACITY" => sizes.show(working().map(|d| d.capacity_bytes).sum()),
    "DEVICES" => devices.collect::<Vec<_>>().join(","),
    "FRAGMENTS" => self.fragments,
}
