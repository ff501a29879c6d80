//! `tidewater cluster upgrade`: the cluster's feature level.

use clap::Subcommand;
use serde::Serialize;
use tidewater_proto::{feature_level::SUPPORTED, rpc};

use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{item, or_dash},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show the cluster's feature level, the level that each server supports, and outdated agents and redirectors
    Status,
    /// Enable the features of this release once every server runs it. This rules out a downgrade
    Finalize,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let status = match verb {
        Verb::Status => context.cluster.get_upgrade_status(rpc::Empty {}).await?,
        Verb::Finalize => finalize(context).await?,
    };
    let rpc::UpgradeStatus { level, supported_level, processes, outdated_relays } = status;
    // An older leader knows nothing of this release's level.
    let target = supported_level.max(SUPPORTED);
    let state = if level >= target {
        "finalized"
    } else if processes.iter().all(|process| process.supported_level >= Some(target)) {
        "ready"
    } else {
        "waiting"
    };
    let view =
        |p: rpc::ProcessLevel| ServerView { name: p.name, supported_level: p.supported_level };
    let servers = processes.into_iter().map(view).collect();
    let outdated: Vec<_> = outdated_relays.into_iter().map(RelayView::from).collect();
    if !outdated.is_empty() {
        eprintln!(
            "warning: once a cluster with TLS is finalized, its current agents and redirectors refuse the outdated \
             ones; restart those with this release and the program's certificate"
        );
    }
    if outdated.iter().any(|relay| relay.instance.is_some()) {
        eprintln!(
            "warning: an outdated agent admits any client, and does not report outdated redirectors"
        );
    }
    context.output.one(&UpgradeView { state, level, supported_level, servers, outdated })
}

async fn finalize(context: &Context) -> Result<rpc::UpgradeStatus, Failure> {
    // An older leader that is already at its own highest level would report success.
    let rpc::UpgradeStatus { level, supported_level, .. } =
        context.cluster.get_upgrade_status(rpc::Empty {}).await?;
    if (supported_level..SUPPORTED).contains(&level) {
        let message = "cannot finalize: the meta leader runs an older release";
        return Err(Failure::new(Code::Conflict, message).hint("upgrade every server first"));
    }
    Ok(context.cluster.finalize_upgrade(rpc::Empty {}).await?)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct UpgradeView {
    state: &'static str,
    level: u32,
    supported_level: u32,
    servers: Vec<ServerView>,
    outdated: Vec<RelayView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ServerView {
    name: String,
    supported_level: Option<u32>,
}

#[derive(Serialize)]
struct RelayView {
    role: &'static str,
    program: String,
    instance: Option<String>,
    host: String,
}

impl From<rpc::OutdatedRelay> for RelayView {
    fn from(rpc::OutdatedRelay { program, instance, host }: rpc::OutdatedRelay) -> Self {
        let role = if instance.is_some() { "agent" } else { "redirector" };
        Self { role, program, instance, host }
    }
}

item! {
    "Upgrade" for UpgradeView, |self, _|
    name: self.state;
    let server = |server: &ServerView| match server.supported_level {
        Some(level) => format!("{}: {level}", server.name),
        None => format!("{}: no answer", server.name),
    };
    let relay = |RelayView { role, program, instance, host }: &RelayView| match instance {
        Some(instance) => format!("{role} {instance} of {program} on {host}"),
        None => format!("{role} of {program} on {host}"),
    };
    "STATE" => self.state,
    "LEVEL" => self.level,
    "SUPPORTED" => self.supported_level,
    "SERVERS" => self.servers.iter().map(server).collect::<Vec<_>>().join(", "),
    "OUTDATED" => or_dash(Some(self.outdated.iter().map(relay).collect::<Vec<_>>().join(", "))),
}
