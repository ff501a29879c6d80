//! Chooses the servers for one volume by headroom, failure domains, proximity and copy cost.

use super::{
    Destination, Server, Share, Verdict, Volume,
    load::{Loads, Window},
};

/// The number of migrations that one server takes part in at a time.
pub(super) const MIGRATIONS_MAX: u32 = 2;
/// Penalties are in units of utilisation.
const DOMAIN_PENALTIES: [f64; 3] = [0.8, 0.6, 0.4];
const DISTANCE_PENALTY: f64 = 0.2;
const COPY_PENALTY: f64 = 0.3;
/// The round-trip time that incurs half of the distance penalty.
const DISTANCE_SECONDS: f64 = 0.001;
/// The number of rejected servers that an explanation lists.
const ALTERNATIVES_MAX: usize = 16;
/// The verdict for losing on each of [`Offer::penalties`].
const LOSSES: [Verdict; 4] =
    [Verdict::LessHeadroom, Verdict::SharedDomain, Verdict::Farther, Verdict::NeedsCopy];

/// Which servers a search may use.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    /// Any server with space and headroom.
    Anywhere,
    /// Any server with headroom, even if other volumes must first free its space.
    IfVacated,
    /// Any qualifying server except these.
    Outside(&'a [usize]),
}

#[derive(Clone, Copy)]
struct Offer {
    server: usize,
    utilisation: f64,
    penalties: [f64; 4],
    obstacle: Option<Verdict>,
}

impl Offer {
    fn penalty(&self) -> f64 {
        self.penalties.iter().sum()
    }
}

pub(super) struct Search<'a> {
    pub(super) loads: &'a Loads<'a>,
    /// The servers, with the space and migrations of this round's earlier proposals applied.
    pub(super) servers: &'a [Server],
    pub(super) volume: &'a Volume,
    pub(super) window: &'a Window,
    pub(super) scope: Scope<'a>,
    /// The bytes that the round may still copy.
    pub(super) budget_bytes: u64,
}

impl Search<'_> {
    /// Returns the best replica set, primary first.
    pub(super) fn run(&self) -> Option<Vec<usize>> {
        let source = self.loads.source_utilisation(self.volume, self.window);
        let mut chosen = Vec::new();
        for _ in 0..self.volume.replicas.max(1) {
            let best = (0..self.servers.len())
                .filter(|server| !chosen.contains(server))
                .map(|server| self.offer(server, &chosen, source))
                .filter(|offer| offer.obstacle.is_none())
                .min_by(|a, b| a.penalty().total_cmp(&b.penalty()))?;
            chosen.push(best.server);
        }
        Some(chosen)
    }

    /// Assesses a server for the slot after `chosen`.
    fn offer(&self, index: usize, chosen: &[usize], source_utilisation: f64) -> Offer {
        let volume = self.volume;
        let server = &self.servers[index];
        let primary = chosen.is_empty();
        let share = Share { server: index, reads: f32::from(primary), writes: 1.0, data: 1.0 };
        let weight = volume.weight(&share);
        let utilisation = self.loads.peak(volume, share, self.window);
        // A load that saturates any server still gains from one that is much faster.
        let relief = if source_utilisation > 1.0 { source_utilisation / 2.0 } else { 0.0 };
        let limit = self.loads.limit(volume, index).max(relief);
        let missing = volume.missing_bytes(index);
        let peers = || chosen.iter().map(|&peer| &self.servers[peer]);
        // A handover that can start is better than any copy that cannot.
        let copy_penalty = if missing > self.budget_bytes { 1e6 } else { COPY_PENALTY };
        let obstacle = match self.scope {
            Scope::Outside(servers) if servers.contains(&index) => Some(Verdict::Vacating),
            _ if !server.accepting => Some(Verdict::Unavailable),
            _ if peers().any(|peer| peer.host == server.host) => Some(Verdict::SameHost),
            _ if missing > 0 && server.migrations >= MIGRATIONS_MAX => Some(Verdict::Migrating),
            Scope::Anywhere | Scope::Outside(_) if missing > server.free_bytes => {
                Some(Verdict::NoSpace)
            }
            _ => (weight > 0.0 && utilisation > limit).then_some(Verdict::NoHeadroom),
        };
        let shared = |peer: &Server| -> f64 {
            let levels = (0..3).take_while(|&level| peer.domains[level] == server.domains[level]);
            levels.map(|level| DOMAIN_PENALTIES[level]).sum()
        };
        let penalties = [
            // An idle replica does not care how busy its server is.
            if weight > 0.0 { utilisation } else { 0.1 * utilisation.min(1.0) },
            peers().map(shared).sum(),
            if primary { DISTANCE_PENALTY * self.distance(index) } else { 0.0 },
            copy_penalty * missing as f64 / volume.bytes.max(1) as f64,
        ];
        Offer { server: index, utilisation, penalties, obstacle }
    }

    /// Returns 0 to 1. An unmeasured server takes the time of the measured one nearest to it.
    fn distance(&self, index: usize) -> f64 {
        let server = &self.servers[index];
        let closeness = |other: usize| {
            let peer = &self.servers[other];
            let levels = (0..3).take_while(|&level| peer.domains[level] == server.domains[level]);
            (other == index, peer.host == server.host, levels.count())
        };
        let nearest = self.volume.round_trips.iter().max_by_key(|(other, _)| closeness(*other));
        nearest.map_or(0.0, |&(other, seconds)| {
            let seconds = seconds + DISTANCE_SECONDS * (3 - closeness(other).2).pow(2) as f64 / 4.0;
            (seconds / (seconds + DISTANCE_SECONDS)).max(0.0)
        })
    }

    /// Lists `targets`, then the best other servers with the reason why each lost the last slot
    /// that changes hands.
    pub(super) fn explain(&self, targets: &[usize]) -> Vec<Destination> {
        let source = self.loads.source_utilisation(self.volume, self.window);
        let entry = |offer: &Offer, verdict| Destination {
            server: self.servers[offer.server].name.clone(),
            utilisation: offer.utilisation,
            verdict,
        };
        let winners: Vec<_> =
            (0..targets.len()).map(|i| self.offer(targets[i], &targets[..i], source)).collect();
        let slot = targets.iter().rposition(|&s| self.volume.missing_bytes(s) > 0).unwrap_or(0);
        let others = (0..self.servers.len()).filter(|server| !targets.contains(server));
        let mut losers: Vec<_> = others.map(|s| self.offer(s, &targets[..slot], source)).collect();
        losers.sort_by(|a, b| a.penalty().total_cmp(&b.penalty()));
        let loss = |offer: &Offer| {
            let excess = |term: usize| offer.penalties[term] - winners[slot].penalties[term];
            let worse = (0..LOSSES.len()).filter(|&term| excess(term) > 0.0);
            let worst = worse.max_by(|&a, &b| excess(a).total_cmp(&excess(b)));
            entry(offer, offer.obstacle.or(worst.map(|term| LOSSES[term])).unwrap_or(Verdict::Tied))
        };
        let role = |slot| if slot == 0 { Verdict::Primary } else { Verdict::Secondary };
        let chosen = winners.iter().enumerate().map(|(slot, offer)| entry(offer, role(slot)));
        chosen.chain(losers.iter().take(ALTERNATIVES_MAX).map(loss)).collect()
    }
}
