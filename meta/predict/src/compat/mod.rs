#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The whole-volume planner, which the library has exported since its second release. The cluster plans with
//! [`balancer`](crate::balancer).
//!
//! A round visits the volumes at risk of overload, highest affinity score first. Each moves to the servers
//! that suit its forecast best. If those are full, a quiet volume makes room first.

mod destination;
mod input;
mod ledger;
mod load;
#[cfg(test)]
mod tests;

use destination::{MIGRATIONS_MAX, Scope, Search};
pub use input::{Cluster, Policy, Server, Share, Volume};
pub use ledger::Outcome;
use load::{Loads, Window, highest};

use crate::planner::{
    Demand, Destination, Explanation, Hold, Objective, Reason, UTILISATION_MAX, Verdict,
    cooldown_seconds,
};

/// A move must prevent overload in this share of the payback period.
const GAIN_MIN: f64 = 0.1;
/// A volume is quiet if its load stays below this share of the load that needs its place.
const QUIET: f64 = 0.5;
/// Bounds a round: the number of servers that all its searches may assess per replica.
const ASSESSMENTS_MAX: usize = 400_000;

/// A move that the planner recommends.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    /// The volume's index.
    pub volume: usize,
    /// The destination servers, primary first.
    pub targets: Vec<usize>,
    /// The bytes to copy. Zero if only the primary moves.
    pub bytes: u64,
    /// The cause.
    pub reason: Reason,
    /// The evidence.
    pub explanation: Explanation,
}

/// The result of a planning round.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The moves to start now.
    pub proposals: Vec<Proposal>,
    /// The volumes at risk that stay, highest score first.
    pub held: Vec<(usize, Hold)>,
}

/// Plans one round. The same input always gives the same plan.
pub fn plan(cluster: &Cluster, policy: &Policy) -> Plan {
    let mut round = Round {
        volumes: &cluster.volumes,
        policy,
        loads: Loads::new(cluster, policy),
        servers: cluster.servers.clone(),
        budget_bytes: policy.budget_bytes,
        assessments: 0,
        plan: Plan::default(),
    };
    let scores = cluster.volumes.iter().map(|volume| volume.affinity.score());
    let mut order: Vec<_> = scores.enumerate().collect();
    order.sort_by(|a, b| b.1.total_cmp(&a.1));
    for (index, _) in order {
        let volume = &cluster.volumes[index];
        if round.is_free(index)
            && let Some(peak) =
                (1..=policy.horizon).find(|&step| round.loads.is_overloaded(volume, step))
            && let Err(hold) = round.relieve(index, peak)
        {
            round.plan.held.push((index, hold));
        }
    }
    round.plan
}

struct Round<'a> {
    volumes: &'a [Volume],
    policy: &'a Policy,
    loads: Loads<'a>,
    servers: Vec<Server>,
    /// The bytes that the round may still copy.
    budget_bytes: u64,
    assessments: usize,
    plan: Plan,
}

