#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Builds the planner's view of the cluster from the replicated state, the volumes' loads and the server estimates.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_predict::{
    affinity::Affinity,
    balancer::{Cluster, Freedom, Load, Segment, Server, Volume},
    planner::Objective,
};
use tidewater_proto::ids::{SegmentId, ServerId, VolumeId};

use super::{gauges::Gauge, restraint::Restraints};
use crate::{
    fleet::{Liveness, Millis},
    health::{load_map::VolumePeak, readers::Location},
    raft::live::Live,
    schedule::{Overview, migration::request::usable_bytes, placement::Needs, roster},
    state::{
        ClusterState,
        migration::{Phase, Reason, placement_of},
        rows::VolumeRow,
        size,
        slo::Slo,
    },
};

/// Segments read per acquisition of the state lock, so that Raft can apply entries in between.
const BATCH: usize = 4_096;
/// Copies that bring data near its reader may fill a server up to this fraction, well below the level at which it sheds replicas.
const SPARE_FILL: f64 = 0.7;

/// Everything but the load that the planner's view is built from.
pub(crate) struct Sources<'a> {
    pub(crate) live: &'a Live,
    pub(crate) overview: &'a Overview,
    pub(crate) now: Millis,
    pub(crate) wall_ms: u64,
    pub(crate) stored_bytes: &'a dyn Fn(SegmentId) -> Option<u64>,
}

/// The measured or forecast load of a volume that is not idle.
pub(super) struct Activity<'a> {
    pub(super) load: Load,
    /// The mean size of a read and of a write.
    pub(super) request_bytes: [f32; 2],
    /// The shares of the reads and of the writes that the busiest segments receive. The others share the rest.
    pub(super) hot: BTreeMap<u32, [f32; 2]>,
    pub(super) affinity: Affinity,
    /// Whether the present load meets an SLO.
    pub(super) meets: Box<dyn Fn(Slo) -> bool + 'a>,
}

/// The planner's view, with the ids behind its indexes. Both lists of ids are sorted.
#[derive(Debug, Default)]
pub(super) struct Input {
    pub(super) cluster: Cluster,
    pub(super) servers: Vec<ServerId>,
    pub(super) volumes: Vec<VolumeId>,
    /// The peak of each volume that is not idle.
    pub(super) peaks: BTreeMap<VolumeId, VolumePeak>,
    /// The results of [`Self::distances`] by host, which its volumes share.
    distances: RefCell<BTreeMap<String, Arc<[u32]>>>,
}

impl Input {
    /// Builds the view of the volumes `ids`, which must be sorted.
    pub(super) fn build<'a>(
        sources: &Sources<'_>,
        gauges: &BTreeMap<ServerId, Gauge>,
        ids: Vec<VolumeId>,
        activity: impl Fn(VolumeId) -> Option<Activity<'a>>,
    ) -> Self {
        let mut builder = {
            let state = &sources.live.read().state;
            // A decision against overload replaces a pending one for proximity.
            let pending = state.pending_decisions().map(|row| &row.recommendation);
            Builder {
                sources,
                input: servers(state, sources, gauges),
                restraints: Restraints::new(state, sources),
                last_moves: state.last_moves(),
                pending: pending
                    .filter(|d| d.reason != Reason::Proximity)
                    .map(|d| d.volume)
                    .collect(),
            }
        };
        let mut ids = ids.into_iter().peekable();
        while ids.peek().is_some() {
            let state = &sources.live.read().state;
            let mut segments = 0;
            while segments < BATCH
                && let Some(id) = ids.next()
            {
                segments += 16 + state.index.placed(id) as usize;
                if let Some(row) = state.volumes.get(&id).filter(|row| row.trashed.is_none()) {
                    builder.add_volume(state, row, activity(id));
                }
            }
        }
        builder.input
    }

    /// The round-trip time from a host to each server, by the server's index.
    pub(super) fn distances(&self, from: &Location) -> Arc<[u32]> {
        let list = || self.servers.iter().map(|&server| from.distance(server)).collect();
        Arc::clone(self.distances.borrow_mut().entry(from.host.clone()).or_insert_with(list))
    }

    pub(super) fn server_index(&self, id: ServerId) -> Option<usize> {
        self.servers.binary_search(&id).ok()
    }
}

