//! How targets are printed.

use std::collections::BTreeSet;

use serde::Serialize;
use tidewater_iscsi::AccessList;
use tidewater_proto::rpc;

use super::{active_host, get, initiators};
use crate::{
    commands::{Context, failover::program::SupervisedView},
    failure::Failure,
    output::{item, or_dash},
};

pub(crate) async fn list(context: &Context) -> Result<Vec<TargetView>, Failure> {
    let listed = context.cluster.list_iscsi_targets(rpc::IscsiTargetsRequest::default()).await?;
    Ok(listed.targets.iter().map(TargetView::from).collect())
}

pub(super) async fn show(context: &Context, name: &str) -> Result<(), Failure> {
    let (target, stamp) = get(context, name).await?;
    let mut view = TargetView::from(&target);
    // A viewer cannot read the list, and the rest matters most while the storage is down.
    match initiators::read(context, name, stamp).await {
        Ok(list) => view.add_initiators(&list),
        Err(failure) => eprintln!("warning: the initiators are not listed: {failure}"),
    }
    context.output.one(&view)?;
    context.output.section(&view.hosts)?;
    context.output.section(view.initiators.as_deref().unwrap_or_default())?;
    context.output.section(&view.sessions)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TargetView {
    name: String,
    iqn: String,
    volume: String,
    size_bytes: u64,
    /// The supervised program, for `tidewater program switchover` and similar commands.
    program: String,
    pub(crate) phase: String,
    /// Empty if no host holds the volume.
    active_instance: String,
    /// Why the target is not serving, or empty.
    status: String,
    /// The addresses for initiators: the floating portals if there are any.
    portals: Vec<String>,
    /// The initiator that holds a reservation, or empty.
    reserved_by: String,
    stale_initiators: Vec<String>,
    hosts: Vec<HostView>,
    pub(crate) sessions: Vec<SessionView>,
    /// Only `show` sets these two, and only for an admin.
    #[serde(skip_serializing_if = "Option::is_none")]
    shared: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    initiators: Option<Vec<InitiatorView>>,
}

#[derive(Serialize)]
struct HostView {
    instance: String,
    /// `active`, `standby` or `unavailable`.
    role: &'static str,
    portals: Vec<String>,
    /// Why the host cannot serve, or empty.
    problem: String,
}

#[derive(Serialize)]
struct InitiatorView {
    name: String,
    /// `none`, `one-way` or `mutual`.
    chap: &'static str,
    sessions: usize,
    stale: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SessionView {
    initiator: String,
    address: String,
    portal: String,
    age_seconds: u64,
    commands: u64,
    read_bytes: u64,
    written_bytes: u64,
}

impl From<&rpc::IscsiTarget> for TargetView {
    fn from(target: &rpc::IscsiTarget) -> Self {
        let program = target.program.clone().unwrap_or_default();
        let [phase, ..] = SupervisedView::summary(Some(&SupervisedView::from(&program)));
        let status = if target.hosts.is_empty() && program.active_instance.is_empty() {
            "waiting for a host that runs `tidewater iscsi run`".to_owned()
        } else {
            SupervisedView::from(&program).status()
        };
        let hosts = || target.hosts.iter();
        let mut portals: BTreeSet<_> = hosts().flat_map(|host| &host.floating_portals).collect();
        if portals.is_empty() {
            portals = hosts().flat_map(|host| &host.portals).collect();
        }
        let active = active_host(target).cloned().unwrap_or_default();
        let sessions = active.sessions.into_iter().map(|session| SessionView {
            initiator: session.initiator,
            address: session.address,
            portal: session.portal,
            age_seconds: session.age_ms / 1_000,
            commands: session.commands,
            read_bytes: session.read_bytes,
            written_bytes: session.written_bytes,
        });
        Self {
            name: target.name.clone(),
            iqn: target.iqn.clone(),
            volume: target.volume.clone(),
            size_bytes: target.size_bytes,
            program: tidewater_proto::iscsi::program(&target.name),
            phase,
            status,
            portals: portals.into_iter().cloned().collect(),
            reserved_by: active.reserved_by,
            stale_initiators: active.stale_initiators,
            hosts: hosts().map(|host| HostView::new(host, &program)).collect(),
            sessions: sessions.collect(),
            active_instance: program.active_instance,
            shared: None,
            initiators: None,
        }
    }
}

impl TargetView {
    fn add_initiators(&mut self, list: &AccessList) {
        let initiators = list.initiators.iter().map(|(name, permission)| InitiatorView {
            name: name.clone(),
            chap: match &permission.chap {
                None => "none",
                Some(chap) if chap.target_secret.is_some() => "mutual",
                Some(_) => "one-way",
            },
            sessions: self.sessions.iter().filter(|session| session.initiator == *name).count(),
            stale: self.stale_initiators.contains(name),
        });
        self.initiators = Some(initiators.collect());
        self.shared = Some(list.is_shared);
    }
}

impl HostView {
    fn new(host: &rpc::IscsiHost, program: &rpc::SupervisedProgram) -> Self {
        // A restarted host is listed twice until its earlier run has been replaced.
        let agents = program.agents.iter().filter(|agent| agent.instance == host.instance);
        let agent = agents.min_by_key(|agent| (!agent.active, !agent.unavailable.is_empty()));
        let (role, obstacle) = match agent {
            Some(agent) if agent.active => ("active", ""),
            Some(agent) if agent.unavailable.is_empty() => ("standby", ""),
            Some(agent) => ("unavailable", agent.unavailable.as_str()),
            None => ("unavailable", "is starting"),
        };
        let problem = if host.problem.is_empty() { obstacle } else { &host.problem }.to_owned();
        Self { instance: host.instance.clone(), role, portals: host.portals.clone(), problem }
    }
}

item! {
    "IscsiTarget" for TargetView, |self, sizes|
    name: self.name;
    "NAME" => self.name,
    "IQN" => self.iqn,
    "VOLUME" => self.volume,
    "SIZE" => sizes.show(self.size_bytes),
    "PORTALS" => or_dash(Some(self.portals.join(","))),
    "PHASE" => self.phase,
    "ACTIVE" => or_dash(Some(&self.active_instance)),
    "SESSIONS" => self.sessions.len(),
    "STATUS" => or_dash(Some(&self.status)),
}

item! {
    "IscsiHost" for HostView, |self, _|
    name: self.instance;
    "INSTANCE" => self.instance,
    "ROLE" => self.role,
    "PORTALS" => self.portals.join(","),
    "PROBLEM" => or_dash(Some(&self.problem)),
}

item! {
    "IscsiInitiator" for InitiatorView, |self, _|
    name: self.name;
    "INITIATOR" => self.name,
    "CHAP" => self.chap,
    "SESSIONS" => self.sessions,
    "PROBLEM" => if self.stale { "refused until `iscsi allow --restarted`" } else { "-" },
}

item! {
    "IscsiSession" for SessionView, |self, sizes|
    name: self.initiator;
    "SESSION OF" => self.initiator,
    "FROM" => self.address,
    "PORTAL" => self.portal,
    "READ" => sizes.show(self.read_bytes),
    "WRITTEN" => sizes.show(self.written_bytes),
}
