//! A simulated operator that encodes and thaws the volume, and a workload that lets chunks become cold.

mod checker;
mod coverage;
mod faults;

use std::{collections::BTreeMap, sync::Arc};

use tidewater_jepsen::history::{Op, Value};
use tidewater_meta::sim::Command;
use tidewater_proto::{
    erasure::{BaseState, CodingPolicy, CodingReport, Report, Scheme},
    geometry::CHUNK_BYTES,
    ids::{SegmentId, ServerId},
    record::SegmentRecord,
};

pub use self::coverage::CodingCoverage;
use self::{checker::Checker, coverage::Scenario};
use crate::{
    content::SEGMENT_BYTES,
    history::Operation,
    meta::{Then, VOLUME, segment},
    mutant::Mutant,
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

/// Segments have four chunks, so these schemes give two stripes, one padded stripe and one full stripe, respectively.
const SCHEMES: [Scheme; 3] =
    [Scheme { data: 2, parity: 2 }, Scheme { data: 3, parity: 2 }, Scheme { data: 4, parity: 2 }];
/// Mean intervals between the operator's orders, changes of the written windows, and attacks on fragments.
const BETWEEN_ORDERS: Micros = 4 * SECOND;
const BETWEEN_SHIFTS: Micros = 3 * SECOND;
const BETWEEN_LOSSES: Micros = 10 * SECOND;
const RUSH_OPERATIONS: u32 = 24;
const CHECK_INTERVAL: Micros = 500 * MS;

/// A scheduled step of the operator, the workload, the fault injector or the checker.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Order,
    Shift,
    /// Starts an operation, and then this many more in quick succession, with other idle windows.
    Rush {
        idle: u64,
        operations: u32,
    },
    HarmFragments,
    /// A fault aimed at a segment whose base has just changed.
    Aim(SegmentId),
    Check,
}

#[derive(Default)]
pub(crate) struct Erasure {
    pub(crate) enabled: bool,
    /// The volume has been purged, which ends the run.
    pub(crate) purged: bool,
    pub(crate) coverage: CodingCoverage,
    checker: Checker,
    /// One bit for each window of registers that is only read at present.
    idle: u64,
    /// Replaces `idle` while a rush starts an operation.
    rushing: Option<u64>,
    /// The records after the latest commit.
    records: BTreeMap<SegmentId, Arc<SegmentRecord>>,
}

/// The number of servers for a seed: the width of one of the schemes, and a spare.
pub(crate) fn servers(seed: u64) -> u64 {
    SCHEMES[seed as usize % SCHEMES.len()].width() as u64 + 1
}

impl World {
    pub(crate) fn start_coding(&mut self) {
        self.erasure.enabled = true;
        self.change_policy();
        for step in [Step::Order, Step::Shift, Step::HarmFragments, Step::Check] {
            self.queue.put(2 * SECOND, Event::Erasure(step));
        }
    }

    /// The erasure-coding scenarios exercised so far.
    pub fn coding_coverage(&self) -> &CodingCoverage {
        &self.erasure.coverage
    }

    pub(crate) fn erasure_step(&mut self, step: Step) {
        let again = match step {
            Step::Order => {
                if self.injecting {
                    self.give_order();
                }
                self.random.until_next(BETWEEN_ORDERS)
            }
            Step::Shift => {
                // On average, three of four windows become idle.
                self.erasure.idle = self.random.bits() | self.random.bits();
                self.schedule_rush();
                self.random.until_next(BETWEEN_SHIFTS)
            }
            Step::Rush { idle, operations } => return self.rush(idle, operations),
            Step::HarmFragments => {
                self.harm_fragments();
                self.random.until_next(BETWEEN_LOSSES)
            }
            Step::Aim(segment) => return self.aim_at_base(segment),
            Step::Check => {
                self.check_fragments();
                CHECK_INTERVAL
            }
        };
        self.queue.put(again, Event::Erasure(step));
    }

    /// A thaw or a `Code` entry takes about a millisecond, so the steady workload would rarely race with one.
    fn schedule_rush(&mut self) {
        let windows = self.settings.layout.registers() / self.settings.layout.window();
        let (idle, operations) = match self.random.within(0..100) {
            // Concurrent writes race with each other in one window.
            0..12 => (!(1 << self.random.within(0..windows)), RUSH_OPERATIONS),
            // Only reads race with the `Code` entries, because a write would prevent those entries.
            12..30 => (u64::MAX, RUSH_OPERATIONS),
            // Race a single write against the cut or a `Code` entry. A second write could mask a lost first one.
            30..60 => (0, 1),
            _ => return,
        };
        self.queue.put(0, Event::Erasure(Step::Rush { idle, operations }));
    }

    fn rush(&mut self, idle: u64, operations: u32) {
        let client = self.random.within(0..self.clients.len() as u64) as usize;
        let process = self.random.within(0..self.clients[client].processes.len() as u64) as usize;
        if self.clients[client].is_attached() {
            self.erasure.rushing = Some(idle);
            self.wake(client as u32, process);
            self.erasure.rushing = None;
        }
        if let Some(operations) = operations.checked_sub(1) {
            let after = self.random.within(0..300);
            self.queue.put(after, Event::Erasure(Step::Rush { idle, operations }));
        }
    }

