#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The fast loop. On every telemetry frame it measures the servers, follows earlier decisions, and hands over
//! primaries of a server that is overloaded now, or that is far from their reader. It needs no forecast.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_predict::{
    affinity::Affinity,
    balancer::{self, Outlook, RoundLimits, Timeline},
    planner::Obstacle,
};
use tidewater_proto::ids::{ServerId, VolumeId};

use super::{
    decide::{self, Occasion},
    follow::{Present, Targets},
    gauges::{Gauge, Gauges},
    influence,
    input::{Activity, Input, Sources},
    ledger::Ledger,
    strain::Strain,
    tally::Tally,
    usage::{self, segments_of},
};
use crate::{
    health::{load_map::LoadMap, readers::Reader},
    state::predict::{Mode, Op},
    telemetry::Frame,
};

/// An overload must last for two frames, or for one frame of this length.
const SUSTAIN_MS: u64 = 5_000;
/// A saturated server answers fewer requests than its clients would send, so its measured load is multiplied by this factor.
const HIDDEN_DEMAND: f64 = 1.25;
/// A server's measured load replaces its forecast peak in the load map if it is this much higher.
const SURPRISE: f32 = 0.1;

/// The fast loop's memory. Followers measure too, so that they are ready to lead.
#[derive(Default)]
pub(crate) struct Monitor {
    pub(crate) gauges: Gauges,
    /// The planning loop's newest forecast.
    pub(crate) forecast: Arc<LoadMap>,
    pub(super) strain: Strain,
    generation: u64,
    ledger: Ledger,
    tally: Tally,
}

/// The result of a frame.
#[derive(Default)]
pub(crate) struct Reaction {
    pub(crate) commands: Vec<Op>,
    /// A load map to publish, because the forecast has missed the present load.
    pub(crate) load_map: Option<Arc<LoadMap>>,
}

impl Monitor {
    /// Processes a telemetry frame. Returns commands only if `leads` is set.
    pub(crate) fn observe(
        &mut self,
        sources: &Sources<'_>,
        frame: &Frame,
        affinity: &dyn Fn(VolumeId) -> Affinity,
        leads: bool,
    ) -> Reaction {
        let mut reaction = self.relieve(sources, frame, affinity, leads);
        // Handovers against overload change the servers' load, so moves towards readers then wait for the next frame.
        if leads && !reaction.commands.iter().any(|op| matches!(op, Op::HandOver { .. })) {
            reaction.commands.extend(self.follow(sources, &[frame], affinity, 0));
        }
        reaction
    }

    /// Returns the commands that bring the load in `frames` near to its readers. See [`Present::commands`].
    pub(super) fn follow(
        &self,
        sources: &Sources<'_>,
        frames: &[&Frame],
        affinity: &dyn Fn(VolumeId) -> Affinity,
        since_ms: u64,
    ) -> Vec<Op> {
        Present { frames, forecast: &self.forecast, gauges: &self.gauges, affinity }
            .commands(sources, since_ms)
    }

    /// See [`Present::requested`].
    pub(super) fn follow_now(
        &self,
        sources: &Sources<'_>,
        frame: &Frame,
        volume: VolumeId,
        reader: &Reader,
    ) -> Result<Targets, Obstacle> {
        let affinity = &|_| Affinity::default();
        Present { frames: &[frame], forecast: &self.forecast, gauges: &self.gauges, affinity }
            .requested(sources, volume, reader)
    }

