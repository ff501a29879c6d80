#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The whole-volume planner, which the library has exported since its second release. The cluster plans with
//! [`balancer`](crate::balancer).
//!
//! A round visits the volumes at risk of overload, highest affinity score first. For each it tries
//! to move only the primary, then to move replicas, then to move quiet volumes out of the way.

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
/// Moving only the primary is enough if it achieves this share of the best possible gain.
const ENOUGH: f64 = 0.8;
/// A volume is quiet if its load stays below this share of the load that needs its place.
const QUIET: f64 = 0.5;
const EVICTIONS_MAX: usize = 4;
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
    let mut residents = vec![Vec::new(); cluster.servers.len()];
    for (index, volume) in cluster.volumes.iter().enumerate() {
        for share in &volume.shares {
            residents[share.server].push(index);
        }
    }
    let mut round = Round {
        volumes: &cluster.volumes,
        policy,
        loads: Loads::new(cluster, policy),
        servers: cluster.servers.clone(),
        residents,
        assessments: 0,
        plan: Plan::default(),
    };
    let scores = cluster.volumes.iter().map(|volume| volume.affinity.score());
    let mut order: Vec<_> = scores.enumerate().collect();
    order.sort_by(|a, b| b.1.total_cmp(&a.1));
    for (index, _) in order {
        if round.is_free(index)
            && let Some(peak) =
                round.loads.first_overload(&cluster.volumes[index], &(1..=policy.horizon))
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
    /// The volumes on each server.
    residents: Vec<Vec<usize>>,
    assessments: usize,
    plan: Plan,
}

/// A possible move.
struct Candidate {
    volume: usize,
    targets: Vec<usize>,
    window: Window,
    bytes: u64,
    /// Steps of overload prevented.
    gain: f64,
}

