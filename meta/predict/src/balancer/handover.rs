//! Relieves a server by handing primaries to other members, which copies nothing.

use std::collections::BinaryHeap;

use super::{
    Freedom, Goal, Members,
    draft::{Draft, Key},
    merit::Merit,
    overload::Overload,
    table::highest,
    timeline::MARGIN_STEPS,
};
use crate::planner::{CandidateVerdict, Destination, Hold};

/// Handovers stop once the server's load falls to this share of its limit. The margin allows for demand that a saturated
/// server cannot serve, and so does not report.
const RELIEVED: f32 = 0.6;
/// A handover's net gain (relief minus the cost to the new primary) must exceed this share of its relief.
const NET_SHARE_MIN: f32 = 0.15;
/// A segment is not handed over if its gain is below this share of the best handover's gain.
const TAIL_SHARE: f32 = 0.1;
/// A server's handovers must together lower its peak by this share of its limit. A smaller relief is within the noise of
/// the forecast, and would cause endless handovers.
const RELIEF_MIN: f32 = 0.1;
/// Handovers that miss `RELIEF_MIN` are still made if their total gain equals this many steps at saturation.
const GAIN_ENOUGH: f32 = 1.0;
/// The number of a server's busiest primaries that are considered.
const CANDIDATES_MAX: usize = 1_024;

/// The best handover of one segment.
struct Offer {
    to: Members,
    merit: Merit,
    rank: f32,
}

/// Hands over primaries of the overloaded server, in descending order of gain.
pub(super) fn relieve(draft: &mut Draft<'_>, overload: &Overload, goal: &Goal) {
    let server = overload.server;
    let first = draft.journal.len();
    if draft.handovers >= draft.policy.handovers {
        return;
    }
    // The bits of positive floats sort as the floats do.
    let ranked = |key| Some((offer(draft, key, overload, goal)?.rank.to_bits(), key));
    let mut queue: BinaryHeap<_> = candidates(draft, server).filter_map(ranked).collect();
    let mut total = 0.0;
    let mut best = 0.0_f32;
    let peak = goal.peak(&draft.table, server);
    while let Some((_, key)) = queue.pop()
        && draft.handovers < draft.policy.handovers
        && goal.exceeds(&draft.table, server, RELIEVED)
    {
        let Some(offer) = offer(draft, key, overload, goal) else { continue };
        // Earlier handovers may have lowered this segment's gain. Requeue the segment unless it is still close to the best.
        if queue.peek().is_some_and(|&(next, _)| offer.rank < 0.9 * f32::from_bits(next)) {
            queue.push((offer.rank.to_bits(), key));
            continue;
        }
        if offer.merit.gain < TAIL_SHARE * best {
            break;
        }
        total += offer.merit.gain;
        best = best.max(offer.merit.gain);
        let destinations = assess(draft, key, &offer, overload, goal);
        draft.apply(key, offer.to, overload).destinations = destinations;
    }
    let relief = (peak - goal.peak(&draft.table, server)) / draft.table.limit(server);
    // A measured overload cannot be a forecast error, so any relief that ends it is enough.
    let ends_measured_overload = draft.timeline().period().is_none()
        && peak > draft.table.limit(server)
        && !goal.exceeds(&draft.table, server, 1.0);
    let is_worthwhile = relief >= RELIEF_MIN
        || ends_measured_overload
        || total >= GAIN_ENOUGH * draft.timeline().step_seconds as f32
        || draft.handovers == draft.policy.handovers && total > 0.0 && first == 0;
    if !is_worthwhile {
        draft.undo(first);
    } else if goal.is_timed() && overload.steps.start > MARGIN_STEPS {
        draft.defer(first, Hold::TooEarly);
    }
}

/// The busiest segments that `server` leads and may hand over.
fn candidates(draft: &Draft<'_>, server: usize) -> impl Iterator<Item = Key> + use<> {
    let led = draft.residents[server].iter().filter_map(|&key| {
        let is_allowed = draft.members(key)[0] as usize == server
            && !matches!(draft.volume(key).freedom, Freedom::Vetoed | Freedom::Pending)
            && draft.is_open(key)
            && draft.last_change(key).is_none_or(|change| change.replacement().is_none());
        let load = draft.table.peak_load(server, key.volume(), [draft.segment(key).reads, 0.0]);
        (is_allowed && load > 0.0).then_some((load, key))
    });
    let mut led: Vec<_> = led.collect();
    led.sort_by(|a, b| b.0.total_cmp(&a.0));
    led.into_iter().take(CANDIDATES_MAX).map(|(_, key)| key)
}

pub(super) fn led_by(mut members: Members, position: usize) -> Members {
    members[..=position].rotate_right(1);
    members
}

/// The highest utilisation of `server` during the overload if it received the segment's reads.
fn utilisation(draft: &Draft<'_>, key: Key, server: usize, overload: &Overload) -> f32 {
    let volume = key.volume();
    let shares = [draft.segment(key).reads, 0.0];
    highest(overload.window.slots().map(|slot| draft.table.with(server, volume, shares, slot)))
}

/// The merit of the handover that gives the segment the members `to`, or the reason why it is ruled out.
fn weigh(
    draft: &Draft<'_>,
    key: Key,
    to: &Members,
    overload: &Overload,
    goal: &Goal,
) -> Result<Merit, CandidateVerdict> {
    let server = to[0] as usize;
    let volume = key.volume();
    if !draft.cluster().servers[server].accepting {
        return Err(CandidateVerdict::Unavailable);
    }
    let (relief, harm) = draft.effect(key, to, goal.weights());
    let gain = relief - harm;
    let utilisation = utilisation(draft, key, server, overload);
    let pays = gain > NET_SHARE_MIN * relief;
    if !pays && utilisation <= draft.table.limit_with(server, volume) {
        return Err(CandidateVerdict::LessGain);
    }
    if !pays || draft.backfires(key, to, overload.server, goal) {
        return Err(CandidateVerdict::NoHeadroom);
    }
    Ok(Merit { gain, distance: draft.distance(volume, server), utilisation, crowding: 0.0 })
}

fn offer(draft: &Draft<'_>, key: Key, overload: &Overload, goal: &Goal) -> Option<Offer> {
    let members = draft.members(key);
    let offers = (1..members.len()).filter_map(|position| {
        let to = led_by(members, position);
        let merit = weigh(draft, key, &to, overload, goal).ok()?;
        let rank = merit.gain * draft.priority(key.volume()) * (1.0 - merit.penalty());
        Some(Offer { to, merit, rank })
    });
    offers.max_by(|a, b| a.rank.total_cmp(&b.rank))
}

/// Lists the new primary, then the other members with the reason why each lost.
fn assess(
    draft: &Draft<'_>,
    key: Key,
    winner: &Offer,
    overload: &Overload,
    goal: &Goal,
) -> Vec<Destination> {
    let members = draft.members(key);
    let entry = |to: Members| {
        let server = to[0] as usize;
        let verdict = match weigh(draft, key, &to, overload, goal) {
            _ if to == winner.to => CandidateVerdict::Primary,
            Ok(merit) => merit.lost_to(&winner.merit),
            Err(verdict) => verdict,
        };
        Destination {
            server: draft.cluster().servers[server].name.clone(),
            utilisation: utilisation(draft, key, server, overload).into(),
            verdict,
        }
    };
    let others = (1..members.len()).map(|position| led_by(members, position));
    std::iter::once(winner.to).chain(others.filter(|to| *to != winner.to)).map(entry).collect()
}
