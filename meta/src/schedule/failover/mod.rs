#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides when and where a supervised program moves, from the replicated state and its agents' heartbeats.
//! For the failover of a segment's primary, see `schedule::repair`.
//!
//! These decisions affect only availability. Tokens and the gate lease keep a wrong one safe.

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::IpAddr};

use tidewater_proto::{gate_lease::LEASE_MS, ids::RunId, rpc::AgentProgress, units::counted};

use crate::{
    fleet::Millis,
    state::{
        ClusterState,
        apply::failover::is_fenced,
        failover::{Agent, Phase, Supervised, Transition},
        rows::Topology,
    },
};

/// Agents tracked per program.
const AGENTS_MAX: usize = 64;
/// A silent agent is forgotten after this long.
const FORGET_MS: Millis = 60_000;
/// Segments per volume that are sampled to find the standby closest to the data.
const SAMPLED_SEGMENTS: usize = 1_024;

/// The content of an agent's heartbeat.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) agent: Agent,
    pub(crate) standby: bool,
    pub(crate) generation: u64,
    pub(crate) progress: AgentProgress,
    pub(crate) failure: String,
    pub(crate) storage_age_ms: Option<u64>,
    pub(crate) supported_level: u32,
    pub(crate) plaintext_redirectors: Vec<IpAddr>,
}

impl Report {
    fn reaches_storage(&self) -> bool {
        self.storage_age_ms.is_some_and(|age| age < LEASE_MS)
    }
}

#[derive(Debug)]
pub(crate) struct Heard {
    pub(crate) report: Report,
    at: Millis,
    /// Start of the current unbroken series of heartbeats.
    since: Millis,
}

impl Heard {
    pub(crate) fn is_fresh(&self, row: &Supervised, now: Millis) -> bool {
        now.saturating_sub(self.at) <= row.policy.dead_after_ms / 2
    }

    /// Why the agent cannot be promoted.
    pub(crate) fn obstacle(
        &self,
        state: &ClusterState,
        row: &Supervised,
        now: Millis,
    ) -> Option<&'static str> {
        let is_holder = row.holder.as_ref().is_some_and(|h| h.run == self.report.agent.run);
        if !self.is_fresh(row, now) {
            Some("is silent")
        } else if !self.report.standby || is_holder && self.report.generation != row.generation {
            Some("is not a standby")
        } else if state.is_in_maintenance(&self.report.agent.topology.host) {
            Some("is on a host in maintenance")
        } else if !self.report.reaches_storage() {
            Some("does not reach the storage")
        } else {
            None
        }
    }
}

/// What the leader should do for a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Idle,
    Wait(String),
    Propose(Transition),
}

/// The leader's volatile knowledge of one program. A new leader starts with none.
#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    agents: BTreeMap<RunId, Heard>,
    /// The current generation and phase, and when this leader first saw them.
    entered: Option<((u64, Phase), Millis)>,
    /// Since when the holder has been unable to reach storage that a standby can reach.
    cut_off_since: Option<Millis>,
    /// Since when the program has served without a standby.
    alone_since: Option<Millis>,
}

impl Supervisor {
    pub(crate) fn heard(&mut self, row: &Supervised, report: Report, now: Millis) {
        let run = report.agent.run;
        let is_holder = |run: RunId| row.holder.as_ref().is_some_and(|holder| holder.run == run);
        self.agents.retain(|&other, heard| {
            let restarted = heard.report.agent.instance == report.agent.instance;
            let forgotten = restarted || now.saturating_sub(heard.at) > FORGET_MS;
            is_holder(other) || heard.is_fresh(row, now) || !forgotten
        });
        let known = self.agents.get(&run);
        if known.is_none() && self.agents.len() >= AGENTS_MAX && !is_holder(run) {
            return;
        }
        let since = known.filter(|heard| heard.is_fresh(row, now)).map_or(now, |heard| heard.since);
        self.agents.insert(run, Heard { report, at: now, since });
    }

