use proptest::prelude::*;
use tidewater_proto::{
    ids::{Revision, SegmentId, ServerId},
    record::SegmentRecord,
};

use super::*;
use crate::{
    state::{
        apply::apply,
        command::{Command, CreateSegment, CreateVolume, InitCluster, Proposal},
        migration::{Home, Move, Phase, Reason},
        predict::SegmentMove,
    },
    testing::{self, MIB, World, volume},
};

const VOLUMES: u64 = 3;
const REPLICATED: VolumeId = VolumeId(VOLUMES + 1);

/// Single-replica volumes on server 1, with a cooldown of 100 ms and a budget of two moves.
fn world(mode: Mode) -> World {
    let mut world = World::new(2);
    for id in 1..=VOLUMES {
        world.run(Command::CreateVolume(volume(&format!("v{id}"), 1))).unwrap();
        let segment = SegmentId { volume: VolumeId(id), index: 0 };
        let servers = vec![ServerId(1)];
        world.run(Command::CreateSegment(CreateSegment { segment, servers })).unwrap();
    }
    let choices = Choices {
        mode: Some(mode),
        cooldown_ms: Some(100),
        budget_bytes_per_day: Some(2 * MIB),
        ..Choices::default()
    };
    run(&mut world, 0, Op::Set { choices, actor: String::new() }).unwrap();
    world
}

fn run(world: &mut World, now_ms: u64, op: Op) -> Outcome {
    world.revision += 1;
    world.state.drain_changes();
    let proposal = Proposal { now_ms, command: Command::Predict(op) };
    let outcome = apply(&mut world.state, Revision(world.revision), &proposal);
    assert!(outcome.is_ok() || world.state.drain_changes().is_empty(), "a refusal changed rows");
    outcome
}

fn start(volume: u64) -> Start {
    let volume = VolumeId(volume);
    let reason = Reason::Predicted;
    Start {
        spec: Spec { volume, reason, decision: None, probation_ms: 0, request: 0 },
        actor: ACTOR.to_owned(),
        home: Home::Anywhere,
        moves: vec![Move { index: 0, target: vec![ServerId(2)], bytes: MIB }],
        free_bytes: vec![(ServerId(2), u64::MAX)],
    }
}

/// A decision that understates its size.
fn decide(volume: u64) -> Op {
    let recommendation = Recommendation {
        volume: VolumeId(volume),
        reason: Reason::Predicted,
        host: String::new(),
        sources: vec![ServerId(1)],
        targets: vec![ServerId(2)],
        bytes: 0,
        evidence: String::new(),
        moves: Vec::new(),
    };
    Op::Decide { recommendation, start: start(volume).into() }
}

fn end_migration(world: &mut World, volume: u64, now_ms: u64) {
    let step = &mut Step { state: &mut world.state, revision: Revision(world.revision), now_ms };
    migration::cancel(step, VolumeId(volume), "test");
}

fn status(world: &World, id: u64) -> Status {
    find(&world.state, id).unwrap().status
}

#[test]
fn new_clusters_start_in_auto_and_upgraded_ones_in_shadow() {
    assert_eq!(World::new(0).state.predict_settings().mode, Mode::Auto);
    let mut old = World { state: ClusterState::default(), revision: 0 };
    let init = InitCluster { uuid: "old".to_owned(), segment_bytes: MIB, level: 0 };
    old.run(Command::InitCluster(init)).unwrap();
    assert_eq!(old.state.predict_settings().mode, Mode::Shadow);
    old.run(Command::RaiseFeatureLevel { level: 1 }).unwrap();
    assert_eq!(old.state.predict_settings().mode, Mode::Shadow);
}

#[test]
fn only_auto_mode_starts_a_migration_by_itself() {
    for mode in Mode::ALL {
        let mut world = world(mode);
        assert_eq!(run(&mut world, 1, decide(1)).is_ok(), mode != Mode::Off);
        assert_eq!(world.state.migrations.running.len(), usize::from(mode == Mode::Auto));
        assert!(run(&mut world, 2, decide(1)).is_err(), "{mode:?} repeats a decision");
    }
}

#[test]
fn decisions_for_proximity_displace_at_most_half_of_the_history() {
    let mut world = world(Mode::Shadow);
    let mut now_ms = 0;
    let mut record = |reason, count| {
        for _ in 0..count {
            let mut op = decide(1);
            if let Op::Decide { recommendation, .. } = &mut op {
                recommendation.reason = reason;
            }
            now_ms += 1_000;
            let Ok(Applied::Id(id)) = run(&mut world, now_ms, op) else { panic!("refused") };
            if id != 1_002 {
                run(&mut world, now_ms, Op::Settle { id, outcome: String::new(), paid: None })
                    .unwrap();
            }
        }
        world.state.predict.decisions.keys().copied().collect::<Vec<_>>()
    };
    assert_eq!(record(Reason::Predicted, 1_001), (2..=1_001).collect::<Vec<_>>());
    let expected: Vec<_> = (502..=1_002).chain(1_503..=2_001).collect();
    assert_eq!(record(Reason::Proximity, 1_000), expected, "decision 1002 is unsettled");
}

