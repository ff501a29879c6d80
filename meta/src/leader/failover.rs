//! The leader's task that supervises programs.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;

use crate::{
    consensus::group::Group as _,
    node::Node,
    schedule::failover::{Decision, Supervisor},
    state::{
        command::Command,
        failover::{Op, Phase},
    },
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
        let mut term = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if term.number < number {
            *term = Term { number, ..Term::default() };
        }
        term
    }
}

/// Runs on every meta node until it stops.
pub(crate) async fn run(node: Arc<Node>) {
    let supervise = async {
        loop {
            tokio::time::sleep(TICK).await;
            let Some(term) = node.raft.led_term() else { continue };
            let proposals = decide(&node, term).into_iter().map(Command::Failover);
            for result in join_all(proposals.map(|command| node.propose(command))).await {
                if let Err(error) = result {
                    tracing::debug!(%error, "failover command was not applied");
                }
            }
        }
    };
    node.closing.run_until_cancelled(supervise).await;
}

fn decide(node: &Node, term: u64) -> Vec<Op> {
    let view = node.live.read();
    let (state, mut term) = (&view.state, node.failover.lead(term));
    term.supervisors.retain(|name, _| state.failover.programs.contains(name));
    let (mut ops, mut unavailable) = (Vec::new(), Vec::new());
    let (mut alone, mut paused) = (Vec::new(), Vec::new());
    for (name, row) in state.failover.programs.iter().filter(|_| state.restoring().is_none()) {
        let supervisor = term.supervisors.entry(name.clone()).or_default();
        if supervisor.lacks_standby(row, node.now()) {
            let message = "no standby can take over; start an agent on another host";
            alone.push((name.clone(), message.to_owned()));
        }
        if row.paused && row.holder.is_some() {
            let message = "failover is paused; `tidewater program resume` enables it";
            paused.push((name.clone(), message.to_owned()));
        }
        match supervisor.decide(state, row, node.now()) {
            Decision::Propose(transition) => {
                tracing::info!(program = name, row.generation, ?transition, "program transition");
                ops.push(Op::Advance {
                    name: name.clone(),
                    generation: row.generation,
                    transition,
                });
            }
            Decision::Wait(why) => unavailable.push((name.clone(), why)),
            Decision::Idle if row.phase == Phase::Failed => {
                let advice = "fix the cause and run `tidewater program start`";
                unavailable.push((name.clone(), format!("{}; {advice}", row.reason)));
            }
            Decision::Idle => {}
        }
    }
    node.warnings.set("PROGRAM_UNAVAILABLE", unavailable);
    node.warnings.set("PROGRAM_NO_STANDBY", alone);
    node.warnings.set("PROGRAM_PAUSED", paused);
    ops
}
