#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds poorly placed replicas and plans the migrations that fix them.
//!
//! | goal | moves replicas | may exceed a server's forecast headroom |
//! | --- | --- | --- |
//! | `Shed` | off servers that are nearly full | yes |
//! | `Spread` | apart from others on their host, rack, zone or region | yes |
//! | `FreeSpace` | off servers that are forecast to be full | no |
//! | `EvenOut` | until bytes and replicas are in proportion to capacity within each tier | no |
//!
//! Only settled segments move. Only a move off a shared host may make replicas share more failure domains.

pub(crate) mod filling;
pub(crate) mod fragments;
pub(crate) mod shedding;
pub(crate) mod spread;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{SegmentId, ServerId, VolumeId},
    record::SegmentRecord,
    units::counted,
};

use self::spread::Domains;
use super::{
    migration::request::{Destination, Request, usable_bytes},
    placement::{Candidate, NEARLY_FULL, Needs, pick_one},
    repair::write_room,
};
use crate::{
    fleet::{Millis, paths::clients::Links},
    health::{
        headroom::{Headroom, Part, Transfer},
        readers::Readers,
        space::{CLUSTER_HORIZON, Scope, SpaceMap, Usage},
    },
    schedule::{Overview, roster},
    state::{
        ClusterState,
        domains::shared_domains,
        index::is_settled,
        migration::{Reason, Spec, member_on, placement_of},
        rows::{ServerRow, Topology},
        size::{self, Sizes},
    },
};

/// Segments per migration. A small batch does not keep other migrations of the volume waiting for long.
const BATCH: usize = 16;
/// A replica moves only from a server that holds this many times more per byte of capacity than the destination.
const IMBALANCE: f64 = 1.2;
/// The number of least loaded servers that are considered as the destination of each replica.
const CHOICES: usize = 16;
/// A move that evens out replica counts may fill a server beyond this fraction only if the source is fuller still.
const ROOMY: f64 = 0.5;
/// The number of replicas per server for which a receiver is sought.
const REPLICAS_MAX: usize = 512;

/// Which problems a round may fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    Shed,
    Spread,
    FreeSpace,
    EvenOut,
}

struct Server<'a> {
    row: &'a ServerRow,
    candidate: Candidate,
    /// The space that moves may take.
    free_bytes: u64,
    usage: Usage,
}

/// The locations of the members other than the one on `server`.
fn peers<'a>(
    state: &'a ClusterState,
    record: &SegmentRecord,
    server: ServerId,
) -> Vec<&'a Topology> {
    let others = record.members.iter().filter(|member| member.server != server);
    others.filter_map(|member| state.servers.get(&member.server)).map(|row| &row.topology).collect()
}

fn shares_host(at: &Topology, peers: &[&Topology]) -> bool {
    !at.host.is_empty() && peers.iter().any(|peer| peer.host == at.host)
}

/// The load that moves if `to` replaces the member on `from`.
fn transfer(record: &SegmentRecord, from: ServerId, to: ServerId) -> Transfer {
    let part = if record.primary_member().server == from { Part::Both } else { Part::Writes };
    Transfer { segment: record.segment, part, from: Some(from), to }
}

fn request(volume: VolumeId, targets: BTreeMap<u32, Vec<ServerId>>) -> Request {
    let reason = Reason::Rebalance;
    Request {
        spec: Spec { volume, reason, decision: None, probation_ms: 0, request: 0 },
        actor: reason.name().to_owned(),
        destination: Destination::Exact(targets),
        segments: None,
        primary: None,
    }
}

/// The segment's servers, with `to` in the place of `from`.
fn replaced(record: &SegmentRecord, from: ServerId, to: ServerId) -> Vec<ServerId> {
    placement_of(record).into_iter().map(|id| if id == from { to } else { id }).collect()
}

