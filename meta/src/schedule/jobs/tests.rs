use proptest::prelude::*;
use tidewater_proto::rpc;

use super::{progress::Tracker, space::reserved, *};
use crate::{
    health::detector::Heartbeat,
    state::{
        command::{Command, UpdateServer},
        erasure::Op,
        job::{self, Plan},
    },
    testing::{MIB, World, register, volume},
};

/// Runs `look` on a cluster in which each server has the given MiB available to jobs.
fn with_room<T>(world: &World, mib: &[u64], look: impl FnOnce(&Sources<'_>) -> T) -> T {
    let mut detector = Detector::new(1_000, 0);
    for (id, &available) in (1..).zip(mib) {
        let mut devices = register(id, id).devices;
        (devices[0].capacity_bytes, devices[0].used_bytes) = (1_000 * MIB, (900 - available) * MIB);
        detector.heard(ServerId(id), 0, Heartbeat { devices, ..Heartbeat::default() });
    }
    look(&Sources {
        state: &world.state,
        detector: &detector,
        usage: &BTreeMap::new(),
        sizes: &|_| None,
        now: 0,
    })
}

fn jobs(sources: &Sources<'_>) -> Vec<Job> {
    sources.jobs()
}

fn thawing() -> World {
    let mut world = World::coded(6);
    world.run(Command::Erasure(Op::Thaw { volume: "v".into() })).unwrap();
    world
}

#[test]
fn running_thaw_reserves_its_replicas_against_the_next_job() {
    let world = thawing();
    let admit = |mib| {
        with_room(&world, &[mib; 6], |sources| {
            let volume = sources.state.volume_named("v").unwrap();
            let others = reserved(&sources.jobs());
            assert_eq!(others, (1..=3).map(|id| (ServerId(id), 7 * MIB)).collect());
            // Each of these chunks is coded, and so counts twice.
            let growth = [rpc::SegmentGrowth { index: 0, chunks: 2 }];
            sources.admit("rollback", &sources.write_demand(volume, &growth, &others), &others)
        })
    };
    assert_eq!(admit(11), Ok(()));
    let refusal = admit(10).unwrap_err().to_string();
    let expected =
        "s1: the rollback needs 4 MiB and 3 MiB are available; other jobs have reserved 7";
    assert!(refusal.contains(expected), "{refusal}");
}

#[test]
fn long_thaw_counts_the_fragments_that_it_frees_on_the_way() {
    let world = World::coded(6);
    let record = world.record(0);
    let growth = with_room(&world, &[0; 6], |s| s.thaw_growth(std::iter::repeat_n(&record, 100)));
    assert_eq!(growth[&ServerId(1)], (100 * 7 - 92 * 2) * MIB);
}

#[test]
fn drain_reserves_the_data_of_its_server_on_the_others() {
    let mut world = World::coded(7);
    let drain = UpdateServer { draining: Some(true), ..UpdateServer::of(ServerId(1)) };
    world.run(Command::UpdateServer(drain)).unwrap();
    let listed = with_room(&world, &[840, 10, 10, 10, 10, 20, 60], jobs);
    let [job] = &listed[..] else { panic!("{listed:?}") };
    assert_eq!((job.id.to_string(), job.remaining), ("drain-s1".to_owned(), 2));
    let shares: Vec<_> = job.reserved.values().map(|bytes| bytes / MIB).collect();
    assert_eq!(shares, [5, 5, 5, 5, 10, 30]);
}

#[test]
fn job_is_stuck_sooner_with_an_obstacle_and_recovers_when_it_advances() {
    let job = with_room(&thawing(), &[100; 6], jobs).remove(0);
    let mut tracker = Tracker::default();
    let mut observe = |seconds: u64, mib, obstacle: Option<&str>| {
        let (remaining, obstacle) = (mib * MIB, obstacle.map(str::to_owned));
        let mut jobs = [Job { remaining, total: remaining, obstacle, ..job.clone() }];
        tracker.observe(&mut jobs, seconds * 1_000);
        assert_eq!(jobs[0].total, 7 * MIB);
        jobs[0].status
    };
    assert_eq!(observe(0, 7, None), Status::Running);
    assert_eq!(observe(100, 7, None), Status::Running);
    assert_eq!(observe(129, 7, Some("full")), Status::Running);
    assert_eq!(observe(130, 7, Some("full")), Status::Stuck);
    assert_eq!(observe(131, 6, Some("full")), Status::Running);
    assert_eq!(observe(730, 6, None), Status::Running);
    assert_eq!(observe(731, 6, None), Status::Stuck);
}

#[test]
fn import_of_unknown_size_is_never_stuck() {
    for (total_bytes, status) in [(0, Status::Running), (MIB, Status::Stuck)] {
        let (mut world, plan) = (World::new(1), Plan { total_bytes, ..Plan::default() });
        let begin = job::Op::BeginImport { volume: volume("tmp", 1), name: "v".into(), plan };
        world.run(Command::Job(begin)).unwrap();
        let (mut listed, mut tracker) = (with_room(&world, &[100], jobs), Tracker::default());
        tracker.observe(&mut listed, 0);
        tracker.observe(&mut listed, 3_600_000);
        assert_eq!(listed[0].status, status);
    }
}

proptest! {
    #[test]
    fn spread_fits_exactly_if_the_replicas_do(
        room in proptest::collection::vec(0..50_u64, 5), mib in 0..60_u64, replicas in 1..=5_u8,
    ) {
        let is_admitted = with_room(&World::new(5), &room, |sources| {
            let demand = sources.spread(&Growth::new(), None, mib * MIB, replicas);
            sources.admit("restore", &demand, &Growth::new()).is_ok()
        });
        // Places each MiB on the servers with the most room.
        let mut left = room.clone();
        let fits = (0..mib).all(|_| {
            left.sort_unstable();
            left.iter_mut().rev().take(replicas.into()).all(|free| {
                free.checked_sub(1).map(|less| *free = less).is_some()
            })
        });
        prop_assert_eq!(is_admitted, fits);
    }

    #[test]
    fn job_ids_round_trip(number: u64, device in ".{1,8}", text in ".{0,20}") {
        let (volume, server) = (VolumeId(number), ServerId(number));
        let of_volume = [JobId::Rollback, JobId::Flatten, JobId::Restore, JobId::Standby, JobId::Encode, JobId::Thaw];
        let others = [JobId::Migration(number), JobId::Drain(server), JobId::DeviceDrain(server, device)];
        for id in of_volume.map(|id| id(volume)).into_iter().chain(others) {
            prop_assert_eq!(id.to_string().parse(), Ok(id));
        }
        prop_assert_eq!(format!("Thaw-V{number}").parse(), Ok(JobId::Thaw(volume)));
        let unknown = format!("x{text}").parse::<JobId>();
        prop_assert!(unknown.is_err());
    }
}