    pub(crate) fn agents(&self) -> impl Iterator<Item = &Heard> {
        self.agents.values()
    }

    /// Available standbys, best first: the switchover target, then by distance, and a failed holder last.
    pub(crate) fn candidates(
        &self,
        state: &ClusterState,
        row: &Supervised,
        now: Millis,
    ) -> Vec<&Heard> {
        let mut found: Vec<_> = self.standbys(state, row, now).collect();
        found.sort_by_cached_key(|heard| {
            let Report { agent, progress, .. } = &heard.report;
            (
                row.successor.as_ref() != Some(&agent.instance),
                row.holder.as_ref().is_some_and(|holder| holder.run == agent.run),
                *progress == AgentProgress::Failed,
                distance(state, row, &agent.topology),
                agent.instance.clone(),
            )
        });
        found
    }

    /// The available standbys, in no order.
    pub(crate) fn standbys(
        &self,
        state: &ClusterState,
        row: &Supervised,
        now: Millis,
    ) -> impl Iterator<Item = &Heard> {
        self.agents().filter(move |heard| heard.obstacle(state, row, now).is_none())
    }

    /// Whether the program has served without a standby for as long as an agent may be silent. Call it regularly.
    pub(crate) fn lacks_standby(
        &mut self,
        state: &ClusterState,
        row: &Supervised,
        now: Millis,
    ) -> bool {
        let holder = row.holder.as_ref().filter(|_| row.phase == Phase::Serving);
        let is_alone = holder.is_some_and(|holder| {
            self.standbys(state, row, now).all(|heard| heard.report.agent.run == holder.run)
        });
        self.alone_since = is_alone.then(|| self.alone_since.unwrap_or(now));
        self.alone_since.is_some_and(|since| now.saturating_sub(since) >= row.policy.dead_after_ms)
    }

    pub(crate) fn decide(
        &mut self,
        state: &ClusterState,
        row: &Supervised,
        now: Millis,
    ) -> Decision {
        let current = (row.generation, row.phase);
        if self.entered.is_none_or(|(seen, _)| seen != current) {
            self.entered = Some((current, now));
            self.cut_off_since = None;
        }
        let entered = self.entered.map_or(now, |(_, at)| at);
        let Some(holder) = &row.holder else {
            if !row.enabled {
                return Decision::Idle;
            }
            let reason = match (&row.successor, row.generation) {
                (Some(_), _) => "switchover",
                (None, 0) => "first start",
                (None, _) => &row.reason,
            };
            return self.promote(state, row, now, false, reason.to_owned());
        };
        let heard = self.agents.get(&holder.run);
        let report = heard.map(|heard| &heard.report).filter(|r| r.generation == row.generation);
        let progress = report.map(|report| report.progress);
        if progress == Some(AgentProgress::Released) {
            return Decision::Propose(Transition::Released);
        }
        let silent_since = heard.map_or(entered, |heard| heard.at);
        let is_silent = now.saturating_sub(silent_since) >= row.policy.dead_after_ms;
        let instance = &holder.instance;
        let failure = report.filter(|report| report.progress == AgentProgress::Failed);
        let failure = failure.map(|r| format!("instance {instance} failed: {}", r.failure));
        if row.phase == Phase::Stopping {
            let is_late = now - entered >= row.policy.stop_timeout_ms;
            if !is_late && !is_silent && failure.is_none() {
                return Decision::Idle;
            }
            let reason = failure.unwrap_or_else(|| format!("instance {instance} did not stop"));
            return Decision::Propose(Transition::Revoke { failed: false, reason });
        }

        let is_cut_off = report.is_some_and(|report| !report.reaches_storage())
            && self.standbys(state, row, now).next().is_some();
        self.cut_off_since = is_cut_off.then(|| self.cut_off_since.unwrap_or(now));
        let lasted = |since: Millis| now.saturating_sub(since) >= row.policy.dead_after_ms;
        if let Some(failure) = failure {
            return self.fail_over(state, row, now, failure);
        } else if !row.sessions.iter().all(|session| state.attachments.contains(session)) {
            let reason = format!("a volume of instance {instance} was detached");
            return self.fail_over(state, row, now, reason);
        } else if is_silent {
            // The holder's silence counts only for the time in which the leader heard a standby. Otherwise the leader
            // itself may have been stalled, cut off or newly elected.
            let reason = format!("instance {instance} is silent");
            if self.standbys(state, row, now).any(|standby| lasted(standby.since)) {
                return self.fail_over(state, row, now, reason);
            }
            return Decision::Wait(format!("{reason}, and no standby is available"));
        } else if self.cut_off_since.is_some_and(lasted) {
            let reason = format!("instance {instance} does not reach the storage");
            return self.fail_over(state, row, now, reason);
        }
        if row.phase == Phase::Serving
            && state.is_in_maintenance(&holder.topology.host)
            && let Some(best) = self.candidates(state, row, now).first()
        {
            let to = best.report.agent.instance.clone();
            return Decision::Propose(Transition::Switchover { to });
        }
        match row.phase {
            Phase::Fencing if is_fenced(state, row) => Decision::Propose(Transition::Fenced),
            Phase::Starting if progress == Some(AgentProgress::Ready) => {
                Decision::Propose(Transition::Ready)
            }
            Phase::Serving if row.failovers > 0 && now - entered >= row.policy.stable_after_ms => {
                Decision::Propose(Transition::Stable)
            }
            _ => Decision::Idle,
        }
    }