/// The next rebalancing migration, if one would help.
pub(crate) fn plan(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    goal: Goal,
    stored_bytes: Sizes<'_>,
) -> Option<Request> {
    let mut round = Round::new(state, overview, now, goal, stored_bytes)?;
    let search = |round: &mut Round<'_>, cold_only: bool| {
        let mut volumes = state.volumes.iter().map(|(&id, _)| id);
        volumes.find_map(|volume| round.volume(volume, cold_only))
    };
    let has_load = !overview.forecasts.headroom.map().volumes.is_empty();
    match goal {
        Goal::Shed => shedding::plan(&mut round, overview, now),
        Goal::Spread => search(&mut round, false),
        Goal::FreeSpace => filling::plan(&mut round),
        Goal::EvenOut => shedding::plan(&mut round, overview, now)
            .or_else(|| has_load.then(|| search(&mut round, true)).flatten())
            .or_else(|| search(&mut round, false)),
    }
}

/// The size of the replicas that repair is building, by server.
fn rebuilding_bytes(state: &ClusterState, sizes: Sizes<'_>) -> BTreeMap<ServerId, u64> {
    let mut bytes = BTreeMap::new();
    let unsettled =
        state.index.unsettled.iter().filter(|id| !state.migrations.intents.contains(id));
    for record in unsettled.filter_map(|&id| state.segment(id)) {
        for learner in record.learners.iter().filter(|learner| learner.fresh) {
            *bytes.entry(learner.server).or_default() += size::at_least(sizes, record);
        }
    }
    bytes
}

/// The servers as they will be after the moves planned so far.
struct Round<'a> {
    state: &'a ClusterState,
    goal: Goal,
    needs: Needs,
    domains: Domains,
    links: &'a Links,
    readers: &'a Readers,
    stored_bytes: Sizes<'a>,
    space: &'a SpaceMap,
    headroom: Headroom,
    servers: BTreeMap<ServerId, Server<'a>>,
    /// The servers with free space, lowest [load](Self::load) first.
    by_load: Vec<ServerId>,
}

impl<'a> Round<'a> {
    fn new(
        state: &'a ClusterState,
        overview: &'a Overview,
        now: Millis,
        goal: Goal,
        stored_bytes: Sizes<'a>,
    ) -> Option<Self> {
        let space = &overview.forecasts.space;
        let reserved = state.reserved_bytes();
        let rebuilding = rebuilding_bytes(state, stored_bytes);
        let mut servers = BTreeMap::new();
        let candidates = roster::candidates(state, overview, now);
        for mut candidate in candidates.into_iter().filter(|c| !c.slow) {
            let row = state.servers.get(&candidate.server)?;
            let [migrating, rebuilding] =
                [&reserved, &rebuilding].map(|all| all.get(&row.id).copied().unwrap_or_default());
            candidate.take(0, rebuilding);
            let is_closed = candidate.low || candidate.unstable;
            let usable = if is_closed { 0 } else { usable_bytes(row, overview) };
            let server = Server {
                row,
                candidate,
                free_bytes: usable
                    .saturating_sub(migrating + rebuilding)
                    .saturating_sub(overview.reservations.of_jobs(row.id)),
                usage: space.usage(Scope::Server(row.id)).with(migrating, 0.0),
            };
            servers.insert(row.id, server);
        }
        let mut round = Self {
            state,
            goal,
            needs: Needs::of(state),
            domains: Domains::of(state),
            links: overview.detector.clients.links(),
            readers: &overview.forecasts.readers,
            stored_bytes,
            space,
            headroom: overview.forecasts.headroom.clone(),
            servers,
            by_load: Vec::new(),
        };
        round.sort();
        Some(round)
    }

    /// The server's commitment per byte of capacity, after it gains (1) or loses (-1) a replica of `bytes`.
    fn load(&self, server: &Server<'_>, change: f64, bytes: u64) -> f64 {
        let Server { candidate, .. } = server;
        let commitment = candidate.commitment(change * bytes as f64, self.needs.segment_bytes);
        (commitment + change) / candidate.capacity_bytes.max(1) as f64
    }

    fn sort(&mut self) {
        let roomy = self.servers.values().filter(|server| server.free_bytes > 0);
        let mut by_load: Vec<_> = roomy.map(|server| server.row.id).collect();
        let load = |id: &ServerId| self.load(&self.servers[id], 1.0, 0);
        by_load.sort_by(|a, b| load(a).total_cmp(&load(b)));
        self.by_load = by_load;
    }

    fn size(&self, segment: SegmentId) -> u64 {
        size::at_most(self.state, self.stored_bytes, segment)
    }

