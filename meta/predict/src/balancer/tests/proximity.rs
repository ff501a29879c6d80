//! Moves towards a reader.

use super::*;

/// A reader on the host of server `near`, one zone away from all others.
fn reader(cluster: &Cluster, volume: usize, near: usize) -> Reader {
    let distances =
        (0..cluster.servers.len()).map(|server| if server == near { 50 } else { 1_000 });
    let arrival = Arrival::Holder;
    let relieved = BTreeSet::new();
    Reader {
        volume,
        arrival,
        distances: distances.collect(),
        other: None,
        is_settled: true,
        holds_lock: false,
        relieved,
    }
}

/// A volume with small segments on servers 1 to 3 of 5, which are in zones of their own.
fn far_volume(reads: f32) -> Cluster {
    let layout: [(&[u32], f32); 3] = [(&[1, 2, 3], 0.6), (&[2, 3, 1], 0.4), (&[3, 1, 2], 0.0)];
    let mut volume = volume(timeline().steady(reads, 0.0), &layout);
    volume.affinity = Affinity { heat: 1.0, fit: 1.0, ..Affinity::default() };
    volume.segments.iter_mut().for_each(|segment| segment.bytes = GIB / 1_024);
    let in_zone =
        |server: Server| Server { domains: [0, server.host, 0], spare_bytes: 1 << 40, ..server };
    Cluster { servers: servers(5).into_iter().map(in_zone).collect(), volumes: vec![volume] }
}

fn follow_round(cluster: &mut Cluster, readers: &[Reader]) -> Followed {
    let followed = follow(cluster, &timeline(), &policy(), readers, &[]);
    let proposals = followed.approaches.iter().map(|approach| approach.proposal.clone()).collect();
    carry_out(cluster, &BalancingPlan { proposals, ..BalancingPlan::default() });
    followed
}

/// The placement after one round for a reader at `near`, and the reason why the volume was held.
fn outcome(
    near: usize,
    change: impl Fn(&mut Cluster, &mut Reader),
) -> (Vec<Vec<u32>>, Option<Hold>) {
    let mut cluster = far_volume(30.0);
    let mut reader = reader(&cluster, 0, near);
    change(&mut cluster, &mut reader);
    let held = follow_round(&mut cluster, &[reader]).held.first().map(|held| held.1);
    (cluster.volumes[0].segments.iter().map(|segment| segment.members.to_vec()).collect(), held)
}