    fn give_order(&mut self) {
        match self.random.within(0..100) {
            0..55 => self.operate(Command::encode(VOLUME)),
            55..65 => self.operate(Command::thaw(VOLUME)),
            65..68 => self.operate(Command::set_erasure_policy(VOLUME, None)),
            _ => self.change_policy(),
        }
    }

    /// Mostly picks the widest scheme that leaves a spare server.
    fn change_policy(&mut self) {
        let fitting: Vec<_> =
            SCHEMES.into_iter().filter(|scheme| scheme.width() < self.servers.len()).collect();
        let scheme = if self.random.chance(750) {
            fitting.last().copied()
        } else {
            self.random.pick(&fitting)
        };
        let cold_after_ms = self.random.pick(&[None, None, Some(700), Some(3_000)]).flatten();
        let policy = scheme.map(|scheme| CodingPolicy { scheme, cold_after_ms });
        self.operate(Command::set_erasure_policy(VOLUME, policy));
    }

    pub(crate) fn coding_reported(&mut self, server: ServerId, report: CodingReport) {
        for command in self.meta.core.report_coding(server, report, self.queue.now() / MS) {
            self.propose(command, Then::Nothing);
        }
    }

    /// Turns an operation on an idle window into a read, widens some writes, and counts operations on coded chunks.
    pub(crate) fn let_chunks_cool(&mut self, mut operation: Operation) -> Operation {
        let layout = self.settings.layout;
        let window = layout.window();
        let half = layout.window() / 2;
        let idle = self.erasure.rushing.unwrap_or(self.erasure.idle);
        // In `alone` mode each client process owns its window, so its operations cannot be redirected.
        let may_move = self.erasure.rushing.is_some() && !self.settings.alone;
        if may_move && idle.count_zeros() == 1 && operation.op != Op::Cas {
            let start = u64::from(idle.trailing_ones()) * window;
            operation.register = start + operation.register % window;
        }
        if operation.op == Op::Write && self.random.chance(200) {
            // In most windows, each half contains all registers of one chunk.
            operation.register = operation.register / half * half;
            operation.span = half;
        }
        if idle >> (operation.register / window) & 1 == 1 {
            operation.op = Op::Read;
            operation.value = Value::None;
        }
        let offset = layout.offset(operation.register);
        let chunk = (offset % SEGMENT_BYTES / CHUNK_BYTES) as u32;
        let Some(record) = self.meta.core.record(segment((offset / SEGMENT_BYTES) as u32)) else {
            return operation;
        };
        let base = self.coded_at_primary(record).and_then(|map| map.base_of(chunk));
        let Some(base) = base.and_then(|base| record.coding.base(base)) else { return operation };
        let is_degraded = base.locate(chunk).is_some_and(|(_, column)| {
            let fragment = base.fragments[column];
            self.erasure.checker.is_harmed(fragment.id) || !self.servers[&fragment.server].is_up()
        });
        self.erasure.coverage.count(match operation.op {
            Op::Read if is_degraded => Scenario::DegradedRead,
            Op::Read => Scenario::Read,
            Op::Write => Scenario::Write,
            Op::Cas => Scenario::Compare,
            _ => Scenario::Discard,
        });
        operation
    }

    /// Follows the bases through a commit: counts and checks their transitions, and aims faults at them.
    pub(crate) fn observe_bases(&mut self) {
        for record in self.meta.records() {
            let before = self.erasure.records.insert(record.segment, Arc::clone(&record));
            let Some(before) = before.filter(|before| *before != record) else { continue };
            let is_coded = self.coded_at_primary(&record).is_some_and(|map| !map.is_empty());
            if is_coded && record.members.len() > before.members.len() {
                self.erasure.coverage.count(Scenario::Joined);
            }
            for old in &before.coding.bases {
                let Some(new) = record.coding.base(old.id) else {
                    self.erasure.coverage.count(Scenario::Retired);
                    self.check_retirement(&record, old.id);
                    continue;
                };
                let coverage = &mut self.erasure.coverage;
                match (old.state, new.state) {
                    (BaseState::Building, BaseState::Ready) => {
                        coverage.count(Scenario::Built);
                        if is_coded {
                            coverage.count(Scenario::Recoded);
                        }
                    }
                    (BaseState::Building, BaseState::Draining) => {
                        coverage.count(Scenario::Abandoned);
                    }
                    _ => {}
                }
                if old.fragments.iter().zip(&new.fragments).any(|(old, new)| old.id != new.id) {
                    coverage.count(Scenario::FragmentRebuilt);
                }
            }
            if record.coding.bases != before.coding.bases {
                self.forge_reports(&record);
                self.schedule_aimed_fault(&record);
                self.schedule_rush();
            }
        }
    }

    /// Mutants: the leader acts on reports that no server has sent.
    fn forge_reports(&mut self, record: &SegmentRecord) {
        let mut forged = Vec::new();
        for base in &record.coding.bases {
            if self.mutant == Some(Mutant::EarlyRetirement) && base.state == BaseState::Draining {
                let report = Report::Unreferenced { base: base.id, epoch: record.epoch };
                forged.push((record.primary_member().server, report));
            }
            for old in base.fragments.iter().filter(|_| self.mutant == Some(Mutant::EarlySwap)) {
                forged.extend(old.replacement.map(|new| {
                    (new.server, Report::Rebuilt { base: base.id, old: old.id, new: new.id })
                }));
            }
        }
        for (server, kind) in forged {
            self.coding_reported(server, CodingReport { segment: record.segment, kind });
        }
    }
}
