//! What users see of each decision, checked against a separate record of the load and of the operator's actions.

use std::collections::BTreeSet;

use tidewater_predict::{
    balancer::{Cluster, Cost, RoundLimits, Segment, Server, Timeline, Volume, plan},
    planner::ScoreEffect,
};
use tidewater_proto::{feature_level::OLDEST, record::SetChange, rpc};

use super::*;
use crate::{
    predictor::{account::Account, decide, influence, input::Input},
    schedule::migration::request,
    state::{
        ClusterState,
        command::ChangeSet,
        migration::{self, Phase, member_on},
        outcome,
        table::Single,
    },
};

const OPERATOR: &str = "alice";
const SPREAD: [f64; 6] = [1.0 / 6.0; 6];

/// The load of one second, as the clients and the servers saw it.
struct Second {
    end_ms: u64,
    p99_seconds: f64,
    /// The reads and the primary of each segment.
    segments: Vec<(f64, u64)>,
    /// The planner's estimate of the capacity of servers 1 to 3, on which a gain rests. The true one is 100.
    capacities: [f64; 3],
}

impl Second {
    /// The demand on a server as a share of its capacity, with the moves in `undone` reversed.
    fn demand(&self, server: u64, undone: &[rpc::SegmentMove]) -> f64 {
        let mut reads = 0.0;
        for (index, &(rate, primary)) in (0..).zip(&self.segments) {
            let reversed = undone.iter().find(|m| m.index == index && m.target[0] == primary);
            if reversed.map_or(primary, |m| m.source[0]) == server {
                reads += rate;
            }
        }
        if server == FAST.0 { 0.0 } else { reads / 100.0 }
    }
}

/// The weight of one second at this demand, as the manual defines it.
fn overload(demand: f64) -> f64 {
    let excess = (demand - 0.4).max(0.0);
    (if demand <= 1.2 { excess * excess } else { 0.8 * (2.0 * excess - 0.8) }) / 0.36
}

fn highest(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(0.0, f64::max)
}

/// A site with an operator, and the record of both.
struct Trial {
    site: Site,
    seconds: Vec<Second>,
    /// By decision: when it was approved or started by itself, when its primaries changed, and when it was vetoed.
    started: BTreeMap<u64, u64>,
    moved: BTreeMap<u64, u64>,
    vetoed: BTreeMap<u64, u64>,
}

impl Trial {
    fn new(mode: Mode, seed: u64, shares: &[f64]) -> Self {
        let site = Site { tolerates_refusals: true, ..Site::with_shares(mode, seed, shares) };
        let (started, moved, vetoed) = Default::default();
        Self { site, seconds: Vec::new(), started, moved, vetoed }
    }

    fn state(&self) -> &ClusterState {
        &self.site.model.log.state
    }

    fn shown(&self, id: u64) -> rpc::Decision {
        let row = self.state().predict.decisions.get(&id).unwrap();
        Account::new(self.state(), row, self.site.wall_ms).details()
    }

    fn ids(&self) -> Vec<u64> {
        self.state().predict.decisions.keys().copied().collect()
    }

    fn primaries(&self) -> Vec<u64> {
        self.site.model.records().iter().map(|record| record.primary_member().server.0).collect()
    }

    fn pass_second(&mut self, reads: f32) {
        // The modelled servers stamp their commands with the revision.
        self.site.model.log.revision = self.site.wall_ms + 1_000;
        let primaries = self.primaries();
        let (frame, _) = self.site.measure(reads, None);
        let gauges = &self.site.monitor.gauges.servers;
        let capacity = |id| 1.0 / f64::from(gauges[&ServerId(id)].estimate.cost.of_read(4_096.0));
        let capacities = [1, 2, 3].map(capacity);
        self.site.plan(&frame);
        self.seconds.push(Second {
            capacities,
            end_ms: frame.time_ms,
            p99_seconds: frame.volumes[&VOLUME].load.latency.p99_us as f64 / 1e6,
            segments: frame.segments.values().map(|rates| rates.reads).zip(primaries).collect(),
        });
        self.note_moves();
    }

