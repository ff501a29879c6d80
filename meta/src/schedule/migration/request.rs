#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Turns a migration request into a start command, by choosing a target set for each segment.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use tidewater_proto::{
    ids::{SegmentId, ServerId},
    reason::Reason,
    record::SegmentRecord,
    units::counted,
};

use crate::{
    fleet::Millis,
    schedule::{
        Overview,
        placement::{Candidate, Needs, pick_one},
        roster,
    },
    state::{
        ClusterState,
        apply::{migration::check_idle, segments::segments_of},
        migration::{Home, Move, Spec, Start, member_on, placement_of},
        outcome::Rejected,
        rows::{ServerRow, Tier},
        size,
    },
};

/// A job leaves this fraction of a server's capacity free. Servers refuse new data before they are full.
pub(crate) const HEADROOM_DIVISOR: u64 = 10;

/// Where a volume should move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    /// Segments are spread over these servers, which must be at least as many as the volume's replicas.
    Servers(Vec<ServerId>),
    /// Segments are spread over the servers whose fastest device is of this tier.
    Tier(Tier),
    /// A target set per segment index, with the primary first. Reordering a set moves only its primary.
    Exact(BTreeMap<u32, Vec<ServerId>>),
}

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) spec: Spec,
    pub(crate) actor: String,
    pub(crate) destination: Destination,
    /// Segment indexes to move; `None` for the entire volume.
    pub(crate) segments: Option<RangeInclusive<u32>>,
    /// The preferred primary, used wherever it is part of the target set.
    pub(crate) primary: Option<ServerId>,
}

/// Free bytes on a server that jobs may use, before reservations.
pub(crate) fn usable_bytes(row: &ServerRow, overview: &Overview) -> u64 {
    let working = roster::devices(row, overview).iter().filter(|device| !device.failed);
    let usable = working.map(|device| {
        let limit = device.capacity_bytes - device.capacity_bytes / HEADROOM_DIVISOR;
        limit.saturating_sub(device.used_bytes)
    });
    usable.fold(0, u64::saturating_add)
}

/// Like [`usable_bytes`], less the reservations of jobs other than migrations.
fn unreserved_bytes(row: &ServerRow, overview: &Overview) -> u64 {
    usable_bytes(row, overview).saturating_sub(overview.reservations.of_jobs(row.id))
}

/// Plans `request`. `stored_bytes` gives a segment's size if telemetry has reported it.
pub(crate) fn plan(
    state: &ClusterState,
    overview: &Overview,
    now: Millis,
    request: &Request,
    stored_bytes: &dyn Fn(SegmentId) -> Option<u64>,
) -> Result<Start, Rejected> {
    let id = request.spec.volume;
    let volume = state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
    check_idle(state, id)?;
    let segment_bytes = state.cluster().ok_or(Rejected::NoCluster)?.segment_bytes;
    let segments = segments_of(volume, segment_bytes);
    let range = request.segments.clone().unwrap_or(0..=u32::MAX);
    if *range.start() >= segments {
        let segment = SegmentId { volume: id, index: *range.start() };
        return Err(Rejected::PastEnd { segment, segments });
    }
    let mut pool = Pool::new(state, overview, now, &request.destination)?;
    let is_entire = *range.start() == 0 && *range.end() >= segments - 1;
    let home = match &request.destination {
        Destination::Servers(_) if is_entire => Home::Servers(pool.servers().collect()),
        Destination::Tier(tier) if is_entire => Home::Tier(*tier),
        _ => Home::Anywhere,
    };
    if home != Home::Anywhere {
        // Validates the destination even if no segment is placed yet.
        pool.choose(&[], volume.replicas, 0)?;
    }
    let mut moves = Vec::new();
    for record in state.segments_of(id, 0).filter(|r| range.contains(&r.segment.index)) {
        let index = record.segment.index;
        let source = placement_of(record);
        let bytes = size::at_most(state, stored_bytes, record.segment);
        let target = if let Destination::Exact(targets) = &request.destination {
            let Some(target) = targets.get(&index) else { continue };
            target.clone()
        } else {
            let mut target = pool.choose(&source, record.replicas, bytes)?;
            target.sort_by_key(|&s| (Some(s) != request.primary, s != source[0], pool.leads(s)));
            target
        };
        pool.assign(record, &target, bytes)?;
        if target.first() != source.first() || target.iter().any(|s| !source.contains(s)) {
            moves.push(Move { index, target, bytes });
        }
    }
    if moves.is_empty() && home == Home::Anywhere {
        return Err(Rejected::conflict(
            "nothing to move: the selected segments are unwritten or already at the destination",
        ));
    }
    let moved =
        moves.iter().filter_map(|m| state.segment(SegmentId { volume: id, index: m.index }));
    let sources = moved.flat_map(|record| &record.members).map(|member| member.server);
    let involved: BTreeSet<_> = pool.servers().chain(sources).collect();
    let rows = involved.iter().filter_map(|server| state.servers.get(server));
    let free_bytes = rows.map(|row| (row.id, unreserved_bytes(row, overview))).collect();
    Ok(Start { spec: request.spec.clone(), actor: request.actor.clone(), home, moves, free_bytes })
}

