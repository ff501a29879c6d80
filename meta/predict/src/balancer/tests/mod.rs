mod fleet;
mod proximity;

use std::{collections::BTreeSet, ops::Range};

use proptest::prelude::*;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::index::sample};

use super::*;
use crate::{
    affinity::Affinity,
    planner::{CandidateVerdict, Objective, Reason},
};

const DAY: usize = 40;
const GIB: u64 = 1 << 30;

fn timeline() -> Timeline {
    Timeline::predictive(1.0, None, [DAY])
}

/// Migrating one segment takes two steps.
fn policy() -> RoundLimits {
    RoundLimits {
        bytes_per_second: GIB as f64,
        probation_seconds: 1.0,
        budget_bytes: defaults::BUDGET_BYTES,
        migrations: defaults::MIGRATIONS,
        handovers: defaults::HANDOVERS,
    }
}

fn cost(capacity: f32) -> Cost {
    Cost { read: 1.0 / capacity, write: 1.0 / capacity, byte: 0.0 }
}

/// Servers that sustain 100 requests per second.
fn servers(count: u32) -> Vec<Server> {
    let server = |host| Server {
        name: format!("s{host}"),
        host,
        cost: cost(100.0),
        free_bytes: 1 << 50,
        accepting: true,
        ..Server::default()
    };
    (0..count).map(server).collect()
}

/// A daily load of `reads` and `writes` during `peak`, and a hundredth of that otherwise, seen at step `now`.
fn daily(now: usize, peak: Range<usize>, reads: f32, writes: f32) -> Load {
    let timeline = timeline();
    let path = |rate: f32| {
        let steps = (0..timeline.slots()).map(|slot| (now + timeline.step_of(slot)) % DAY);
        steps.map(|step| if peak.contains(&step) { rate } else { rate / 100.0 }).collect()
    };
    Load { reads: path(reads), writes: path(writes), ..Load::default() }
}

/// A volume with one segment per pair of servers and share of the load.
fn volume(load: Load, segments: &[(&[u32], f32)]) -> Volume {
    let segment = |(index, &(members, share)): (u32, &(&[u32], f32))| Segment {
        index,
        members: members.iter().copied().collect(),
        bytes: GIB,
        reads: share,
        writes: share,
        fixed: false,
    };
    Volume { load, segments: (0..).zip(segments).map(segment).collect(), ..Volume::default() }
}

fn carry_out(cluster: &mut Cluster, plan: &BalancingPlan) {
    for proposal in &plan.proposals {
        for step in &proposal.moves {
            let segment = &mut cluster.volumes[proposal.volume].segments[step.segment];
            for (index, server) in (0..).zip(&mut cluster.servers) {
                match (segment.members.contains(&index), step.target.contains(&index)) {
                    (true, false) => server.free_bytes += segment.bytes,
                    (false, true) => server.free_bytes -= segment.bytes,
                    _ => {}
                }
            }
            segment.members = step.target;
        }
    }
}

/// Plans one round and carries it out.
fn round(cluster: &mut Cluster) -> BalancingPlan {
    let plan = plan(cluster, &timeline(), &policy());
    carry_out(cluster, &plan);
    plan
}

fn highest_peak(cluster: &Cluster) -> f32 {
    table::highest(outlook(cluster, &timeline()).iter().map(|server| server.peak))
}

fn copied(plan: &BalancingPlan) -> u64 {
    plan.proposals.iter().map(|proposal| proposal.bytes).sum()
}

/// Two volumes whose two hot segments are led by server 0 and peak together.
fn colliding(reads: f32, writes: f32, now: usize) -> Cluster {
    let layout: [(&[u32], f32); 4] =
        [(&[0, 1, 2], 0.45), (&[0, 3, 4], 0.45), (&[3, 4, 5], 0.05), (&[5, 1, 2], 0.05)];
    let volumes = vec![volume(daily(now, 20..30, reads, writes), &layout); 2];
    Cluster { servers: servers(6), volumes }
}