    /// Whether replicas of `volume` may move. The goals `Shed` and `Spread` move even the replicas of a pinned volume.
    fn may_move(&self, volume: VolumeId) -> bool {
        let migrations = &self.state.migrations;
        self.state.volumes.get(&volume).is_some_and(|row| row.trashed.is_none())
            && !self.links.pins(volume)
            && !migrations.running.contains(&volume)
            && (matches!(self.goal, Goal::Shed | Goal::Spread) || !migrations.pins(volume))
    }

    /// Whether the pin of the segment's volume, if any, allows a replica on `to`.
    fn is_home(&self, record: &SegmentRecord, to: &Server<'_>) -> bool {
        let home = self.state.migrations.home(record.segment.volume);
        home.is_none_or(|home| home.includes(to.row))
    }

    /// The segments whose replica may leave `server` with some `benefit`, the greatest first.
    fn movable(
        &self,
        server: ServerId,
        benefit: &dyn Fn(&SegmentRecord) -> f64,
    ) -> Vec<&'a SegmentRecord> {
        let state = self.state;
        let may_move = |record: &&SegmentRecord| {
            let is_usable = |id: ServerId| id == server || self.servers.contains_key(&id);
            is_settled(record)
                && member_on(record, server).is_some()
                && record.members.iter().all(|member| is_usable(member.server))
                && self.may_move(record.segment.volume)
        };
        let records =
            state.index.on_server(server).filter_map(|id| state.segment(id).map(AsRef::as_ref));
        let mut ranked: Vec<_> = records.filter(may_move).map(|r| (benefit(r), r)).collect();
        ranked.retain(|&(benefit, _)| benefit > 0.0);
        ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
        ranked.into_iter().take(REPLICAS_MAX).map(|(_, record)| record).collect()
    }

    fn volume(&mut self, volume: VolumeId, cold_only: bool) -> Option<Request> {
        if !self.may_move(volume) {
            return None;
        }
        let records = self.state.segments_of(volume, 0).filter(|record| is_settled(record));
        let targets = records
            .filter_map(|record| Some((record.segment.index, self.segment(record, cold_only)?)));
        let targets: BTreeMap<_, _> = targets.take(BATCH).collect();
        (!targets.is_empty()).then(|| request(volume, targets))
    }

    /// Replaces one replica of the segment and returns the new set.
    fn segment(&mut self, record: &SegmentRecord, cold_only: bool) -> Option<Vec<ServerId>> {
        let members = placement_of(record).into_iter().map(|id| self.servers.get(&id));
        let mut members = members.collect::<Option<Vec<_>>>()?;
        members.retain(|from| {
            let Transfer { segment, part, .. } = transfer(record, from.row.id, from.row.id);
            !cold_only || self.headroom.is_negligible(segment, part, from.row.id)
        });
        members.sort_by(|a, b| self.load(b, 0.0, 0).total_cmp(&self.load(a, 0.0, 0)));
        let (from, to) =
            members.iter().find_map(|from| Some((from.row.id, self.destination(record, from)?)))?;
        self.assign(record, from, to);
        Some(replaced(record, from, to))
    }

    /// Accounts for the move of a replica.
    fn assign(&mut self, record: &SegmentRecord, from: ServerId, to: ServerId) {
        let bytes = self.size(record.segment);
        let growth = self.space.growth_of(record.segment);
        if let Some(source) = self.servers.get_mut(&from) {
            source.candidate.copies.copies -= 1;
            source.candidate.free_bytes = source.candidate.free_bytes.saturating_add(bytes);
            source.usage = source.usage.without(bytes, growth);
        }
        if let Some(receiver) = self.servers.get_mut(&to) {
            receiver.candidate.take(1, bytes);
            receiver.free_bytes = receiver.free_bytes.saturating_sub(bytes);
            receiver.usage = receiver.usage.with(bytes, growth);
        }
        self.headroom.record(transfer(record, from, to));
        self.sort();
    }

    fn collides(&self, at: &Server<'_>, peers: &[&Topology]) -> bool {
        self.needs.own_host && shares_host(&at.row.topology, peers)
    }

    /// Whether `to` has space for a replica of the segment, holds none, and shares no host with `peers`.
    fn can_hold(&self, record: &SegmentRecord, peers: &[&Topology], to: &Server<'_>) -> bool {
        !self.collides(to, peers)
            && record.copies().all(|member| member.server != to.row.id)
            && to.free_bytes >= self.size(record.segment).max(1)
    }

    /// Whether `to` would stay far from having to give up replicas for lack of space.
    fn stays_roomy(&self, segment: SegmentId, from: &Server<'_>, to: &Server<'_>) -> bool {
        let after = to.usage.with(self.size(segment), self.space.growth_of(segment));
        let tier = to.row.tier().map(|tier| self.space.usage(Scope::Tier(tier)));
        let is_unreported = after.capacity_bytes == 0;
        let fill = to.candidate.fill(self.size(segment));
        fill <= from.candidate.fill(0).clamp(ROOMY, NEARLY_FULL)
            && (is_unreported
                || after.hours_left() >= tier.unwrap_or_default().hours_left().min(CLUSTER_HORIZON)
                    && after.used_fraction() <= from.usage.used_fraction().max(ROOMY))
    }

    /// Whether the move would leave the segment's nearest replica farther from its reader.
    fn takes_away(&self, record: &SegmentRecord, from: ServerId, to: ServerId) -> bool {
        let mut remaining = replaced(record, from, to).into_iter();
        let volume = record.segment.volume;
        remaining.all(|server| self.readers.moves_away(volume, from, server))
            || record.primary_member().server == from && self.readers.moves_away(volume, from, to)
    }

    fn destination(&self, record: &SegmentRecord, from: &Server<'_>) -> Option<ServerId> {
        let peers = peers(self.state, record, from.row.id);
        let domains = |at: &Server<'_>| shared_domains(&at.row.topology, &peers);
        let is_free = |to: &&Server<'_>| self.can_hold(record, &peers, to);
        let is_suitable = |to: &Server<'_>| {
            self.headroom.admits(transfer(record, from.row.id, to.row.id))
                && self.stays_roomy(record.segment, from, to)
        };
        let servers = self.by_load.iter().map(|id| &self.servers[id]);
        let found = if self.goal == Goal::EvenOut {
            let load = self.load(from, 0.0, 0);
            let bytes = || self.size(record.segment);
            // The destination must not end up with more load than the source, or the replica would move back.
            let stays_below =
                |to: &Server<'_>, bytes| self.load(to, 1.0, bytes) <= self.load(from, -1.0, bytes);
            servers
                .take_while(|to| stays_below(to, 0))
                .filter(|to| to.row.tier() == from.row.tier())
                .take(CHOICES)
                .filter(|to| load > IMBALANCE * self.load(to, 0.0, 0) && stays_below(to, bytes()))
                .filter(is_free)
                .filter(|to| !self.takes_away(record, from.row.id, to.row.id))
                .find(|to| domains(to) <= domains(from) && is_suitable(to))
        } else {
            let collides = self.collides(from, &peers);
            if !collides && !self.domains.is_crowded(&from.row.topology, &peers) {
                return None;
            }
            let is_better = |to: &&Server<'_>| {
                collides || domains(to) < domains(from) && self.is_home(record, to)
            };
            servers
                .filter(is_better)
                .filter(is_free)
                .min_by_key(|to| (to.row.tier() != from.row.tier(), domains(to), !is_suitable(to)))
        };
        found.map(|server| server.row.id)
    }
}

