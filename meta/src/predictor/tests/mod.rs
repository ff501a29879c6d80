//! The predictor in a closed loop with the replicated state and the migration reconciler.

mod accounts;
mod following;

use std::collections::BTreeMap;

use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_predict::affinity::Affinity;
use tidewater_proto::ids::{Revision, ServerId, VolumeId};

use super::{
    decide::Evidence, input::Sources, memory::Memory, models::Models, monitor::Monitor,
    outcome::Outcome, round::Round, sample::Sampler,
};
use crate::{
    health::load_map::LoadMap,
    raft::live::{Live, View},
    schedule::migration::tests::Model,
    state::{
        apply::apply,
        command::{Command, Proposal},
        migration::Reason,
        predict::{Choices, Day, DecisionRow, Mode, Op, Status},
        rows::Topology,
        slo::Slo,
    },
    telemetry::{DeviceLoad, Frame, Rates, Resources},
};

const VOLUME: VolumeId = VolumeId(1);
const FAST: ServerId = ServerId(4);
const QUIET: f32 = 10.0;
const PEAK: f32 = 400.0;

/// One volume on three servers that are limited to 100 IOPS, and an idle fast server. A step lasts a second.
struct Site {
    model: Model,
    models: Models,
    sampler: Sampler,
    monitor: Monitor,
    /// Each segment's share of the reads.
    shares: Vec<f64>,
    random: StdRng,
    wall_ms: u64,
    standbys: BTreeMap<VolumeId, Topology>,
    /// Whether the state may refuse a command of the planner, as it does a volume's second proposal in approve mode.
    tolerates_refusals: bool,
}

impl Site {
    /// A site whose reads all go to one of two segments, so that no handover helps.
    fn new(mode: Mode, seed: u64) -> Self {
        Self::with_shares(mode, seed, &[0.999, 0.001])
    }

    fn with_shares(mode: Mode, seed: u64, shares: &[f64]) -> Self {
        println!("seed {seed}");
        let mut site = Self {
            model: Model::new(4, shares.len() as u32),
            models: Models::new(1_000),
            sampler: Sampler::new(1_000, None),
            monitor: Monitor::default(),
            shares: shares.to_vec(),
            random: StdRng::seed_from_u64(seed),
            wall_ms: 1_000_000,
            standbys: BTreeMap::new(),
            tolerates_refusals: false,
        };
        site.set(mode);
        site
    }

    fn set(&mut self, mode: Mode) {
        let mode = Some(mode);
        let interval_ms = Some(1_000);
        let cooldown_ms = Some(3_000);
        let choices = Choices { mode, interval_ms, cooldown_ms, ..Choices::default() };
        self.commit(Op::Set { choices, actor: String::new() });
    }

    fn commit(&mut self, op: Op) {
        let log = &mut self.model.log;
        log.revision += 1;
        let proposal = Proposal { now_ms: self.wall_ms, command: Command::Predict(op) };
        let applied = apply(&mut log.state, Revision(log.revision), &proposal);
        assert!(applied.is_ok() || self.tolerates_refusals, "{applied:?}");
    }

    fn frame(&mut self, reads: f32, cores: Option<f32>) -> Frame {
        let mut noisy = |value: f32| f64::from(value * self.random.random_range(0.9..1.1));
        let mut frame = Frame { time_ms: self.wall_ms, interval_ms: 1_000, ..Frame::default() };
        if let Some(cores) = cores {
            let used = Resources { cpu: noisy(cores), memory_bytes: 1e9, ..Resources::default() };
            frame.programs.entry("db".to_owned()).or_default().resources = Some(used);
        }
        let reads = noisy(reads);
        let volume = frame.volumes.entry(VOLUME).or_default();
        for (record, share) in self.model.records().iter().zip(&self.shares) {
            let reads = reads * share;
            let rates = Rates { reads, read_bytes: reads * 4_096.0, ..Rates::default() };
            frame.segments.insert(record.segment, rates);
            *volume.servers.entry(record.primary_member().server).or_default() += rates;
            *volume.programs.entry("db".to_owned()).or_default() += rates;
            volume.load.rates += rates;
        }
        for id in (1..=4).map(ServerId) {
            let server = frame.servers.entry(id).or_default();
            server.load.rates = volume.servers.get(&id).copied().unwrap_or_default();
            let iops = server.load.rates.reads;
            let iops_limit = (id != FAST).then_some(100.0);
            let name = "d".to_owned();
            server.devices.push(DeviceLoad { name, iops, iops_limit, ..DeviceLoad::default() });
            let p99_us =
                if iops_limit.is_some_and(|limit| iops > limit) { 900_000 } else { 10_000 };
            volume.load.latency.p99_us = volume.load.latency.p99_us.max(p99_us);
            // An overloaded server would have answered fewer requests. Its estimate must not learn from these.
            server.load.rates.reads = iops.min(iops_limit.unwrap_or(iops));
        }
        frame
    }