    fn note_moves(&mut self) {
        let primaries = self.primaries();
        let now_ms = self.site.wall_ms;
        let rows = self.site.model.log.state.predict.decisions.values();
        for row in rows.filter(|row| row.status == Status::Started) {
            self.started.entry(row.id).or_insert(now_ms);
            let mut moves = row.recommendation.moves.iter();
            if row.migration.is_none()
                || moves.all(|m| primaries[m.index as usize] == m.target[0].0)
            {
                self.moved.entry(row.id).or_insert(now_ms);
            }
        }
    }

    /// Applies a command to a copy of the state.
    fn attempt(&self, op: Op) -> outcome::Outcome {
        let proposal = Proposal { now_ms: self.site.wall_ms, command: Command::Predict(op) };
        apply(&mut self.state().clone(), Revision(self.site.model.log.revision + 1), &proposal)
    }

    fn approval(&self, id: u64) -> Op {
        let decision = &self.state().predict.decisions.get(&id).unwrap().recommendation;
        if decision.is_handover() {
            return Op::ApproveHandover { id, actor: OPERATOR.to_owned() };
        }
        let Model { overview, now, .. } = &self.site.model;
        let wanted = decide::request(self.state(), decision, OPERATOR);
        let start = request::plan(self.state(), overview, *now, &wanted, &|_| None);
        Op::Approve { id, start: start.unwrap().into() }
    }

    fn approve(&mut self, id: u64) {
        self.site.commit(self.approval(id));
        self.note_moves();
    }

    fn veto(&mut self, id: u64) {
        self.site.commit(Op::Veto { id, actor: OPERATOR.to_owned() });
        self.vetoed.insert(id, self.site.wall_ms);
    }

    /// Hands a segment to `server` without the planner, if that server has a replica.
    fn hand_over(&mut self, index: u32, server: u64) {
        let record = self.site.model.log.record(index);
        if let Some(member) = member_on(&record, ServerId(server)) {
            let change =
                ChangeSet::of(&record, SetChange::Handover { to: member.replica }, OPERATOR, "");
            drop(self.site.model.log.run(Command::ChangeSet(change)));
        }
    }

    /// Makes a copy take longer, or lets it continue.
    fn set_paused(&mut self, paused: bool) {
        let running = self.state().migrations.running.get(&VOLUME);
        if let Some(id) = running.filter(|row| row.phase < Phase::Switching).map(|row| row.id) {
            let op = migration::Op::SetPaused { id, paused, actor: OPERATOR.to_owned() };
            self.site.model.log.run(Command::Migration(op)).unwrap();
        }
    }

    /// Checks that the offers of the newest decisions work, and takes one of them at random.
    fn operate(&mut self, random: &mut StdRng) {
        for id in self.ids().into_iter().rev().take(2) {
            let shown = self.shown(id);
            let veto = self.attempt(Op::Veto { id, actor: String::new() });
            let is_migrating = self.state().migrations.running.contains(&VOLUME);
            if shown.state == "started" {
                assert_eq!(veto.is_ok(), shown.can_undo, "{veto:?}: {shown:#?}");
            } else if shown.state == "pending" && !is_migrating {
                let approval = self.attempt(self.approval(id));
                assert!(approval.is_ok() && veto.is_ok(), "{approval:?}: {shown:#?}");
            }
            let chance = random.random_range(0..100);
            match shown.state.as_str() {
                "pending" if chance < 12 && !is_migrating => self.approve(id),
                "pending" if chance < 15 => self.veto(id),
                "pending" if chance < 20 => {
                    shown.moves.iter().for_each(|m| self.hand_over(m.index, m.source[1]));
                }
                "started" if chance < 6 && shown.can_undo => self.veto(id),
                _ => continue,
            }
            break;
        }
        self.set_paused(random.random_bool(0.8));
    }

