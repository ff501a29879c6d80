//! Numbers of a run, counted from its history.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use tidewater_proto::numeric::Rank;

use crate::history::{Event, Kind, Op, Process, Value};

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Ok,
    Failed,
    Unknown,
}

/// An operation as a point of a chart.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) op: Op,
    /// Nanoseconds since the run began.
    pub(super) at: u64,
    pub(super) took: u64,
    pub(super) end: End,
}

/// All operations in completion order. A compare mismatch counts as a success.
pub(super) fn points(events: &[Event]) -> Vec<Point> {
    let mut open: BTreeMap<u64, u64> = BTreeMap::new();
    let mut points = Vec::new();
    for event in events {
        let Process::Client(process) = event.process else { continue };
        if event.kind == Kind::Invoke {
            open.insert(process, event.time);
            continue;
        }
        let Some(from) = open.remove(&process) else { continue };
        let differs = event.error.as_deref() == Some(Event::DIFFERS);
        let end = match event.kind {
            Kind::Info => End::Unknown,
            Kind::Fail if !differs => End::Failed,
            Kind::Ok | Kind::Fail | Kind::Invoke => End::Ok,
        };
        points.push(Point { op: event.op, at: event.time, took: event.time - from, end });
    }
    points
}

/// Time series of the fraction of replicas available, where 1 is full redundancy.
pub(super) fn redundancy(events: &[Event]) -> Vec<(u64, f64)> {
    let parts = events.iter().filter(|event| event.op == Op::Copies).filter_map(|event| {
        let Value::Text(text) = &event.value else { return None };
        let (there, wanted) = text.split_once(" of ")?;
        let there: u32 = there.parse().ok()?;
        let wanted: u32 = wanted.parse().ok()?;
        Some((event.time, f64::from(there) / f64::from(wanted.max(1))))
    });
    parts.collect()
}

/// Counts and latencies of a run.
#[derive(Debug, Default)]
pub(super) struct Figures {
    pub(super) by_op: BTreeMap<&'static str, usize>,
    pub(super) failed: usize,
    pub(super) unknown: usize,
    /// Sorted times of operations that succeeded, nanoseconds.
    pub(super) times: Vec<u64>,
}

impl Figures {
    pub(super) fn of(points: &[Point]) -> Self {
        let mut figures = Self::default();
        for point in points {
            let name = match point.op {
                Op::Read => "reads",
                Op::Write => "writes",
                Op::Cas => "compares",
                Op::Zero => "zeroes",
                Op::Discard => "discards",
                Op::Flush => "flushes",
                Op::Attach => "attaches",
                Op::Add => "entries",
                Op::Audit => "audits",
                Op::Fault
                | Op::Heal
                | Op::Replace
                | Op::Copies
                | Op::Stage
                | Op::State
                | Op::Store
                | Op::Log
                | Op::Content
                | Op::Reign
                | Op::Coded
                | Op::Manage
                | Op::Health
                | Op::Evict
                | Op::Memory => continue,
            };
            *figures.by_op.entry(name).or_default() += 1;
            match point.end {
                End::Ok => figures.times.push(point.took),
                End::Failed => figures.failed += 1,
                End::Unknown => figures.unknown += 1,
            }
        }
        figures.times.sort_unstable();
        figures
    }

    /// A quantile of the times, milliseconds.
    pub(super) fn quantile_ms(&self, part: f64) -> f64 {
        let at =
            Rank::Interpolated.position(self.times.len(), 100.0 * part).unwrap_or(0.0) as usize;
        self.times.get(at).copied().unwrap_or(0) as f64 / 1e6
    }

    pub(super) fn operations(&self) -> usize {
        self.by_op.values().sum()
    }
}
