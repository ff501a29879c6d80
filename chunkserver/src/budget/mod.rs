//! Decides when background work may use a device. See docs/internals/scheduling.md.
//!
//! Nothing here reads a clock or does I/O, so the shards and the simulator run the same code.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `device` | the budget of one device, which all shards charge |
//! | `latency` | the rate of that budget, which follows client latency |
//! | `allowance` | one shard's cap and guaranteed minimum for each kind of work |
//! | `troughs` | whether deferrable work waits for a forecast trough |
//! | `deadline` | the rate at which a scrub pass finishes in time |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod allowance;
mod deadline;
mod device;
mod latency;
#[cfg(test)]
mod tests;
mod troughs;

use std::time::Duration;

use tidewater_proto::numeric::TokenBucket;

pub use allowance::{Allowance, RebuildRate};
pub use deadline::{SCRUB_INTERVAL, ScrubPass};
pub use device::{DeviceBudget, Spending};
pub use latency::ClientLatency;
pub use troughs::Troughs;

use crate::replica::Time;

/// Longest time for which an unused rate is saved. Two ticks, because an idle shard asks only when it ticks.
const BURST: Duration = Duration::from_millis(50);

/// A priority of background work, highest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Class {
    /// Restores lost redundancy.
    Repair,
    /// Copies and verifies a segment that has all its replicas.
    Migration,
    /// Moves data between the devices of a server.
    Tiering,
    /// Erasure-codes chunks, and thaws those that no client waits for.
    Coding,
    /// Checks stored data.
    Scrub,
}

impl Class {
    /// Every class, highest priority first.
    pub const ALL: [Self; 5] =
        [Self::Repair, Self::Migration, Self::Tiering, Self::Coding, Self::Scrub];

    /// The label of the class in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Repair => "repair",
            Self::Migration => "migration",
            Self::Tiering => "tiering",
            Self::Coding => "coding",
            Self::Scrub => "scrub",
        }
    }
}

/// A kind of background work. Each has its own minimum rate, so that no kind starves another of its class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Work {
    /// Sends a missing replica, or rebuilds a fragment.
    Repair,
    /// Sends a migrating segment.
    Copy,
    /// Stores a migrating segment.
    Receive,
    /// Reads the primary's side of a verification.
    Verify,
    /// Reads a new member's side of a verification.
    ReadBack,
    /// Moves a chunk to another device.
    Move,
    /// Moves a piece of a fragment off a draining device.
    MovePiece,
    /// Reads a chunk for a new base, or thaws a chunk of a draining one.
    Code,
    /// Reads a chunk for the scrub.
    Scrub,
}

impl Work {
    /// Every kind, highest priority first.
    pub const ALL: [Self; 9] = [
        Self::Repair,
        Self::Copy,
        Self::Receive,
        Self::Verify,
        Self::ReadBack,
        Self::Move,
        Self::MovePiece,
        Self::Code,
        Self::Scrub,
    ];

    /// Returns the priority class in which this kind of work competes for the device budget.
    pub fn class(self) -> Class {
        match self {
            Self::Repair => Class::Repair,
            Self::Copy | Self::Receive | Self::Verify | Self::ReadBack => Class::Migration,
            Self::Move | Self::MovePiece => Class::Tiering,
            Self::Code => Class::Coding,
            Self::Scrub => Class::Scrub,
        }
    }
}

/// Refills `bucket` at `rate` bytes per second, and returns whether it is free of debt.
fn is_due(bucket: &mut TokenBucket, now: Time, rate: u64, burst: Duration) -> bool {
    bucket.refill(now.since(Time(0)), rate as f64, rate as f64 * burst.as_secs_f64());
    rate > 0 && bucket.balance() >= 0.0
}

fn is_within(then: Option<Time>, span: Duration, now: Time) -> bool {
    then.is_some_and(|then| now.since(then) < span)
}
