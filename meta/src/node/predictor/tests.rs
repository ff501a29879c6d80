//! The predictor in a closed loop with the replicated state and the migration reconciler.

use std::collections::BTreeMap;

use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_proto::ids::{Revision, ServerId, VolumeId};

use super::{
    input::Sources,
    models::Models,
    round::Rounds,
    sample::{Sample, VolumeSample},
};
use crate::{
    node::live::{Live, View},
    schedule::migration::tests::Model,
    state::{
        apply::apply,
        command::{Command, Proposal},
        migration::Reason,
        predict::{Choices, DecisionRow, Mode, Op, Status},
    },
    telemetry::{DeviceLoad, ServerLoad},
};

const VOLUME: VolumeId = VolumeId(1);
const FAST: ServerId = ServerId(4);
const QUIET: f32 = 10.0;
const PEAK: f32 = 400.0;

/// One volume on three servers that are limited to 100 IOPS, and an idle fast server. A step lasts a second.
struct Site {
    model: Model,
    models: Models,
    rounds: Rounds,
    random: StdRng,
    wall_ms: u64,
}

impl Site {
    fn new(mode: Mode, seed: u64) -> Self {
        println!("seed {seed}");
        let mut site = Self {
            model: Model::new(4, 2),
            models: Models::new(1_000),
            rounds: Rounds::default(),
            random: StdRng::seed_from_u64(seed),
            wall_ms: 1_000_000,
        };
        site.set(mode);
        site
    }

    fn set(&mut self, mode: Mode) {
        let (mode, interval_ms, cooldown_ms) = (Some(mode), Some(1_000), Some(3_000));
        let choices = Choices { mode, interval_ms, cooldown_ms, ..Choices::default() };
        self.commit(Op::Set { choices, actor: String::new() });
    }

    fn commit(&mut self, op: Op) {
        let log = &mut self.model.log;
        log.revision += 1;
        let proposal = Proposal { now_ms: self.wall_ms, command: Command::Predict(op) };
        apply(&mut log.state, Revision(log.revision), &proposal).unwrap();
    }

    fn sample(&mut self, reads: f32, cores: Option<f32>) -> Sample {
        let mut noisy = |value: f32| value * self.random.random_range(0.9..1.1);
        let reads = noisy(reads);
        let volume = VolumeSample {
            reads,
            bytes: reads * 4_096.0,
            segments: BTreeMap::from([(0, 0.75 * reads), (1, 0.25 * reads)]),
            programs: BTreeMap::from([("db".to_owned(), reads)]),
            ..VolumeSample::default()
        };
        let programs = cores.map(|cores| ("db".to_owned(), [noisy(cores), 1e9, 0.0]));
        let primary = self.primary();
        let server = |id| {
            let iops = if ServerId(id) == primary { reads.into() } else { 0.0 };
            let iops_limit = (ServerId(id) != FAST).then_some(100.0);
            let device =
                DeviceLoad { name: "d".to_owned(), iops, iops_limit, ..Default::default() };
            (ServerId(id), ServerLoad { devices: vec![device], ..ServerLoad::default() })
        };
        Sample {
            time_ms: self.wall_ms,
            gap: 0,
            volumes: BTreeMap::from([(VOLUME, volume)]),
            programs: programs.into_iter().collect(),
            servers: (1..=4).map(server).collect(),
        }
    }

    /// Runs one step with this load, and returns the reason of the decision that it led to.
    fn step(&mut self, reads: f32, cores: Option<f32>) -> Option<Reason> {
        self.wall_ms += 1_000;
        let sample = self.sample(reads, cores);
        self.models.observe(&sample);
        // Per-series fits run before LSTM training, so this job limit skips most of the slow LSTM updates.
        let mut jobs = 0..self.models.series.engine.backlog();
        self.models.series.engine.train(&mut || jobs.next().is_some());
        self.models.forecast();
        let live = Live::new(View { state: self.model.log.state.clone(), ..View::default() });
        let sources = Sources {
            live: &live,
            detector: &self.model.detector,
            now: self.model.now,
            wall_ms: self.wall_ms,
            models: &self.models,
            stored_bytes: &|_| None,
            round_trips: &|_| Vec::new(),
        };
        let mut reason = None;
        for op in self.rounds.run(&sources, &sample, true).commands {
            if let Op::Decide { recommendation, .. } = &op {
                reason = Some(recommendation.reason);
            }
            self.commit(op);
        }
        for _ in 0..6 {
            self.model.tick();
        }
        reason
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
    site
}

#[test]
fn the_ledger_credits_a_move_whose_peak_arrives_and_strikes_one_whose_peak_does_not() {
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
fn a_cpu_rise_of_the_program_moves_its_volume_before_an_aperiodic_burst() {
    let early_decisions = |is_profiled: bool| {
        let (mut site, mut random) = (Site::new(Mode::Shadow, 3), StdRng::seed_from_u64(2));
        let mut early = 0;
        for burst in 0..11 {
            let (rise, mut decided) = (random.random_range(8..50), false);
            for step in 0..rise + 12 {
                let reads = if step >= rise + 6 { PEAK } else { QUIET };
                let cores = if (rise..rise + 6).contains(&step) { 3.0 } else { 0.2 };
                let reason = site.step(reads, is_profiled.then_some(cores));
                decided |= reason == Some(Reason::Predicted) && (rise..rise + 4).contains(&step);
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
