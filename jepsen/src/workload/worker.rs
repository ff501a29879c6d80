//! A worker thread that performs and records operations on random registers.

use std::{collections::BTreeMap, thread, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{Failure, Registers, RunContext};
use crate::{
    content::{FOREIGN, Layout},
    history::{Event, Op, RegisterValue, UNWRITTEN, Value},
    recorder::{Call, ProcessLog},
};

/// Pause after a failure, so that a dead server does not fill the history with refusals.
const AFTER_FAILURE: Duration = Duration::from_millis(50);

/// Number of hot registers, on which operations contend.
const HOT: u64 = 64;
/// Fraction of operations directed at the hot registers.
const ON_HOT: f64 = 0.7;

/// Time for which one half of the registers is only read.
const IDLE_WINDOW: Duration = Duration::from_secs(5);

/// If the run favours reads, workers write only during a burst at the start of each cycle.
const WRITE_CYCLE: Duration = Duration::from_secs(1);
const WRITE_BURST: Duration = Duration::from_millis(100);
/// Pause before each read between the bursts, which limits the size of the history.
const READ_PAUSE: Duration = Duration::from_millis(2);

/// Fractions of reads and writes. The remainder are compare-and-writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mix {
    read: f64,
    write: f64,
}

impl Mix {
    pub(crate) const ALL: Self = Self { read: 0.3, write: 0.45 };
    /// A read-only client has no failing writes to reveal that its primary was deposed.
    pub(crate) const READ: Self = Self { read: 1.0, write: 0.0 };
    pub(crate) const READ_WRITE: Self = Self { read: 0.4, write: 0.6 };
}

/// Configuration of one worker thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Worker {
    pub(crate) layout: Layout,
    pub(crate) registers: u64,
    pub(crate) mix: Mix,
    /// Registers of one operation, at most.
    pub(crate) span_max: u32,
    pub(crate) seed: u64,
    /// Mixed into the seed to give each worker its own random sequence.
    pub(crate) number: u64,
}

impl Worker {
    /// Issues operations until the run ends or the attachment is fenced.
    pub(crate) fn run(&self, context: &RunContext<'_>, registers: &mut impl Registers) {
        let mut random = StdRng::seed_from_u64(self.seed ^ (self.number << 32));
        let mut log = ProcessLog::new(context.recorder, None);
        // Last observed value of each register, which the next compare expects.
        let mut seen = BTreeMap::new();
        while !context.is_over() {
            let Ok(session) = registers.session() else {
                thread::sleep(AFTER_FAILURE);
                continue;
            };
            log.session = session;
            let turn = context.recorder.now() / IDLE_WINDOW.as_nanos() as u64;
            let written_half = context.has_idle_windows.then_some(turn % 2);
            let phase = u128::from(context.recorder.now()) % WRITE_CYCLE.as_nanos();
            let worker = if context.favours_reads && phase >= WRITE_BURST.as_nanos() {
                thread::sleep(READ_PAUSE);
                Self { mix: Mix::READ, ..*self }
            } else {
                *self
            };
            let call = worker.next(&mut random, &mut log, &seen, written_half);
            match perform(&mut log, registers, &call) {
                Ok(values) => {
                    let first = call.block.unwrap_or_default();
                    seen.extend((first..).zip(values));
                }
                Err(failure) if failure.fenced => return context.lose_volume(),
                Err(_) => thread::sleep(AFTER_FAILURE),
            }
        }
    }

    fn next(
        &self,
        random: &mut StdRng,
        log: &mut ProcessLog<'_>,
        seen: &BTreeMap<u64, RegisterValue>,
        written_half: Option<u64>,
    ) -> Call {
        let span = random.random_range(1..=self.span_max);
        let among =
            if random.random_bool(ON_HOT) { HOT.min(self.registers) } else { self.registers };
        // Spread over all segments, hot ones as well.
        let block = random.random_range(0..=among - u64::from(span)) * (self.registers / among);
        let dice: f64 = random.random();
        let half = self.registers / 2;
        let block = match written_half.filter(|_| dice >= self.mix.read) {
            Some(which) => which * half + (block % half).min(half - u64::from(span)),
            None => block,
        };
        let (op, value) = if dice < self.mix.read {
            (Op::Read, Value::None)
        } else if dice < self.mix.read + self.mix.write {
            (Op::Write, Value::One(log.fresh()))
        } else {
            let from = seen.get(&block).copied().filter(|value| *value != FOREIGN);
            (Op::Cas, Value::Many(vec![from.unwrap_or(UNWRITTEN), log.fresh()]))
        };
        Call { op, block: Some(block), span, value }
    }
}

/// Performs and records one operation. Returns the resulting register values, if known.
pub(crate) fn perform(
    log: &mut ProcessLog<'_>,
    registers: &mut impl Registers,
    call: &Call,
) -> Result<Vec<RegisterValue>, Failure> {
    log.invoke(call);
    let block = call.block.unwrap_or_default();
    let result = match (call.op, &call.value) {
        (Op::Write, Value::One(value)) => {
            registers.write(block, call.span, *value).map(|()| vec![*value; call.span as usize])
        }
        (Op::Cas, Value::Many(pair)) => match registers.cas(block, pair[0], pair[1]) {
            Ok(true) => Ok(vec![pair[1]]),
            Ok(false) => {
                log.fail(call, Event::DIFFERS);
                return Ok(Vec::new());
            }
            Err(failure) => Err(failure),
        },
        (Op::Zero, _) => registers.zero(block, call.span, false).map(|()| Vec::new()),
        (Op::Discard, _) => registers.zero(block, call.span, true).map(|()| Vec::new()),
        (Op::Flush, _) => registers.flush().map(|()| Vec::new()),
        _ => registers.read(block, call.span),
    };
    match &result {
        Ok(values) => log.ok(call, (call.op == Op::Read).then(|| found(values))),
        // A read that failed changed nothing.
        Err(failure) if failure.maybe && call.op != Op::Read => log.info(call, &*failure.text),
        Err(failure) => log.fail(call, &*failure.text),
    }
    result
}

fn found(values: &[RegisterValue]) -> Value {
    match values {
        [value] => Value::One(*value),
        values => Value::Many(values.to_vec()),
    }
}
