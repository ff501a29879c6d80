//! Moves quiet replicas off a full server that the segments of a coming peak need.

use std::collections::BTreeSet;

use super::{
    Goal,
    copy::{GAIN_MIN, RELIEVED, bytes_from, candidates, restriction},
    destination::{Purpose, Search, chosen},
    draft::{Draft, Key, shares_on},
    overload::Overload,
    table::highest,
    timeline::MARGIN_STEPS,
};
use crate::planner::{Hold, Reason};

/// A replica is quiet if its request rate stays below this share of the rate that needs its place.
const QUIET: f32 = 0.5;
/// The most segments for which one round makes room, per overloaded server.
const WANTED_MAX: usize = 64;
/// The most replicas that are tried to make room for one segment.
const EVICTIONS_MAX: usize = 16;

/// Starts the evictions that let hot segments leave the overloaded server in a later round. Returns the number of
/// servers that it assessed.
pub(super) fn make(draft: &mut Draft<'_>, overload: &Overload, goal: &Goal) -> usize {
    let source = overload.server;
    let first = draft.journal.len();
    let mut gain = 0.0;
    let mut wanted = Vec::new();
    let mut searches = 0;
    let free_bytes = draft.free_bytes.clone();
    for (_, key) in candidates(draft, overload).into_iter().take(WANTED_MAX) {
        if !goal.exceeds_during(&draft.table, overload, RELIEVED) {
            break;
        }
        if restriction(draft, key, source).is_some() {
            continue;
        }
        let position = draft.journal.len();
        searches += 1;
        let Some(net) = vacate_for(draft, key, overload, goal) else { break };
        gain += net;
        wanted.push(position);
    }
    let size = |&position: &usize| draft.segment(draft.journal[position].key).bytes;
    let wanted_bytes: u64 = wanted.iter().map(size).sum();
    let evicted_bytes = bytes_from(draft, first) - wanted_bytes;
    let lead = draft.duration(evicted_bytes) + 1 + draft.duration(wanted_bytes) + MARGIN_STEPS;
    let hold = if gain < GAIN_MIN * draft.timeline().step_seconds as f32 {
        Hold::NoPayback
    } else if overload.steps.start > lead {
        Hold::TooEarly
    } else {
        Hold::AwaitingRoom
    };
    for &position in wanted.iter().filter(|_| evicted_bytes > 0) {
        draft.defer_one(position, hold);
    }
    searches += draft.journal.len() - first;
    if hold == Hold::AwaitingRoom && evicted_bytes > 0 {
        // The space that evictions free cannot be used before they end.
        for (free, before) in draft.free_bytes.iter_mut().zip(free_bytes) {
            *free = before.min(*free);
        }
    } else {
        draft.undo(first);
        draft.free_bytes = free_bytes;
    }
    searches * draft.cluster().servers.len()
}

/// Moves the segment to its best destination and evicts replicas from there until it fits. Returns the gain.
fn vacate_for(draft: &mut Draft<'_>, key: Key, overload: &Overload, goal: &Goal) -> Option<f32> {
    draft.count_replicas(key.volume());
    let source = overload.server;
    let first = draft.journal.len();
    let purpose = Purpose::ReliefIfVacated;
    let offer = chosen(&Search { draft, key, source, overload, goal, purpose }.run())?;
    let full = offer.server;
    if draft.cluster().servers[full].migrations > 0 {
        // A running migration may be making this room already.
        draft.held.insert(key.volume(), Hold::Queued);
        return None;
    }
    let quiet = quiet_replicas(draft, key, full, overload);
    // The evicted replicas may take this segment's place, so its load counts as already moved.
    draft.apply(key, offer.to, overload);
    let mut gain = offer.gain;
    let mut freed = 0;
    for other in quiet {
        if draft.free_bytes[full] + freed >= 0 {
            break;
        }
        if restriction(draft, other, full).is_some() {
            continue;
        }
        let purpose = Purpose::Eviction;
        let search = Search { draft, key: other, source: full, overload, goal, purpose };
        let offers = search.run();
        let Some(eviction) = chosen(&offers) else { continue };
        let destinations = search.explain(&offers);
        let change = draft.apply(other, eviction.to, overload);
        change.reason = Reason::MakeRoom;
        change.room_for = Some(key.volume());
        change.destinations = destinations;
        gain += eviction.gain;
        freed += i128::from(draft.segment(other).bytes);
    }
    if draft.free_bytes[full] + freed < 0 {
        draft.undo(first);
        return None;
    }
    draft.free_bytes[full] += freed;
    Some(gain)
}

/// The replicas on `server` that could give way to `wanted`, most bytes per request first.
fn quiet_replicas(draft: &Draft<'_>, wanted: Key, server: usize, overload: &Overload) -> Vec<Key> {
    let rate = |key: Key, on: usize| {
        let [read, write] = shares_on(draft.segment(key), &draft.members(key), on);
        let [reads, writes] = draft.table.rates(key.volume());
        highest((0..overload.steps.end).map(|step| read * reads[step] + write * writes[step]))
    };
    let busy = rate(wanted, overload.server);
    let needed = draft.segment(wanted).bytes;
    // A migration has one reason, so a volume that is being relieved does not also give way.
    let relieved =
        draft.journal.iter().filter(|c| c.room_for.is_none() && c.replacement().is_some());
    let relieved: BTreeSet<_> = relieved.map(|change| change.key.volume()).collect();
    let merit = |&key: &Key| {
        let is_movable = key.volume() != wanted.volume()
            && !relieved.contains(&key.volume())
            && draft.members(key).contains(&(server as u32))
            && restriction(draft, key, server).is_none();
        let rate = is_movable.then(|| rate(key, server)).filter(|&rate| rate < QUIET * busy)?;
        Some((draft.segment(key).bytes.min(needed) as f32 / (rate + 0.1 * busy), key))
    };
    let mut ranked: Vec<_> = draft.residents[server].iter().filter_map(merit).collect();
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    ranked.into_iter().take(EVICTIONS_MAX).map(|(_, key)| key).collect()
}
