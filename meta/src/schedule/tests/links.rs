//! The leader's response to the reports of clients.

use std::collections::{BTreeMap, BTreeSet};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_proto::{
    ids::{RunId, SegmentId, ServerId, VolumeId},
    rpc,
};

use crate::{
    schedule::repair::connectivity::RECOVERED_AFTER,
    sim::{Command, Done, Registration, SimMeta, Waits},
    testing::MIB,
};

/// Three servers and two volumes of 12 segments, the first of which has a client.
struct Cluster {
    meta: SimMeta,
    now: u64,
    session: u64,
    /// The disk latency that every server reports.
    latency_us: u64,
}

impl Cluster {
    fn new() -> Self {
        let waits = Waits {
            server_dead_after_ms: 1_000,
            repair_delay_ms: 30_000,
            activation_ms: 5_000,
            slow_after_ms: 0,
            slow_hold_ms: 0,
        };
        let mut meta = SimMeta::new("test", MIB, waits, 0);
        for id in 1..=3 {
            let store = id.to_string();
            let address = ([127, 0, 0, 1], id as u16).into();
            let server = Registration {
                server: None,
                store,
                run: RunId(id),
                address,
                capacity_bytes: 1 << 40,
            };
            meta.apply(0, &Command::register(&server)).expect("registered");
            meta.registered(ServerId(id), RunId(id), 0);
        }
        for (volume, name) in [(VolumeId(1), "own"), (VolumeId(2), "other")] {
            meta.apply(0, &Command::create_volume(name, 12 * MIB, 3)).expect("created");
            for index in 0..12 {
                let place = meta.place(SegmentId { volume, index }, 0).expect("room");
                meta.apply(0, &place).expect("placed");
            }
        }
        let attached =
            meta.apply(0, &Command::attach("own", false, "request".to_owned(), String::new()));
        let Ok(Done::Session(session)) = attached else { panic!("{attached:?}") };
        Self { meta, now: 0, session: session.0, latency_us: 100 }
    }

    /// Advances by 500 ms, in which the client reports that it cannot reach the replicas of `volume` on `cut`.
    fn step(&mut self, volume: u64, cut: &[u64]) {
        self.now += 500;
        let meta = &mut self.meta;
        let now = self.now;
        let session = self.session;
        let unreachable =
            cut.iter().map(|&server| rpc::UnreachableServer { session, volume, server }).collect();
        meta.client_heartbeat(
            &rpc::SessionHeartbeats { sessions: vec![session], unreachable, ..Default::default() },
            now,
        );
        for server in (1..=3).map(ServerId) {
            let latencies = vec![(server, self.latency_us)];
            meta.heartbeat(server, (RunId(server.0), false), BTreeSet::new(), latencies, now);
        }
        let records = meta.records(VolumeId(1)).chain(meta.records(VolumeId(2)));
        let active = records.filter_map(|r| {
            meta.report_active(r.primary_member().server, r.segment, r.epoch, r.token)
        });
        for command in active.collect::<Vec<_>>() {
            meta.apply(now, &command).expect("activated");
        }
        for command in meta.plan(now) {
            drop(meta.apply(now, &command));
        }
    }

    fn primaries(&self, volume: u64) -> Vec<u64> {
        self.meta.records(VolumeId(volume)).map(|record| record.primary_member().server.0).collect()
    }
}

#[test]
fn primaries_stay_away_from_a_broken_link() {
    let mut cluster = Cluster::new();
    assert!(cluster.primaries(1).contains(&1));
    // Spans the start of balancing, and 50 s after the link's recovery.
    for step in 0..300 {
        cluster.step(1, if step < 200 { &[1] } else { &[] });
        assert!(!cluster.primaries(1).contains(&1), "step {step}");
    }
}

#[test]
fn reports_about_all_members_other_volumes_or_busy_servers_move_nothing() {
    for (volume, cut, latency_us) in [(1, &[1, 2, 3][..], 100), (2, &[1], 100), (1, &[1], 300_000)]
    {
        let mut cluster = Cluster { latency_us, ..Cluster::new() };
        let before = cluster.primaries(volume);
        (0..40).for_each(|_| cluster.step(volume, cut));
        assert_eq!(cluster.primaries(volume), before, "{volume} {cut:?} {latency_us}");
    }
}

#[test]
fn no_sequence_of_reports_makes_primaries_flap() {
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::new();
        let mut reported = BTreeMap::new();
        for _ in 0..200 {
            let cut: Vec<_> = (1..=3).filter(|_| random.random_bool(0.05)).collect();
            let before = cluster.primaries(1);
            cluster.step(1, &cut);
            reported.extend(cut.iter().map(|&server| (server, cluster.now)));
            let is_sound =
                |server| reported.get(&server).is_none_or(|at| cluster.now >= at + RECOVERED_AFTER);
            for (from, to) in before.into_iter().zip(cluster.primaries(1)) {
                assert!(from == to || is_sound(to), "seed {seed}: moved to a recently broken link");
                assert!(!cut.contains(&to) || !(1..=3).any(is_sound), "seed {seed}: not moved");
            }
        }
    }
}

#[test]
fn reported_requests_are_bounded_and_age_between_heartbeats() {
    let Cluster { mut meta, session, .. } = Cluster::new();
    let cause = rpc::StuckCause::NoSpace.into();
    let entry = rpc::StuckRequests {
        session,
        volume: 1,
        index: 4,
        server: 2,
        waited_ms: 9_000,
        requests: 3,
        cause,
    };
    let mut request = rpc::SessionHeartbeats { stuck: vec![entry; 1_000], ..Default::default() };
    meta.client_heartbeat(&request, 0);
    assert_eq!(meta.stuck_requests(1_000), [], "the session is not the caller's");
    request.sessions.push(session);
    meta.client_heartbeat(&request, 0);
    assert_eq!(meta.stuck_requests(999), []);
    let found = meta.stuck_requests(1_000);
    assert_eq!((found.len(), found[0].0.as_str()), (64, "own"));
    assert!(
        found[0].1.contains("10 s for own#4 on s2 (3 waiting): there is no space"),
        "{found:?}"
    );
    meta.plan(6_000);
    assert_eq!(meta.stuck_requests(6_000), [], "the client is gone");
}
