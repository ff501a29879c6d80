#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Moves replicas off servers that will be full much sooner than their peers.

use std::collections::BTreeMap;

use tidewater_proto::{ids::ServerId, record::SegmentRecord};

use super::{
    BATCH, Goal, Round, Server, Sizes, peers, replaced, request, shared_domains, transfer,
};
use crate::{
    fleet::Millis,
    health::space::{CLUSTER_HORIZON, SERVER_HORIZON, Scope, Usage},
    schedule::{Overview, migration::request::Request},
    state::{ClusterState, rows::ServerRow},
};

/// The actor in the events of these migrations.
pub(super) const ACTOR: &str = "time-to-full";
/// After a move, the receiver must last this many times longer than the source did. Every move thus postpones the
/// first full server, which rules out cycles.
const GAIN: f64 = 1.5;
/// A migration aims this far beyond the horizon, so that the next one is not due at once.
const MARGIN: f64 = 1.5;

/// The next migration, for the server that has the least time left.
pub(super) fn plan(round: &mut Round<'_>) -> Option<Request> {
    let space = round.space;
    let left = |row: &ServerRow| space.usage(Scope::Server(row.id)).hours_left();
    let mut rows: Vec<_> =
        space.filling.iter().filter_map(|id| round.state.servers.get(id)).collect();
    rows.sort_by(|a, b| left(a).total_cmp(&left(b)));
    rows.into_iter().find_map(|row| relieve(round, row))
}

/// A server name and a message for each filling server whose replicas cannot move.
pub(crate) fn blocked(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    stored_bytes: Sizes<'_>,
) -> Vec<(String, String)> {
    let space = &overview.forecasts.space;
    let round = || Round::new(state, overview, now, Goal::FreeSpace, stored_bytes);
    let Some(round) = (!space.filling.is_empty()).then(round).flatten() else { return Vec::new() };
    let warning = |row: &ServerRow| {
        let usage = space.usage(Scope::Server(row.id));
        // A running migration hides its volume from the search, so wait for its end.
        let mut running = state.migrations.running.iter();
        let is_migrating = running.any(|(_, m)| !m.paused && m.sources.contains(&row.id));
        let can_move = |record: &&SegmentRecord| receiver(&round, record, row, usage).is_some();
        if is_migrating || movable(&round, row.id, usage).iter().any(can_move) {
            return None;
        }
        let message = format!(
            "the server {}, and none of its replicas can move: they are pinned or coded, or no other \
             host of its tier has the space and the headroom; add a chunkserver, or move a volume \
             with `tidewater volume migrate`",
            space.describe(usage)
        );
        Some((row.id.to_string(), message))
    };
    space.filling.iter().filter_map(|id| warning(state.servers.get(id)?)).collect()
}

/// The segments whose replica may leave `server`, ordered by the space that they will take when it is full.
fn movable<'a>(round: &Round<'a>, server: ServerId, usage: Usage) -> Vec<&'a SegmentRecord> {
    round.movable(server, &|record| {
        let growth = usage.hours_left() * round.space.growth_of(record.segment);
        if record.coding.is_empty() { round.size(record.segment) as f64 + growth } else { 0.0 }
    })
}

/// The server of the same tier that would last longest with the replica that `from` holds.
fn receiver(
    round: &Round<'_>,
    record: &SegmentRecord,
    from: &ServerRow,
    usage: Usage,
) -> Option<ServerId> {
    let peers = peers(round.state, record, from.id);
    let bytes = round.size(record.segment);
    let growth = round.space.growth_of(record.segment);
    let tier = from.tier();
    let domains = shared_domains(&from.topology, &peers);
    let left = |to: &Server<'_>| to.usage.with(bytes, growth).hours_left();
    let fits = |to: &&Server<'_>| {
        to.row.tier() == tier
            && left(to) > GAIN * usage.hours_left()
            && round.can_hold(record, &peers, to)
            && shared_domains(&to.row.topology, &peers) <= domains
            && round.headroom.admits(transfer(record, from.id, to.row.id))
    };
    let rank = |to: &&Server<'_>| (left(to).min(CLUSTER_HORIZON) as u64, to.free_bytes);
    round.servers.values().filter(fits).max_by_key(rank).map(|to| to.row.id)
}

/// Moves replicas of one volume until the server lasts beyond the horizon, or as long as its tier.
fn relieve(round: &mut Round<'_>, from: &ServerRow) -> Option<Request> {
    let mut usage = round.space.usage(Scope::Server(from.id));
    let tier = round.space.usage(Scope::Tier(from.tier()?));
    let enough = tier.hours_left().min(MARGIN * SERVER_HORIZON);
    let mut volume = None;
    let mut targets = BTreeMap::new();
    for record in movable(round, from.id, usage) {
        let segment = record.segment;
        if volume.is_some_and(|volume| volume != segment.volume) {
            continue;
        }
        let Some(to) = receiver(round, record, from, usage) else { continue };
        round.assign(record, from.id, to);
        targets.insert(segment.index, replaced(record, from.id, to));
        volume = Some(segment.volume);
        usage = usage.without(round.size(segment), round.space.growth_of(segment));
        if targets.len() == BATCH || usage.hours_left() >= enough {
            break;
        }
    }
    Some(Request { actor: ACTOR.to_owned(), ..request(volume?, targets) })
}
