//! Decides which chunks belong on which tier. Nothing here reads a clock or does I/O, so the shard and the crate
//! `tidewater-replay` run the same policy.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `policy` | [`ShardTiering`], which passes requests to the parts below and orders their moves |
//! | `chunks` | [`ChunkPolicy`]: the promotion and eviction of whole chunks |
//! | `pieces` | [`PieceCache`]: clean copies of small parts of slow chunks; `FlashShare`: their share of the tier |
//! | `prefetcher` | [`Prefetcher`]: promotions ahead of readers |
//! | `fallback`, `plain` | plain LRU and LFU, and whether one of them should replace the parts above |
//! | `inventory` | [`Inventory`]: the chunks, volumes and tiers, which all parts read |
//! | `access`, `tiers`, `volume` | a request, the space of each tier, and a volume's rule and statistics |
//! | `heat`, `table` | the 14-byte record of a chunk's accesses, and the stored form of a segment's records |
//! | `classes`, `clustering` | hot, warm and cold, and the k-means fit that separates them |
//! | `streams` | detection of sequential readers |
//! | `history` | the order of a segment's cold reads, and what followed each |
//! | `prediction` | the scoring of guesses, and their benefit |
//! | `ledger` | whether promotions on guesses save readers enough time to be continued |
//! | `waits` | the waiting that moves cause on the slowest tier |
//! | `payback` | whether promoting on a miss pays off for a volume |
//! | `shadow` | whether recency or frequency should rank the chunks |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod access;
mod chunks;
mod classes;
mod clustering;
mod fallback;
mod heat;
mod history;
mod inventory;
mod ledger;
mod payback;
mod pieces;
mod plain;
mod policy;
mod prediction;
mod prefetcher;
mod shadow;
mod streams;
mod table;
#[cfg(test)]
mod tests;
mod tiers;
mod volume;
mod waits;

pub use access::Access;
pub use chunks::{ChunkPolicy, Move};
pub use classes::{Classes, Features};
pub use clustering::fit;
pub use inventory::Inventory;
pub use pieces::{
    CHUNK_PIECES, PIECE_BYTES, PIECE_SLOTS_DEFAULT, PieceCache, PieceId, Run, Source,
};
pub use policy::ShardTiering;
pub(crate) use prediction::Benefit;
pub use prediction::{Predictor, Terms};
pub use prefetcher::Prefetcher;
pub use streams::{Seen, Streams};
pub use table::{ChunkId, Location, Placement, SegmentKey};
pub use tiers::Room;
pub use volume::{Census, Rule};
pub use waits::Timing;

/// Number of tiers. Tier 0 is NVMe, 1 is SSD and 2 is HDD.
pub const TIERS: usize = 3;
/// The unit of tiering.
const CHUNK_BYTES: u64 = 1 << 20;
