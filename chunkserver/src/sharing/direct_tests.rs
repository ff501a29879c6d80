//! Clients that read a device directly, beside clients that use its fair queue.

use std::{collections::VecDeque, time::Duration};

use tidewater_proto::ids::{SessionId, VolumeId};

use super::{
    Applicant, Arrival, ArrivalDecision, BLOCK_COST, Demand, Direction, Grant, Scheduler, Terms,
    cost,
};
use crate::replica::{RequestId, Time};

const TICK_US: u64 = 25_000;
const RENEWAL_US: u64 = 100_000;
/// The time that the simulated device takes to read one block.
const BLOCK_US: u64 = 200;

/// A session that keeps a number of reads outstanding.
#[derive(Clone)]
struct Client {
    demand: Demand,
    is_local: bool,
    /// The reads that have been neither sent nor started.
    unstarted: u64,
    terms: Terms,
    direct_reads: u64,
    unreported: Vec<Duration>,
}

fn local(volume: u64, weight: u32, depth: u64) -> Client {
    Client {
        demand: Demand { volume: VolumeId(volume), weight, cost: BLOCK_COST },
        is_local: true,
        unstarted: depth,
        terms: Terms::Refused,
        direct_reads: 0,
        unreported: Vec::new(),
    }
}

fn remote(volume: u64, weight: u32, depth: u64) -> Client {
    Client { is_local: false, ..local(volume, weight, depth) }
}

#[derive(Clone, Copy)]
enum Path {
    Direct,
    Server(Option<Grant>),
}

impl Client {
    fn renew(&mut self, index: usize, scheduler: &mut Scheduler) {
        for took in self.unreported.drain(..) {
            scheduler.charge_direct_read(self.demand, took);
        }
        let Demand { volume, weight, .. } = self.demand;
        let session = SessionId(index as u64);
        let applicant = Applicant { volume, session, weight, accepts_share: Some(true) };
        self.terms = scheduler.direct_terms(applicant);
    }

    /// Issues the reads that need not wait in the client, and appends those that start.
    fn issue(&mut self, index: usize, scheduler: &mut Scheduler, started: &mut Vec<(usize, Path)>) {
        while self.unstarted > 0 {
            let is_direct = match self.terms {
                Terms::Share(share) if share.reads > 0 => {
                    let places = (share.cost / self.demand.cost).clamp(1, share.reads.into());
                    if self.direct_reads >= places {
                        return;
                    }
                    true
                }
                Terms::Unlimited => true,
                Terms::Few => self.direct_reads < 4,
                Terms::Share(_) | Terms::Refused => false,
            };
            self.unstarted -= 1;
            if is_direct {
                self.direct_reads += 1;
                started.push((index, Path::Direct));
                continue;
            }
            let id = RequestId(index as u64);
            let arrival =
                Arrival { shard: 0, id, demand: self.demand, is_blocked: false, may_wait: true };
            match scheduler.submit(Direction::Read, arrival) {
                ArrivalDecision::Uncontended => started.push((index, Path::Server(None))),
                ArrivalDecision::Start(grant) => started.push((index, Path::Server(Some(grant)))),
                ArrivalDecision::Wait => {}
                ArrivalDecision::Refuse => panic!("the read may wait"),
            }
        }
    }
}

/// The second half of a run.
#[derive(Debug)]
struct Outcome {
    /// The part of the device's time that each client got.
    parts: Vec<f64>,
    /// The part of the device's time that went to direct reads.
    direct: f64,
    /// The most reads in the device.
    peak: usize,
}

