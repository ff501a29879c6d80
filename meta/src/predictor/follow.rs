#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Plans the moves that bring volumes near to their readers, for both loops.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use tidewater_predict::{
    affinity::Affinity,
    balancer::{self, Arrival, Freedom, Proposal, RoundLimits, SUSTAIN, Timeline, is_nearer},
    planner::{Hold, Obstacle},
};
use tidewater_proto::{
    ids::{ServerId, VolumeId},
    record::SegmentRecord,
};

use super::{
    decide::{self, Occasion},
    gauges::Gauges,
    influence,
    input::{Activity, Input, Sources},
    usage::segments_of,
};
use crate::{
    health::{
        load_map::{LoadMap, VolumePeak},
        readers::{Location, Reader},
    },
    schedule::Overview,
    state::{
        ClusterState,
        apply::predict::PENDING_MAX,
        index::is_fully_replicated,
        migration::Reason,
        predict::{HANDOVERS_BURST, Mode, Op, Status, elapsed_ms},
    },
    telemetry::Frame,
};

/// A program must stay on a host for some time before its volume is copied there. Each earlier copy for another host
/// multiplies that time by this factor.
const STAY_FACTOR: u64 = 4;
const RELOCATIONS_MAX: u32 = 4;

/// The part of a decision's evidence that concerns distance.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Proximity {
    pub(crate) host: String,
    pub(crate) arrival: Arrival,
    /// The mean round-trip time of the affected requests before and after, in seconds.
    pub(crate) distances: [f64; 2],
}

/// The decisions of one round, and the volumes that stay far from their readers.
#[derive(Debug, Default)]
pub(super) struct Followed {
    pub(super) proposals: Vec<(Proposal, Proximity)>,
    pub(super) held: Vec<(usize, Hold)>,
}

impl Followed {
    pub(super) fn proposals_mut(&mut self) -> impl Iterator<Item = &mut Proposal> {
        self.proposals.iter_mut().map(|(proposal, _)| proposal)
    }

    pub(super) fn to_proposals(&self) -> Vec<Proposal> {
        self.proposals.iter().map(|(proposal, _)| proposal.clone()).collect()
    }
}

/// Plans for the readers of the volumes in `input` whose arrival is `wanted`, after the `earlier` proposals.
pub(super) fn plan(
    sources: &Sources<'_>,
    input: &Input,
    (timeline, policy): (&Timeline, &RoundLimits),
    earlier: &[Proposal],
    wanted: impl Fn(Arrival) -> bool,
) -> Followed {
    let mut readers = Vec::new();
    let mut hosts = Vec::new();
    let mut held = Vec::new();
    let (policy, may_wait) = {
        let state = &sources.live.read().state;
        let wall_ms = sources.wall_ms;
        let mut relieved = relieved(state, sources.overview, wall_ms);
        let is_open = openness(state, wall_ms);
        for (id, reader) in sources.overview.forecasts.readers.followed() {
            let Ok(volume) = input.volumes.binary_search(&id) else { continue };
            if !is_open(id) {
                held.extend(hold(input, volume, reader).map(|hold| (volume, hold)));
                continue;
            }
            let pairs = relieved.remove(&id).into_iter().flatten();
            let relieved: BTreeSet<_> = pairs
                .filter_map(|(index, server)| Some((index, input.server_index(server)? as u32)))
                .collect();
            let own = &reader.location;
            let next = reader.next.as_ref();
            let holder = (Arrival::Holder, own, next.map(|(_, at)| at));
            // Nothing moves towards a host that the program is leaving.
            let holder = next.is_none_or(|next| next.0 != Arrival::Announced).then_some(holder);
            let all = holder.into_iter().chain(next.map(|(arrival, at)| (*arrival, at, Some(own))));
            for (arrival, at, other) in
                all.filter(|(arrival, at, _)| wanted(*arrival) && at.has_preference())
            {
                hosts.push(&at.host);
                readers.push(balancer::Reader {
                    volume,
                    arrival,
                    distances: input.distances(at),
                    other: other.map(|other| input.distances(other)),
                    is_settled: is_settled(state, id, reader, (arrival, at), wall_ms),
                    holds_lock: reader.holds_lock,
                    relieved: relieved.clone(),
                });
            }
        }
        (
            unreserved(state, policy, wall_ms),
            (PENDING_MAX / 2).saturating_sub(state.pending_decisions().count()),
        )
    };
    let found = balancer::follow(&input.cluster, timeline, &policy, &readers, earlier);
    let proposals = found.approaches.into_iter().take(may_wait).map(|approach| {
        let host = hosts[approach.reader].clone();
        let arrival = readers[approach.reader].arrival;
        (approach.proposal, Proximity { host, arrival, distances: approach.distances })
    });
    held.extend(found.held);
    Followed { proposals: proposals.collect(), held }
}

