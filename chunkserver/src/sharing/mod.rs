//! Fair sharing of a device and of a shard's budgets among volumes, as pure state machines. See docs/internals/scheduling.md.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `scheduler` | one device: detects contention, and owns a queue for reads and one for writes |
//! | `queue` | start-time fair queuing across volumes and shards |
//! | `window` | the number of requests that keeps a device busy |
//! | `readers` | the part of the window that a client may use for direct reads |
//! | `journal_queue` | the large writes that may be ahead of a small one |
//! | `objective` | the extra weight of a volume that misses its SLO |
//! | `budget` | how much of a bounded resource a volume may hold |
//! | `rotation` | the order in which waiting segments are served |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod budget;
#[cfg(test)]
mod direct_tests;
mod journal_queue;
mod objective;
mod queue;
mod readers;
mod rotation;
mod scheduler;
#[cfg(test)]
mod tests;
mod window;

use tidewater_proto::geometry::BLOCK_BYTES;
pub(crate) use tidewater_proto::limits::cost;

pub(crate) use budget::{Claimant, Holdings, SharedBudget};
pub(crate) use journal_queue::JournalQueue;
pub(crate) use objective::Objective;
pub(crate) use queue::{Arrival, ArrivalDecision, Demand, Grant};
pub(crate) use readers::{Applicant, Terms};
pub(crate) use rotation::Rotation;
pub(crate) use scheduler::{Direction, Scheduler};

/// Cost of a request for one block.
pub(crate) const BLOCK_COST: u64 = cost(BLOCK_BYTES);