/// Runs clients against a FIFO device that needs `needed` reads in flight to be busy.
fn run(mut clients: Vec<Client>, needed: u64) -> Outcome {
    const END_US: u64 = 30_000_000;
    let mut scheduler = Scheduler::new(true);
    let mut outcome = Outcome { parts: vec![0.0; clients.len()], direct: 0.0, peak: 0 };
    let mut device = VecDeque::new();
    let mut started = Vec::new();
    let service_us = |client: &Client| client.demand.cost * BLOCK_US / BLOCK_COST;
    let mut now = 0;
    let mut free_at = 0;
    let mut tick_at = 0;
    while now < END_US {
        while tick_at <= now {
            scheduler.tick(0, Time(tick_at));
            tick_at += TICK_US;
            for (index, client) in clients.iter_mut().enumerate() {
                if client.is_local && (tick_at + index as u64 * TICK_US).is_multiple_of(RENEWAL_US)
                {
                    client.renew(index, &mut scheduler);
                }
            }
        }
        for (index, client) in clients.iter_mut().enumerate() {
            client.issue(index, &mut scheduler, &mut started);
        }
        let queue = scheduler.queue(Direction::Read);
        while let Some(grant) = queue.next(0, false) {
            started.push((grant.id.0 as usize, Path::Server(Some(grant))));
        }
        for (index, path) in started.drain(..) {
            free_at = now.max(free_at) + service_us(&clients[index]);
            device.push_back((free_at + (needed - 1) * BLOCK_US, now, index, path));
        }
        let (done_at, began, index, path) = device.pop_front().expect("the device is never idle");
        now = done_at;
        let client = &mut clients[index];
        client.unstarted += 1;
        match path {
            Path::Direct => {
                client.direct_reads -= 1;
                client.unreported.push(Duration::from_micros(now - began));
            }
            Path::Server(Some(grant)) => queue.finish(grant),
            Path::Server(None) => {}
        }
        if 2 * now > END_US {
            let part = 2.0 * service_us(client) as f64 / END_US as f64;
            outcome.parts[index] += part;
            outcome.direct += if matches!(path, Path::Direct) { part } else { 0.0 };
            outcome.peak = outcome.peak.max(device.len() + 1);
        }
    }
    outcome
}

#[track_caller]
fn assert_parts(outcome: &Outcome, expected: &[f64]) {
    let is_near = |(part, due): (&f64, &f64)| (part / due - 1.0).abs() < 0.15;
    assert!(outcome.parts.iter().zip(expected).all(is_near), "INV-FAIR: {outcome:?}");
}

#[test]
fn direct_readers_share_a_device_by_weight() {
    let mut large = local(2, 100, 64);
    large.demand.cost = cost(32 << 10);
    let cases = [
        (vec![local(1, 100, 64), local(2, 300, 64)], vec![0.25, 0.75]),
        (vec![local(1, 100, 64), large], vec![0.5, 0.5]),
        (vec![local(1, 100, 64), local(2, 100, 64), local(2, 100, 64)], vec![0.5, 0.25, 0.25]),
        (
            (1..=12).zip([100, 300].repeat(6)).map(|(id, weight)| local(id, weight, 16)).collect(),
            [1.0 / 24.0, 3.0 / 24.0].repeat(6),
        ),
    ];
    for needed in [1, 24] {
        for (clients, expected) in &cases {
            let outcome = run(clients.clone(), needed);
            assert_parts(&outcome, expected);
            assert!(outcome.direct > 0.9, "{outcome:?}");
            assert!(outcome.peak < 96, "the queue has moved into the device: {outcome:?}");
        }
    }
}

#[test]
fn a_volume_that_reads_through_the_server_gets_its_weight_beside_direct_readers() {
    // At depth 24, the remote volume never fills the initial window.
    for depth in [24, 64] {
        assert_parts(&run(vec![local(1, 300, 64), remote(2, 100, depth)], 8), &[0.75, 0.25]);
    }
    assert_parts(&run(vec![local(1, 100, 64), remote(2, 300, 64)], 8), &[0.25, 0.75]);
}

#[test]
fn direct_reads_keep_a_deep_device_busy_beside_a_light_reader() {
    for light in [local(2, 1_000, 1), remote(2, 100, 1)] {
        let outcome = run(vec![local(1, 100, 256), light], 100);
        assert!(outcome.direct > 0.85, "{outcome:?}");
    }
}
