use tidewater_proto::{feature_level::RELEASE_0_4, ids::SessionId};

use super::*;
use crate::{
    state::{
        command::{Attach, Command, Terms},
        rows::{AttachMode, Holder, Liveness},
    },
    testing::{World, volume},
};

const NAME: &str = "disk";
const CLIENT: &str = "192.0.2.7";

/// Returns a volume that a gateway has attached, the session, and a mark of its client.
fn attached() -> (World, SessionId, Mark) {
    let mut world = World::new(1);
    world.run(Command::CreateVolume(volume(NAME, 1))).unwrap();
    let attach = Attach {
        volume: NAME.into(),
        mode: AttachMode::Exclusive,
        holder: Holder::default(),
        take_over: false,
        take_over_own: false,
        request: String::new(),
        liveness: Liveness::Unmonitored,
        terms: Terms { tenure: Some(0), ..Terms::default() },
    };
    let Ok(Applied::Session(session)) = world.run(Command::Attach(attach)) else { panic!() };
    let row = world.state.volume_named(NAME).unwrap();
    let mark = Mark {
        id: 1,
        client: CLIENT.into(),
        identity: "{}".into(),
        volume: row.id,
        tenure: row.tenure,
        snapshot: 0,
        size_bytes: row.size_bytes,
        stage: Stage::Recorded,
        recorded_ms: 0,
    };
    (world, session, mark)
}

fn put(name: &str, marks: Vec<Mark>) -> Command {
    Command::Clients(Op::Update(Update { volume: name.into(), marks, ..Update::default() }))
}

fn clear(name: &str) -> Command {
    Command::Clients(Op::Forget { volume: name.into(), client: CLIENT.into() })
}

fn states(world: &World) -> Vec<ClientState> {
    let marks = world.state.client_marks(NAME).iter();
    marks.map(|mark| world.state.client_state(NAME, mark)).collect()
}

#[test]
fn a_forced_detach_makes_a_mark_stale_and_only_then_can_it_be_forgotten() {
    let (mut world, session, mark) = attached();
    world.run(put(NAME, vec![mark.clone()])).unwrap();
    assert_eq!(states(&world), [ClientState::Current]);
    assert!(world.run(clear(NAME)).is_err());
    world.run(Command::Detach { session, force: true }).unwrap();
    assert_eq!(states(&world), [ClientState::Stale]);
    world.run(clear(NAME)).unwrap();
    assert_eq!(world.run(put(NAME, vec![mark])), Ok(Applied::Unchanged));
    assert_eq!(states(&world), [ClientState::Forgotten]);
    let remove = Update { volume: NAME.into(), removed: vec![1], ..Update::default() };
    world.run(Command::Clients(Op::Update(remove))).unwrap();
    assert_eq!(world.state.clients.marks.len(), 0);
}

#[test]
fn a_mark_stays_with_its_name_and_a_late_request_does_not_revive_it() {
    let (mut world, _, mark) = attached();
    let reader = Mark { tenure: 0, ..mark };
    world.run(put(NAME, vec![reader.clone()])).unwrap();
    world.run(Command::RenameVolume { name: NAME.into(), to: "other".into() }).unwrap();
    assert_eq!(states(&world), [ClientState::Displaced]);
    world.run(Command::RenameVolume { name: "other".into(), to: NAME.into() }).unwrap();
    assert_eq!(states(&world), [ClientState::Current]);
    invalidate(&mut world.state, reader.volume);
    world.run(put(NAME, vec![reader])).unwrap();
    assert_eq!(states(&world), [ClientState::Stale]);
}

#[test]
fn the_limits_evict_only_forgotten_marks() {
    let (mut world, _, mark) = attached();
    let stale = |id| Mark { id, stage: Stage::Stale, ..mark.clone() };
    for name in 0..MARKS_MAX / NAME_MARKS_MAX {
        world
            .run(put(&name.to_string(), (0..=NAME_MARKS_MAX as u64).map(stale).collect()))
            .unwrap();
    }
    assert_eq!(count(&world.state), MARKS_MAX);
    assert_eq!(world.state.client_marks("0")[0].id, 0);
    assert_eq!(world.run(put(NAME, vec![mark.clone()])), Ok(Applied::Unchanged));
    world.run(clear("0")).unwrap();
    world.run(put(NAME, vec![mark])).unwrap();
    assert_eq!(states(&world), [ClientState::Current]);
    assert_eq!(count(&world.state), MARKS_MAX - NAME_MARKS_MAX + 1);
}

#[test]
fn marks_need_feature_level_6_and_printable_names() {
    let (mut world, _, mark) = attached();
    assert!(World::at_level(RELEASE_0_4, 1).run(put(NAME, vec![mark.clone()])).is_err());
    assert!(world.run(put(NAME, vec![Mark { client: "a\nb".into(), ..mark }])).is_err());
}
