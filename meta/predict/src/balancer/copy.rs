//! Relieves a server by moving replicas of its hottest segments, in a trough if there is time to wait for one.

use super::{
    Freedom, Goal,
    destination::{Purpose, Search, chosen, is_queued},
    draft::{Change, Draft, Key, shares_on},
    overload::Overload,
    table::highest,
    timeline::MARGIN_STEPS,
};
use crate::planner::Hold;

/// Copies stop at this share of the limit.
pub(super) const RELIEVED: f32 = 0.85;
/// The gain, in steps at saturation, that a server's copies must reach together.
pub(super) const GAIN_MIN: f32 = 0.6;
/// Together they must also lower the overload by this share of the limit. A token move would only put its volume
/// into cooldown.
const RELIEF_MIN: f32 = 0.1;
/// This many are exempt, because a large and evenly loaded volume needs several migrations.
pub(super) const MANY_REPLICAS: usize = 32;
/// The most replicas that one migration replaces.
const REPLICAS_MAX: usize = 512;
/// Segments that gain less per byte than this share of the best one stay.
const TAIL_SHARE: f32 = 0.1;
/// The search ends after this many segments have found no destination.
pub(super) const FAILURES_MAX: usize = 8;
/// A copy may start at any time at which its servers are below this share of their limits.
const QUIET: f32 = 0.5;
/// A copy may also start if its servers' load, as a share of their limits, is at most this much higher than at the
/// quietest possible start.
const TROUGH_SLACK: f32 = 0.15;

/// The segments that contribute to the overload, the one with the most relief per byte first.
pub(super) fn candidates(draft: &Draft<'_>, overload: &Overload) -> Vec<(f32, Key)> {
    let server = overload.server;
    let loaded = draft.residents[server].iter().filter_map(|&key| {
        let segment = draft.segment(key);
        let volume = key.volume();
        let shares = shares_on(segment, &draft.members(key), server);
        let load = draft.table.peak_load(server, volume, shares);
        (load > 0.0).then_some((load, key, shares))
    });
    let mut loaded: Vec<_> = loaded.collect();
    loaded.sort_by(|a, b| b.0.total_cmp(&a.0));
    let merits = loaded.into_iter().take(4 * REPLICAS_MAX).map(|(_, key, shares)| {
        let change = draft.table.change(server, key.volume(), shares.map(|s| -s), &overload.window);
        (-change * draft.priority(key.volume()), key)
    });
    let mut merits: Vec<_> = merits.collect();
    let best = highest(merits.iter().map(|merit| merit.0));
    merits.retain(|&(merit, _)| merit > 0.0 && merit >= TAIL_SHARE * TAIL_SHARE * best);
    for (merit, key) in &mut merits {
        *merit /= draft.segment(*key).bytes.max(1) as f32;
    }
    merits.sort_by(|a, b| b.0.total_cmp(&a.0));
    merits
}

/// Why a replica of the segment cannot leave `source` in this round, if it cannot.
pub(super) fn restriction(draft: &Draft<'_>, key: Key, source: usize) -> Option<Hold> {
    let volume = key.volume();
    let is_next = draft.is_open(key)
        && draft.may_migrate(volume)
        && draft.has_migration_slot(source, volume)
        && draft.copies_of(volume) < REPLICAS_MAX;
    // A migration needs every server of its target set, the remaining members included.
    let accepts = |&s: &u32| s as usize == source || draft.cluster().servers[s as usize].accepting;
    let members_stay = draft.members(key).iter().all(accepts);
    match draft.volume(key).freedom {
        Freedom::Pinned => Some(Hold::Pinned),
        Freedom::Cooling | Freedom::Vetoed => Some(Hold::Cooldown),
        Freedom::Pending => Some(Hold::AwaitingApproval),
        Freedom::Migrating => Some(Hold::Queued),
        Freedom::Free if !members_stay => Some(Hold::NoDestination),
        Freedom::Free if !is_next => Some(Hold::Queued),
        Freedom::Free => {
            let left = draft.policy.budget_bytes - draft.copied_bytes;
            (draft.segment(key).bytes > left).then_some(Hold::Budget)
        }
    }
}

