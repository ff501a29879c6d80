use tidewater_proto::{
    feature_level::{DATA_SERVICES, SEGMENT_PLANNING},
    ids::ServerId,
};

use super::*;
use crate::{
    state::{
        command::Command,
        migration::{Op, Spec, Start},
        predict::{Standing, Totals},
        rows::Tier,
        table::Single,
    },
    testing::{World, level_1_decision, volume},
};

use Reason::{MakeRoom, Manual, Predicted, Reactive, Rebalance};

const VOLUME: VolumeId = VolumeId(1);
const PARTIAL: Home = Home::Anywhere;

fn on(server: u64) -> Home {
    Home::Servers(vec![ServerId(server)])
}

fn world(level: u32) -> World {
    let mut world = World::at_level(level, 2);
    world.run(Command::CreateVolume(volume("v", 1))).unwrap();
    world
}

/// Starts a migration without segments, which can leave each phase at once.
fn start(world: &mut World, reason: Reason, home: Home) -> u64 {
    let spec = Spec { volume: VOLUME, reason, decision: None, probation_ms: 0, request: 0 };
    let start = Start { spec, actor: String::new(), home, moves: vec![], free_bytes: vec![] };
    match world.run(Command::Migration(Op::Start(start))) {
        Ok(Applied::Id(id)) => id,
        other => panic!("{other:?}"),
    }
}

fn finish(world: &mut World) {
    while let Some(&MigrationRow { id, phase, .. }) = world.state.migrations.running.get(&VOLUME) {
        world.run(Command::Migration(Op::Advance { id, from: phase })).unwrap();
    }
}

fn migrate(world: &mut World, reason: Reason, home: Home) -> u64 {
    let id = start(world, reason, home);
    finish(world);
    id
}

fn pin(world: &World) -> Option<Home> {
    world.state.migrations.homes.get(&VOLUME).cloned()
}

fn upgrade(mut world: World) -> Option<Home> {
    world.run(Command::RaiseFeatureLevel { level: SEGMENT_PLANNING }).unwrap();
    assert_eq!(unpin_events(&world), usize::from(pin(&world).is_none()));
    pin(&world)
}

fn unpin_events(world: &World) -> usize {
    world.state.events.iter().filter(|(_, row)| row.kind == EventKind::VolumeUnpinned).count()
}

fn unpin_command(name: &str) -> Command {
    Command::Migration(Op::Unpin { volume: name.to_owned(), actor: "alice".to_owned() })
}

#[test]
fn planner_moves_pin_only_below_level_2() {
    for reason in [Manual, Predicted, Reactive, MakeRoom, Rebalance] {
        for (level, pins) in
            [(DATA_SERVICES, reason != Rebalance), (SEGMENT_PLANNING, reason == Manual)]
        {
            let mut world = world(level);
            migrate(&mut world, reason, on(2));
            assert_eq!(pin(&world), pins.then(|| on(2)), "{reason:?} at level {level}");
        }
    }
}

#[test]
fn unpin_lifts_a_pin_once_no_manual_move_can_set_it_again() {
    let mut world = world(SEGMENT_PLANNING);
    migrate(&mut world, Manual, on(1));
    start(&mut world, Manual, on(2));
    let refusal = world.run(unpin_command("v")).unwrap_err().to_string();
    assert!(refusal.contains("migration 2 would pin it again"), "{refusal}");
    finish(&mut world);
    assert_eq!(world.run(unpin_command("v")), Ok(Applied::Done));
    assert_eq!(world.run(unpin_command("v")), Ok(Applied::Unchanged));
    assert_eq!((pin(&world), unpin_events(&world)), (None, 1));
    assert!(matches!(world.run(unpin_command("w")), Err(Rejected::UnknownVolume { .. })));
}

#[test]
fn unpin_needs_level_2_inside_any_wrapper() {
    let mut world = world(DATA_SERVICES);
    migrate(&mut world, Manual, on(1));
    let attributed = Command::By { actor: String::new(), command: unpin_command("v").into() };
    for command in [unpin_command("v"), attributed.clone(), Command::Batch(vec![attributed])] {
        assert_eq!(command.required_level(), SEGMENT_PLANNING);
        let refusal = world.run(command).unwrap_err().to_string();
        assert!(refusal.contains("feature level 2"), "{refusal}");
    }
    assert_eq!(pin(&world), Some(on(1)));
}

#[test]
fn upgrade_keeps_only_operator_pins() {
    let cases = [
        (vec![(Manual, on(1))], Some(on(1))),
        (vec![(Manual, PARTIAL)], Some(PARTIAL)),
        (vec![(Predicted, on(1))], None),
        (vec![(Reactive, PARTIAL)], None),
        (vec![(Predicted, on(1)), (Manual, on(2))], Some(on(2))),
        (vec![(Manual, on(1)), (MakeRoom, on(2))], None),
        (vec![(Manual, on(1)), (Reactive, PARTIAL), (Rebalance, PARTIAL)], Some(on(1))),
        (vec![(Predicted, on(1)), (Manual, PARTIAL)], Some(PARTIAL)),
        (vec![(Manual, PARTIAL), (Reactive, PARTIAL)], Some(PARTIAL)),
    ];
    for (moves, expected) in cases {
        let mut world = world(DATA_SERVICES);
        for (reason, home) in moves.clone() {
            migrate(&mut world, reason, home);
        }
        assert_eq!(upgrade(world), expected, "{moves:?}");
    }
}

#[test]
fn upgrade_ignores_a_planner_move_that_rolled_back() {
    let mut world = world(DATA_SERVICES);
    migrate(&mut world, Manual, on(1));
    let id = start(&mut world, Predicted, on(2));
    let roll_back = Op::RollBack { id, actor: String::new(), cause: String::new() };
    world.run(Command::Migration(roll_back)).unwrap();
    finish(&mut world);
    assert_eq!(upgrade(world), Some(on(1)));
}

#[test]
fn upgrade_consults_the_planner_once_the_history_has_rolled_over() {
    // The planner's only decision, if it is still stored: its status and its migration.
    let started = Some(("started", Some(1)));
    let vetoed = Some(("vetoed", None));
    let ssd = Home::Tier(Tier::Ssd);
    let cases = [
        (on(1), started, true, false),
        (PARTIAL, started, true, false),
        (ssd, started, true, true),
        (on(1), vetoed, true, true),
        (on(1), None, true, false),
        (on(1), None, false, true),
    ];
    for (home, decision, has_acted, is_kept) in cases {
        let mut world = world(DATA_SERVICES);
        let id = migrate(&mut world, Manual, home.clone());
        world.state.migrations.history.remove(&id);
        let tables = &mut world.state.predict;
        tables.totals.insert(Single, Totals { decisions: 1, ..Totals::default() });
        let standing = Standing { acted_ms: has_acted.then_some(1), ..Standing::default() };
        tables.standings.insert(VOLUME, standing);
        if let Some((status, migration)) = decision {
            tables.decisions.insert(1, level_1_decision(1, status, migration));
        }
        assert_eq!(upgrade(world), is_kept.then_some(home.clone()), "{home:?}, {decision:?}");
    }
}