#[test]
fn a_pending_decision_is_approved_vetoed_or_expires() {
    let mut world = world(Mode::Approve);
    for volume in 1..=3 {
        assert_eq!(run(&mut world, 1, decide(volume)), Ok(Applied::Id(volume)));
    }
    let veto = |id| Op::Veto { id, actor: String::new() };
    let approve = |id| Op::Approve { id, start: start(id).into() };
    run(&mut world, 2, approve(1)).unwrap();
    assert_eq!(run(&mut world, 2, approve(1)), Ok(Applied::Unchanged));
    run(&mut world, 2, veto(2)).unwrap();
    assert!(run(&mut world, 3, approve(2)).is_err());
    assert!(run(&mut world, 3, decide(2)).is_err(), "a veto starts the cooldown");
    let choices = Choices { mode: Some(Mode::Auto), ..Choices::default() };
    run(&mut world, 3, Op::Set { choices, actor: String::new() }).unwrap();
    let states = [1, 2, 3].map(|id| status(&world, id));
    assert_eq!(states, [Status::Started, Status::Vetoed, Status::Expired]);

    run(&mut world, 4, veto(1)).unwrap();
    let migration = world.state.migrations.get(1).unwrap();
    assert_eq!((migration.phase, migration.spec.decision), (Phase::RollingBack, Some(1)));
}

#[test]
fn a_veto_does_not_claim_a_rollback_that_had_another_cause() {
    let mut world = world(Mode::Auto);
    run(&mut world, 1, decide(1)).unwrap();
    let roll_back = migrations::Op::RollBack { id: 1, actor: String::new(), cause: String::new() };
    world.run(Command::Migration(roll_back)).unwrap();
    assert!(run(&mut world, 2, Op::Veto { id: 1, actor: String::new() }).is_err());
    assert_eq!(status(&world, 1), Status::Started);
}

#[test]
fn an_ineffective_move_doubles_the_cooldown_until_a_move_succeeds() {
    let mut world = world(Mode::Auto);
    for (id, now_ms, paid, cooldown_ms) in [(1, 0, false, 200), (2, 200, true, 100)] {
        run(&mut world, now_ms, decide(1)).unwrap();
        end_migration(&mut world, 1, now_ms);
        for _ in 0..2 {
            let settle = Op::Settle { id, outcome: String::new(), paid: Some(paid) };
            run(&mut world, now_ms, settle).unwrap();
        }
        assert_eq!(world.state.cooldown_left_ms(VolumeId(1), now_ms), cooldown_ms);
    }
}

#[test]
fn the_budget_refills_over_a_day() {
    let mut world = world(Mode::Auto);
    run(&mut world, 0, decide(1)).unwrap();
    run(&mut world, 0, decide(2)).unwrap();
    assert!(run(&mut world, DAY_MS / 2 - 1_000, decide(3)).is_err());
    run(&mut world, DAY_MS / 2, decide(3)).unwrap();
}

proptest! {
    #[test]
    fn budget_and_cooldown_hold_whatever_is_proposed(
        steps in prop::collection::vec((1..=VOLUMES, prop_oneof![0..150_u64, 0..DAY_MS]), 1..40),
    ) {
        let mut world = world(Mode::Auto);
        let (mut now_ms, mut moves) = (0, Vec::new());
        for (volume, wait_ms) in steps {
            now_ms += wait_ms;
            if run(&mut world, now_ms, decide(volume)).is_ok() {
                end_migration(&mut world, volume, now_ms);
                moves.push((volume, now_ms));
            }
        }
        prop_assert!(!moves.is_empty());
        for (first, &(volume, began_ms)) in moves.iter().enumerate() {
            for (later, &(other, at_ms)) in (1..).zip(&moves[first + 1..]) {
                prop_assert!(other != volume || at_ms - began_ms >= 100, "INV-PLAN: a move within the cooldown");
                prop_assert!(later < 2 + 2 * (at_ms - began_ms) / DAY_MS, "INV-PLAN: a move beyond the budget");
            }
        }
    }
}

/// One volume with `segments` segments on servers 1 and 2, all led by server 1.
fn replicated(mode: Mode, segments: u32) -> World {
    let mut world = world(mode);
    world
        .run(Command::CreateVolume(CreateVolume { size_bytes: 2_048 * MIB, ..volume("r", 2) }))
        .unwrap();
    for index in 0..segments {
        let segment = SegmentId { volume: REPLICATED, index };
        world.state.put_segment(SegmentRecord { segment, ..testing::record(&[1, 2]) });
    }
    world
}