    fn fail_over(
        &self,
        state: &ClusterState,
        row: &Supervised,
        now: Millis,
        reason: String,
    ) -> Decision {
        if row.paused {
            Decision::Wait(format!("{reason}, and failover is paused"))
        } else if row.failovers >= row.policy.max_failovers {
            let reason = format!("{reason} after {}", counted(row.failovers, "failover"));
            Decision::Propose(Transition::Revoke { failed: true, reason })
        } else {
            self.promote(state, row, now, true, reason)
        }
    }

    fn promote(
        &self,
        state: &ClusterState,
        row: &Supervised,
        now: Millis,
        automatic: bool,
        reason: String,
    ) -> Decision {
        match self.candidates(state, row, now).first() {
            Some(best) => {
                let agent = best.report.agent.clone();
                Decision::Propose(Transition::Promote { agent, automatic, reason })
            }
            None if automatic => Decision::Wait(format!("{reason}, and no standby is available")),
            None => Decision::Wait("no standby is available".to_owned()),
        }
    }
}

/// Sums the topological distance from `from` to the replicas of the program's volumes. A primary counts twice,
/// because it serves every request.
fn distance(state: &ClusterState, row: &Supervised, from: &Topology) -> u64 {
    let labels = |t: &Topology| [&t.host, &t.rack, &t.zone, &t.region].map(String::clone);
    let own = labels(from);
    let steps = |to: &Topology| {
        let pairs = || own.iter().zip(labels(to));
        // Labels may repeat in other zones or regions, so a differing outer label voids the inner ones.
        let differs = |(a, b): (&String, String)| !a.is_empty() && !b.is_empty() && *a != b;
        let first = pairs().rposition(differs).map_or(0, |level| level + 1);
        let shared = pairs().skip(first).position(|(a, b)| !a.is_empty() && *a == b);
        shared.map_or(own.len(), |level| first + level) as u64
    };
    let by_server: BTreeMap<_, _> =
        state.servers.iter().map(|(&id, server)| (id, steps(&server.topology))).collect();
    let segments = |&volume| state.segments_of(volume, 0).take(SAMPLED_SEGMENTS);
    let mut sum = 0;
    for record in row.volumes.iter().flat_map(segments) {
        for member in &record.members {
            let weight = 1 + u64::from(member.replica == record.primary);
            sum += weight * by_server.get(&member.server).copied().unwrap_or_default();
        }
    }
    sum
}