/// Why an operator's choice keeps the volume at this index far from its reader, if it does.
fn hold(input: &Input, index: usize, reader: &Reader) -> Option<Hold> {
    let volume = &input.cluster.volumes[index];
    let mut read = volume.segments.iter().filter(|segment| segment.reads > 0.0);
    let is_far = read.any(|s| !reader.location.is_local(input.servers[s.members[0] as usize]));
    match volume.freedom {
        Freedom::Pinned if is_far => Some(Hold::Pinned),
        Freedom::Vetoed if is_far => Some(Hold::Cooldown),
        _ => None,
    }
}

/// Whether the lock's host has a member of the segment, but not its primary.
pub(super) fn awaits_handover(reader: &Reader, record: &SegmentRecord) -> bool {
    let host = &reader.location;
    reader.holds_lock
        && !host.runs(record.primary_member().server)
        && record.members.iter().any(|member| host.runs(member.server))
}

/// The limits for moves towards readers. Half of the handover burst, and a part of the other limits, is reserved for
/// relieving overload.
fn unreserved(state: &ClusterState, policy: &RoundLimits, wall_ms: u64) -> RoundLimits {
    let handovers = state.handovers_left(wall_ms).saturating_sub(HANDOVERS_BURST / 2);
    RoundLimits {
        handovers: policy.handovers.min(handovers as usize),
        ..policy.for_proximity(state.predict_settings().budget_bytes_per_day)
    }
}

/// Returns a test of whether the state would accept a decision that brings a volume nearer.
fn openness(state: &ClusterState, wall_ms: u64) -> impl Fn(VolumeId) -> bool {
    let pending: BTreeSet<_> =
        state.pending_decisions().map(|row| row.recommendation.volume).collect();
    move |id| {
        !(pending.contains(&id)
            || state.migrations.homes.contains(&id)
            || state.is_vetoed(id, wall_ms)
            || state.has_shadowed_handover(id, wall_ms))
    }
}

/// Whether the program has stayed in place for long enough to justify a copy for the host `at`.
fn is_settled(
    state: &ClusterState,
    volume: VolumeId,
    reader: &Reader,
    (arrival, at): (Arrival, &Arc<Location>),
    wall_ms: u64,
) -> bool {
    let relocations = state.standing(volume).relocations(&at.host, wall_ms);
    arrival == Arrival::Announced && relocations == 0
        || elapsed_ms(reader.since_ms, wall_ms) >= required_stay_ms(state, relocations)
}

/// How long a program must stay on a host before its volume is copied there. The time grows with each earlier
/// relocation, so that copying ends for a program that keeps moving.
pub(super) fn required_stay_ms(state: &ClusterState, relocations: u32) -> u64 {
    let factor = STAY_FACTOR.pow(relocations.min(RELOCATIONS_MAX));
    SUSTAIN as u64 * state.predict_settings().interval_ms * factor
}

/// For each volume, the pairs of segment index and server that a move must not bring together. An operator or a
/// decision against overload has moved these segments within the cooldown.
pub(super) fn relieved(
    state: &ClusterState,
    overview: &Overview,
    wall_ms: u64,
) -> BTreeMap<VolumeId, BTreeSet<(u32, ServerId)>> {
    let cooldown_ms = state.predict_settings().cooldown_ms;
    let mut relieved = BTreeMap::<_, BTreeSet<_>>::new();
    for (segment, &at_ms) in &overview.moved_by_operator {
        if elapsed_ms(at_ms, wall_ms) < cooldown_ms {
            let pairs = state.servers.keys().map(|&server| (segment.index, server));
            relieved.entry(segment.volume).or_default().extend(pairs);
        }
    }
    for row in state.predict.decisions.values().filter(|row| row.status == Status::Started) {
        let decision = &row.recommendation;
        if decision.reason != Reason::Proximity
            && elapsed_ms(row.started_ms(), wall_ms) < cooldown_ms
        {
            let servers = decision.sources.iter();
            let pairs =
                servers.flat_map(|&server| decision.moves.iter().map(move |m| (m.index, server)));
            relieved.entry(decision.volume).or_default().extend(pairs);
        }
    }
    relieved
}