    fn between(&self, from_ms: u64, to_ms: u64) -> impl Iterator<Item = &Second> + Clone {
        self.seconds.iter().filter(move |second| second.end_ms > from_ms && second.end_ms <= to_ms)
    }

    /// Checks a displayed pair of figures against the seconds that it covers.
    fn check_load(&self, shown: &rpc::Decision, load: rpc::MeasuredLoad, from_ms: u64, to_ms: u64) {
        let seconds = self.between(from_ms, to_ms);
        let servers = || shown.sources.iter().chain(&shown.targets);
        let busiest =
            highest(seconds.clone().flat_map(|s| servers().map(move |&id| s.demand(id, &[]))));
        let p99 = highest(seconds.map(|second| second.p99_seconds));
        assert!((load.p99_seconds.unwrap() - p99).abs() < 1e-6, "p99 {p99}: {shown:#?}");
        assert!(
            (load.utilisation.unwrap() - busiest.min(1.0)).abs() < 0.05,
            "load {busiest}: {shown:#?}"
        );
    }

    /// Checks every figure of a settled decision, and returns what was shown.
    fn check(&self, id: u64) -> rpc::Decision {
        let shown = self.shown(id);
        let explanation = shown.explanation.as_ref().unwrap();
        let began_ms = self.started.get(&id).copied().unwrap_or(shown.created_ms);
        let since_ms = if shown.reason == "reactive" { began_ms - 3_000 } else { 0 };
        self.check_load(&shown, shown.before.unwrap(), since_ms, began_ms);
        for point in explanation.forecast.iter().filter(|point| point.actual.is_some()) {
            let second = self.between(point.time_ms - 1_000, point.time_ms).next().unwrap();
            let reads: f64 = second.segments.iter().map(|segment| segment.0).sum();
            assert!((f64::from(point.actual.unwrap()) - reads).abs() < 0.01, "{shown:#?}");
        }
        assert_eq!(shown.state == "vetoed", self.vetoed.contains_key(&id), "{shown:#?}");
        assert!(shown.result != "not-moved" || !self.started.contains_key(&id), "{shown:#?}");
        assert_eq!(shown.state == "expired", explanation.outcome.contains("expired because"));
        let Some(effective_ms) = shown.effective_ms else {
            assert!(shown.state != "started" && shown.after.is_none(), "{shown:#?}");
            return shown;
        };
        let moved_ms = self.moved[&id];
        assert!((moved_ms..moved_ms + 2_000).contains(&effective_ms), "{moved_ms}: {shown:#?}");

        // The measurement covers the whole seconds from 2 s after the move, until the end of the peak or the veto.
        let from_ms = (effective_ms + 2_000).next_multiple_of(1_000);
        let peak_end_ms = explanation.forecast.last().unwrap().time_ms;
        let to_ms = peak_end_ms.min(self.vetoed.get(&id).copied().unwrap_or(u64::MAX));
        let Some(after) = shown.after else {
            assert!(to_ms <= from_ms && shown.result == "inconclusive", "{shown:#?}");
            return shown;
        };
        self.check_load(&shown, after, from_ms, to_ms);
        let relief = |second: &Second| {
            let change = |id: u64| {
                let scale = 100.0 / second.capacities[id as usize - 1];
                overload(scale * second.demand(id, &shown.moves))
                    - overload(scale * second.demand(id, &[]))
            };
            (1..=3).map(change).sum::<f64>()
        };
        let gain: f64 = self.between(from_ms, to_ms).map(relief).sum();
        let shown_gain = shown.realised_gain_seconds.unwrap();
        assert!((shown_gain - gain).abs() < 0.05 + 0.02 * gain.abs(), "gain {gain}: {shown:#?}");
        let is_overloaded = after.utilisation > Some(0.8);
        let is_true = match shown.result.as_str() {
            "helped" => gain > 0.0 && !is_overloaded,
            "still-overloaded" => gain > 0.0 && is_overloaded,
            "harmed" => gain < 0.0 && is_overloaded,
            "fell-short" => shown_gain < 0.2 * shown.promised_gain_seconds,
            "harmless" => shown.promised_gain_seconds <= 0.0,
            _ => shown.state == "vetoed",
        };
        assert!(is_true, "gain {gain}: {shown:#?}");
        shown
    }