    fn relieve(
        &mut self,
        sources: &Sources<'_>,
        frame: &Frame,
        affinity: &dyn Fn(VolumeId) -> Affinity,
        leads: bool,
    ) -> Reaction {
        let mut reaction = Reaction::default();
        let policy = {
            let state = &sources.live.read().state;
            self.gauges.observe(state, frame, &self.forecast);
            self.strain.observe(state, frame, &self.gauges);
            self.ledger.record(state, frame, &self.gauges, &sources.overview.forecasts.readers);
            let tally = self.tally.record(state, frame, &self.gauges, &self.forecast);
            let decides = leads && decide::is_possible(state);
            if decides {
                reaction.commands = self.ledger.settlements(
                    state,
                    frame.time_ms,
                    &sources.overview.forecasts.readers,
                );
                reaction.commands.extend(tally);
            }
            let acts = decides && state.predict_settings().mode != Mode::Off;
            acts.then(|| RoundLimits { migrations: 0, ..decide::policy(state, sources.wall_ms) })
        };
        let sustain_ms = (2 * frame.interval_ms).min(SUSTAIN_MS.max(frame.interval_ms));
        let is_overloaded = |gauge: &Gauge| gauge.overloaded_ms >= sustain_ms;
        let policy = policy.filter(|_| self.gauges.servers.values().any(is_overloaded));
        let is_surprise = |(id, gauge): (&ServerId, &Gauge)| {
            let forecast = self.forecast.servers.get(id);
            gauge.present() > forecast.map_or(0.0, |(outlook, _)| outlook.peak) + SURPRISE
        };
        if policy.is_none() && !self.gauges.servers.iter().any(is_surprise) {
            return reaction;
        }

        let timeline = Timeline::reactive(frame.interval_ms as f64 / 1e3);
        let ids = frame.volumes.keys().copied().collect();
        let mut input = Input::build(sources, &self.gauges.servers, ids, |id| {
            self.activity(frame, &timeline, id, affinity(id))
        });
        if let Some(policy) = policy {
            let overloaded = input.servers.iter().map(|id| self.gauges.servers.get(id));
            let overloaded: Vec<_> = overloaded.map(|g| g.is_some_and(is_overloaded)).collect();
            for segment in input.cluster.volumes.iter_mut().flat_map(|v| &mut v.segments) {
                segment.fixed |= !overloaded[segment.members[0] as usize];
            }
            let plan = |input: &Input| balancer::plan(&input.cluster, &timeline, &policy).proposals;
            let mut proposals = plan(&input);
            influence::mark(&mut input, proposals.iter_mut(), plan);
            let occasion =
                Occasion { sources, input: &input, gauges: &self.gauges, time_ms: frame.time_ms };
            reaction
                .commands
                .extend(proposals.into_iter().filter_map(|p| occasion.command(p, None, None)));
        }
        reaction.load_map = Some(self.with_present_load(input));
        reaction
    }

    /// Stores the planning loop's forecast. Returns it for publishing, raised to the servers' present load.
    pub(super) fn set_forecast(&mut self, map: LoadMap) -> Arc<LoadMap> {
        self.forecast = Arc::new(map);
        self.with_present_load(Input::default())
    }

    fn activity<'a>(
        &self,
        frame: &'a Frame,
        timeline: &Timeline,
        id: VolumeId,
        affinity: Affinity,
    ) -> Option<Activity<'a>> {
        let volume = frame.volumes.get(&id)?;
        let rates = volume.load.rates;
        let p99 = volume.load.latency.p99_us as f64 / 1e6;
        let is_saturated =
            |id| self.gauges.servers.get(id).is_some_and(|g| g.estimate.is_saturated);
        // A throttled volume has no hidden demand that another server could serve.
        let held = volume
            .servers
            .iter()
            .filter(|(server, _)| is_saturated(*server) && !frame.is_throttled(id));
        let held_share = held.map(|(_, rates)| rates.iops()).sum::<f64>() / rates.iops().max(1e-9);
        let demand = 1.0 + (HIDDEN_DEMAND - 1.0) * held_share;
        let per = |part: f64, whole: f64| if whole > 0.0 { (part / whole) as f32 } else { 0.0 };
        let hot = segments_of(frame, id).map(|(segment, part)| {
            (segment.index, [per(part.reads, rates.reads), per(part.writes, rates.writes)])
        });
        Some(Activity {
            load: timeline.steady((rates.reads * demand) as f32, (rates.writes * demand) as f32),
            request_bytes: [
                per(rates.read_bytes, rates.reads),
                per(rates.write_bytes, rates.writes),
            ],
            hot: hot.collect(),
            affinity,
            meets: Box::new(move |slo| {
                usage::meets(slo, p99, rates.iops(), rates.bytes(), held_share > 0.0)
            }),
        })
    }

    /// The forecast, raised to the measured load where that is higher.
    fn with_present_load(&mut self, measured: Input) -> Arc<LoadMap> {
        let mut volumes = self.forecast.volumes.clone();
        for (id, present) in measured.peaks {
            let total = |rates: [f32; 2]| rates[0] + rates[1];
            if volumes.get(&id).is_none_or(|peak| total(peak.rates) < total(present.rates)) {
                volumes.insert(id, present);
            }
        }
        let server = |(&id, gauge): (&ServerId, &Gauge)| {
            let unknown = Outlook { peak: 0.0, limit: gauge.limit };
            let outlook = self.forecast.servers.get(&id).map_or(unknown, |(outlook, _)| *outlook);
            let peak = outlook.peak.max(gauge.present());
            (id, (Outlook { peak, ..outlook }, gauge.estimate.cost))
        };
        let servers: BTreeMap<_, _> = self.gauges.servers.iter().map(server).collect();
        self.generation += 1;
        Arc::new(LoadMap { generation: self.generation, servers, volumes })
    }
}