#[test]
fn colliding_read_peaks_are_separated_by_handovers_and_then_nothing_moves() {
    let mut cluster = colliding(63.0, 0.0, 0);
    let plan = round(&mut cluster);
    assert!(plan.servers[0].peak > 1.1 && highest_peak(&cluster) < 0.6, "{plan:?}");
    assert_eq!(copied(&plan), 0);
    let Proposal { reason, sources, explanation, .. } = &plan.proposals[0];
    assert_eq!((*reason, &sources[..], explanation.peak_step), (Reason::Predicted, &[0][..], 20));
    assert_eq!(explanation.destinations[0].verdict, CandidateVerdict::Primary);
    assert!(explanation.promised_gain_seconds > 0.0);
    for now in 1..2 * DAY {
        for volume in &mut cluster.volumes {
            volume.load = daily(now, 20..30, 63.0, 0.0);
        }
        assert_eq!(round(&mut cluster).proposals, []);
    }
}

#[test]
fn peaks_at_different_times_share_a_server() {
    let mut cluster = colliding(63.0, 0.0, 0);
    cluster.volumes[1].load = daily(0, 5..15, 63.0, 0.0);
    assert_eq!(round(&mut cluster).proposals, []);
}

#[test]
fn write_load_counts_on_every_replica_and_only_hot_segments_are_copied() {
    let mut cluster = colliding(0.0, 55.0, 0);
    let plan = round(&mut cluster);
    assert_eq!(copied(&plan), 2 * GIB, "{plan:?}");
    assert!(plan.proposals.iter().flat_map(|p| &p.moves).all(|step| step.segment < 2));
    assert!(highest_peak(&cluster) <= 0.8);
}

#[test]
fn a_light_neighbour_of_an_overload_is_not_copied() {
    let volumes = vec![
        volume(daily(0, 20..30, 150.0, 0.0), &[(&[0], 1.0)]),
        volume(daily(0, 20..30, 0.0, 5.0), &[(&[0], 1.0)]),
    ];
    assert_eq!(round(&mut Cluster { servers: servers(3), volumes }).proposals, []);
}

#[test]
fn larger_reads_trigger_a_move_at_the_same_request_rate() {
    let mut cluster = colliding(20.0, 0.0, 0);
    cluster.servers.iter_mut().for_each(|server| server.cost.byte = 2e-8);
    assert_eq!(round(&mut cluster).proposals, []);
    cluster.volumes.iter_mut().for_each(|volume| volume.read_bytes = 1e6);
    assert_ne!(round(&mut cluster).proposals, []);
}

#[test]
fn a_copy_waits_for_a_trough_unless_the_peak_is_near() {
    let plan_with_earlier_load = |busy: Range<usize>| {
        let mut cluster = colliding(0.0, 55.0, 0);
        cluster.volumes.push(volume(daily(0, busy, 70.0, 0.0), &[(&[0], 1.0)]));
        round(&mut cluster)
    };
    let waiting = plan_with_earlier_load(0..8);
    assert!(copied(&waiting) == 0 && waiting.held.contains(&(0, Hold::TooEarly)), "{waiting:?}");
    assert!(copied(&plan_with_earlier_load(0..18)) > 0, "no trough is left before the peak");
    assert_eq!(copied(&round(&mut colliding(0.0, 55.0, 28))), 0, "the peak is about to end");
}

#[test]
fn a_volume_whose_peak_exceeds_one_server_is_spread() {
    let layout = [(&[0, 1, 2][..], 1.0 / 12.0); 12];
    let volumes = vec![volume(daily(0, 20..30, 160.0, 0.0), &layout)];
    let mut cluster = Cluster { servers: servers(6), volumes };
    assert_eq!(copied(&round(&mut cluster)), 0);
    assert!(highest_peak(&cluster) < 0.7);

    cluster.volumes[0].load = daily(0, 20..30, 300.0, 0.0);
    for _ in 0..3 {
        round(&mut cluster);
    }
    assert!(highest_peak(&cluster) <= 0.8, "{:?}", outlook(&cluster, &timeline()));
}