    /// A trial in approve mode whose first decision has waited for 20 s.
    fn with_old_proposal() -> Self {
        let mut trial = Self::new(Mode::Approve, 1, &SPREAD);
        (0..22).for_each(|_| trial.pass_second(140.0));
        assert_eq!(trial.shown(1).state, "pending");
        trial
    }
}

/// Runs random loads and operators, and checks every decision. Each of `cases` must occur as action, state and result.
fn check_mode(mode: Mode, seeds: u64, cases: &[&str]) {
    let mut seen = BTreeSet::new();
    for seed in 0..seeds {
        // Handovers relieve the first volume, and only a copy relieves the second.
        for shares in [&SPREAD[..], &[0.999, 0.001]] {
            let mut trial = Trial::new(mode, seed, shares);
            if seed == 0 {
                trial.site.model.log.state.header.level.get_mut(&Single).unwrap().level = OLDEST;
            }
            let mut random = StdRng::seed_from_u64(seed);
            let phases = if matches!(mode, Mode::Off | Mode::Shadow) { 2 } else { 7 };
            for phase in 0..phases {
                let reads = if phase % 2 == 0 { random.random_range(110.0..300.0) } else { QUIET };
                for _ in 0..random.random_range(8..25) {
                    trial.pass_second(reads);
                    trial.operate(&mut random);
                }
            }
            assert_eq!(trial.ids().is_empty(), mode == Mode::Off);
            let settled = trial.state().predict.decisions.values().filter(|r| r.outcome.is_some());
            for shown in settled.map(|row| trial.check(row.id)) {
                seen.insert(format!("{} {} {}", shown.action, shown.state, shown.result));
            }
        }
    }
    for case in cases {
        assert!(seen.iter().any(|found| found.starts_with(case)), "no {case:?} in {seen:#?}");
    }
}

#[test]
fn every_figure_and_offer_is_true_in_approve_mode() {
    let cases = [
        "handover started helped",
        "copy started",
        "handover expired not-moved",
        "copy vetoed",
        "handover vetoed still-overloaded",
    ];
    check_mode(Mode::Approve, 4, &cases);
}

#[test]
fn every_figure_and_offer_is_true_in_auto_mode() {
    check_mode(
        Mode::Auto,
        3,
        &["handover started", "copy started", "handover vetoed", "copy vetoed"],
    );
}

#[test]
fn every_figure_is_true_in_the_modes_that_move_nothing() {
    check_mode(Mode::Shadow, 2, &["handover shadow not-moved", "copy shadow not-moved"]);
    check_mode(Mode::Off, 1, &[]);
}

#[test]
fn a_late_approval_is_credited_with_its_gain_also_after_a_veto() {
    let mut trial = Trial::with_old_proposal();
    trial.approve(1);
    (0..10).for_each(|_| trial.pass_second(140.0));
    trial.veto(1);
    let shown = trial.check(1);
    assert_eq!((shown.state.as_str(), shown.result.as_str()), ("vetoed", "helped"));
    let explanation = shown.explanation.unwrap();
    assert!(explanation.why.starts_with("s1 was overloaded"), "{explanation:#?}");
    assert!(explanation.outcome.ends_with("A veto then undid the move."), "{explanation:#?}");
    assert_eq!(explanation.history[1].text, "alice approved the decision");
}