type Case = (&'static str, fn(&mut Cluster, &mut Reader));

#[test]
fn busy_segments_are_handed_to_the_nearest_member_and_the_gain_is_explained() {
    let mut cluster = far_volume(30.0);
    let readers = [reader(&cluster, 0, 3)];
    let Approach { proposal, distances, .. } = &follow_round(&mut cluster, &readers).approaches[0];
    assert_eq!((proposal.reason, proposal.bytes, proposal.moves.len()), (Reason::Proximity, 0, 2));
    assert_eq!(distances.map(|seconds| (seconds * 1e6).round() as u32), [1_000, 50]);
    assert!((proposal.explanation.promised_gain_seconds - 30.0 * 48.0 * 950e-6).abs() < 1e-3);
    assert_eq!(follow_round(&mut cluster, &readers), Followed::default());
}

#[test]
fn a_handover_needs_a_clearly_nearer_server_that_suits_the_volume() {
    let primaries = |change| outcome(3, change).0.iter().map(|set| set[0]).collect::<Vec<_>>();
    let cases: [Case; 9] = [
        ("equally near", |_, reader| reader.distances = [300, 410, 590, 300, 300].into()),
        ("pinned", |cluster, _| cluster.volumes[0].freedom = Freedom::Pinned),
        ("vetoed", |cluster, _| cluster.volumes[0].freedom = Freedom::Vetoed),
        ("cordoned", |cluster, _| cluster.servers[3].accepting = false),
        ("busy", |cluster, _| cluster.servers[3].background = 0.35),
        ("slow", |cluster, _| (cluster.servers[3].tier, cluster.servers[3].latency) = (2, 0.008)),
        ("just relieved", |_, reader| reader.relieved = [(0, 3), (1, 3)].into()),
        ("not there yet", |_, reader| reader.arrival = Arrival::Announced),
        ("too slow for the SLO", |cluster, _| {
            cluster.servers[3].latency = 0.000_9;
            cluster.volumes[0].objective = Some(Objective { p99: Some(0.001), met: true });
        }),
    ];
    assert_eq!(primaries((|_, _| {}) as fn(&mut Cluster, &mut Reader)), [3, 3, 3]);
    for (case, change) in cases {
        assert_eq!(primaries(change), [1, 2, 3], "{case}");
    }
}

#[test]
fn a_lock_holder_draws_idle_segments_to_its_own_host_and_written_ones_to_any_nearer_member() {
    let cases: [(Case, _); 6] = [
        (("idle", |_, _| {}), [1, 1, 1]),
        (("without the lock", |_, reader| reader.holds_lock = false), [1, 2, 3]),
        (
            ("idle in the same rack", |_, r| r.distances = [999, 150, 999, 999, 999].into()),
            [1, 2, 3],
        ),
        (
            ("written in the same rack", |c, reader| {
                c.volumes[0].load = timeline().steady(0.0, 10.0);
                reader.distances = [999, 150, 999, 999, 999].into();
            }),
            [1, 1, 3],
        ),
        (
            ("written without the lock", |c, reader| {
                c.volumes[0].load = timeline().steady(0.0, 10.0);
                reader.holds_lock = false;
            }),
            [1, 2, 3],
        ),
        (("busy receiver", |c, _| c.servers[1].background = 0.45), [1, 2, 3]),
    ];
    for ((case, change), expected) in cases {
        let (placement, _) = outcome(1, |cluster, reader| {
            cluster.volumes[0].load = Load::default();
            reader.holds_lock = true;
            change(cluster, reader);
        });
        assert_eq!(placement.iter().map(|set| set[0]).collect::<Vec<_>>(), expected, "{case}");
    }
}

#[test]
fn idle_handovers_are_paced_and_name_their_servers_and_distances() {
    let mut cluster = far_volume(0.0);
    cluster.volumes[0].segments = vec![cluster.volumes[0].segments[2]; 100];
    let readers = [Reader { holds_lock: true, ..reader(&cluster, 0, 1) }];
    for (handovers, expected) in [(512, 64), (20, 10)] {
        let policy = RoundLimits { handovers, ..policy() };
        let followed = follow(&cluster, &timeline(), &policy, &readers, &[]);
        let Approach { proposal, distances, .. } = &followed.approaches[0];
        assert_eq!(proposal.moves.len(), expected);
        assert_eq!([&proposal.sources[..], &proposal.targets[..]], [[3], [1]]);
        assert_eq!(distances.map(|seconds| (seconds * 1e6).round() as u32), [1_000, 50]);
        assert!(proposal.explanation.promised_gain_seconds <= 0.0);
    }
}

#[test]
fn writes_justify_no_copy() {
    let (placement, _) = outcome(0, |cluster, reader| {
        cluster.volumes[0].load = timeline().steady(0.0, 10.0);
        reader.holds_lock = true;
    });
    assert_eq!(placement, [[1, 2, 3], [2, 3, 1], [3, 1, 2]]);
}

#[test]
fn a_copy_moves_one_replica_of_hot_segments_if_beneficial_and_allowed() {
    assert_eq!(outcome(0, |_, _| {}), (vec![vec![0, 1, 3], vec![0, 2, 1], vec![3, 1, 2]], None));
    let cases: [(Case, Hold); 7] = [
        (
            ("large", |c, _| c.volumes[0].segments.iter_mut().for_each(|s| s.bytes = GIB)),
            Hold::NoPayback,
        ),
        (("low score", |c, _| c.volumes[0].affinity.heat = 0.001), Hold::NoPayback),
        (("just arrived", |_, reader| reader.is_settled = false), Hold::Unsettled),
        (("cooling", |c, _| c.volumes[0].freedom = Freedom::Cooling), Hold::Cooldown),
        (("nearly full", |c, _| c.servers[0].spare_bytes = 0), Hold::NoDestination),
        (("busy", |c, _| c.servers[0].background = 0.35), Hold::NoDestination),
        (
            ("over budget", |c, _| {
                c.volumes[0].load = timeline().steady(1e9, 0.0);
                c.volumes[0].segments.iter_mut().for_each(|s| s.bytes = 2 * defaults::BUDGET_BYTES);
            }),
            Hold::Budget,
        ),
    ];
    for ((case, change), hold) in cases {
        let unchanged = vec![vec![1, 2, 3], vec![2, 3, 1], vec![3, 1, 2]];
        assert_eq!(outcome(0, change), (unchanged, Some(hold)), "{case}");
    }
}

#[test]
fn a_request_that_moves_nothing_names_its_one_obstacle() {
    use crate::planner::Obstacle;
    let server = |name: &str, verdict| Obstacle::Server(name.to_owned(), verdict);
    let cases: [(Case, Obstacle); 5] = [
        (("full", |c, _| c.servers[0].spare_bytes = 0), server("s0", CandidateVerdict::NoSpace)),
        (
            ("busy", |c, _| {
                c.volumes[0].segments.truncate(2);
                c.volumes[0].load = timeline().steady(200.0, 0.0);
            }),
            server("s0", CandidateVerdict::NoReserve),
        ),
        (
            ("cordoned", |c, _| c.servers[0].accepting = false),
            server("s0", CandidateVerdict::Unavailable),
        ),
        (
            ("a member is down", |c, _| {
                c.volumes[0].segments.truncate(1);
                c.servers[3].accepting = false;
            }),
            server("s3", CandidateVerdict::Unavailable),
        ),
        (
            ("in repair", |c, _| c.volumes[0].segments.iter_mut().for_each(|s| s.fixed = true)),
            Obstacle::Fixed,
        ),
    ];
    for ((case, change), obstacle) in cases {
        let mut cluster = far_volume(30.0);
        let mut reader = reader(&cluster, 0, 0);
        change(&mut cluster, &mut reader);
        assert_eq!(follow_now(&cluster, &timeline(), &policy(), &reader), Err(obstacle), "{case}");
    }
}

#[test]
fn a_copy_keeps_the_zones_apart_and_a_standby_never_takes_the_running_programs_primary() {
    let shares_zone =
        |cluster: &mut Cluster| cluster.servers[0].domains = cluster.servers[1].domains;
    assert_eq!(outcome(0, |cluster, _| shares_zone(cluster)).0[..2], [[0, 2, 3], [0, 2, 3]]);
    let (placement, _) = outcome(0, |cluster, reader| {
        shares_zone(cluster);
        reader.arrival = Arrival::Standby;
    });
    assert_eq!(placement[..2], [[1, 2, 3], [2, 3, 0]]);
}

#[test]
fn data_moves_before_the_peak_of_an_idle_program_and_higher_scores_go_first() {
    let mut cluster = far_volume(0.0);
    cluster.volumes[0].load = daily(0, 20..30, 30.0, 0.0);
    cluster.volumes.push(cluster.volumes[0].clone());
    cluster.volumes[1].affinity.persistence = 1.0;
    let readers = [0, 1].map(|volume| reader(&cluster, volume, 0));
    let policy = RoundLimits { migrations: 1, ..policy() };
    let followed = follow(&cluster, &timeline(), &policy, &readers, &[]);
    let moved: Vec<_> =
        followed.approaches.iter().map(|a| (a.proposal.volume, a.proposal.moves.len())).collect();
    assert_eq!((moved, followed.held), (vec![(1, 2)], vec![(0, Hold::Queued)]));
}

#[test]
fn proximity_moves_add_no_overload_and_converge_with_load_balancing() {
    let mut approaches = 0;
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut cluster = far_volume(0.0);
        cluster.volumes = vec![cluster.volumes[0].clone(); 6];
        for volume in &mut cluster.volumes {
            let start = random.random_range(0..30);
            volume.load = daily(0, start..start + 10, random.random_range(5.0..70.0), 3.0);
            for segment in &mut volume.segments {
                segment.members = sample(&mut random, 5, 3).into_iter().map(|s| s as u32).collect();
            }
        }
        let readers = (0..6).map(|v| reader(&cluster, v, random.random_range(0..5)));
        let readers: Vec<_> = readers.map(|r| Reader { holds_lock: seed % 2 == 0, ..r }).collect();
        let is_at_rest = (0..12).any(|_| {
            let relief = round(&mut cluster);
            let before = outlook(&cluster, &timeline());
            let followed = follow_round(&mut cluster, &readers);
            for (old, new) in before.iter().zip(outlook(&cluster, &timeline())) {
                assert!(
                    new.peak <= old.peak.max(0.5 * old.limit) + 1e-4,
                    "seed {seed}: {old:?} to {new:?}"
                );
            }
            approaches += followed.approaches.len();
            relief.proposals.is_empty() && followed.approaches.is_empty()
        });
        assert!(is_at_rest, "seed {seed}");
    }
    assert!(approaches > 40, "{approaches}");
}
