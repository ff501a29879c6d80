//! The leader's task that supervises programs.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use futures::future::join_all;
use tidewater_proto::ids::VolumeId;

use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings, checks},
    fleet::Millis,
    health::iscsi_hosts::IscsiHosts,
    schedule::failover::{Decision, Supervisor},
    state::{ClusterState, command::Command, failover::Op, rows::Topology},
    sync::lock,
};

const TICK: Duration = Duration::from_millis(50);

/// The supervisors of one leadership term.
#[derive(Default)]
pub(crate) struct Term {
    number: u64,
    pub(crate) supervisors: BTreeMap<String, Supervisor>,
    pub(crate) iscsi_hosts: IscsiHosts,
}

#[derive(Default)]
pub(crate) struct Failover(Mutex<Term>);

impl Failover {
    /// Locks the supervisors, discarding those of earlier terms. Take the view's lock first.
    pub(crate) fn lead(&self, number: u64) -> MutexGuard<'_, Term> {
        let mut term = lock(&self.0);
        if term.number < number {
            *term = Term { number, ..Term::default() };
        }
        term
    }

    /// The number of sessions of each iSCSI target, by the target's name.
    pub(crate) fn iscsi_sessions(
        &self,
        state: &ClusterState,
        term: u64,
        now: Millis,
    ) -> Vec<(String, usize)> {
        let term = self.lead(term);
        let sessions = state.failover.programs.iter().filter_map(|(program, row)| {
            let target = state.iscsi_target(program, row)?.to_owned();
            let hosts = term.iscsi_hosts.of(program, now);
            let active = hosts.filter(|host| host.generation == row.generation);
            Some((target, active.map(|host| host.sessions.len()).sum()))
        });
        sessions.collect()
    }

    /// The location of the standby that would take over each supervised volume, if it is on another host.
    pub(crate) fn standbys(
        &self,
        state: &ClusterState,
        term: u64,
        now: Millis,
    ) -> BTreeMap<VolumeId, Topology> {
        let term = self.lead(term);
        let mut found = BTreeMap::new();
        for (name, row) in state.failover.programs.iter() {
            let Some((holder, supervisor)) = row.holder.as_ref().zip(term.supervisors.get(name))
            else {
                continue;
            };
            let mut agents =
                supervisor.candidates(state, row, now).into_iter().map(|heard| &heard.report.agent);
            if let Some(agent) = agents.find(|agent| agent.topology.host != holder.topology.host) {
                found.extend(row.volumes.iter().map(|&volume| (volume, agent.topology.clone())));
            }
        }
        found
    }
}

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, warnings: &Warnings, failover: &Failover) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(term) = consensus.led_term() else { continue };
        let proposals =
            decide(consensus, warnings, failover, term).into_iter().map(Command::Failover);
        let attempt = |command| consensus.attempt(command, "failover command was not applied");
        join_all(proposals.map(attempt)).await;
    }
}

fn decide(consensus: &Consensus, warnings: &Warnings, failover: &Failover, term: u64) -> Vec<Op> {
    let view = consensus.view();
    let state = &view.state;
    let mut term = failover.lead(term);
    term.supervisors.retain(|name, _| state.failover.programs.contains(name));
    term.iscsi_hosts.retain(|name| state.failover.programs.contains(name));
    let mut ops = Vec::new();
    let mut unavailable = Vec::new();
    let mut without_standby = Vec::new();
    let mut paused = Vec::new();
    let mut failing_hosts = Vec::new();
    let mut stale_initiators = Vec::new();
    for (name, row) in state.failover.programs.iter().filter(|_| state.restoring().is_none()) {
        for host in term.iscsi_hosts.of(name, consensus.now()) {
            failing_hosts.extend(checks::programs::iscsi_host_failing(name, host));
            stale_initiators.extend(checks::programs::stale_initiators(name, host));
        }
        let supervisor = term.supervisors.entry(name.clone()).or_default();
        if supervisor.lacks_standby(state, row, consensus.now()) {
            without_standby.push(checks::programs::no_standby(name));
        }
        paused.extend(checks::programs::paused(name, row));
        let decision = supervisor.decide(state, row, consensus.now());
        unavailable.extend(checks::programs::unavailable(name, row, &decision));
        if let Decision::Propose(transition) = decision {
            tracing::debug!(program = name, row.generation, ?transition, "program transition");
            ops.push(Op::Advance { name: name.clone(), generation: row.generation, transition });
        }
    }
    warnings.set(Finding::ProgramUnavailable, unavailable);
    warnings.set(Finding::ProgramNoStandby, without_standby);
    warnings.set(Finding::ProgramPaused, paused);
    warnings.set(Finding::IscsiHostFailing, failing_hosts);
    warnings.set(Finding::IscsiInitiatorStale, stale_initiators);
    ops
}