impl Round<'_> {
    fn is_free(&self, index: usize) -> bool {
        !self.volumes[index].busy && self.plan.proposals.iter().all(|other| other.volume != index)
    }

    fn is_cooling(&self, volume: &Volume) -> bool {
        let cooldown = cooldown_seconds(self.policy.cooldown_seconds, volume.strikes);
        volume.rested_seconds.is_some_and(|elapsed| elapsed < cooldown)
    }

    /// Returns the steps that a migration of `bytes` takes from start to end.
    fn duration(&self, bytes: u64) -> usize {
        let seconds = bytes as f64 / self.policy.bytes_per_second + self.policy.probation_seconds;
        ((seconds / self.policy.step_seconds).ceil() as usize).clamp(1, self.policy.horizon)
    }

    /// Returns the steps over which a move for the overload at step `peak` must pay off.
    fn window(&self, peak: usize) -> Window {
        let length = self.policy.payback_steps.clamp(1, self.policy.horizon);
        let last = (peak + length - 1).min(self.policy.horizon);
        last + 1 - length..=last
    }

    /// Proposes a move that prevents the overload at step `peak`, or returns why there is none.
    fn relieve(&mut self, index: usize, peak: usize) -> Result<(), Hold> {
        let volume = &self.volumes[index];
        if self.is_cooling(volume) {
            return Err(Hold::Cooldown);
        }
        let saturated = |share: &Share| self.servers[share.server].migrations >= MIGRATIONS_MAX;
        if self.plan.proposals.len() >= self.policy.moves
            || self.assessments >= ASSESSMENTS_MAX
            || volume.shares.iter().all(saturated)
        {
            return Err(Hold::Queued);
        }
        if let Some(proposal) = self.best_move(index, peak, Scope::Anywhere) {
            self.check(&proposal, None)?;
            self.start(proposal);
            return Ok(());
        }
        // The volume itself moves in a later round, once the quiet one has left.
        let wanted = self.best_move(index, peak, Scope::IfVacated).ok_or(Hold::NoDestination)?;
        let eviction = self.make_room(&wanted, peak)?;
        self.check(&wanted, Some(&eviction))?;
        self.start(eviction);
        Err(Hold::AwaitingRoom)
    }

    /// Returns the best move of volume `index` within `scope`, whether or not it pays.
    fn best_move(&mut self, index: usize, peak: usize, scope: Scope<'_>) -> Option<Proposal> {
        self.assessments += self.servers.len();
        let volume = &self.volumes[index];
        let payback = self.window(peak);
        // An evicted volume must also fit its new servers before the peak.
        let is_evicted = matches!(scope, Scope::Outside(_));
        let window = &if is_evicted { 1..=*payback.end() } else { payback.clone() };
        let Self { ref loads, ref servers, budget_bytes, .. } = *self;
        let search = Search { loads, servers, volume, window, scope, budget_bytes };
        let targets = search.run()?;

        let bytes = targets.iter().map(|&s| volume.missing_bytes(s)).fold(0, u64::saturating_add);
        // A copy prevents nothing until it has finished.
        let copy_steps = bytes as f64 / self.policy.bytes_per_second / self.policy.step_seconds;
        let payback = self.window(peak.max((copy_steps as usize).min(self.policy.horizon)));
        let placed = Share::whole(&targets);
        let gains = payback.clone().map(|step| loads.gain(volume, &volume.shares, &placed, step));
        let destinations = search.explain(&targets);
        let explanation = Explanation {
            affinity: volume.affinity,
            room_for: None,
            step_seconds: self.policy.step_seconds,
            peak_step: peak,
            duration_steps: self.duration(bytes),
            first_step: *payback.start(),
            current_load: volume.demand.at(0).p50,
            forecast: payback.clone().map(|step| loads.demand(volume, step)).collect(),
            slo_p99_seconds: volume.objective.and_then(|objective| objective.p99),
            source_utilisation: loads.source_utilisation(volume, &payback),
            promised_gain_seconds: if is_evicted { 0.0 } else { gains.sum() },
            destinations_omitted: servers.len() - destinations.len(),
            destinations,
        };
        let is_reactive = self.policy.react_only || (peak == 1 && loads.is_overloaded(volume, 0));
        let reason = if is_reactive { Reason::Reactive } else { Reason::Predicted };
        Some(Proposal { volume: index, targets, bytes, reason, explanation })
    }

    /// Returns the move of a quiet volume that frees the space that `wanted` lacks.
    fn make_room(&mut self, wanted: &Proposal, peak: usize) -> Result<Proposal, Hold> {
        let volume = &self.volumes[wanted.volume];
        let lacking = |s: usize| volume.missing_bytes(s).saturating_sub(self.servers[s].free_bytes);
        let full: Vec<_> = wanted.targets.iter().copied().filter(|&s| lacking(s) > 0).collect();
        if full.iter().any(|&server| self.servers[server].migrations > 0) {
            return Err(Hold::Queued);
        }
        let load = |volume: &Volume| {
            let steps = 0..=*self.window(peak).end();
            highest(steps.map(|step| self.loads.demand(volume, step).p50.into()))
        };
        let can_leave = |&index: &usize| {
            let other = &self.volumes[index];
            full.iter().all(|&s| other.bytes.saturating_sub(other.missing_bytes(s)) >= lacking(s))
                && self.is_free(index)
                && !self.is_cooling(other)
                && load(other) < QUIET * load(volume)
        };
        let quiet = (0..self.volumes.len()).filter(can_leave);
        let smallest = quiet.min_by_key(|&i| self.volumes[i].bytes).ok_or(Hold::NoDestination)?;

        // The quiet volume may take this volume's place, so its load counts as already moved.
        let placed = Share::whole(&wanted.targets);
        self.loads.shift(volume, &volume.shares, &placed);
        let eviction = self.best_move(smallest, peak, Scope::Outside(&full));
        self.loads.shift(volume, &placed, &volume.shares);
        let mut eviction = eviction.ok_or(Hold::NoDestination)?;
        eviction.reason = Reason::MakeRoom;
        eviction.explanation.room_for = Some(volume.name.clone());
        Ok(eviction)
    }

    /// Checks that a move pays, is due and fits the budget, together with the eviction that must precede it.
    fn check(&self, proposal: &Proposal, eviction: Option<&Proposal>) -> Result<(), Hold> {
        let policy = self.policy;
        let promise = &proposal.explanation;
        let payback_seconds = policy.payback_steps.max(1) as f64 * policy.step_seconds;
        let (steps, bytes) = eviction.map_or((0, 0), |e| (self.duration(e.bytes) + 1, e.bytes));
        if promise.promised_gain_seconds < GAIN_MIN * payback_seconds {
            Err(Hold::NoPayback)
        } else if promise.peak_step > steps + promise.duration_steps + policy.margin_steps {
            Err(Hold::TooEarly)
        } else if proposal.bytes.saturating_add(bytes) > self.budget_bytes {
            Err(Hold::Budget)
        } else {
            Ok(())
        }
    }

    /// Adds a proposal and applies it to this round's loads, servers and budget.
    fn start(&mut self, proposal: Proposal) {
        let volume = &self.volumes[proposal.volume];
        let targets = &proposal.targets;
        self.loads.shift(volume, &volume.shares, &Share::whole(targets));
        for &server in targets {
            self.servers[server].free_bytes -= volume.missing_bytes(server);
            self.servers[server].migrations += 1;
        }
        for share in volume.shares.iter().filter(|share| !targets.contains(&share.server)) {
            self.servers[share.server].migrations += 1;
        }
        self.budget_bytes -= proposal.bytes;
        self.plan.proposals.push(proposal);
    }
}
