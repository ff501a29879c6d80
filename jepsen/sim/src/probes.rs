//! Probes of network paths, and the model of a chunkserver's prober, which carries out the leader's orders.

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::ServerId,
    probe::{PADDING_BYTES, THOROUGH_BYTES, THOROUGH_FOR},
    rpc::{self, PathFault},
};

use crate::{
    address_of,
    mutant::Mutant,
    net::Site,
    queue::{MS, Micros},
    world::{Event, World},
};

/// The timeout of a chunkserver's probe, as in production.
const TIMEOUT: Micros = 900 * MS;

#[derive(Debug)]
pub(crate) enum Step {
    /// A heartbeat reply names the servers to probe.
    Ordered(Vec<ServerId>),
    Finished(ServerId, PathFault),
}

/// The probes of one server process.
#[derive(Default)]
pub(crate) struct Prober {
    running: BTreeSet<ServerId>,
    /// For the next heartbeat.
    results: Vec<rpc::ProbeResult>,
    /// Until when probes are thorough, because the shard or a probe has seen corruption.
    thorough_until: Micros,
}

impl Prober {
    /// Adds the finished probes to the shard's `report`, and takes note of the corruption that the shard has seen.
    pub(crate) fn complete(&mut self, report: &mut rpc::PathReport, now: Micros) {
        if report.damaged {
            self.note_corruption(now);
        }
        report.results = std::mem::take(&mut self.results);
    }

    fn note_corruption(&mut self, now: Micros) {
        self.thorough_until = now + THOROUGH_FOR.as_micros() as Micros;
    }
}

impl World {
    /// Draws the duration and the result of a probe that starts now: a new connection, and a large frame each way.
    fn probe(&mut self, server: ServerId, to: ServerId) -> (Micros, PathFault) {
        let from = Site::Server(server);
        let connecting = self.net.delay(from, &mut self.random)
            + self.net.delay(Site::Server(to), &mut self.random);
        match self.dial(from, to) {
            Err(PathFault::Refused) if connecting < TIMEOUT => {
                return (connecting, PathFault::Refused);
            }
            Ok(()) if connecting < TIMEOUT => {}
            Ok(()) | Err(_) => return (TIMEOUT, PathFault::NoConnection),
        }
        match self.exchange(from, to, PADDING_BYTES) {
            Some(took) if connecting + took < TIMEOUT => {
                let is_thorough = self.prober(server).thorough_until > self.queue.now();
                let bytes = PADDING_BYTES + if is_thorough { THOROUGH_BYTES } else { 0 };
                let is_corrupt = self.corrupts_exchange(from, to, bytes);
                (connecting + took, if is_corrupt { PathFault::Corrupt } else { PathFault::None })
            }
            Some(_) | None => (TIMEOUT, PathFault::NoReply),
        }
    }

    /// Draws the duration of a `Hello` and its reply, of `bytes` each. Returns `None` if either is lost.
    pub(crate) fn exchange(&mut self, from: Site, to: ServerId, bytes: usize) -> Option<Micros> {
        // The kernel accepts the connection for a paused process, which answers when it resumes.
        let mut took = self.paused_until(to).map_or(0, |until| until - self.queue.now());
        for way in [(from, Site::Server(to)), (Site::Server(to), from)] {
            if !self.net.passes(way, bytes) || self.random.chance(self.net.frame_faults.lost) {
                return None;
            }
            took += self.net.delay(way.0, &mut self.random);
            took += self.net.filters.retransmissions(way, || bytes, &mut self.random);
        }
        Some(took)
    }

    /// Draws whether a `Hello` or its reply, of `bytes` each, is corrupted.
    pub(crate) fn corrupts_exchange(&mut self, from: Site, to: ServerId, bytes: usize) -> bool {
        let ways = [(from, Site::Server(to)), (Site::Server(to), from)];
        ways.into_iter().any(|way| self.net.filters.corrupts(way, || bytes, &mut self.random))
    }

    /// Gives the leader the path report of a heartbeat, and sends the orders of its reply.
    pub(crate) fn exchange_probes(
        &mut self,
        server: ServerId,
        life: u64,
        report: &rpc::PathReport,
    ) {
        if self.mutant == Some(Mutant::NoProbes) {
            return;
        }
        let targets = self.meta.core.exchange_probes(server, report, self.queue.now() / MS);
        if !targets.is_empty() && !self.net.is_cut(Site::Meta, Site::Server(server)) {
            self.queue.put(MS, Event::Probes { server, life, step: Step::Ordered(targets) });
        }
    }

    pub(crate) fn probes_step(&mut self, server: ServerId, life: u64, step: Step) {
        if !self.servers[&server].is_life(life) {
            return;
        }
        if let Some(until) = self.paused_until(server) {
            return self.queue.put_at(until, Event::Probes { server, life, step });
        }
        match step {
            Step::Ordered(targets) => {
                for target in targets {
                    if self.prober(server).running.insert(target) {
                        let (took, fault) = self.probe(server, target);
                        let step = Step::Finished(target, fault);
                        self.queue.put(took, Event::Probes { server, life, step });
                    }
                }
            }
            Step::Finished(target, fault) => {
                let now = self.queue.now();
                let prober = self.prober(server);
                if fault == PathFault::Corrupt {
                    prober.note_corruption(now);
                }
                prober.running.remove(&target);
                prober.results.push(rpc::ProbeResult {
                    server: target.0,
                    fault: fault.into(),
                    port: address_of(target).port().into(),
                });
            }
        }
    }

    fn prober(&mut self, server: ServerId) -> &mut Prober {
        self.servers.get_mut(&server).and_then(|server| server.prober()).expect("alive")
    }
}
