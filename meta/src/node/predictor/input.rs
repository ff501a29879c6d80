#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Builds the planner's view of the cluster from the replicated state, the forecasts and the server estimates.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::{SegmentId, ServerId, VolumeId};

use super::{
    capacity::Capacities,
    models::{Models, VolumeModel},
    profile::Recent,
};
use crate::{
    health::{
        detector::{Detector, Liveness, Millis},
        fleet,
    },
    node::live::Live,
    predict::planner::{Cluster, Demand, Objective, Server, Share, Volume},
    schedule::{migration::request::usable_bytes, placement::Needs},
    state::{
        State,
        index::is_settled,
        migration::{Phase, placement_of},
        predict::elapsed_ms,
        rows::VolumeRow,
        slo::Slo,
    },
};

/// Segments read per acquisition of the state lock, so that Raft can apply entries in between.
const BATCH: usize = 4_096;
/// A saturated server answers fewer requests than its clients would send. Their demand counts as this much higher.
const HIDDEN_DEMAND: f32 = 1.25;

/// Everything that the planner's view is built from.
pub(super) struct Sources<'a> {
    pub(super) live: &'a Live,
    pub(super) detector: &'a Detector,
    pub(super) now: Millis,
    pub(super) wall_ms: u64,
    pub(super) models: &'a Models,
    pub(super) stored_bytes: &'a dyn Fn(SegmentId) -> Option<u64>,
    /// The round-trip times in seconds from a client host.
    pub(super) round_trips: &'a dyn Fn(&str) -> Vec<(ServerId, f64)>,
}

/// The planner's view, with the ids behind its indexes. Both lists of ids are sorted.
#[derive(Debug, Default)]
pub(super) struct Input {
    pub(super) cluster: Cluster,
    pub(super) servers: Vec<ServerId>,
    pub(super) volumes: Vec<VolumeId>,
}

impl Input {
    /// Builds the planner's input, and updates the server capacity estimates from the measured load.
    pub(super) fn build(sources: &Sources<'_>, capacities: &mut Capacities) -> Self {
        let (mut builder, ids) = {
            let state = &sources.live.read().state;
            let builder = Builder {
                sources,
                capacities,
                input: servers(state, sources),
                last_moves: state.last_moves(),
                pending: state.pending_decisions().map(|row| row.recommendation.volume).collect(),
                requests: BTreeMap::new(),
                copying: BTreeSet::new(),
            };
            let volumes = state.volumes.iter().filter(|(_, row)| row.trashed.is_none());
            (builder, volumes.map(|(&id, _)| id).collect::<Vec<_>>())
        };
        let mut ids = ids.into_iter().peekable();
        while ids.peek().is_some() {
            let (state, mut segments) = (&sources.live.read().state, 0);
            while segments < BATCH
                && let Some(id) = ids.next()
            {
                segments += 1 + state.index.placed(id) as usize;
                if let Some(row) = state.volumes.get(&id) {
                    builder.add_volume(state, row);
                }
            }
        }
        let Builder { mut input, requests, copying, .. } = builder;
        for (index, requests) in requests {
            let id = input.servers[index];
            if !copying.contains(&id) && input.cluster.servers[index].migrations == 0 {
                capacities.learn(id, requests);
            }
        }
        for (server, &id) in input.cluster.servers.iter_mut().zip(&input.servers) {
            (server.capacity, server.latency) = (capacities.capacity(id), capacities.latency(id));
        }
        input
    }

    pub(super) fn server_index(&self, id: ServerId) -> Option<usize> {
        self.servers.binary_search(&id).ok()
    }
}

/// An input with servers only. Their capacity and latency are not yet set.
fn servers(state: &State, sources: &Sources<'_>) -> Input {
    let (detector, now) = (sources.detector, sources.now);
    let candidates = fleet::candidates(state, detector, now).into_iter();
    let candidates: BTreeMap<_, _> = candidates.map(|c| (c.server, c)).collect();
    let (reserved, own_host) = (state.reserved_bytes(), Needs::of(state).own_host);
    let mut numbers = BTreeMap::new();
    let mut number = |label: String| {
        let next = numbers.len() as u32;
        *numbers.entry(label).or_insert(next)
    };
    let mut input = Input::default();
    for (&id, row) in state.servers.iter() {
        let (candidate, place) = (candidates.get(&id), &row.topology);
        let has_host = own_host && !place.host.is_empty();
        let free = usable_bytes(row, detector).saturating_sub(*reserved.get(&id).unwrap_or(&0));
        let running = state.migrations.running.iter().map(|(_, migration)| migration);
        let involved = running.filter(|m| m.sources.contains(&id) || m.destinations.contains(&id));
        input.servers.push(id);
        input.cluster.servers.push(Server {
            name: id.to_string(),
            host: number(if has_host { format!("host {}", place.host) } else { id.to_string() }),
            domains: [&place.region, &place.zone, &place.rack].map(|name| number(name.clone())),
            free_bytes: if candidate.is_some_and(|c| c.low) { 0 } else { free },
            accepting: candidate.is_some_and(|c| !c.slow)
                && detector.judge(id, now) == Liveness::Alive,
            migrations: involved.count() as u32,
            ..Server::default()
        });
    }
    input
}

struct Builder<'a> {
    sources: &'a Sources<'a>,
    capacities: &'a Capacities,
    input: Input,
    last_moves: BTreeMap<VolumeId, u64>,
    pending: BTreeSet<VolumeId>,
    /// The measured request rate, by server index.
    requests: BTreeMap<usize, f64>,
    /// Servers that take part in a repair.
    copying: BTreeSet<ServerId>,
}