/// The new servers by segment index, each with the primary first.
pub(crate) type Targets = BTreeMap<u32, Vec<ServerId>>;

/// The load measurements that are available to the fast loop.
pub(super) struct Present<'a> {
    /// The newest measurements. A segment counts with its highest rate in any of them.
    pub(super) frames: &'a [&'a Frame],
    pub(super) forecast: &'a LoadMap,
    pub(super) gauges: &'a Gauges,
    pub(super) affinity: &'a dyn Fn(VolumeId) -> Affinity,
}

impl Present<'_> {
    /// Hands over the segments that are being used from afar or belong on the lock's host, and starts the copies for
    /// announced moves. Does nothing unless one of the affected readers has changed since the Unix time `since_ms`.
    pub(super) fn commands(&self, sources: &Sources<'_>, since_ms: u64) -> Vec<Op> {
        let (policy, frame_ms, step_ms, open) = {
            let state = &sources.live.read().state;
            let settings = state.predict_settings();
            if !decide::is_possible(state) || settings.mode == Mode::Off {
                return Vec::new();
            }
            let is_open = openness(state, sources.wall_ms);
            let readers = sources.overview.forecasts.readers.followed();
            let open: Vec<_> = readers
                .filter(|&(id, reader)| reader.changed_ms >= since_ms && is_open(id))
                .collect();
            (
                decide::policy(state, sources.wall_ms),
                state.telemetry_interval_ms(),
                settings.interval_ms,
                open,
            )
        };
        // The planner's input covers all active segments, so it is built only if a move is possible.
        let has_reason = |&(id, reader): &(VolumeId, &Reader)| {
            // The state is locked for one volume at a time, so that Raft can apply entries in between.
            let state = &sources.live.read().state;
            let mut replicated =
                state.segments_of(id, 0).filter(|record| is_fully_replicated(record));
            self.is_used_from_afar(state, id, reader)
                || reader.holds_lock && replicated.any(|record| awaits_handover(reader, record))
        };
        let far: Vec<_> = open.into_iter().filter(has_reason).map(|(id, _)| id).collect();
        if far.is_empty() {
            return Vec::new();
        }
        // The loads are constant, so one input serves both timelines. They differ only in how soon a move must repay its cost.
        let [brief, long] = [frame_ms, step_ms].map(|ms| Timeline::reactive(ms as f64 / 1e3));
        let mut input = self.input(sources, &brief, &far);
        let handovers = RoundLimits { migrations: 0, ..policy };
        let plan_all = |input: &Input| {
            let mut found =
                plan(sources, input, (&brief, &handovers), &[], |a| a == Arrival::Holder);
            let earlier = found.to_proposals();
            let copies =
                plan(sources, input, (&long, &policy), &earlier, |a| a == Arrival::Announced);
            found.proposals.extend(copies.proposals);
            found
        };
        let mut found = plan_all(&input);
        influence::mark(&mut input, found.proposals_mut(), |input| plan_all(input).to_proposals());
        let occasion =
            Occasion { sources, input: &input, gauges: self.gauges, time_ms: sources.wall_ms };
        let command = |(proposal, proximity)| occasion.command(proposal, None, Some(proximity));
        found.proposals.into_iter().filter_map(command).collect()
    }

    /// Plans an operator's request to bring a volume near to `reader`. Like any operator's migration, it is exempt
    /// from the planner's cooldown and budget.
    pub(super) fn requested(
        &self,
        sources: &Sources<'_>,
        id: VolumeId,
        reader: &Reader,
    ) -> Result<Targets, Obstacle> {
        let usual = decide::policy(&sources.live.read().state, sources.wall_ms);
        let policy = RoundLimits {
            budget_bytes: u64::MAX,
            migrations: 1,
            handovers: HANDOVERS_BURST as usize,
            ..usual
        };
        // A requested move need not repay its cost within a time limit, so the length of a step does not matter.
        let timeline = Timeline::reactive(1.0);
        let mut input = self.input(sources, &timeline, &[id]);
        let volume = input.volumes.binary_search(&id).map_err(|_| Obstacle::Fixed)?;
        input.cluster.volumes[volume].freedom = Freedom::Free;
        let reader = balancer::Reader {
            volume,
            arrival: Arrival::Holder,
            distances: input.distances(&reader.location),
            other: reader.next.as_ref().map(|(_, at)| input.distances(at)),
            is_settled: true,
            holds_lock: reader.holds_lock,
            relieved: BTreeSet::new(),
        };
        let moves = balancer::follow_now(&input.cluster, &timeline, &policy, &reader)?;
        let targets = moves.iter().map(|planned| {
            let servers = planned.target.iter().map(|&server| input.servers[server as usize]);
            (input.cluster.volumes[volume].segments[planned.segment].index, servers.collect())
        });
        Ok(targets.collect())
    }

    /// The planner's view of the volumes with present or forecast load, and of the `extra` ones.
    fn input(&self, sources: &Sources<'_>, timeline: &Timeline, extra: &[VolumeId]) -> Input {
        let active = self.frames.iter().flat_map(|frame| frame.volumes.keys());
        let ids: BTreeSet<_> =
            active.chain(self.forecast.volumes.keys()).chain(extra).copied().collect();
        Input::build(sources, &self.gauges.servers, ids.into_iter().collect(), |id| {
            Some(self.activity(id, timeline))
        })
    }

    /// Whether a segment that is in use has a nearer member, or no local one for an announced host.
    fn is_used_from_afar(&self, state: &ClusterState, id: VolumeId, reader: &Reader) -> bool {
        let used = self
            .frames
            .iter()
            .flat_map(|frame| segments_of(frame, id))
            .filter(|(_, rates)| rates.reads > 0.0 || reader.holds_lock && rates.writes > 0.0);
        used.filter_map(|(segment, _)| state.segment(segment)).any(|record| {
            let at = &reader.location;
            let mut servers = record.members.iter().map(|member| member.server);
            match &reader.next {
                Some((Arrival::Announced, next)) => !servers.any(|server| next.is_local(server)),
                _ => servers.any(|s| {
                    is_nearer(at.distance(s), at.distance(record.primary_member().server))
                }),
            }
        })
    }

    /// The volume's present load, followed by its forecast peak. The fast loop does not know when peaks come, so it
    /// assumes that all peaks coincide. Moves that fit only because the peaks come at different times are left to the
    /// planning loop.
    fn activity(&self, id: VolumeId, timeline: &Timeline) -> Activity<'static> {
        let mut hot = BTreeMap::<u32, [f32; 2]>::new();
        for (segment, part) in self.frames.iter().flat_map(|frame| segments_of(frame, id)) {
            let [reads, writes] = hot.entry(segment.index).or_default();
            *reads = reads.max(part.reads as f32);
            *writes = writes.max(part.writes as f32);
        }
        let rates = [0, 1].map(|kind| hot.values().map(|rates| rates[kind]).sum::<f32>());
        let per = |part: f32, whole: f32| if whole > 0.0 { part / whole } else { 0.0 };
        for shares in hot.values_mut() {
            *shares = [0, 1].map(|kind| per(shares[kind], rates[kind]));
        }
        let unknown = VolumePeak::default();
        let peak = self.forecast.volumes.get(&id).unwrap_or(&unknown);
        let measured = self.frames.iter().find_map(|frame| frame.volumes.get(&id));
        let request_bytes = measured.map_or(peak.request_bytes, |volume| {
            let rates = volume.load.rates;
            let pairs = [(rates.read_bytes, rates.reads), (rates.write_bytes, rates.writes)];
            pairs.map(|(bytes, requests)| per(bytes as f32, requests as f32))
        });
        let mut load = timeline.steady(rates[0], rates[1]);
        load.reads[1..].fill(rates[0].max(peak.rates[0]));
        load.writes[1..].fill(rates[1].max(peak.rates[1]));
        Activity {
            load,
            request_bytes,
            hot: if hot.is_empty() { peak.hot.clone() } else { hot },
            affinity: (self.affinity)(id),
            meets: Box::new(|_| true),
        }
    }
}
