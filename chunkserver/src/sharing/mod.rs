//! Fair sharing of a device and of a shard's budgets among volumes, as pure state machines. See docs/internals/scheduling.md.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `scheduler` | one device: detects contention, and owns a queue for reads and one for writes |
//! | `queue` | start-time fair queuing across volumes and shards |
//! | `window` | the number of requests that keeps a device busy |
//! | `journal_queue` | the large writes that may be ahead of a small one |
//! | `objective` | the extra weight of a volume that misses its SLO |
//! | `budget` | how much of a bounded resource a volume may hold |
//! | `rotation` | the order in which waiting segments are served |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod budget;
mod journal_queue;
mod objective;
mod queue;
mod rotation;
mod scheduler;
#[cfg(test)]
mod tests;
mod window;

use tidewater_proto::geometry::BLOCK_BYTES;

pub(crate) use budget::{Claimant, Holdings, SharedBudget};
pub(crate) use journal_queue::JournalQueue;
pub(crate) use objective::Objective;
pub(crate) use queue::{Arrival, ArrivalDecision, Demand, Grant};
pub(crate) use rotation::Rotation;
pub(crate) use scheduler::{Direction, Scheduler};

/// Fixed cost of a request, in bytes. Flash takes about as long to start an operation as to move this much.
const REQUEST_BYTES: u64 = 16 << 10;
/// Cost of a request for one block.
pub(crate) const BLOCK_COST: u64 = cost(BLOCK_BYTES);

/// Cost of a request that moves `bytes`.
pub(crate) const fn cost(bytes: u64) -> u64 {
    REQUEST_BYTES + bytes
}
