#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides the leader's response to an attach request: a command, a wait, a probe or a refusal.

#[cfg(test)]
mod dead_hosts;
#[cfg(test)]
mod tests;

use tidewater_proto::ids::SessionId;

use super::request::{Intent, Request};
use crate::{
    fleet::Millis,
    health::{holders::Holders, succession::Fate},
    service::keys,
    state::{
        ClusterState,
        apply::attachments::conflict,
        command::{Attach, Command},
        outcome::Rejected,
        rows::Liveness,
        snapshot::Op,
    },
};

/// The leader's knowledge at one instant, after a quorum has confirmed `term`.
pub(super) struct Facts<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) holders: &'a Holders,
    pub(super) term: u64,
    pub(super) now: Millis,
    pub(super) wall_ms: u64,
    /// When the client began to wait. A later heartbeat proves that its sender is alive.
    pub(super) waiting_since: Millis,
}

#[derive(Debug, PartialEq)]
pub(super) enum Decision {
    /// Applying the command checks for conflicts, and may still reject it.
    Propose { command: Box<Command>, liveness: Liveness },
    /// A conflicting holder has not been heard since the client began to wait, and may soon count as silent.
    Wait,
    /// The client must first check whether the processes with these keys are running.
    Probe(Vec<String>),
}

pub(super) fn decide(request: &Request, facts: &Facts<'_>) -> Result<Decision, Rejected> {
    let state = facts.state;
    // Refusing before the proposal keeps a client without the key from fencing the holder.
    if let Some(volume) = keys::labelled(state, &request.attach.volume) {
        request.access.check(state, volume)?;
    }
    let mut attach = request.attach.clone();
    if request.replaces_predecessors() {
        let predecessors = judge_predecessors(request, facts);
        // Probes come first, because they take no time and a wait takes seconds.
        if !predecessors.to_probe.is_empty() {
            return Ok(Decision::Probe(predecessors.to_probe));
        }
        if predecessors.is_undecided && !request.never_waits() {
            return Ok(Decision::Wait);
        }
        // The command replaces only the listed sessions.
        attach.take_over_own |= !predecessors.own.is_empty();
        attach.terms.replaces = Some(predecessors.own);
        attach.terms.silent = predecessors.silent;
    }
    let liveness = attach.liveness;
    let command = Box::new(command(&request.intent, attach));
    Ok(Decision::Propose { command, liveness })
}

fn command(intent: &Intent, attach: Attach) -> Command {
    let (snapshot, roll_back_to) = match intent {
        Intent::Open => (String::new(), String::new()),
        Intent::ReadSnapshot(snapshot) => (snapshot.clone(), String::new()),
        Intent::RollBack(snapshot) => (String::new(), snapshot.clone()),
        Intent::Resume => {
            let process = attach.terms.process;
            return Command::ResumeAttachment { request: attach.request, process };
        }
    };
    Command::Snapshot(Op::Attach { attach: Box::new(attach), snapshot, roll_back_to })
}

/// The attachments that a client could replace.
#[derive(Default)]
struct Predecessors {
    /// The client's earlier runs whose processes are gone.
    own: Vec<SessionId>,
    /// Conflicting holders that have been silent for as long as the client requires.
    silent: Vec<SessionId>,
    /// The keys of the processes that the client can probe, but has not yet.
    to_probe: Vec<String>,
    /// Whether waiting could turn a conflicting holder into a replaceable one.
    is_undecided: bool,
}

fn judge_predecessors(request: &Request, facts: &Facts<'_>) -> Predecessors {
    let Request { attach, claim, .. } = request;
    let Facts { state, holders, term, now, wall_ms, waiting_since } = *facts;
    let mut found = Predecessors::default();
    // A retry receives the attachment that its first attempt created.
    if state.index.requests.contains_key(&attach.request) {
        return found;
    }
    let Some(id) = keys::labelled(state, &attach.volume) else { return found };
    // This is `None` for `VOLUME@SNAPSHOT`, whose reader conflicts with no holder.
    let live = state.volume_named(&attach.volume);
    let is_in_handover = live.is_some_and(|volume| {
        volume.expects(attach, wall_ms)
            || state.attachments_of(id).any(|row| volume.is_continued(row, attach))
    });
    let reads_snapshot = matches!(request.intent, Intent::ReadSnapshot(_));
    for row in state.attachments_of(id) {
        let silence = holders.silence(term, row, now);
        let contested = live.filter(|_| conflict(row, attach.mode, attach.terms.excludes_writers));
        let by_name = if !row.holder.is_same(&attach.holder) {
            Fate::Kept
        } else if attach.take_over_own {
            claim.judge(row.process.as_deref(), silence)
        } else if claim.take_over_exited && contested.is_some() && !reads_snapshot {
            claim.judge_probe(row.process.as_deref()).unwrap_or(Fate::Kept)
        } else {
            Fate::Kept
        };
        // The source of an announced migration has a running guest, even if its gateway is down.
        let may_take_over = claim.take_over_dead && contested.is_some() && !is_in_handover;
        let by_silence = if may_take_over && holders.is_on_dead_host(state, term, row, now) {
            Fate::Gone
        } else {
            claim.judge_silence(contested.and(holders.idleness(term, row, now)))
        };
        match (by_name, by_silence) {
            (Fate::Gone, _) => found.own.push(row.session),
            (Fate::Ask(key), _) => found.to_probe.push(key),
            (_, Fate::Gone) => found.silent.push(row.session),
            (Fate::Watch, _) | (_, Fate::Watch) => {
                // During a lock handover, the source's and the destination's attachments do not conflict.
                let blocks = contested
                    .is_some_and(|volume| !is_in_handover || volume.is_continued(row, attach));
                let is_alive = holders.is_heard_since(term, row.session, waiting_since);
                found.is_undecided |= blocks && !is_alive;
            }
            (Fate::Kept, _) => {}
        }
    }
    found
}
