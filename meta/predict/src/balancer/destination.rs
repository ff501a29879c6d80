//! Chooses the server that receives a replica, by gain, failure domains, striping and proximity.

use super::{
    Goal, Members,
    draft::{Draft, Key, shares_on},
    merit::{Merit, VISIBLE},
    overload::Overload,
    table::highest,
};
use crate::planner::{CandidateVerdict, Destination};

/// The number of least loaded servers whose gain is computed.
const FINALISTS: usize = 12;
/// The number of rejected servers that an explanation lists.
pub(super) const ALTERNATIVES_MAX: usize = 16;
/// A copy's net gain (relief minus the cost to the destination) must exceed this share of its relief.
const NET_SHARE_MIN: f32 = 0.5;
/// A move for relief may reduce the number of servers that hold a volume only if the destination is this many times faster.
const FASTER: f32 = 2.0;

/// Why a replica moves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// To relieve its server.
    Relief,
    /// To relieve its server, by moving to a server that has room only once other replicas have left.
    ReliefIfVacated,
    /// To make room. This move need not gain anything.
    Eviction,
    /// The move brings the segment nearer to its program.
    Approach,
}

/// One server's assessment.
#[derive(Clone, Copy)]
pub(super) struct Offer {
    pub(super) server: usize,
    pub(super) to: Members,
    pub(super) gain: f32,
    /// The highest utilisation during the overload, with the replica.
    utilisation: f32,
    obstacle: Option<CandidateVerdict>,
}

/// The search for a server to replace `source` in one segment's set.
pub(super) struct Search<'a> {
    pub(super) draft: &'a Draft<'a>,
    pub(super) key: Key,
    pub(super) source: usize,
    pub(super) overload: &'a Overload,
    pub(super) goal: &'a Goal,
    pub(super) purpose: Purpose,
}

impl Search<'_> {
    /// Assesses every server outside the set. The chosen one, if there is one, comes first.
    pub(super) fn run(&self) -> Vec<Offer> {
        let draft = self.draft;
        let members = self.draft.members(self.key);
        let shares = shares_on(draft.segment(self.key), &members, self.source);
        let slots: Vec<_> = self.overload.window.slots().collect();
        let original = draft.segment(self.key).members;
        let is_new = |s: &u32| !members.contains(s) && !original.contains(s);
        let offer = |server: u32| {
            let mut to = members;
            to.iter_mut().filter(|s| **s as usize == self.source).for_each(|s| *s = server);
            let server = server as usize;
            let volume = self.key.volume();
            let loads = slots.iter().map(|&slot| draft.table.with(server, volume, shares, slot));
            let obstacle = obstacle(draft, self.key, self.source, server, self.purpose);
            Offer { server, to, gain: 0.0, utilisation: highest(loads), obstacle }
        };
        let mut offers: Vec<_> =
            (0..draft.cluster().servers.len() as u32).filter(is_new).map(offer).collect();
        let key = |offer: &Offer| (offer.obstacle.is_some(), offer.utilisation.to_bits());
        offers.sort_by_key(key);
        let mut best: Option<(f32, usize)> = None;
        for (position, offer) in offers.iter_mut().enumerate() {
            if offer.obstacle.is_none() {
                offer.obstacle = if position < FINALISTS {
                    self.weigh(offer)
                } else {
                    Some(CandidateVerdict::LessHeadroom)
                };
            }
            if offer.obstacle.is_none()
                && let rank = self.rank(offer)
                && best.is_none_or(|(best, _)| rank > best)
            {
                best = Some((rank, position));
            }
        }
        if let Some((_, position)) = best {
            offers[..=position].rotate_right(1);
        }
        offers
    }

    /// Computes the offer's gain, and returns its obstacle if the gain does not justify the move.
    fn weigh(&self, offer: &mut Offer) -> Option<CandidateVerdict> {
        let (relief, harm) = self.draft.effect(self.key, &offer.to, self.goal.weights());
        offer.gain = relief - harm;
        let has_headroom = offer.utilisation <= self.draft.table.limit(offer.server);
        let fits = match self.purpose {
            Purpose::Eviction => has_headroom,
            _ => offer.gain > NET_SHARE_MIN * relief,
        };
        if !fits && has_headroom {
            return Some(CandidateVerdict::LessGain);
        }
        (!fits || self.draft.backfires(self.key, &offer.to, self.source, self.goal))
            .then_some(CandidateVerdict::NoHeadroom)
    }

    fn merit(&self, offer: &Offer) -> Merit {
        let volume = self.key.volume();
        let leads = offer.to[0] as usize == offer.server;
        let held = self.draft.replicas_on(volume, offer.server);
        Merit {
            gain: offer.gain,
            distance: if leads { self.draft.distance(volume, offer.server) } else { 0.0 },
            utilisation: offer.utilisation,
            crowding: held as f32 / self.draft.volume(self.key).segments.len() as f32,
        }
    }

    fn rank(&self, offer: &Offer) -> f32 {
        offer.gain - self.merit(offer).penalty() * offer.gain.abs().max(1e-6)
    }

    /// Lists the chosen server, then the closest alternatives with the reason why each lost.
    pub(super) fn explain(&self, offers: &[Offer]) -> Vec<Destination> {
        let Some(winner) = chosen(offers) else { return Vec::new() };
        let verdict = |offer: &Offer| match offer.obstacle {
            // Of many equally loaded servers, only the first are finalists.
            Some(CandidateVerdict::LessHeadroom)
                if offer.utilisation < winner.utilisation + VISIBLE =>
            {
                CandidateVerdict::Tied
            }
            Some(obstacle) => obstacle,
            None if offer.server == winner.server => {
                let leads = winner.to[0] as usize == winner.server;
                if leads { CandidateVerdict::Primary } else { CandidateVerdict::Secondary }
            }
            None => self.merit(offer).lost_to(&self.merit(&winner)),
        };
        let entry = |offer: &Offer| Destination {
            server: self.draft.cluster().servers[offer.server].name.clone(),
            utilisation: offer.utilisation.into(),
            verdict: verdict(offer),
        };
        offers.iter().take(1 + ALTERNATIVES_MAX).map(entry).collect()
    }
}