impl Round<'_> {
    fn is_free(&self, index: usize) -> bool {
        !self.volumes[index].busy && self.plan.proposals.iter().all(|other| other.volume != index)
    }

    fn is_cooling(&self, volume: &Volume) -> bool {
        let cooldown = cooldown_seconds(self.policy.cooldown_seconds, volume.strikes);
        volume.rested_seconds.is_some_and(|elapsed| elapsed < cooldown)
    }

    fn affords(&self, bytes: u64) -> bool {
        let spent: u64 = self.plan.proposals.iter().map(|proposal| proposal.bytes).sum();
        bytes <= self.policy.budget_bytes - spent
    }

    /// Returns the steps needed to copy `bytes` and then to wait `extra_seconds`.
    fn steps(&self, bytes: u64, extra_seconds: f64) -> usize {
        let seconds = bytes as f64 / self.policy.bytes_per_second + extra_seconds;
        ((seconds / self.policy.step_seconds).ceil() as usize).clamp(1, self.policy.horizon)
    }

    fn duration(&self, bytes: u64) -> usize {
        self.steps(bytes, self.policy.probation_seconds)
    }

    /// Returns the steps over which a move that copies `bytes` must pay off.
    fn window(&self, volume: &Volume, bytes: u64, peak: usize) -> Window {
        // Reads gain at the switch. Writes wait for the source until probation ends.
        let writes = bytes > 0 && volume.write_fraction > 0.5;
        let effective = if writes { self.duration(bytes) } else { self.steps(bytes, 0.0) };
        let length = self.policy.payback_steps.clamp(1, self.policy.horizon);
        let last = (peak.max(effective) + length - 1).min(self.policy.horizon);
        last + 1 - length..=last
    }

    fn search<'s>(&'s self, index: usize, window: &'s Window, scope: Scope<'s>) -> Search<'s> {
        let volume = &self.volumes[index];
        Search { loads: &self.loads, servers: &self.servers, volume, window, scope }
    }

    fn candidate(&mut self, index: usize, window: Window, scope: Scope<'_>) -> Option<Candidate> {
        let volume = &self.volumes[index];
        if !matches!(scope, Scope::Holders) {
            self.assessments += self.servers.len() * window.clone().count().div_ceil(8);
        }
        let targets = self.search(index, &window, scope).run()?;
        let bytes = targets.iter().map(|&s| volume.missing_bytes(s)).fold(0, u64::saturating_add);
        let gain = self.loads.gain(volume, &volume.shares, &Share::whole(&targets), &window);
        Some(Candidate { volume: index, targets, window, bytes, gain })
    }

    fn pays(&self, gain: f64) -> bool {
        gain >= GAIN_MIN * self.policy.payback_steps as f64
    }

    /// Proposes a move that prevents the overload at step `peak`, or says why there is none.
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
        let soon = self.window(volume, 0, peak);
        let later = self.window(volume, volume.bytes, peak);
        // No destination can do better than making the volume's load vanish.
        let best = |window| self.loads.gain(volume, &volume.shares, &[], window);
        let best = if soon == later { best(&soon) } else { best(&soon).max(best(&later)) };
        if !self.pays(best) {
            return Err(Hold::NoPayback);
        }

        let handover = self.candidate(index, soon, Scope::Holders).filter(|c| self.pays(c.gain));
        if let Some(handover) = handover.as_ref().filter(|c| c.gain >= ENOUGH * best) {
            return self.start(handover, Scope::Holders, peak);
        }
        let result = match self.candidate(index, later.clone(), Scope::Anywhere) {
            Some(copy) if self.pays(copy.gain) => self.start(&copy, Scope::Anywhere, peak),
            Some(_) => Err(Hold::NoPayback),
            None => Err(self.make_room(index, later, peak)),
        };
        match (result, handover) {
            (Err(Hold::Budget | Hold::NoDestination | Hold::NoPayback), Some(handover)) => {
                self.start(&handover, Scope::Holders, peak)
            }
            _ => result,
        }
    }

    fn start(&mut self, candidate: &Candidate, scope: Scope<'_>, peak: usize) -> Result<(), Hold> {
        if peak > self.duration(candidate.bytes) + self.policy.margin_steps {
            return Err(Hold::TooEarly);
        }
        if !self.affords(candidate.bytes) {
            return Err(Hold::Budget);
        }
        let begun = self.loads.first_overload(&self.volumes[candidate.volume], &(0..=0)).is_some();
        let reactive = self.policy.react_only || (begun && peak == 1);
        let reason = if reactive { Reason::Reactive } else { Reason::Predicted };
        self.propose(candidate, scope, peak, reason);
        Ok(())
    }

    /// Moves quiet volumes off the servers that would suit volume `index`, provided that this
    /// frees enough. The volume itself moves in a later round, once they have left.
    fn make_room(&mut self, index: usize, window: Window, peak: usize) -> Hold {
        let Some(wanted) = self.candidate(index, window, Scope::IfVacated) else {
            return Hold::NoDestination;
        };
        let blocked = |round: &Self| {
            round.search(index, &wanted.window, Scope::Anywhere).blocked(&wanted.targets)
        };
        let vacating = blocked(self);
        if vacating.iter().any(|&server| self.servers[server].migrations > 0) {
            return Hold::Queued;
        }
        // The quiet volumes may take this volume's place, so its load counts as already moved.
        let (volume, placed) = (&self.volumes[index], Share::whole(&wanted.targets));
        let first = self.plan.proposals.len();
        for quiet in self.quiet_volumes(&wanted, &vacating) {
            if blocked(self).is_empty() {
                break;
            }
            self.loads.shift(volume, &volume.shares, &placed);
            let scope = Scope::Outside(&vacating);
            if let Some(eviction) = self.candidate(quiet, 1..=*wanted.window.end(), scope)
                && self.affords(eviction.bytes)
            {
                let eviction = Candidate { gain: 0.0, window: wanted.window.clone(), ..eviction };
                self.propose(&eviction, scope, peak, Reason::MakeRoom).room_for =
                    Some(volume.name.clone());
                self.credit_space(quiet, &vacating, u64::saturating_add);
            }
            self.loads.shift(volume, &placed, &volume.shares);
        }

        let evictions = &self.plan.proposals[first..];
        let evicted = evictions.iter().map(|eviction| eviction.bytes).sum();
        let lead =
            self.duration(evicted) + 1 + self.duration(wanted.bytes) + self.policy.margin_steps;
        let hold = if evictions.is_empty() || !blocked(self).is_empty() {
            Hold::NoDestination
        } else if !self.pays(self.loads.gain(volume, &volume.shares, &placed, &wanted.window)) {
            Hold::NoPayback
        } else if !self.affords(wanted.bytes) {
            Hold::Budget
        } else if peak > lead {
            Hold::TooEarly
        } else {
            Hold::AwaitingRoom
        };
        for position in (first..self.plan.proposals.len()).rev() {
            self.credit_space(self.plan.proposals[position].volume, &vacating, u64::saturating_sub);
            if hold != Hold::AwaitingRoom || position >= self.policy.moves {
                self.withdraw();
            }
        }
        if hold == Hold::AwaitingRoom {
            // Keeps volumes with lower scores from taking the room or fleeing this volume's load.
            self.loads.shift(volume, &volume.shares, &placed);
        }
        hold
    }

    /// Returns the volumes on `servers` that could give way to `wanted`, most bytes per request first.
    fn quiet_volumes(&mut self, wanted: &Candidate, servers: &[usize]) -> Vec<usize> {
        let mut residents: Vec<_> =
            servers.iter().flat_map(|&s| &self.residents[s]).copied().collect();
        residents.sort_unstable();
        residents.dedup();
        self.assessments += residents.len();
        let load = |index: usize| {
            let steps = 0..=*wanted.window.end();
            highest(steps.map(|step| self.loads.demand(&self.volumes[index], step).p50.into()))
        };
        let busy = load(wanted.volume);
        residents.retain(|&i| {
            self.is_free(i) && !self.is_cooling(&self.volumes[i]) && load(i) < QUIET * busy
        });
        let needed = self.volumes[wanted.volume].bytes;
        let merit = |i: usize| self.volumes[i].bytes.min(needed) as f64 / (load(i) + 0.1 * busy);
        let mut ranked: Vec<_> = residents.into_iter().map(|index| (index, merit(index))).collect();
        ranked.sort_by(|a, b| b.1.total_cmp(&a.1));
        ranked.into_iter().take(EVICTIONS_MAX).map(|(index, _)| index).collect()
    }

    /// Adjusts the free space of `servers` by the bytes that volume `index` holds on each.
    fn credit_space(&mut self, index: usize, servers: &[usize], adjust: fn(u64, u64) -> u64) {
        let volume = &self.volumes[index];
        for &server in servers {
            let free = &mut self.servers[server].free_bytes;
            *free = adjust(*free, volume.bytes.saturating_sub(volume.missing_bytes(server)));
        }
    }

    /// Adds a proposal and applies it to this round's loads and servers.
    fn propose(
        &mut self,
        candidate: &Candidate,
        scope: Scope<'_>,
        peak: usize,
        reason: Reason,
    ) -> &mut Explanation {
        let &Candidate { volume: index, ref targets, ref window, bytes, gain } = candidate;
        let volume = &self.volumes[index];
        let destinations = self.search(index, window, scope).explain(targets);
        let explanation = Explanation {
            affinity: volume.affinity,
            room_for: None,
            step_seconds: self.policy.step_seconds,
            peak_step: peak,
            duration_steps: self.duration(bytes),
            first_step: *window.start(),
            current_load: volume.demand.at(0).p50,
            forecast: window.clone().map(|step| self.loads.demand(volume, step)).collect(),
            slo_p99_seconds: volume.objective.and_then(|objective| objective.p99),
            source_utilisation: self.loads.source_utilisation(volume, window),
            promised_gain_seconds: gain * self.policy.step_seconds,
            destinations_omitted: self.servers.len() - destinations.len(),
            destinations,
        };
        self.loads.shift(volume, &volume.shares, &Share::whole(targets));
        for &server in targets {
            self.servers[server].free_bytes -= volume.missing_bytes(server);
        }
        for server in involved(volume, targets) {
            self.servers[server].migrations += 1;
        }
        let proposal =
            Proposal { volume: index, targets: targets.clone(), bytes, reason, explanation };
        &mut self.plan.proposals.push_mut(proposal).explanation
    }

    /// Undoes the last [`propose`](Self::propose).
    fn withdraw(&mut self) {
        let Some(Proposal { volume, targets, .. }) = self.plan.proposals.pop() else { return };
        let volume = &self.volumes[volume];
        self.loads.shift(volume, &Share::whole(&targets), &volume.shares);
        for &server in &targets {
            self.servers[server].free_bytes += volume.missing_bytes(server);
        }
        for server in involved(volume, &targets) {
            self.servers[server].migrations -= 1;
        }
    }
}

fn involved(volume: &Volume, targets: &[usize]) -> impl Iterator<Item = usize> {
    let sources = volume.shares.iter().map(|share| share.server);
    sources.filter(|server| !targets.contains(server)).chain(targets.iter().copied())
}
