#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Moves the largest replicas off the fullest servers. It goes by heartbeats, and needs no forecast.
//!
//! A receiver always stays emptier than the source was, which rules out cycles.

use std::collections::BTreeMap;

use tidewater_proto::{ids::ServerId, record::SegmentRecord};

use super::{BATCH, Goal, Round, Server, filling, peers, replaced, request, transfer};
use crate::{
    fleet::{Liveness, Millis},
    schedule::{
        Overview,
        migration::request::Request,
        placement::{Candidate, NEARLY_FULL},
        roster,
    },
    state::{ClusterState, domains::shared_domains, size},
};

/// The actor in the events of migrations off a nearly full server.
const ACTOR: &str = "nearly-full";

/// Thresholds of [`Candidate::fill`].
#[derive(Clone, Copy)]
struct Limits {
    /// A server gives up replicas once it is this full.
    start: f64,
    /// A migration takes no more replicas once the source is down to this fill.
    stop: f64,
    /// A receiver stays this far below the source.
    gap: f64,
    /// The highest fill that a move may give a receiver.
    ceiling: f64,
}

const SHEDDING: Limits =
    Limits { start: NEARLY_FULL, stop: 0.75, gap: 0.03, ceiling: f64::INFINITY };
/// The limits for evening out used space. They lie above [`super::ROOMY`], so that evening out replica counts does not
/// undo the moves.
const EVENING: Limits = Limits { start: 0.6, stop: 0.6, gap: 0.2, ceiling: f64::INFINITY };

fn fill(server: &Candidate) -> f64 {
    server.fill(0).max(if server.low { 1.0 } else { 0.0 })
}

/// The servers that may give up replicas, the fullest first. Repair empties those that are slow or draining.
fn sources(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    limits: Limits,
) -> Vec<Candidate> {
    let mut sources = roster::select(state, overview, now, |row, status| {
        !row.gives_away() && status.is_up() && status.liveness == Liveness::Alive
    });
    sources.retain(|server| fill(server) >= limits.start && !is_relieved(state, server.server));
    sources.sort_by(|a, b| fill(b).total_cmp(&fill(a)));
    sources
}

/// Whether a running rebalancing migration takes a replica off `server`.
fn is_relieved(state: &ClusterState, server: ServerId) -> bool {
    let running = state.migrations.running.iter().filter(|(_, row)| {
        row.spec.reason == super::Reason::Rebalance && !row.paused && row.sources.contains(&server)
    });
    let mut moves = running.flat_map(|(&volume, _)| state.moves_of(volume));
    moves.any(|(_, intent)| intent.source.contains(&server) && !intent.target.contains(&server))
}

/// The nearly full servers that no migration is relieving.
pub(crate) fn nearly_full(state: &ClusterState, overview: &Overview, now: Millis) -> Vec<ServerId> {
    sources(state, overview, now, SHEDDING).iter().map(|source| source.server).collect()
}

/// The next migration, for the fullest server that has a replica to give up.
pub(super) fn plan(round: &mut Round<'_>, overview: &Overview, now: Millis) -> Option<Request> {
    let limits = if round.goal == Goal::Shed { SHEDDING } else { EVENING };
    let sources = sources(round.state, overview, now, limits);
    // A receiver that would soon have to shed in turn is the last resort.
    let mut attempts = sources.iter().flat_map(|from| [(from, limits.stop), (from, f64::INFINITY)]);
    attempts.find_map(|(from, ceiling)| relieve(round, from.clone(), Limits { ceiling, ..limits }))
}

/// The emptiest server that can take the replica on `from`.
fn receiver(
    round: &Round<'_>,
    record: &SegmentRecord,
    from: &Candidate,
    limits: Limits,
) -> Option<ServerId> {
    let peers = peers(round.state, record, from.server);
    let bytes = round.size(record.segment);
    let tier = round.state.servers.get(&from.server)?.tier();
    let domains = shared_domains(&from.topology, &peers);
    let admits = |to: &Server<'_>| round.headroom.admits(transfer(record, from.server, to.row.id));
    let is_urgent = round.goal == Goal::Shed;
    let fits = |to: &&Server<'_>| {
        to.candidate.fill(bytes) <= limits.ceiling.min(fill(from) - limits.gap)
            // A move to another tier changes the volume's speed, so it is allowed only if the source already refuses new data.
            && (to.row.tier() == tier || is_urgent && from.low)
            && round.is_home(record, to)
            && round.can_hold(record, &peers, to)
            && shared_domains(&to.row.topology, &peers) <= domains
            && (is_urgent || admits(to) && !to.candidate.filling)
    };
    let rank = |to: &&Server<'_>| {
        (to.row.tier() != tier, !admits(to), (1e6 * to.candidate.fill(bytes)) as u64)
    };
    round.servers.values().filter(fits).min_by_key(rank).map(|to| to.row.id)
}

/// Moves replicas of one volume until the server is below the limit.
fn relieve(round: &mut Round<'_>, mut from: Candidate, limits: Limits) -> Option<Request> {
    let is_emptier = |id| round.servers[id].candidate.fill(0) + limits.gap <= fill(&from);
    if !round.by_load.iter().any(is_emptier) {
        return None;
    }
    let stored = |round: &Round<'_>, record: &SegmentRecord| {
        round.size(record.segment).saturating_sub(size::coded(record))
    };
    let mut volume = None;
    let mut targets = BTreeMap::new();
    for record in round.movable(from.server, &|record| stored(round, record) as f64) {
        if volume.is_some_and(|volume| volume != record.segment.volume) {
            continue;
        }
        let Some(to) = receiver(round, record, &from, limits) else { continue };
        round.assign(record, from.server, to);
        targets.insert(record.segment.index, replaced(record, from.server, to));
        volume = Some(record.segment.volume);
        from.free_bytes = from.free_bytes.saturating_add(stored(round, record));
        from.low = false;
        if targets.len() == BATCH || fill(&from) <= limits.stop {
            break;
        }
    }
    let mut request = request(volume?, targets);
    if round.goal == Goal::Shed {
        (if from.filling { filling::ACTOR } else { ACTOR }).clone_into(&mut request.actor);
    }
    Some(request)
}