#[test]
fn a_volume_of_ten_tebibytes_is_helped_within_the_default_budget() {
    let sets: Vec<_> = (0..10_240).map(|i| [i % 12, (i + 4) % 12, (i + 8) % 12]).collect();
    let share = |index: usize| if index.is_multiple_of(1_200) { 0.08 } else { 0.28 / 10_231.0 };
    let layout: Vec<_> = sets.iter().enumerate().map(|(i, set)| (&set[..], share(i))).collect();
    let volumes = vec![volume(daily(0, 30..38, 0.0, 130.0), &layout)];
    let mut cluster = Cluster { servers: servers(12), volumes };
    assert!(highest_peak(&cluster) > 1.0);
    let bytes = copied(&round(&mut cluster));
    assert!(highest_peak(&cluster) <= 0.8 && bytes <= 27 * GIB, "{bytes}");
}

#[test]
fn restrictions_stop_copies_and_give_the_reason() {
    let cases = [
        (Freedom::Pinned, Hold::Pinned, true),
        (Freedom::Cooling, Hold::Cooldown, true),
        (Freedom::Migrating, Hold::Queued, true),
        (Freedom::Vetoed, Hold::Cooldown, false),
        (Freedom::Pending, Hold::AwaitingApproval, false),
    ];
    for (freedom, hold, allows_handovers) in cases {
        let [written, read] = [(0.0, 55.0), (63.0, 0.0)].map(|(reads, writes)| {
            let mut cluster = colliding(reads, writes, 0);
            cluster.volumes.iter_mut().for_each(|volume| volume.freedom = freedom);
            round(&mut cluster)
        });
        assert_eq!((written.proposals, written.held), (vec![], vec![(0, hold), (1, hold)]));
        assert_eq!(!read.proposals.is_empty(), allows_handovers, "{freedom:?}");
    }
    let poor = RoundLimits { budget_bytes: GIB - 1, ..policy() };
    assert_eq!(plan(&colliding(0.0, 55.0, 0), &timeline(), &poor).held[0].1, Hold::Budget);
}

#[test]
fn the_volume_with_the_higher_score_gets_a_scarce_budget() {
    for favourite in 0..2 {
        let mut cluster = colliding(0.0, 55.0, 0);
        cluster.volumes[favourite].affinity =
            Affinity { heat: 1.0, fit: 1.0, ..Affinity::default() };
        let plan = plan(&cluster, &timeline(), &RoundLimits { budget_bytes: GIB, ..policy() });
        assert_eq!(plan.proposals.iter().map(|p| p.volume).collect::<Vec<_>>(), [favourite]);
    }
}

#[test]
fn the_new_primary_is_the_member_nearest_to_the_program() {
    for near in [1, 2] {
        let mut cluster = colliding(0.0, 0.0, 0);
        let layout = [(&[0, 1, 2][..], 0.5), (&[0][..], 0.5)];
        cluster.volumes = vec![volume(daily(0, 20..30, 90.0, 0.0), &layout)];
        cluster.volumes[0].distances = (0..cluster.servers.len())
            .map(|server| if server == near { 100 } else { 5_000 })
            .collect();
        let plan = round(&mut cluster);
        assert_eq!(plan.proposals[0].targets, [near]);
        assert_eq!(
            plan.proposals[0].explanation.destinations[1].verdict,
            CandidateVerdict::Farther
        );
    }
}