/// One server's part of a volume, before it is divided by the totals.
#[derive(Default)]
struct Part {
    reads: f32,
    writes: f32,
    bytes: u64,
}

impl Builder<'_> {
    fn add_volume(&mut self, state: &State, row: &VolumeRow) {
        let model = self.sources.models.volumes.get(&row.id);
        let Some(mut volume) = self.place(state, row, model) else { return };
        volume.name.clone_from(&row.name);
        volume.busy |= state.migrations.running.contains(&row.id) || self.pending.contains(&row.id);
        volume.strikes = state.standing(row.id).strikes;
        let since = state.resting_since(row.id, self.last_moves.get(&row.id).copied());
        volume.rested_seconds = since.map(|since| elapsed_ms(since, self.sources.wall_ms) / 1_000);
        if let Some(model) = model {
            volume.affinity = model.outlook.affinity;
            volume.write_fraction = model.profile.write_fraction();
            let mut saturated = false;
            for share in &volume.shares {
                let weight = volume.weight(share);
                *self.requests.entry(share.server).or_default() +=
                    weight * f64::from(model.outlook.demand.latest);
                saturated |=
                    weight > 0.5 && self.capacities.is_saturated(self.input.servers[share.server]);
            }
            let factor = if saturated { HIDDEN_DEMAND } else { 1.0 };
            volume.demand = model.outlook.demand.combined(&Demand::default(), factor);
            volume.objective = state.slo_of(row.id).map(|slo| Objective {
                p99: slo.p99_us.map(|micros| micros as f64 / 1e6),
                met: model.profile.recent.iter().any(|step| meets(slo, step, saturated)),
            });
            volume.round_trips = self.round_trips(state, row.id, model);
        }
        self.input.volumes.push(row.id);
        self.input.cluster.volumes.push(volume);
    }

    /// A volume with its size and placement, or `None` if no segment is placed.
    fn place(
        &mut self,
        state: &State,
        row: &VolumeRow,
        model: Option<&VolumeModel>,
    ) -> Option<Volume> {
        let segment_bytes = state.cluster()?.segment_bytes;
        let hot = model.map_or(&[][..], |model| &model.outlook.segments);
        // The requests that the busiest segments do not account for are spread evenly.
        let rest = (1.0 - hot.iter().map(|(_, share)| share).sum::<f32>()).max(1e-6);
        let rest = rest / state.index.placed(row.id).max(1) as f32;
        let migration = state.migrations.running.get(&row.id);
        let is_advancing = migration.is_some_and(|migration| migration.phase != Phase::RollingBack);
        let (mut parts, mut total, mut busy) = (BTreeMap::<_, Part>::new(), Part::default(), false);
        for record in state.segments_of(row.id, 0) {
            let index = record.segment.index;
            let length = row.size_bytes.saturating_sub(u64::from(index) * segment_bytes);
            let stored = (self.sources.stored_bytes)(record.segment);
            let bytes = stored.unwrap_or(length.min(segment_bytes)).max(1);
            let weight = rest + hot.iter().find(|hot| hot.0 == index).map_or(0.0, |hot| hot.1);
            let intent = state.migrations.intent(record.segment).filter(|_| is_advancing);
            let servers = intent.map_or_else(|| placement_of(record), |i| i.target.clone());
            if !record.learners.is_empty() {
                self.copying.extend(record.members.iter().map(|member| member.server));
                self.copying.extend(record.learners.iter().map(|learner| learner.server));
            }
            busy |= !is_settled(record);
            total.writes += weight;
            total.bytes += bytes;
            for (slot, server) in servers.into_iter().enumerate() {
                let part = parts.entry(self.input.server_index(server)?).or_default();
                part.reads += if slot == 0 { weight } else { 0.0 };
                part.writes += weight;
                part.bytes += bytes;
            }
        }
        let share = |(server, part): (usize, Part)| Share {
            server,
            reads: part.reads / total.writes,
            writes: part.writes / total.writes,
            data: (part.bytes as f64 / total.bytes as f64) as f32,
        };
        let mut shares: Vec<_> = parts.into_iter().map(share).collect();
        shares.sort_by(|a, b| b.reads.total_cmp(&a.reads));
        let (bytes, replicas) = (total.bytes, row.replicas.into());
        (bytes > 0).then(|| Volume { bytes, replicas, shares, busy, ..Volume::default() })
    }

    /// The round-trip times from the host of the volume's busiest program.
    fn round_trips(&self, state: &State, id: VolumeId, model: &VolumeModel) -> Vec<(usize, f64)> {
        let holders =
            state.attachments_of(id).filter(|a| !a.is_probe()).map(|attachment| &attachment.holder);
        let holder = holders.max_by_key(|holder| Some(holder.program.as_str()) == model.program());
        let times =
            holder.map(|holder| (self.sources.round_trips)(&holder.host)).unwrap_or_default();
        let indexed = |(server, seconds)| Some((self.input.server_index(server)?, seconds));
        times.into_iter().filter_map(indexed).collect()
    }
}

/// Whether one step met `slo`. A low throughput misses it only while a server holds the clients back.
fn meets(slo: Slo, step: &Recent, saturated: bool) -> bool {
    let reaches = |floor: Option<u64>, rate: f32| floor.is_none_or(|floor| rate >= floor as f32);
    let is_served = reaches(slo.iops, step.requests) && reaches(slo.bytes_per_second, step.bytes);
    slo.p99_us.is_none_or(|p99| step.p99_seconds * 1e6 <= p99 as f32) && (is_served || !saturated)
}