    /// Calls `work` with the present state, commits the commands that it returns, and lets them take effect.
    /// Returns the reason of the last decision among them.
    fn run(
        &mut self,
        work: impl FnOnce(&Sources<'_>, &Models, &mut Monitor) -> Vec<Op>,
    ) -> Option<Reason> {
        let live = Live::new(View { state: self.model.log.state.clone(), ..View::default() });
        let sources = Sources {
            live: &live,
            overview: &self.model.overview,
            now: self.model.now,
            wall_ms: self.wall_ms,
            stored_bytes: &|_| None,
        };
        let mut reason = None;
        for op in work(&sources, &self.models, &mut self.monitor) {
            if let Op::Decide { recommendation, .. } | Op::HandOver { recommendation } = &op {
                reason = Some(recommendation.reason);
            }
            self.commit(op);
        }
        self.model.log.state.drain_changes();
        for _ in 0..3 {
            self.model.tick();
        }
        reason
    }

    /// Runs only the fast loop for one second.
    fn measure(&mut self, reads: f32, cores: Option<f32>) -> (Frame, Option<Reason>) {
        self.wall_ms += 1_000;
        let frame = self.frame(reads, cores);
        let reason = self.run(|sources, _, monitor| {
            monitor.observe(sources, &frame, &|_| Affinity::default(), true).commands
        });
        (frame, reason)
    }

    /// Runs one step with this load, and returns the reason of the decision that it led to.
    fn step(&mut self, reads: f32, cores: Option<f32>) -> Option<Reason> {
        let (frame, reaction) = self.measure(reads, cores);
        self.plan(&frame).or(reaction)
    }

    /// Runs only the planning loop, for the step that `frame` completes.
    fn plan(&mut self, frame: &Frame) -> Option<Reason> {
        self.models.observe(&self.sampler.push(frame).unwrap());
        // Per-series fits run before LSTM training, so this job limit skips most of the slow LSTM updates.
        let mut jobs = 0..self.models.series.engine.backlog();
        self.models.series.engine.train(&mut || jobs.next().is_some());
        self.models.forecast();
        self.run(|sources, models, monitor| {
            let mut round = Round::run(sources, models, &monitor.gauges.servers, true);
            let commands = round.commands(sources, models, &monitor.gauges);
            monitor.set_forecast(round.into_load_map());
            commands
        })
    }

    /// The number of segments that each server leads.
    fn primaries(&self) -> Vec<u32> {
        (1..=4).map(|id| self.model.log.state.index.load(ServerId(id)).primaries).collect()
    }

    fn today(&self) -> Day {
        self.model.log.state.predict.days.get(&0).copied().unwrap_or_default()
    }

    fn primary(&self) -> ServerId {
        self.model.records()[0].primary_member().server
    }

    fn last_decision(&self) -> &DecisionRow {
        self.model.log.state.predict.decisions.iter().next_back().unwrap().1
    }
}

/// A day of 36 steps with a peak from step 16 to step 23.
fn daily(step: usize) -> f32 {
    if (16..24).contains(&(step % 36)) { PEAK } else { QUIET }
}

/// A site that has watched three days and then moved the volume ahead of the fourth peak.
fn moved_ahead() -> Site {
    let mut site = Site::new(Mode::Shadow, 1);
    for step in 0..3 * 36 {
        site.step(daily(step), None);
    }
    assert_eq!((site.last_decision().status, site.primary()), (Status::Shadow, ServerId(1)));
    assert_eq!(site.models.volumes[&VOLUME].outlook.peak_step, Some(17));
    site.set(Mode::Auto);
    let reasons: Vec<_> = (0..16).filter_map(|_| site.step(QUIET, None)).collect();
    assert_eq!((reasons, site.primary()), (vec![Reason::Predicted], FAST));
    assert_eq!(site.last_decision().recommendation.moves.len(), 1, "the cold segment stays");
    site
}

#[test]
fn the_ledger_credits_a_move_if_its_peak_arrives_and_penalizes_it_otherwise() {
    for (load, paid, strikes) in [(PEAK, true, 0), (QUIET, false, 1)] {
        let mut site = moved_ahead();
        for _ in 0..8 {
            assert_eq!(site.step(load, None), None);
        }
        assert_eq!(site.last_decision().paid, Some(paid));
        assert_eq!(site.model.log.state.standing(VOLUME).strikes, strikes);
    }
}

#[test]
fn a_steady_load_stays_and_a_sustained_overload_moves() {
    let mut site = Site::new(Mode::Auto, 2);
    assert!((0..150).all(|_| site.step(55.0, None).is_none()));
    let reasons: Vec<_> = (0..4).map(|_| site.step(PEAK, None)).collect();
    assert_eq!(reasons, [None, None, Some(Reason::Reactive), None]);
}

#[test]
fn an_overloaded_server_sheds_primaries_without_a_forecast_and_the_gain_is_recorded() {
    let mut site = Site::with_shares(Mode::Auto, 5, &[1.0 / 6.0; 6]);
    assert!((0..5).all(|_| site.measure(60.0, None).1.is_none()));
    let reasons: Vec<_> = (0..20).map(|_| site.measure(140.0, None).1).collect();
    assert_eq!(reasons[..2], [None, Some(Reason::Reactive)]);
    assert_eq!((reasons.iter().flatten().count(), site.primaries()), (1, vec![2, 2, 2, 0]));

    let row = site.last_decision();
    assert_eq!((row.migration, row.paid), (None, Some(true)));
    let outcome: Outcome = serde_json::from_str(row.outcome.as_ref().unwrap()).unwrap();
    let [before, after] = [Evidence::of(row).before, outcome.after].map(Option::unwrap);
    assert_eq!((before.utilisation, before.p99_seconds), (Some(1.0), Some(0.9)));
    assert!(after.utilisation < Some(0.55) && after.p99_seconds == Some(0.01), "{after:?}");

    for reads in [10.0, 140.0] {
        (0..12).for_each(|_| assert_eq!(site.measure(reads, None).1, None));
    }
    let Day { prevented, handovers, overloaded_ms, bytes, .. } = site.today();
    assert_eq!((prevented, handovers, overloaded_ms, bytes), (2, 4, 2_000, 0));
}

#[test]
fn a_forecast_that_misses_a_present_overload_is_published_with_it() {
    let mut site = Site::new(Mode::Off, 9);
    site.step(PEAK, None);
    let forecast = LoadMap::clone(&site.monitor.forecast);
    assert!(forecast.servers[&ServerId(1)].0.peak < 0.1);
    assert!(site.monitor.set_forecast(forecast).servers[&ServerId(1)].0.peak >= 1.0);
}

#[test]
fn the_fast_loop_obeys_the_mode() {
    for (mode, decisions) in [(Mode::Off, 0), (Mode::Shadow, 2), (Mode::Approve, 1)] {
        let mut site = Site::with_shares(mode, 6, &[1.0 / 6.0; 6]);
        assert_eq!(
            (0..7).filter_map(|_| site.measure(140.0, None).1).count(),
            decisions,
            "{mode:?}"
        );
        assert_eq!(site.primaries(), [6, 0, 0, 0]);
    }
}

#[test]
fn a_steady_load_within_its_slo_causes_no_move() {
    let moves = |slo: Option<u64>| {
        let mut site = Site::with_shares(Mode::Auto, 7, &[1.0 / 6.0; 6]);
        if let Some(p99_us) = slo {
            site.model
                .log
                .state
                .policies
                .slo
                .volumes
                .insert(VOLUME, Slo { p99_us: Some(p99_us), ..Slo::default() });
        }
        (0..200).filter_map(|step| site.step(if step < 150 { 90.0 } else { QUIET }, None)).count()
    };
    assert_eq!(moves(Some(500_000)), 0);
    assert!(moves(None) > 0);
}

#[test]
fn a_throughput_target_is_not_missed_while_the_volumes_own_limit_holds_it_back() {
    let misses = |throttled: f64| {
        let mut site = Site::new(Mode::Off, 9);
        site.model
            .log
            .state
            .policies
            .slo
            .volumes
            .insert(VOLUME, Slo { iops: Some(500), ..Slo::default() });
        let mut frame = site.frame(90.0, None);
        frame.throttled_volumes.insert(VOLUME, throttled);
        let saturated = frame.servers.keys().copied().collect();
        let usages = super::usage::of(&site.model.log.state, &frame, &saturated);
        usages.values().any(|usage| usage.misses_slo)
    };
    assert_eq!([0.0, 0.9].map(misses), [true, false]);
}

#[test]
fn estimates_and_segment_shares_survive_a_restart() {
    let mut site = Site::new(Mode::Off, 8);
    let dir = tempfile::tempdir().unwrap();
    (0..5).for_each(|_| assert_eq!(site.step(60.0, None), None));
    let shares = BTreeMap::from([(1, site.models.volumes[&VOLUME].profile.shares.clone())]);
    Memory { capacities: site.monitor.gauges.capacities.clone(), shares }.save(dir.path());

    let mut loaded = Memory::load(dir.path());
    let mut restarted = Site::new(Mode::Off, 8);
    restarted.monitor.gauges.capacities = loaded.capacities;
    restarted.step(1.0, None);
    let estimate = |site: &Site| site.monitor.gauges.servers[&ServerId(1)].estimate.basis.name();
    assert_eq!(estimate(&restarted), "measured");
    let profile = &mut restarted.models.volumes.get_mut(&VOLUME).unwrap().profile;
    profile.shares = loaded.shares.remove(&1).unwrap();
    assert_eq!(profile.segment_shares(), site.models.volumes[&VOLUME].profile.segment_shares());

    std::fs::write(dir.path().join("planner.json"), "{\"capacities\": [").unwrap();
    assert!(Memory::load(dir.path()).shares.is_empty());
}

#[test]
fn a_cpu_rise_of_the_program_moves_its_volume_before_an_aperiodic_burst() {
    let early_decisions = |is_profiled: bool| {
        let mut site = Site::new(Mode::Shadow, 3);
        let mut random = StdRng::seed_from_u64(2);
        let mut early = 0;
        for burst in 0..11 {
            let rise = random.random_range(8..50);
            let mut decided = false;
            for step in 0..rise + 12 {
                let reads = if step >= rise + 6 { PEAK } else { QUIET };
                let cores = if (rise..rise + 6).contains(&step) { 3.0 } else { 0.2 };
                let reason = site.step(reads, is_profiled.then_some(cores));
                // Recurring bursts justify a move in any case. Only the indicator shows when the next begins.
                if reason == Some(Reason::Predicted) && (rise..rise + 4).contains(&step) {
                    let peak_step = Evidence::of(site.last_decision()).explanation.peak_step;
                    decided |= (step + peak_step).abs_diff(rise + 6) <= 2;
                }
            }
            early += usize::from(decided && burst >= 7);
        }
        early
    };
    assert_eq!(early_decisions(true), 4);
    assert!(early_decisions(false) <= 1);
}

#[test]
fn series_cover_segments_and_resources_and_end_with_their_volume() {
    let score = |cores| {
        let mut site = Site::new(Mode::Off, 4);
        for _ in 0..5 {
            assert_eq!(site.step(PEAK, cores), None);
        }
        let names: Vec<_> = site.models.volumes[&VOLUME].series().map(|(name, _)| name).collect();
        assert_eq!(names, ["reads", "writes", "segment-0", "segment-1"]);
        site.models.prune(|_| false);
        let engine = &site.models.series.engine;
        let left = engine.memory_bytes() / engine.config().series_bytes();
        assert_eq!(left, if cores.is_some() { 3 } else { 0 });
        site.models.program_scores["db"]
    };
    assert!(score(Some(2.0)) > score(None) + 10.0, "resource demand raises the score");
}