#[test]
fn an_slo_lowers_the_limit_and_a_proven_load_raises_it() {
    let moves = |reads, p99: Option<f64>, proven| {
        let mut cluster = colliding(reads, 0.0, 0);
        for server in &mut cluster.servers {
            server.latency = 0.005;
            server.proven = proven;
        }
        cluster.volumes[0].objective = Some(Objective { p99, met: true });
        round(&mut cluster).proposals.len()
    };
    assert_eq!(moves(35.0, None, 0.0), 0);
    assert!(moves(35.0, Some(0.01), 0.0) > 0);
    assert_eq!(moves(52.0, Some(0.5), 0.94), 0);
    assert!(moves(52.0, Some(0.5), 0.0) > 0);
}

#[test]
fn a_busy_volume_leaves_a_server_that_is_too_slow_for_its_slo() {
    let volumes = vec![volume(daily(0, 20..30, 40.0, 0.0), &[(&[0, 1], 1.0)])];
    let mut cluster = Cluster { servers: servers(4), volumes };
    cluster.servers[..3].iter_mut().for_each(|server| server.latency = 0.008);
    cluster.volumes[0].objective = Some(Objective { p99: Some(0.005), met: true });
    assert_eq!(round(&mut cluster).proposals[0].targets, [3]);
    assert_eq!(round(&mut cluster).proposals, []);
}

#[test]
fn two_volumes_take_turns_on_a_fast_server_ahead_of_their_peaks() {
    let peaks = [5..11, 25..31];
    let mut cluster = Cluster { servers: servers(4), volumes: Vec::new() };
    cluster.servers[3].cost = cost(10_000.0);
    cluster.servers[3].free_bytes = GIB;
    cluster.volumes = vec![volume(Load::default(), &[(&[0, 1, 2], 1.0)]); 2];
    let mut reasons = Vec::new();
    for now in 0..3 * DAY {
        for (index, (volume, peak)) in cluster.volumes.iter_mut().zip(&peaks).enumerate() {
            volume.load = daily(now, peak.clone(), 150.0 + 200.0 * index as f32, 0.0);
            let is_on_fast = volume.segments[0].members[0] == 3;
            assert!(is_on_fast || !peak.contains(&(now % DAY)), "volume {index} at step {now}");
        }
        reasons.extend(round(&mut cluster).proposals.iter().map(|proposal| proposal.reason));
    }
    assert_eq!(reasons[..3], [Reason::Predicted, Reason::MakeRoom, Reason::Predicted]);
    assert!(reasons.len() <= 13, "{reasons:?}");
}

#[test]
fn measured_load_alone_leads_to_reactive_handovers() {
    let timeline = Timeline::reactive(10.0);
    let mut cluster = colliding(0.0, 0.0, 0);
    cluster.volumes.iter_mut().for_each(|volume| volume.load = timeline.steady(35.0, 0.0));
    let policy = RoundLimits { migrations: 0, ..policy() };
    assert_eq!(plan(&cluster, &timeline, &policy).proposals, []);
    cluster.servers[0].background = 0.4;
    assert_eq!(plan(&cluster, &timeline, &policy).proposals[0].reason, Reason::Reactive);
}

#[test]
fn a_small_handover_is_made_only_if_it_ends_a_measured_overload() {
    let timeline = Timeline::reactive(10.0);
    let proposals = |reads| {
        let layout = [(&[0][..], 0.97), (&[0, 1][..], 0.03)];
        let volumes = vec![volume(timeline.steady(reads, 0.0), &layout)];
        let policy = RoundLimits { migrations: 0, ..policy() };
        plan(&Cluster { servers: servers(2), volumes }, &timeline, &policy).proposals.len()
    };
    assert_eq!([proposals(81.0), proposals(84.0)], [1, 0]);
}