#[test]
fn a_late_approval_that_overloads_its_target_is_shown_as_harmful() {
    let mut trial = Trial::with_old_proposal();
    let mut moves = trial.shown(1).moves;
    let other = (0..6).find(|&index| moves.iter().all(|m| m.index != index)).unwrap();
    moves.retain(|planned| trial.primaries()[planned.index as usize] == planned.source[0]);
    trial.hand_over(other, moves[0].target[0]);
    trial.site.shares = vec![0.0; 6];
    trial.site.shares[other as usize] = 0.5;
    trial.site.shares[moves[0].index as usize] = 0.5;
    trial.pass_second(130.0);
    trial.approve(1);
    (0..10).for_each(|_| trial.pass_second(130.0));
    let shown = trial.check(1);
    assert_eq!(
        (shown.result.as_str(), shown.paid),
        ("harmed", Some(false)),
        "{:?} {shown:?}",
        trial.primaries()
    );
}

#[test]
fn an_overtaken_proposal_expires_with_its_cause() {
    let mut trial = Trial::with_old_proposal();
    for planned in trial.shown(1).moves {
        trial.hand_over(planned.index, planned.target[0]);
    }
    for _ in 0..2 {
        let outcome = trial.shown(1).explanation.unwrap().outcome;
        assert!(outcome.contains("its segments have moved"), "{outcome}");
        trial.pass_second(QUIET);
    }
    assert_eq!(trial.state().predict.decisions.get(&1).unwrap().status, Status::Expired);
}

#[test]
fn a_move_that_is_approved_after_its_peak_is_judged_by_the_next_peak() {
    let mut trial = Trial::new(Mode::Off, 1, &[0.999, 0.001]);
    (0..3 * 36).for_each(|step| trial.pass_second(daily(step)));
    trial.site.set(Mode::Approve);
    (0..27).for_each(|step| trial.pass_second(daily(step)));
    assert_eq!(trial.shown(1).reason, "predicted");
    trial.approve(1);
    (27..50).for_each(|step| trial.pass_second(daily(step)));
    assert_eq!(trial.shown(1).result, "measuring");
    (50..66).for_each(|step| trial.pass_second(daily(step)));
    assert_eq!(trial.check(1).result, "helped");
}

#[test]
fn a_decision_records_whether_the_scores_changed_it() {
    // Two volumes overload the first server, and the budget covers one copy.
    let timeline = Timeline::reactive(1.0);
    let server = |host| Server {
        host,
        cost: Cost { read: 0.01, write: 0.01, byte: 0.0 },
        free_bytes: 1 << 30,
        accepting: true,
        ..Server::default()
    };
    let segment =
        Segment { members: [0].into_iter().collect(), bytes: 1, reads: 1.0, ..Segment::default() };
    let volume =
        Volume { load: timeline.steady(55.0, 0.0), segments: vec![segment], ..Volume::default() };
    let limits = RoundLimits {
        bytes_per_second: 1.0,
        probation_seconds: 0.0,
        budget_bytes: 1,
        migrations: 2,
        handovers: 1,
    };
    let effects = [0, 1].map(|favourite| {
        let mut input = Input::default();
        input.cluster =
            Cluster { servers: [0, 1].map(server).into(), volumes: vec![volume.clone(); 2] };
        input.cluster.volumes[favourite].affinity = Affinity::NEUTRAL;
        let mut proposals = plan(&input.cluster, &timeline, &limits).proposals;
        influence::mark(&mut input, proposals.iter_mut(), |input| {
            plan(&input.cluster, &timeline, &limits).proposals
        });
        assert_eq!(input.cluster.volumes[1 - favourite].affinity, Affinity::default());
        (proposals[0].volume, proposals[0].explanation.score_effect.unwrap())
    });
    assert_eq!(effects, [(0, ScoreEffect::Unchanged), (1, ScoreEffect::Decisive)]);
}