/// The eligible destination servers, with the load that the plan has added so far.
struct Pool {
    candidates: Vec<Candidate>,
    needs: Needs,
    /// Primaries of this volume, by server.
    primaries: BTreeMap<ServerId, u32>,
}

impl Pool {
    fn new(
        state: &ClusterState,
        overview: &Overview,
        now: Millis,
        destination: &Destination,
    ) -> Result<Self, Rejected> {
        let named: Vec<_> = match destination {
            Destination::Servers(servers) => servers.clone(),
            Destination::Exact(targets) => targets.values().flatten().copied().collect(),
            Destination::Tier(_) => Vec::new(),
        };
        let reserved = state.reserved_bytes();
        let mut candidates = roster::candidates(state, overview, now);
        candidates.retain_mut(|candidate| {
            let Some(row) = state.servers.get(&candidate.server) else { return false };
            let reserved = reserved.get(&row.id).copied().unwrap_or_default();
            candidate.free_bytes = unreserved_bytes(row, overview).saturating_sub(reserved);
            let in_tier = row.tier().is_some_and(|tier| *destination == Destination::Tier(tier));
            !row.slow && (in_tier || named.contains(&row.id))
        });
        let pool = Self { candidates, needs: Needs::of(state), primaries: BTreeMap::new() };
        if let Some(&server) = named.iter().find(|&&named| pool.servers().all(|s| s != named)) {
            let why = match state.servers.get(&server).ok_or(Rejected::UnknownServer { server })? {
                row if row.cordoned => "cordoned",
                row if row.slow => "much slower than its peers",
                _ => "down",
            };
            return Err(Rejected::conflict(format!("destination {server} is {why}")));
        }
        Ok(pool)
    }

    fn servers(&self) -> impl Iterator<Item = ServerId> {
        self.candidates.iter().map(|candidate| candidate.server)
    }

    fn leads(&self, server: ServerId) -> u32 {
        self.primaries.get(&server).copied().unwrap_or_default()
    }

    /// Picks a target set, keeping the replicas in `source` that are already on eligible servers.
    fn choose(
        &self,
        source: &[ServerId],
        replicas: u8,
        bytes: u64,
    ) -> Result<Vec<ServerId>, Rejected> {
        let (mut holders, mut others): (Vec<_>, Vec<_>) =
            self.candidates.iter().cloned().partition(|c| source.contains(&c.server));
        let mut target = Vec::new();
        let mut taken = Vec::new();
        while target.len() < replicas.into() {
            let pick = |among, bytes| pick_one(among, &taken, Needs { bytes, ..self.needs });
            // The last resort ignores space, so that the space check can report the exact shortfall.
            let picked = pick(&holders, 0).or_else(|| pick(&others, bytes));
            let Some(server) = picked.or_else(|| pick(&others, 0)) else {
                return Err(Rejected::conflict(format!(
                    "too few hosts: the volume has {}, and the destination has {} \
                     usable servers on separate hosts",
                    counted(replicas, "replica"),
                    target.len()
                )));
            };
            holders.retain(|candidate| candidate.server != server);
            others.retain(|candidate| candidate.server != server);
            taken.extend(self.candidates.iter().find(|c| c.server == server).map(|c| &c.topology));
            target.push(server);
        }
        Ok(target)
    }

    /// Accounts for a planned move, so that later segments spread to other servers.
    fn assign(
        &mut self,
        record: &SegmentRecord,
        target: &[ServerId],
        bytes: u64,
    ) -> Result<(), Rejected> {
        if let Some(&primary) = target.first() {
            *self.primaries.entry(primary).or_default() += 1;
        }
        for candidate in &mut self.candidates {
            let server = candidate.server;
            if target.contains(&server) && member_on(record, server).is_none() {
                if candidate.low {
                    return Err(Rejected::conflict(format!("not enough space on {server}"))
                        .because(Reason::NotEnoughSpace));
                }
                candidate.take(1, bytes);
            }
        }
        Ok(())
    }
}