fn random_cluster(seed: u64) -> Cluster {
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster { servers: servers(random.random_range(3..12)), volumes: Vec::new() };
    for server in &mut cluster.servers {
        server.host /= 1 + (seed % 2) as u32;
        server.domains[2] = server.host % 3;
        server.free_bytes = random.random_range(0..6) * GIB;
        server.accepting = random.random_ratio(9, 10);
    }
    for _ in 0..random.random_range(1..12) {
        let start = random.random_range(0..DAY - 8);
        let count = random.random_range(1..10);
        let [reads, writes] = [150.0, 60.0].map(|most| random.random_range(0.0..most));
        let mut volume = volume(daily(0, start..start + 8, reads, writes), &[]);
        for index in 0..count {
            let members = sample(&mut random, cluster.servers.len(), 3).into_iter();
            let share = 0.5_f32.powi(index + 1);
            volume.segments.push(Segment {
                index: index as u32,
                members: members.map(|server| server as u32).collect(),
                bytes: GIB,
                reads: share,
                writes: share,
                fixed: random.random_ratio(1, 10),
            });
        }
        if random.random_ratio(1, 20) {
            volume.load.reads[3] = f32::NAN;
        }
        cluster.volumes.push(volume);
    }
    cluster
}

proptest! {
    #[test]
    fn plans_keep_every_limit_and_settle(seed: u64, budget in 0..8_u64, handovers in 1..30_usize) {
        let mut cluster = random_cluster(seed);
        let policy = RoundLimits { budget_bytes: budget * GIB, migrations: 3, handovers, ..policy() };
        for round in 0.. {
            prop_assert!(round < 60, "the same load keeps causing moves");
            let (before, planned) = (cluster.clone(), plan(&cluster, &timeline(), &policy));
            prop_assert_eq!(&planned, &plan(&cluster, &timeline(), &policy));
            if planned.proposals.is_empty() {
                break;
            }
            let (copies, free): (Vec<_>, Vec<_>) = planned.proposals.iter().partition(|p| p.bytes > 0);
            prop_assert!(copied(&planned) <= policy.budget_bytes && copies.len() <= 3);
            prop_assert!(free.iter().map(|p| p.moves.len()).sum::<usize>() <= handovers);
            for Proposal { volume, moves, explanation, .. } in &planned.proposals {
                let segments = &cluster.volumes[*volume].segments;
                let assessed = moves.iter().find(|m| Some(segments[m.segment].index) == explanation.assessed_segment);
                let primary = &cluster.servers[assessed.expect("the assessed segment moves").target[0] as usize];
                let mut chosen = explanation.destinations.iter().filter(|d| d.verdict == CandidateVerdict::Primary);
                prop_assert!(chosen.all(|d| d.server == primary.name), "{:?} {:?}", explanation, moves);
            }
            // Overfilling a server makes this panic.
            carry_out(&mut cluster, &planned);
            for (old, new) in before.volumes.iter().zip(&cluster.volumes) {
                for (old, new) in old.segments.iter().zip(&new.segments) {
                    let distinct = |segment: &Segment, label: fn(&Server) -> u32| {
                        let servers = segment.members.iter().map(|&s| &cluster.servers[s as usize]);
                        servers.map(label).collect::<BTreeSet<_>>().len()
                    };
                    prop_assert!(!old.fixed || old.members == new.members);
                    prop_assert_eq!(new.members.iter().collect::<BTreeSet<_>>().len(), 3);
                    prop_assert!(distinct(new, |s| s.host) >= distinct(old, |s| s.host));
                    prop_assert!(distinct(new, |s| s.domains[2]) >= distinct(old, |s| s.domains[2]));
                    let mut added = new.members.iter().filter(|s| !old.members.contains(s));
                    prop_assert!(added.all(|&s| cluster.servers[s as usize].accepting));
                }
            }
            let width = |volume: &Volume| {
                volume.segments.iter().flat_map(|s| s.members.to_vec()).collect::<BTreeSet<_>>().len()
            };
            if copies.iter().all(|proposal| proposal.reason != Reason::MakeRoom) {
                let mut volumes = before.volumes.iter().zip(&cluster.volumes);
                prop_assert!(volumes.all(|(old, new)| width(new) >= width(old)));
            }
        }
    }
}
