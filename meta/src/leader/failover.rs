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
    let mut ops = Vec::new();
    let mut unavailable = Vec::new();
    let mut without_standby = Vec::new();
    let mut paused = Vec::new();
    for (name, row) in state.failover.programs.iter().filter(|_| state.restoring().is_none()) {
        let supervisor = term.supervisors.entry(name.clone()).or_default();
        if supervisor.lacks_standby(state, row, consensus.now()) {
            without_standby.push(checks::programs::no_standby(name));
        }
        paused.extend(checks::programs::paused(name, row));
        let decision = supervisor.decide(state, row, consensus.now());
        unavailable.extend(checks::programs::unavailable(name, row, &decision));
        if let Decision::Propose(transition) = decision {
            tracing::info!(program = name, row.generation, ?transition, "program transition");
            ops.push(Op::Advance { name: name.clone(), generation: row.generation, transition });
        }
    }
    warnings.set(Finding::ProgramUnavailable, unavailable);
    warnings.set(Finding::ProgramNoStandby, without_standby);
    warnings.set(Finding::ProgramPaused, paused);
    ops
}
