use tidewater_proto::feature_level::RELEASE_0_4;

use super::*;
use crate::{
    schedule::protection::plan,
    state::{
        command::{Attach, Command, Terms},
        job,
        live::SourceKind,
        rows::{AttachMode, Holder, Liveness},
        snapshot::{self, Ranges, Schedule},
    },
    testing::{MIB, World, volume},
};

const VOLUME: VolumeId = VolumeId(1);

fn source(id: &str) -> Source {
    Source {
        kind: SourceKind::Backup,
        location: "repository".to_owned(),
        id: id.to_owned(),
        size_bytes: MIB,
        data_bytes: MIB,
        segments: Ranges::of([0]),
    }
}

fn command(op: Op) -> Command {
    Command::Job(job::Op::Live(Box::new(op)))
}

fn begin_command(name: &str, request: u64) -> Command {
    let plan = JobSize::default();
    command(Op::Begin { volume: volume(name, 1), source: source("b"), plan, request })
}

/// For random histories.
pub(in crate::state::apply) fn any_command(name: &str, id: u64, kind: u8) -> Command {
    let session = SessionId(id);
    match kind {
        0 | 1 => begin_command(name, id),
        2 | 3 => command(Op::Claim { session, source: source("b") }),
        4 => command(Op::Progress { session, done_bytes: id }),
        5 => command(Op::Finish { session }),
        _ => Command::Job(job::Op::Cancel { volume: VolumeId(id), force: false }),
    }
}

fn restoring() -> World {
    let mut world = World::new(1);
    world.run(begin_command("v", 7)).unwrap();
    world
}

fn attach_reader(world: &mut World) -> SessionId {
    let attach = Attach {
        volume: "v".to_owned(),
        mode: AttachMode::ReadOnly,
        holder: Holder::default(),
        take_over: false,
        take_over_own: false,
        terms: Terms::default(),
        request: String::new(),
        liveness: Liveness::Expiring,
    };
    let Ok(Applied::Session(session)) = world.run(Command::Attach(attach)) else {
        panic!("refused")
    };
    session
}

fn start_job(world: &mut World) -> SessionId {
    let session = attach_reader(world);
    world.run(command(Op::Claim { session, source: source("b") })).unwrap();
    session
}

#[test]
fn beginning_is_idempotent_and_needs_level_6() {
    let mut world = restoring();
    assert_eq!(world.run(begin_command("v", 7)), Ok(Applied::Volume(VOLUME)));
    assert!(matches!(world.run(begin_command("v", 8)), Err(Rejected::VolumeExists { .. })));
    assert!(World::at_level(RELEASE_0_4, 1).run(begin_command("v", 7)).is_err());
}

#[test]
fn only_the_latest_job_with_the_recorded_source_finishes_a_restore() {
    let mut world = restoring();
    let earlier = start_job(&mut world);
    let other = attach_reader(&mut world);
    assert!(world.run(command(Op::Claim { session: other, source: source("c") })).is_err());
    let later = start_job(&mut world);
    assert!(!world.state.attachments.contains(&earlier));
    for session in [earlier, other] {
        assert!(world.run(command(Op::Finish { session })).is_err());
        assert!(world.run(Command::Snapshot(snapshot::Op::FinishFlatten { session })).is_err());
    }
    assert!(world.state.snapshots_for_new_segment(VOLUME).origin.is_clone());
    world.run(command(Op::Finish { session: later })).unwrap();
    assert_eq!(world.state.snapshots_for_new_segment(VOLUME).origin, Origin::Empty);
}

#[test]
fn the_volume_and_its_link_outlast_every_end_of_a_job() {
    let mut world = restoring();
    let session = start_job(&mut world);
    world.run(Command::ExpireAttachments { sessions: vec![session] }).unwrap();
    world.run(Command::Job(job::Op::Abandon { volume: VOLUME, session: Some(session) })).unwrap();
    start_job(&mut world);
    world.run(Command::Job(job::Op::Cancel { volume: VOLUME, force: true })).unwrap();
    super::super::job::begin_restore(&mut world.state);
    assert!(world.state.volume_named("v").is_some());
    assert_eq!(world.state.live_restores().count(), 1);
}

#[test]
fn snapshots_and_erasure_coding_are_refused_and_schedules_wait_until_the_end() {
    let mut world = restoring();
    let encode = Command::Erasure(crate::state::erasure::Op::Encode { volume: "v".into() });
    let refusal = world.run(encode).unwrap_err();
    assert!(refusal.to_string().contains("live restore"), "{refusal}");
    let schedule = Some(Schedule { every_ms: 1_000, keep: 1 });
    world
        .run(Command::Snapshot(snapshot::Op::SetSchedule { volume: "v".into(), schedule }))
        .unwrap();
    let begin =
        snapshot::Begin { volumes: vec!["v".into()], name: "s".into(), ..Default::default() };
    // A handover proceeds without its snapshot after any such refusal.
    let refusal = world.run(Command::Snapshot(snapshot::Op::Prepare(begin))).unwrap_err();
    assert!(refusal.to_string().contains("live restore"), "{refusal}");
    let is_due =
        |world: &World| plan(&world.state, 5_000).runs.iter().any(|run| run.create.is_some());
    assert!(!is_due(&world));
    let session = start_job(&mut world);
    world.run(command(Op::Finish { session })).unwrap();
    assert!(is_due(&world));
}
