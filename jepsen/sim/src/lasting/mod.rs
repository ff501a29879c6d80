//! A phase in which faults stay, and the volume's one writer must be served whenever that is possible (INV-REACH).
//!
//! | module | purpose |
//! | --- | --- |
//! | `faults` | the faults, and their choice by the seed |
//! | `sick_hosts` | slow syncs, starvation, wrong clocks, ENOSPC on overwrites, corrupt packets, and a second failure |
//! | `oracle` | whether the volume must be served, who must stay a member, and what `health` must name |
//! | `canary` | requests that measure each segment's stalls |
//! | `resumption` | I/O and attaches after the faults of sick hosts |
//! | `stalls` | the distributions of stalls and of the times to resume |

mod canary;
mod faults;
mod oracle;
mod resumption;
mod sick_hosts;
mod stalls;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidewater_proto::ids::ServerId;

pub(crate) use self::canary::CANARY;
pub use self::stalls::Stalls;
use self::{canary::Canary, faults::Fault};
use crate::{
    Failure,
    content::SEGMENTS,
    links::TCP_TIMEOUT,
    meta::segment,
    mutant::Mutant,
    net::{LinkKey, Site},
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

/// The only client.
const WRITER: u32 = 0;
/// The longest stall of a segment, apart from a copy.
const STALL_MAX: Micros = 15 * SECOND;
/// The most that a copy may add. A segment has only four chunks.
const COPY_MAX: Micros = 3 * SECOND;
/// The time in which sets must settle: the repair delay, the memory of a slow server, and a margin.
const SETTLED_AFTER: Micros = 70 * SECOND;
/// For how long the sets must then stay as they are. It exceeds the lifetime of a client's answer.
const QUIET_FOR: Micros = 35 * SECOND;
/// Time allowed for the cluster to start, and for findings to clear after the repair.
const TIMEOUT: Micros = 60 * SECOND;
const CHECK_INTERVAL: Micros = 100 * MS;

/// What the writer does when the faults begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writer {
    Busy,
    /// It has written every segment, and resumes later.
    Idle,
    /// It has attached the volume, whose segments are placed only later.
    New,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the run")]
pub(crate) struct Lasting {
    pub(crate) enabled: bool,
    has_sick_hosts: bool,
    /// Set if the hosts are sick, but none has died and the network is sound.
    is_connected: bool,
    /// Set from the first fault until the repair.
    is_faulty: bool,
    is_promised: bool,
    /// The server whose device pauses. That is then the only fault, and must cause no rebuild.
    pausing: Option<ServerId>,
    dead: BTreeSet<ServerId>,
    /// The servers that are starved or cannot write.
    impaired: BTreeSet<ServerId>,
    /// The offset of each wrong wall clock, in milliseconds.
    pub(crate) wrong_clocks: BTreeMap<Site, i64>,
    /// A server that may lack acknowledged writes.
    stale: Option<ServerId>,
    /// The writer's state and the faults, for reports.
    history: Vec<String>,
    /// By segment. Empty while the writer does not work.
    canaries: Vec<Canary>,
    longest_stall: Micros,
    /// Replaces [`STALL_MAX`].
    stall_limit: Option<Micros>,
    /// The time that slow commits and starved processes inevitably add to a stall.
    allowance: Micros,
    time_to_resume: Option<Micros>,
    /// Since when each connection has received no acknowledgement.
    unacknowledged: BTreeMap<LinkKey, Micros>,
}

impl World {
    /// The longest time for which a segment was not written and read under the lasting faults. `None` if no working
    /// majority existed, or the run had no such faults.
    pub fn longest_stall(&self) -> Option<Duration> {
        self.lasting.is_promised.then(|| Duration::from_micros(self.lasting.longest_stall))
    }

    /// The time from the end of the faults until a new attachment had written and read every segment. `None` unless the
    /// run had sick hosts.
    pub fn time_to_resume(&self) -> Option<Duration> {
        self.lasting.time_to_resume.map(Duration::from_micros)
    }

    /// Describes the lasting faults of the run.
    pub fn lasting_faults(&self) -> String {
        self.lasting.history.join(", ")
    }

    /// Runs the phase, repairs its faults, and makes the checks of an ordinary round.
    pub(crate) fn run_lasting(&mut self) -> Result<(), Failure> {
        let writer = [Writer::Busy, Writer::Busy, Writer::Busy, Writer::Idle, Writer::New];
        let writer = self.random.pick(&writer).expect("there are choices");
        self.lasting.history.push(format!("{} servers, {writer:?}", self.servers.len()));
        self.prepare(writer)?;
        self.begin_faults(writer)?;
        self.lasting.is_promised = self.is_promised();
        if writer != Writer::Busy {
            // The routine probes find a fault between idle servers within one turn.
            let pause = self.random.within(8 * SECOND..15 * SECOND);
            self.endure(pause)?;
            self.start_work();
        }
        self.endure(SETTLED_AFTER)?;
        self.check_settled()?;

        // The canaries continue, because they may have segments to place.
        self.lasting.is_faulty = false;
        if self.lasting.has_sick_hosts {
            self.lasting.time_to_resume = Some(self.resume()?);
        }
        self.heal_and_check()?;
        let findings = |world: &Self| {
            let now = world.queue.now() / MS;
            [world.meta.core.network_faults(now), world.meta.core.starved_servers(now)].concat()
        };
        if !self.run_until_reached(TIMEOUT, |world| findings(world).is_empty())? {
            self.fail(format!("findings outlast the repair: {:?}", findings(self)));
        }
        self.failed()
    }

    fn prepare(&mut self, writer: Writer) -> Result<(), Failure> {
        self.run_until(SECOND)?;
        self.attach(WRITER);
        if writer != Writer::New {
            self.start_work();
        }
        let is_ready = |world: &Self| {
            world.clients[WRITER as usize].is_attached()
                && (writer == Writer::New || world.is_healthy())
        };
        if !self.run_until_reached(TIMEOUT, is_ready)? {
            self.fail(format!("the cluster does not start: {:#?}", self.meta.records()));
        }
        let warm_up = self.random.within(3 * SECOND..6 * SECOND);
        self.run_until(self.queue.now() + warm_up)?;
        if writer == Writer::Idle {
            self.working = false;
            self.lasting.canaries.clear();
            // The segments become quiescent.
            self.run_until(self.queue.now() + 5 * SECOND)?;
        }
        self.failed()
    }

    fn start_work(&mut self) {
        self.working = true;
        self.wake_all();
        self.lasting.canaries = vec![Canary::default(); SEGMENTS as usize];
        self.restart_measurement();
        for segment in 0..SEGMENTS as u32 {
            self.queue.put(0, Event::Canary(segment));
        }
    }

    fn begin_faults(&mut self, writer: Writer) -> Result<(), Failure> {
        self.lasting.is_faulty = true;
        self.lasting.longest_stall = 0;
        // Too few seeds would draw the only fault that shows this bug.
        if self.mutant == Some(Mutant::UnreportedStaleness) {
            let fault = self.draw_stale_survivor();
            self.begin_fault(fault);
            return Ok(());
        }
        if self.lasting.has_sick_hosts {
            return self.begin_host_faults(writer);
        }
        if self.has_sick_disks() {
            let fault = self.draw_disk_fault();
            self.begin_fault(fault);
            return Ok(());
        }
        if self.has_two_hosts() {
            let (fault, stall_limit) = self.draw_two_host_fault();
            self.lasting.stall_limit = Some(stall_limit);
            self.begin_fault(fault);
            return Ok(());
        }
        if writer != Writer::New && self.random.chance(300) {
            // The sets of this server are at their floor until the repair delay has passed.
            let first = self.victims()[0];
            self.begin_fault(Fault::Killed(first));
            self.lasting.is_promised = self.is_promised();
            let pause = self.random.within(3 * SECOND..10 * SECOND);
            self.endure(pause)?;
        }
        if self.random.chance(200) {
            let outage = self.draw_outage();
            self.begin_fault(outage);
            return Ok(());
        }
        let count = if self.random.chance(200) { 2 } else { 1 };
        for _ in 0..count {
            let fault = self.draw_network_fault();
            self.begin_fault(fault);
        }
        Ok(())
    }

    fn begin_fault(&mut self, fault: Fault) {
        self.lasting.history.push(format!("{fault:?}"));
        self.inject_lasting(fault);
    }

    /// Runs for `duration`, and requires progress if it is promised.
    fn endure(&mut self, duration: Micros) -> Result<(), Failure> {
        for _ in 0..duration / CHECK_INTERVAL {
            self.run_until(self.queue.now() + CHECK_INTERVAL)?;
            self.time_out_connections();
            if self.lasting.is_promised {
                self.check_progress();
            }
            if self.lasting.is_connected {
                self.check_blame();
            }
            self.failed()?;
        }
        Ok(())
    }

    /// Closes the connections that TCP would give up.
    fn time_out_connections(&mut self) {
        let now = self.queue.now();
        let before = std::mem::take(&mut self.lasting.unacknowledged);
        for key in self.net.unacknowledged() {
            let since = before.get(&key).copied().unwrap_or(now);
            if now < since + TCP_TIMEOUT {
                self.lasting.unacknowledged.insert(key, since);
            } else {
                self.break_link(key, false);
            }
        }
    }

    fn check_progress(&mut self) {
        let now = self.queue.now();
        let limit = self.lasting.stall_limit.unwrap_or(STALL_MAX) + self.lasting.allowance;
        let mut stalled = None;
        for (index, canary) in (0..).zip(&mut self.lasting.canaries) {
            let record = self.meta.core.record(segment(index));
            if record.is_some_and(|record| record.is_recovering() && !record.learners.is_empty()) {
                canary.copying += CHECK_INTERVAL;
            }
            let stall = now - canary.served_at;
            self.lasting.longest_stall = self.lasting.longest_stall.max(stall);
            if stall > limit + canary.copying.min(COPY_MAX) {
                stalled = Some(format!(
                    "INV-REACH: segment {index} stalls for {} ms: {record:?}",
                    stall / MS
                ));
            }
        }
        if let Some(stalled) = stalled {
            self.fail(stalled);
        }
    }

    /// Requires that no record changes any more, that `NETWORK_FAULT` names every fault between servers, and that
    /// `CPU_STARVED` names every starved server.
    fn check_settled(&mut self) -> Result<(), Failure> {
        let settled = self.meta.records();
        // Sets that depend on a starved process must keep trying it, and change whenever it has run.
        let must_settle = self.lasting.is_promised || !self.starvation.starves_the_cluster();
        let mut unnamed = self.pairs_to_name();
        let mut starved = self.starved_servers();
        for _ in 0..QUIET_FOR / SECOND {
            self.endure(SECOND)?;
            let named = self.named_as_starved();
            starved.retain(|server| !named.contains(server));
            let records = self.meta.records();
            if must_settle
                && let Some((before, after)) = settled.iter().zip(&records).find(|(a, b)| a != b)
            {
                self.fail(format!(
                    "INV-REACH: a set does not settle: {before:?} becomes {after:?}"
                ));
            }
            match self.named_pairs() {
                Ok(named) => {
                    unnamed.retain(|pair| !named.contains(pair));
                    let mut constant = self.pairs_to_name();
                    constant.retain(|&pair| !self.is_intermittent(pair) && !named.contains(&pair));
                    self.require_named(&constant);
                }
                Err(wrong) => self.fail(wrong),
            }
            self.failed()?;
        }
        self.require_named(&unnamed);
        if !starved.is_empty() {
            self.fail(format!("CPU_STARVED does not name {starved:?}"));
        }
        self.failed()
    }

    fn require_named(&mut self, unnamed: &[oracle::Pair]) {
        if !unnamed.is_empty() {
            let findings = self.meta.core.network_faults(self.queue.now() / MS);
            self.fail(format!(
                "NETWORK_FAULT does not name the faults between {unnamed:?}: {findings:?}"
            ));
        }
    }
}
