use proptest::prelude::*;
use tidewater_proto::{record::SegmentRecord, rpc};

use super::{progress::Tracker, space::reserved, *};
use crate::{
    fleet::Heartbeat,
    schedule::roster,
    state::{
        command::{Command, UpdateServer},
        erasure::Op,
        job::{self, JobSize},
    },
    testing::{MIB, World, member, record, register, segment, volume},
};

/// Runs `look` on a cluster in which each server has the given MiB available to jobs.
fn with_room<T>(world: &World, mib: &[u64], look: impl FnOnce(&Sources<'_>) -> T) -> T {
    let mut overview = Overview::new(1_000, 0);
    for (id, &available) in (1..).zip(mib) {
        let mut devices = register(id, id).devices;
        devices[0].capacity_bytes = 1_000 * MIB;
        devices[0].used_bytes = (900 - available) * MIB;
        overview.detector.heard(ServerId(id), 0, Heartbeat { devices, ..Heartbeat::default() });
    }
    look(&Sources {
        state: &world.state,
        overview: &overview,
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
    let listed = with_room(&world, &[840, 10, 10, 10, 10, 200, 60], jobs);
    let [job] = &listed[..] else { panic!("{listed:?}") };
    assert_eq!((job.id.to_string(), job.remaining), ("drain-s1".to_owned(), 2));
    // Only server 7 holds no fragment of the base.
    assert_eq!(job.reserved, [(ServerId(6), 58 * MIB), (ServerId(7), 2 * MIB)].into());
}

#[test]
fn a_device_drain_is_blocked_by_the_full_file_system_of_its_destination() {
    let is_blocked = |host_free_mib: u64| {
        let mut beat = Heartbeat::default();
        for name in ["a", "b"] {
            let mut device = register(1, 1).devices.remove(0);
            device.name = name.to_owned();
            device.capacity_bytes = 1_000 * MIB;
            device.used_bytes = 100 * MIB;
            beat.devices.push(device);
        }
        let low = rpc::LowFileSystem { device: "b".to_owned(), free_bytes: host_free_mib * MIB };
        beat.health.low_file_systems.push(low);
        let mut overview = Overview::new(1_000, 0);
        overview.detector.heard(ServerId(1), 0, beat);
        roster::drain_obstacle(&World::new(1).state, &overview.detector, ServerId(1), "a").is_some()
    };
    assert_eq!([0, 200].map(is_blocked), [true, false]);
}

/// One segment on servers 1 to 3, of four.
fn placed() -> World {
    let mut world = World::new(4);
    world.run(Command::CreateVolume(volume("v", 3))).unwrap();
    world.state.put_segment(record(&[1, 2, 3]));
    world
}

#[test]
fn a_drain_needs_space_on_servers_that_do_not_already_hold_the_data() {
    let world = placed();
    let admit = |spare| {
        with_room(&world, &[800, 800, 800, spare], |sources| {
            let row = sources.state.servers.get(&ServerId(1)).unwrap();
            let none = Growth::new();
            sources.admit("drain", &sources.drain_demand(row, &none), &none).is_ok()
        })
    };
    assert_eq!([admit(99), admit(100)], [false, true]);
}

#[test]
fn a_rebuild_waits_then_copies_and_is_never_stuck() {
    let mut world = placed();
    let mut tracker = Tracker::default();
    let mut observe = |hour: u64, members: &[u64], learners: &[u64]| {
        let learners = learners.iter().copied().map(member).collect();
        world.state.put_segment(SegmentRecord { replicas: 3, learners, ..record(members) });
        let mut listed = with_room(&world, &[100; 4], jobs);
        tracker.observe(&mut listed, hour * 3_600_000);
        listed.pop().map(|job| (job.status, job.remaining, job.total))
    };
    assert_eq!(observe(0, &[1], &[]), Some((Status::Waiting, 2, 2)));
    assert_eq!(observe(1, &[1, 2], &[4]), Some((Status::Running, 1, 2)));
    assert_eq!(observe(2, &[1, 2], &[4]), Some((Status::Running, 1, 2)));
    assert_eq!(observe(3, &[1, 2, 4], &[]), None);
    assert_eq!(observe(4, &[1, 2, 4], &[3]), None, "a move is no rebuild");
}

#[test]
fn a_job_advances_when_only_its_detail_changes() {
    let job = with_room(&thawing(), &[100; 6], jobs).remove(0);
    let mut tracker = Tracker::default();
    let statuses = [(0, "step 1"), (1, "step 2"), (2, "step 2")].map(|(hour, detail)| {
        let mut jobs = [Job { detail: detail.to_owned(), ..job.clone() }];
        tracker.observe(&mut jobs, hour * 3_600_000);
        jobs[0].status
    });
    assert_eq!(statuses, [Status::Running, Status::Running, Status::Stuck]);
}

#[test]
fn added_replicas_and_updates_need_room_where_they_go() {
    let world = placed();
    let admit = |room: [u64; 4]| {
        with_room(&world, &room, |sources| {
            let sources = Sources { sizes: &|_| Some(50 * MIB), ..*sources };
            let volume = sources.state.volume_named("v").unwrap();
            let none = Growth::new();
            [sources.replicas_demand(volume, 4, &none), sources.update_demand(volume, MIB, &none)]
                .map(|demand| sources.admit("job", &demand, &none).is_ok())
        })
    };
    assert_eq!(admit([800, 800, 800, 60]), [false, true], "repair leaves room for writes");
    assert_eq!(admit([0, 800, 800, 800]), [true, false]);
}

#[test]
fn a_restore_must_fit_in_the_smallest_zone() {
    let mut world = World::new(5);
    for (id, zone) in (1..).zip(["a", "a", "b", "b", "c"]) {
        zone.clone_into(&mut world.state.servers.get_mut(&ServerId(id)).unwrap().topology.zone);
    }
    let admit = |mib| {
        with_room(&world, &[800, 800, 800, 800, 20], |sources| {
            let demand = sources.import_demand(mib * MIB, 3, &Growth::new());
            sources.admit("restore", &demand, &Growth::new()).map_err(|why| why.to_string())
        })
    };
    assert_eq!(admit(20), Ok(()));
    assert!(admit(21).is_err_and(|why| why.contains("on s5")));
}

#[test]
fn job_is_stuck_sooner_with_an_obstacle_and_recovers_when_it_advances() {
    let job = with_room(&thawing(), &[100; 6], jobs).remove(0);
    let mut tracker = Tracker::default();
    let mut observe = |seconds: u64, mib, obstacle: Option<&str>| {
        let remaining = mib * MIB;
        let obstacle = obstacle.map(str::to_owned);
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
        let mut world = World::new(1);
        let plan = JobSize { total_bytes, ..JobSize::default() };
        let begin = job::Op::BeginImport { volume: volume("tmp", 1), name: "v".into(), plan };
        world.run(Command::Job(begin)).unwrap();
        let mut listed = with_room(&world, &[100], jobs);
        let mut tracker = Tracker::default();
        tracker.observe(&mut listed, 0);
        tracker.observe(&mut listed, 3_600_000);
        assert_eq!(listed[0].status, status);
    }
}

proptest! {
    #[test]
    fn an_import_is_predicted_as_it_will_be_placed(
        room in proptest::collection::vec(0..900_u64, 5), mib in 0..60_u32, replicas in 1..=5_u8,
    ) {
        let mut world = World::new(5);
        let demand = with_room(&world, &room, |sources| {
            sources.import_demand(u64::from(mib) * MIB, replicas, &Growth::new())
        });
        let (mut left, mut written) = (room.clone(), Growth::new());
        for segment in (0..mib).map(segment) {
            let placed = with_room(&world, &left, |sources| {
                roster::place(sources.state, sources.overview, 0, segment, replicas, true, false)
            });
            let ids: Vec<_> = placed.unwrap().iter().map(|server| server.0).collect();
            world.state.put_segment(SegmentRecord { segment, ..record(&ids) });
            for id in ids {
                let left = &mut left[id as usize - 1];
                prop_assume!(*left > 0);
                *left -= 1;
                *written.entry(ServerId(id)).or_default() += MIB;
            }
        }
        prop_assert_eq!(demand.growth, written);
    }

    #[test]
    fn job_ids_round_trip(number: u64, device in ".{1,8}", text in ".{0,20}") {
        let (volume, server) = (VolumeId(number), ServerId(number));
        let of_volume = [JobId::Rollback, JobId::Flatten, JobId::Restore, JobId::Standby, JobId::Encode, JobId::Thaw];
        let others = [JobId::Migration(number), JobId::Drain(server), JobId::DeviceDrain(server, device), JobId::Rebuild];
        for id in of_volume.map(|id| id(volume)).into_iter().chain(others) {
            prop_assert_eq!(id.to_string().parse(), Ok(id));
        }
        prop_assert_eq!(format!("Thaw-V{number}").parse(), Ok(JobId::Thaw(volume)));
        let unknown = format!("x{text}").parse::<JobId>();
        prop_assert!(unknown.is_err());
    }
}
