use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use proptest::{collection::vec, prelude::*};
use tidewater_proto::{ids::VolumeId, rpc::VolumeShare};

use super::{
    Arrival, ArrivalDecision, BLOCK_COST, Demand, Direction, Grant, Objective, Scheduler, cost,
    window::SIZE_MIN,
};
use crate::replica::{RequestId, Time};

const SHARDS: usize = 3;
const TICK_US: u64 = 25_000;
const SECOND_US: u64 = 1_000_000;

fn arrival(shard: usize, id: u64, volume: u64, weight: u32, cost: u64) -> Arrival {
    let demand = Demand { volume: VolumeId(volume), weight, cost };
    Arrival { shard, id: RequestId(id), demand, is_blocked: false, may_wait: true }
}

/// A client that keeps `depth` requests outstanding.
#[derive(Clone, Copy, Debug)]
struct Client {
    shard: usize,
    weight: u32,
    cost: u64,
    depth: usize,
}

/// Runs clients against a FIFO device that serves one block per `block_us` and then adds `latency_us`. Returns the
/// fraction of the device that each got during the second half of the run.
fn shares(clients: &[Client], block_us: u64, latency_us: u64, seconds: u64) -> Vec<f64> {
    let mut scheduler = Scheduler::new(true);
    let mut idle: Vec<_> = clients.iter().map(|client| client.depth).collect();
    let mut used_us = vec![0; clients.len()];
    let mut device: VecDeque<(u64, usize, Option<Grant>)> = VecDeque::new();
    let mut now = 0;
    let mut free_at = 0;
    let mut tick_at = 0;
    let end = seconds * SECOND_US;
    let service_us = |index: usize| clients[index].cost * block_us / BLOCK_COST;
    while now < end {
        while tick_at <= now {
            (0..SHARDS).for_each(|shard| scheduler.tick(shard, Time(tick_at)));
            tick_at += TICK_US;
        }
        let mut started = Vec::new();
        for (index, client) in clients.iter().enumerate() {
            for _ in 0..std::mem::take(&mut idle[index]) {
                let id = index as u64;
                let request = arrival(client.shard, id, id + 1, client.weight, client.cost);
                match scheduler.submit(Direction::Read, request) {
                    ArrivalDecision::Uncontended => started.push((index, None)),
                    ArrivalDecision::Start(grant) => started.push((index, Some(grant))),
                    ArrivalDecision::Wait => {}
                    ArrivalDecision::Refuse => panic!("the request may wait"),
                }
            }
        }
        let queue = scheduler.queue(Direction::Read);
        while let Some(shard) = queue.ready_shard() {
            let grant = queue.next(shard, false).expect("the shard is ready");
            started.push((grant.id.0 as usize, Some(grant)));
        }
        for (index, grant) in started {
            free_at = now.max(free_at) + service_us(index);
            device.push_back((free_at + latency_us, index, grant));
        }
        let (done_at, index, grant) = device.pop_front().expect("the device is never left idle");
        if let Some(grant) = grant {
            queue.finish(grant);
        }
        now = done_at;
        idle[index] = 1;
        used_us[index] += if 2 * now > end { service_us(index) } else { 0 };
    }
    used_us.iter().map(|&used| 2.0 * used as f64 / end as f64).collect()
}

fn saturating() -> impl Strategy<Value = Client> {
    (0..SHARDS, 100..500_u32, 1..=16_u64).prop_map(|(shard, weight, blocks)| Client {
        shard,
        weight,
        cost: cost(blocks * 4096),
        depth: 64,
    })
}

#[derive(Clone, Debug)]
enum Step {
    Submit { shard: usize, volume: u64, weight: u32, blocks: u64, may_wait: bool },
    Replicate { volume: u64, weight: u32 },
    Next(usize),
    Finish,
    Block(usize, bool),
    Tick(usize, u64),
}