/// A volume name and a message for each volume with two replicas on one host, in a cluster of several hosts.
pub(crate) fn shared_hosts(state: &ClusterState) -> Vec<(String, String)> {
    let hosts: BTreeSet<_> = state.servers.iter().map(|(_, row)| &row.topology.host).collect();
    if hosts.len() == state.servers.len() || !Needs::of(state).own_host {
        return Vec::new();
    }
    let is_exposed = |record: &SegmentRecord| {
        let mut rows = record.members.iter().filter_map(|member| state.servers.get(&member.server));
        // A replica and its replacement may share a host while the set is oversized.
        record.members.len() <= record.replicas.into()
            && rows.any(|row| shares_host(&row.topology, &peers(state, record, row.id)))
    };
    let mut found = Vec::new();
    for (name, &id) in &state.index.names {
        if let count @ 1.. = state.segments_of(id, 0).filter(|record| is_exposed(record)).count() {
            let message = format!(
                "found {} with several replicas on one host; they move apart when other \
                 hosts have room",
                counted(count, "segment")
            );
            found.push((name.clone(), message));
        }
    }
    found
}

/// A server name and a message for each draining server with replicas that no server can take.
pub(crate) fn blocked_drains(
    state: &ClusterState,
    candidates: &[Candidate],
    sizes: Sizes<'_>,
) -> Vec<(String, String)> {
    let needs = Needs::of(state);
    let is_blocked = |record: &SegmentRecord| {
        let bytes = size::at_least(sizes, record);
        let replicas = record.members.iter().chain(&record.learners);
        let rows = replicas.filter_map(|replica| state.servers.get(&replica.server));
        let staying: Vec<_> = rows.filter(|row| !row.draining).collect();
        let taken: Vec<_> = staying.iter().map(|row| &row.topology).collect();
        let fits = |spare: &Candidate| {
            !(spare.slow || spare.low || staying.iter().any(|row| row.id == spare.server))
                && write_room::fits_drain(spare, bytes, record.replicas.into(), needs)
                && pick_one(std::slice::from_ref(spare), &taken, needs).is_some()
        };
        staying.len() < record.replicas.into() && !candidates.iter().any(fits)
    };
    let mut found = Vec::new();
    for (&id, _) in state.servers.iter().filter(|(_, row)| row.draining) {
        let records = state.index.on_server(id).filter_map(|segment| state.segment(segment));
        if let count @ 1.. = records.filter(|r| r.copy_on(id).is_some() && is_blocked(r)).count() {
            let message = format!(
                "the drain cannot finish: no other host that is up and not slow has room for {}; {}",
                counted(count, "replica"),
                state.drain_remedy(id)
            );
            found.push((id.to_string(), message));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        schedule::migration::{request, tests::Model},
        state::{
            command::Command,
            migration::{Home, Op},
            rows::Tier,
        },
    };

    /// Rebalances until nothing is left to do, and returns the replica count of each server.
    fn settle(model: &mut Model, goal: Goal) -> Vec<u32> {
        for _ in 0..10 {
            let state = &model.log.state;
            let overview = &model.overview;
            let now = model.now;
            let Some(request) = plan(state, overview, now, goal, &|_| None) else {
                return state.servers.iter().map(|(&id, _)| state.index.load(id).copies).collect();
            };
            let start = request::plan(state, overview, now, &request, &|_| None).unwrap();
            model.log.run(Command::Migration(Op::Start(start))).unwrap();
            (0..25).for_each(|_| model.tick());
        }
        panic!("rebalancing does not converge");
    }

    fn server(model: &mut Model, id: u64) -> &mut ServerRow {
        model.log.state.servers.get_mut(&ServerId(id)).unwrap()
    }

    #[test]
    fn new_servers_of_the_same_tier_get_replicas_in_proportion_to_capacity() {
        let mut model = Model::new(6, 6);
        server(&mut model, 5).devices[0].capacity_bytes *= 2;
        server(&mut model, 6).devices[0].tier = Tier::Hdd;
        assert_eq!(settle(&mut model, Goal::EvenOut), [3, 3, 3, 3, 6, 0]);
    }

    #[test]
    fn rebalancing_respects_zones_and_deliberate_placement() {
        let mut model = Model::new(4, 6);
        for (id, zone) in (1..).zip(["a", "b", "c", "c"]) {
            server(&mut model, id).topology.zone = zone.to_owned();
        }
        model.log.state.migrations.homes.insert(VolumeId(1), Home::Anywhere);
        assert_eq!(settle(&mut model, Goal::EvenOut), [6, 6, 6, 0]);
        model.log.state.migrations.homes.remove(&VolumeId(1));
        assert_eq!(settle(&mut model, Goal::EvenOut), [6, 6, 3, 3]);
    }

    #[test]
    fn replicas_on_one_host_are_reported_and_separated() {
        let mut model = Model::new(5, 3);
        (1..=3).for_each(|id| server(&mut model, id).topology.host = "first".to_owned());
        assert!(shared_hosts(&model.log.state)[0].1.starts_with("found 3 segments"));
        assert_eq!(settle(&mut model, Goal::Spread)[3..], [3, 3]);
        assert_eq!(shared_hosts(&model.log.state), []);
    }
}