fn hand_over(indexes: std::ops::Range<u32>) -> Op {
    let source = vec![ServerId(1), ServerId(2)];
    let target = vec![ServerId(2), ServerId(1)];
    let moves =
        indexes.map(|index| SegmentMove { index, source: source.clone(), target: target.clone() });
    let Op::Decide { recommendation, .. } = decide(REPLICATED.0) else { unreachable!() };
    Op::HandOver { recommendation: Recommendation { moves: moves.collect(), ..recommendation } }
}

/// The number of segments that server 2 leads, after it has activated them.
fn handed_over(world: &mut World) -> u32 {
    let records: Vec<_> =
        world.state.segments_of(REPLICATED, 0).map(|r| SegmentRecord::clone(r)).collect();
    for record in records {
        world
            .state
            .put_segment(SegmentRecord { active: Some((record.epoch, record.token)), ..record });
    }
    world.state.index.load(ServerId(2)).primaries
}

#[test]
fn handovers_are_rate_limited_whatever_the_leader_proposes() {
    let mut world = replicated(Mode::Auto, 1_100);
    run(&mut world, 0, hand_over(0..1_000)).unwrap();
    let refusal = run(&mut world, 1_000, hand_over(1_000..1_100)).unwrap_err();
    assert!(refusal.to_string().contains("too many primaries"), "{refusal}");
    assert!(run(&mut world, 4_000, hand_over(0..10)).is_err(), "these have moved already");
    run(&mut world, 4_000, hand_over(990..1_100)).unwrap();
    assert_eq!(handed_over(&mut world), 1_100);
    assert_eq!(world.state.predict.days.get(&0).unwrap().handovers, 1_100);
    assert_eq!(world.state.cooldown_left_ms(REPLICATED, 4_000), 0);
}

#[test]
fn a_handover_waits_for_approval_and_a_veto_undoes_it() {
    let mut world = replicated(Mode::Approve, 4);
    assert_eq!(run(&mut world, 0, hand_over(0..2)), Ok(Applied::Id(1)));
    assert!(run(&mut world, 0, Op::Approve { id: 1, start: start(1).into() }).is_err());
    assert_eq!(handed_over(&mut world), 0);
    run(&mut world, 1, Op::ApproveHandover { id: 1, actor: String::new() }).unwrap();
    assert_eq!(handed_over(&mut world), 2);
    run(&mut world, 2, Op::Veto { id: 1, actor: String::new() }).unwrap();
    assert_eq!(handed_over(&mut world), 0);
    assert!(run(&mut world, 101, hand_over(0..2)).is_err(), "a veto starts the cooldown");
    assert_eq!(run(&mut world, 102, hand_over(0..2)), Ok(Applied::Id(2)));
}

#[test]
fn below_level_6_a_decision_is_stored_without_its_course() {
    for (level, is_stored) in [(RELEASE_0_5 - 1, false), (RELEASE_0_5, true)] {
        let mut world = world(Mode::Approve);
        world.state.header.level.get_mut(&Single).unwrap().level = level;
        run(&mut world, 1, decide(1)).unwrap();
        run(&mut world, 1, decide(2)).unwrap();
        run(&mut world, 2, Op::Approve { id: 1, start: start(1).into() }).unwrap();
        run(&mut world, 3, Op::Veto { id: 1, actor: String::new() }).unwrap();
        let choices = Choices { mode: Some(Mode::Off), ..Choices::default() };
        run(&mut world, 4, Op::Set { choices, actor: String::new() }).unwrap();
        for row in world.state.predict.decisions.values() {
            assert_eq!(serde_json::to_string(row).unwrap().contains("course"), is_stored);
        }
    }
}

#[test]
fn a_pinned_volume_is_not_migrated() {
    let mut world = world(Mode::Auto);
    world.state.migrations.homes.insert(VolumeId(1), Home::Anywhere);
    assert!(run(&mut world, 0, decide(1)).unwrap_err().to_string().contains("is pinned"));
}

#[test]
fn the_report_keeps_the_days_nearest_to_the_present() {
    let mut world = world(Mode::Auto);
    for day in [5_000].into_iter().chain(0..DAYS_MAX).chain([DAYS_MAX - 1]) {
        run(&mut world, day * DAY_MS, Op::Tally(Day { prevented: 1, ..Day::default() })).unwrap();
    }
    let days: Vec<_> =
        world.state.predict.days.iter().map(|(&n, day)| (n, day.prevented)).collect();
    assert_eq!((days.len() as u64, days[0], days[89]), (DAYS_MAX, (0, 1), (89, 2)));
}