fn step() -> impl Strategy<Value = Step> {
    let weight = || prop_oneof![Just(1), Just(100), Just(40_000), 1..1_000_u32];
    let submit = (0..SHARDS, 1..4_u64, weight(), 0..2_048_u64, prop::bool::weighted(0.9));
    prop_oneof![
        8 => submit.prop_map(|(shard, volume, weight, blocks, may_wait)| {
            Step::Submit { shard, volume, weight, blocks, may_wait }
        }),
        1 => (1..5_u64, weight()).prop_map(|(volume, weight)| Step::Replicate { volume, weight }),
        2 => (0..SHARDS).prop_map(Step::Next),
        2 => Just(Step::Finish),
        1 => (0..SHARDS, any::<bool>()).prop_map(|(shard, blocked)| Step::Block(shard, blocked)),
        2 => (0..SHARDS, 0..3 * SECOND_US).prop_map(|(shard, us)| Step::Tick(shard, us)),
    ]
}

/// The writes that have been accepted and have not started, by shard and volume.
#[derive(Default)]
struct Unstarted(BTreeMap<(usize, VolumeId), VecDeque<RequestId>>);

impl Unstarted {
    fn start(&mut self, shard: usize, volume: VolumeId, id: RequestId) {
        let first = self.0.entry((shard, volume)).or_default().pop_front();
        assert_eq!(first, Some(id), "{volume} on shard {shard} is out of order");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn saturating_volumes_share_a_device_by_weight(clients in vec(saturating(), 2..5)) {
        let shares = shares(&clients, 1_000, 0, 30);
        let total: u32 = clients.iter().map(|client| client.weight).sum();
        for (client, share) in clients.iter().zip(&shares) {
            let error = share * f64::from(total) / f64::from(client.weight) - 1.0;
            prop_assert!(error.abs() < 0.03, "{shares:?}");
        }
    }

    /// The device needs `depth` requests in flight, and the volume with the weight does not use its share.
    #[test]
    fn the_window_opens_until_the_device_is_busy(depth in 1..300_u64, weight in 1..10_000_u32) {
        let heavy = Client { shard: 0, weight: 1, cost: BLOCK_COST, depth: 512 };
        let quiet = Client { shard: 1, weight, depth: 1, ..heavy };
        // At the largest depth, the in-flight limit adapts only every 0.7 s. `shares` ignores the first 12 of these
        // 24 s, which lets the limit converge.
        let used: f64 = shares(&[heavy, quiet], 200, 200 * depth, 24).iter().sum();
        prop_assert!(used > 0.92, "{used}");
    }
}

proptest! {
    #[test]
    fn every_write_starts_once_and_in_the_order_of_its_volume(steps in vec(step(), 0..400)) {
        let (mut scheduler, mut unstarted) = (Scheduler::new(false), Unstarted::default());
        let (mut running, mut blocked, mut now) = (VecDeque::new(), [false; SHARDS], 0);
        for (id, step) in (1..).zip(steps) {
            match step {
                Step::Submit { shard, volume, weight, blocks, may_wait } => {
                    let request = arrival(shard, id, volume, weight, cost(blocks * 4096));
                    let request = Arrival { is_blocked: blocked[shard], may_wait, ..request };
                    let verdict = scheduler.submit(Direction::Write, request);
                    let impossible = if may_wait { ArrivalDecision::Refuse } else { ArrivalDecision::Wait };
                    prop_assert_ne!(verdict, impossible);
                    if verdict != ArrivalDecision::Refuse {
                        unstarted.0.entry((shard, VolumeId(volume))).or_default().push_back(request.id);
                    }
                    if let ArrivalDecision::Start(grant) = verdict {
                        prop_assert!(grant.is_light || !blocked[shard]);
                        running.push_back(grant);
                    }
                    if matches!(verdict, ArrivalDecision::Start(_) | ArrivalDecision::Uncontended) {
                        unstarted.start(shard, VolumeId(volume), request.id);
                    }
                }
                Step::Replicate { volume, weight } => {
                    scheduler.charge_replicated(arrival(0, id, volume, weight, 1 << 20).demand);
                }
                Step::Next(shard) => {
                    if let Some(grant) = scheduler.queue(Direction::Write).next(shard, blocked[shard]) {
                        prop_assert!(!blocked[shard]);
                        unstarted.start(shard, grant.demand.volume, grant.id);
                        running.push_back(grant);
                    }
                }
                Step::Finish => {
                    running.pop_front().into_iter().for_each(|g| scheduler.queue(Direction::Write).finish(g));
                }
                Step::Block(shard, is_blocked) => blocked[shard] = is_blocked,
                Step::Tick(shard, us) => {
                    now += us;
                    scheduler.tick(shard, Time(now));
                }
            }
        }
        (0..SHARDS).for_each(|shard| scheduler.tick(shard, Time(now)));
        let queue = scheduler.queue(Direction::Write);
        for grant in running { queue.finish(grant); }
        for shard in (0..SHARDS).cycle().take(400 * SHARDS) {
            if let Some(grant) = queue.next(shard, false) {
                unstarted.start(shard, grant.demand.volume, grant.id);
                queue.finish(grant);
            }
        }
        prop_assert!(unstarted.0.values().all(VecDeque::is_empty), "INV-FAIR: a write never starts");
    }
}

/// Submits reads of volume 1 on shard 0 until one waits, and returns those that started.
fn fill_window(scheduler: &mut Scheduler) -> Vec<Grant> {
    scheduler.charge_replicated(arrival(0, 0, 9, 100, BLOCK_COST).demand);
    let submit = |id| match scheduler.submit(Direction::Read, arrival(0, id, 1, 100, BLOCK_COST)) {
        ArrivalDecision::Start(grant) => Some(grant),
        _ => None,
    };
    (0..10_000).map_while(submit).collect()
}

#[test]
fn a_volume_is_unscheduled_until_another_arrives_and_again_after_it_leaves() {
    let mut scheduler = Scheduler::new(true);
    let read = |scheduler: &mut Scheduler, volume| {
        scheduler.submit(Direction::Read, arrival(0, 1, volume, 100, BLOCK_COST))
    };
    assert!((0..10_000).all(|_| read(&mut scheduler, 1) == ArrivalDecision::Uncontended));
    assert_eq!(scheduler.sole_volume(), Some(VolumeId(1)));
    assert_ne!(read(&mut scheduler, 2), ArrivalDecision::Uncontended);
    assert_eq!(scheduler.sole_volume(), None);
    for second in 1..=5 {
        assert_ne!(read(&mut scheduler, 1), ArrivalDecision::Uncontended);
        scheduler.tick(0, Time(second * SECOND_US));
    }
    assert_eq!(read(&mut scheduler, 1), ArrivalDecision::Uncontended);
}

#[test]
fn a_quiet_volume_overtakes_a_backlog_until_its_credit_is_spent() {
    let mut scheduler = Scheduler::new(false);
    fill_window(&mut scheduler);
    let is_light = |id: &u64| {
        let verdict = scheduler.submit(Direction::Read, arrival(1, *id, 2, 1, BLOCK_COST));
        matches!(verdict, ArrivalDecision::Start(Grant { is_light: true, .. }))
    };
    assert_eq!((0..1_000).take_while(is_light).count(), 33);
}

#[test]
fn a_much_higher_weight_also_applies_to_waiting_requests() {
    let mut scheduler = Scheduler::new(false);
    let mut running = fill_window(&mut scheduler);
    let mut submit = |volume, weight, count| {
        for _ in 0..count {
            let request = arrival(0, volume, volume, weight, BLOCK_COST);
            if let ArrivalDecision::Start(grant) = scheduler.submit(Direction::Read, request) {
                running.push(grant);
            }
        }
    };
    submit(2, 1, 80);
    submit(1, 100, 1_000);
    submit(2, 100, 1);
    let queue = scheduler.queue(Direction::Read);
    for grant in running {
        queue.finish(grant);
    }
    let served = std::iter::from_fn(|| queue.next(0, false).inspect(|&grant| queue.finish(grant)));
    assert_eq!(served.take(100).filter(|grant| grant.id.0 == 2).count(), 48);
}

#[test]
fn reads_from_memory_cost_nothing() {
    let mut scheduler = Scheduler::new(false);
    fill_window(&mut scheduler);
    for id in 0..1_000 {
        let verdict = scheduler.submit(Direction::Read, arrival(0, id, 2, 100, BLOCK_COST));
        let ArrivalDecision::Start(grant) = verdict else { panic!("read {id}: {verdict:?}") };
        scheduler.queue(Direction::Read).cancel(grant);
    }
}

#[test]
fn a_stalled_shard_does_not_hold_up_the_others() {
    let mut scheduler = Scheduler::new(false);
    let mut running = fill_window(&mut scheduler);
    for (id, shard) in (0..).zip([[0; 4 * SIZE_MIN], [1; 4 * SIZE_MIN]].concat()) {
        scheduler.submit(Direction::Read, arrival(shard, id, 1, 100, BLOCK_COST));
    }
    running.drain(..).for_each(|grant| scheduler.queue(Direction::Read).finish(grant));
    assert_eq!(scheduler.queue(Direction::Read).next(1, false), None);
    scheduler.tick(1, Time(SECOND_US / 2));
    assert!(scheduler.queue(Direction::Read).next(1, false).is_some());
}

#[test]
fn destaging_and_reads_each_overtake_the_other_while_behind() {
    let mut scheduler = Scheduler::new(false);
    let read = |scheduler: &mut Scheduler| {
        let verdict = scheduler.submit(Direction::Read, arrival(0, 1, 2, 100, BLOCK_COST));
        let ArrivalDecision::Start(grant) = verdict else { panic!("{verdict:?}") };
        scheduler.queue(Direction::Read).finish(grant);
        grant.is_light
    };
    scheduler.submit(Direction::Write, arrival(0, 1, 1, 100, BLOCK_COST));
    assert!(!scheduler.charge_destage(BLOCK_COST), "there is no other volume");
    assert_eq!((0..100).map(|_| read(&mut scheduler)).last(), Some(false));
    assert!(scheduler.charge_destage(BLOCK_COST));
    assert_eq!((0..100).map(|_| scheduler.charge_destage(BLOCK_COST)).last(), Some(false));
    assert!(read(&mut scheduler));
}

#[test]
fn a_missed_slo_raises_the_weight_up_to_four_times() {
    let ms = Duration::from_millis;
    let weights = |share: VolumeShare, periods: &[(Duration, bool)]| {
        let mut objective = Objective::default();
        let weight_after = |&(took, is_delayed): &(Duration, bool)| {
            (0..50).for_each(|_| objective.answered(&share, 4096, took));
            if is_delayed {
                objective.delayed();
            }
            objective.review(&share, ms(1_000));
            objective.weight(100)
        };
        periods.iter().map(weight_after).collect::<Vec<_>>()
    };
    let late = (ms(9), true);
    let prompt = (ms(1), true);
    let undelayed = (ms(9), false);
    let latency = VolumeShare { p99_us: Some(5_000), ..VolumeShare::default() };
    assert_eq!(
        weights(latency, &[prompt, undelayed, late, late, late, prompt, undelayed]),
        [100, 100, 200, 400, 400, 375, 350]
    );
    let iops = |floor| VolumeShare { iops: Some(floor), ..VolumeShare::default() };
    assert_eq!(weights(iops(51), &[undelayed, prompt]), [100, 200]);
    assert_eq!(weights(iops(50), &[prompt]), [100]);
    let bandwidth = VolumeShare { bytes_per_second: Some(1 << 20), ..VolumeShare::default() };
    assert_eq!(weights(bandwidth, &[prompt]), [200]);
}