/// Why the server `index` cannot replace `from` in the segment's set, whatever its load.
pub(super) fn obstacle(
    draft: &Draft<'_>,
    key: Key,
    from: usize,
    index: usize,
    purpose: Purpose,
) -> Option<CandidateVerdict> {
    let members = draft.members(key);
    let volume = key.volume();
    let servers = &draft.cluster().servers;
    let server = &servers[index];
    let source = &servers[from];
    let peers = || members.iter().filter(|&&s| s as usize != from);
    let peers = || peers().map(|&peer| &servers[peer as usize]);
    let shared = |domains: [u32; 3]| {
        [1, 2, 3].map(|n| peers().filter(|peer| peer.domains[..n] == domains[..n]).count())
    };
    let narrows = || {
        matches!(purpose, Purpose::Relief | Purpose::ReliefIfVacated)
            && server.cost.read * FASTER > source.cost.read
            && draft.replicas_on(volume, from) == 1
            && draft.replicas_on(volume, index) > 0
    };
    let lacks_space = draft.free_bytes[index] < draft.segment(key).bytes.into();
    if !server.accepting {
        Some(CandidateVerdict::Unavailable)
    } else if peers().any(|peer| peer.host == server.host) {
        Some(CandidateVerdict::SameHost)
    } else if shared(server.domains) > shared(source.domains) {
        Some(CandidateVerdict::SharedDomain)
    } else if narrows() {
        Some(CandidateVerdict::NarrowsStripe)
    } else if !draft.has_migration_slot(index, volume) {
        Some(CandidateVerdict::Migrating)
    } else {
        (lacks_space && purpose != Purpose::ReliefIfVacated).then_some(CandidateVerdict::NoSpace)
    }
}

/// The winner among the offers of a search.
pub(super) fn chosen(offers: &[Offer]) -> Option<Offer> {
    offers.first().copied().filter(|offer| offer.obstacle.is_none())
}

/// Whether some server was rejected because it is busy with other migrations.
pub(super) fn is_queued(offers: &[Offer]) -> bool {
    offers.iter().any(|offer| offer.obstacle == Some(CandidateVerdict::Migrating))
}
