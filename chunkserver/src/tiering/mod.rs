//! Decides which chunks belong on which tier. Nothing here reads a clock or does I/O, so the shard and the trace
//! replay run the same policy.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `heat` | the 12-byte record of a chunk's accesses |
//! | `table` | the records of each segment, and their stored form |
//! | `streams` | detection of sequential readers |
//! | `history` | the order of a segment's cold reads, and what followed each |
//! | `prediction` | the scoring of guesses, and their benefit |
//! | `ledger` | whether promotions on guesses save readers enough time to be continued |
//! | `waits` | the waiting that moves cause on the slowest tier |
//! | `payback` | whether promoting on a miss pays off for a volume |
//! | `shadow` | whether recency or frequency should rank the chunks |
//! | `classes`, `clustering` | hot, warm and cold, and the k-means fit that separates them |
//! | `volume` | a volume's rule and statistics |
//! | `survey` | the periodic pass over all chunks |
//! | `pieces` | clean copies of small parts of slow chunks |
//! | `policy` | the choice of moves |
//! | `budget` | the byte budget of a replay |
//! | [`replay`] | evaluation on block traces |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod budget;
mod classes;
mod clustering;
mod heat;
mod history;
mod ledger;
mod payback;
mod pieces;
mod policy;
mod prediction;
pub mod replay;
mod shadow;
mod streams;
mod survey;
mod table;
#[cfg(test)]
mod tests;
mod volume;
mod waits;

pub use budget::Budget;
pub use classes::{Classes, Features};
pub use clustering::fit;
#[cfg(test)]
pub(crate) use pieces::PIECE_SLOTS_DEFAULT;
pub(crate) use pieces::{CHUNK_PIECES, PIECE_BYTES, PieceId, Run, Source};
pub use policy::{Access, Move, Room, ShardTiering};
pub(crate) use prediction::Benefit;
pub use table::{ChunkId, Location, Placement, SegmentKey};
pub use volume::{Census, Rule};
pub(crate) use waits::Timing;

/// Number of tiers. Tier 0 is NVMe, 1 is SSD and 2 is HDD.
pub const TIERS: usize = 3;
/// The unit of tiering.
const CHUNK_BYTES: u64 = 1 << 20;