/// An input with servers only.
fn servers(
    state: &ClusterState,
    sources: &Sources<'_>,
    gauges: &BTreeMap<ServerId, Gauge>,
) -> Input {
    let overview = sources.overview;
    let now = sources.now;
    let candidates = roster::candidates(state, overview, now).into_iter();
    let candidates: BTreeMap<_, _> = candidates.map(|c| (c.server, c)).collect();
    let reserved = state.reserved_bytes();
    let own_host = Needs::of(state).own_host;
    let mut numbers = BTreeMap::new();
    let mut number = |label: String| {
        let next = numbers.len() as u32;
        *numbers.entry(label).or_insert(next)
    };
    let mut input = Input::default();
    let unknown = Gauge::default();
    for (&id, row) in state.servers.iter() {
        let candidate = candidates.get(&id);
        let place = &row.topology;
        let gauge = gauges.get(&id).unwrap_or(&unknown);
        let has_host = own_host && !place.host.is_empty();
        let free = usable_bytes(row, overview).saturating_sub(*reserved.get(&id).unwrap_or(&0));
        let running = state.migrations.running.values();
        let involved = running.filter(|m| m.sources.contains(&id) || m.destinations.contains(&id));
        input.servers.push(id);
        input.cluster.servers.push(Server {
            name: id.to_string(),
            host: number(if has_host { format!("host {}", place.host) } else { id.to_string() }),
            domains: [&place.region, &place.zone, &place.rack].map(|name| number(name.clone())),
            tier: row.tier().map_or(u8::MAX, |tier| tier as u8),
            cost: gauge.estimate.cost,
            latency: gauge.estimate.latency,
            background: gauge.background(),
            proven: gauge.proven(),
            free_bytes: if candidate.is_some_and(|c| c.low) { 0 } else { free },
            spare_bytes: candidate.filter(|c| !c.filling).map_or(0, |c| {
                let taken = c.used_bytes()
                    + reserved.get(&id).unwrap_or(&0)
                    + overview.reservations.of_jobs(id);
                ((SPARE_FILL * c.capacity_bytes as f64) as u64).saturating_sub(taken)
            }),
            // A server that does not report its load would look idle.
            accepting: candidate.is_some_and(|c| !c.slow && !c.unstable)
                && gauge.estimate.utilisation.is_some()
                && overview.detector.judge(id, now) == Liveness::Alive,
            migrations: involved.count() as u32,
        });
    }
    input
}

struct Builder<'a> {
    sources: &'a Sources<'a>,
    input: Input,
    restraints: Restraints<'a>,
    last_moves: BTreeMap<VolumeId, u64>,
    pending: BTreeSet<VolumeId>,
}

impl Builder<'_> {
    fn add_volume(
        &mut self,
        state: &ClusterState,
        row: &VolumeRow,
        activity: Option<Activity<'_>>,
    ) {
        let Some(segments) = self.segments(state, row).filter(|all| !all.is_empty()) else {
            return;
        };
        let freedom = self.freedom(state, row.id);
        let mut volume = Volume { name: row.name.clone(), segments, freedom, ..Volume::default() };
        if let Some(Activity { load, request_bytes, hot, affinity, meets }) = activity {
            let others = volume.segments.iter().filter(|s| !hot.contains_key(&s.index)).count();
            let rest = [0, 1].map(|kind| {
                let known: f32 = hot.values().map(|shares| shares[kind]).sum();
                (1.0 - known).max(0.0) / others.max(1) as f32
            });
            for segment in &mut volume.segments {
                [segment.reads, segment.writes] = *hot.get(&segment.index).unwrap_or(&rest);
            }
            let rates = [&load.reads, &load.writes].map(|r| r.iter().copied().fold(0.0, f32::max));
            self.input.peaks.insert(row.id, VolumePeak { rates, request_bytes, hot, rest });
            [volume.read_bytes, volume.write_bytes] = request_bytes;
            volume.load = load;
            volume.affinity = affinity;
            volume.objective = state.slo_of(row.id).map(|slo| Objective {
                p99: slo.p99_us.map(|micros| micros as f64 / 1e6),
                met: meets(slo),
            });
            if let Some(reader) = self.sources.overview.forecasts.readers.get(row.id) {
                volume.distances = self.input.distances(&reader.location);
            }
        }
        self.input.volumes.push(row.id);
        self.input.cluster.volumes.push(volume);
    }

    fn freedom(&self, state: &ClusterState, id: VolumeId) -> Freedom {
        let wall_ms = self.sources.wall_ms;
        if self.pending.contains(&id) {
            Freedom::Pending
        } else if state.is_vetoed(id, wall_ms) {
            Freedom::Vetoed
        } else if state.migrations.running.contains(&id) {
            Freedom::Migrating
        } else if state.migrations.homes.contains(&id) {
            Freedom::Pinned
        } else if state.cooldown_after(id, self.last_moves.get(&id).copied(), wall_ms) > 0 {
            Freedom::Cooling
        } else {
            Freedom::Free
        }
    }

    /// The volume's segments without their load, or `None` if one is on a server that has just registered.
    fn segments(&self, state: &ClusterState, row: &VolumeRow) -> Option<Vec<Segment>> {
        let migration = state.migrations.running.get(&row.id);
        let is_advancing = migration.is_some_and(|migration| migration.phase != Phase::RollingBack);
        let is_held = self.restraints.of_volume(state, row.id).is_some();
        let mut segments = Vec::with_capacity(state.index.placed(row.id) as usize);
        for record in state.segments_of(row.id, 0) {
            let index = record.segment.index;
            let intent = migration.and_then(|_| state.migrations.intent(record.segment));
            let servers = match intent {
                Some(intent) if is_advancing => intent.target.clone(),
                Some(intent) => intent.source.clone(),
                None => placement_of(record),
            };
            let members = servers.into_iter().map(|id| Some(self.input.server_index(id)? as u32));
            segments.push(Segment {
                index,
                members: members.collect::<Option<_>>()?,
                bytes: size::at_most(state, self.sources.stored_bytes, record.segment).max(1),
                fixed: intent.is_some() || is_held || self.restraints.of_segment(record).is_some(),
                ..Segment::default()
            });
        }
        Some(segments)
    }
}