/// Moves replicas off the overloaded server. Returns the number of servers that it assessed.
pub(super) fn relieve(draft: &mut Draft<'_>, overload: &Overload, goal: &Goal) -> usize {
    let source = overload.server;
    let first = draft.journal.len();
    let before: Vec<_> = draft.table.row(source)[..=draft.timeline().near].to_vec();
    let mut gain = 0.0;
    let mut best = 0.0_f32;
    let mut failures = 0;
    let mut assessed = 0;
    let candidates = candidates(draft, overload);
    let hottest = candidates.first().map_or(0.0, |candidate| candidate.0);
    for (merit, key) in candidates {
        let level = if merit < TAIL_SHARE * best { 1.0 } else { RELIEVED };
        if failures == FAILURES_MAX || !goal.exceeds_during(&draft.table, overload, level) {
            break;
        }
        let mut result = restriction(draft, key, source).map_or(Ok(()), Err);
        if result.is_ok() {
            assessed += draft.cluster().servers.len();
            result = replace(draft, key, overload, goal).map(|net| gain += net);
            failures += usize::from(result.is_err());
        }
        match result {
            Ok(()) => best = best.max(merit),
            Err(hold) if merit >= TAIL_SHARE * hottest => draft.hold(key.volume(), hold),
            Err(_) => {}
        }
    }
    if first == draft.journal.len() {
        return assessed;
    }
    let row = draft.table.row(source);
    let relief = overload.utilisation - highest(overload.window.slots().map(|slot| row[slot]));
    let is_noticeable = relief >= RELIEF_MIN * draft.table.limit(source)
        || draft.journal.len() - first >= MANY_REPLICAS
        || draft.table.strained(source).is_some();
    let due = GAIN_MIN * draft.timeline().step_seconds as f32 + own_load(draft, first);
    if gain < due || !is_noticeable {
        draft.defer(first, Hold::NoPayback);
        draft.undo(first);
    } else if !is_due(draft, first, overload, goal, &before) {
        draft.defer(first, Hold::TooEarly);
    }
    assessed
}

/// Replaces the overloaded server in one set, and returns the gain.
fn replace(draft: &mut Draft<'_>, key: Key, overload: &Overload, goal: &Goal) -> Result<f32, Hold> {
    draft.count_replicas(key.volume());
    let source = overload.server;
    let search = Search { draft, key, source, overload, goal, purpose: Purpose::Relief };
    let offers = search.run();
    let Some(offer) = chosen(&offers) else {
        return Err(if is_queued(&offers) { Hold::Queued } else { Hold::NoDestination });
    };
    let destinations = search.explain(&offers);
    draft.apply(key, offer.to, overload).destinations = destinations;
    Ok(offer.gain)
}

/// The bytes that the changes from position `first` of the journal on copy.
pub(super) fn bytes_from(draft: &Draft<'_>, first: usize) -> u64 {
    draft.journal[first..].iter().map(|change| draft.segment(change.key).bytes).sum()
}

/// The seconds of server time that those copies take, on the primaries that read and the destinations that write.
fn own_load(draft: &Draft<'_>, first: usize) -> f32 {
    let seconds = |change: &Change| {
        let byte = |server: usize| draft.cluster().servers[server].cost.byte;
        let written = change.replacement().map_or(0.0, |(_, destination)| byte(destination));
        draft.segment(change.key).bytes as f32 * (byte(change.from[0] as usize) + written)
    };
    draft.journal[first..].iter().map(seconds).sum()
}

/// Whether those copies should start now. `before` is the source's load without them.
fn is_due(
    draft: &Draft<'_>,
    first: usize,
    overload: &Overload,
    goal: &Goal,
    before: &[f32],
) -> bool {
    let table = &draft.table;
    let near = draft.timeline().near;
    let bytes = bytes_from(draft, first);
    let lead = draft.duration(bytes) + MARGIN_STEPS;
    if goal.is_timed() && overload.steps.start > lead {
        return false;
    }
    // An overload that ends before the copy does is no reason to hurry.
    let copying = draft.steps(bytes, 0.0).min(near - 1);
    let is_overloaded = |&step: &usize| before[step] > table.limit(overload.server);
    let peak = (copying + 1..=near).find(is_overloaded).or(table.strained(overload.server));
    let latest = peak.map_or(near - copying, |peak| peak.saturating_sub(lead).min(near - copying));

    let ends = |change: &Change| [change.from[0] as usize, change.replacement().map_or(0, |r| r.1)];
    let mut servers: Vec<_> = draft.journal[first..].iter().flat_map(ends).collect();
    servers.sort_unstable();
    servers.dedup();
    let pressure = |start: usize| {
        let busiest = |&server: &usize| {
            let row = if server == overload.server { before } else { table.row(server) };
            highest(row[start..=start + copying].iter().copied()) / table.limit(server)
        };
        highest(servers.iter().map(busiest))
    };
    let trough = (0..=latest).map(pressure).fold(f32::MAX, f32::min);
    pressure(0) <= QUIET.max(trough + TROUGH_SLACK)
}
