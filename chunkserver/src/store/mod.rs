//! Durable storage for a chunkserver's replicas.
//!
//! | module | responsibility |
//! | --- | --- |
//! | [`engine`](ShardStore) | one shard's journal, contents, reads, destaging and space accounts; start here to follow a read or a write |
//! | [`directory`](Store) | the data directory, catalog and devices that shards share |
//! | `identity` | the data directory's identity file and lock |
//! | [`journal`] | write-ahead log in a ring of files |
//! | `overlay` | applied changes held in memory |
//! | `destage` | writes the overlay to slots and the catalog; repairs blocks; moves chunks between devices |
//! | `extent_slots` | space for large writes that bypass the journal |
//! | `placement` | chooses devices for new slots and sizes their reserves |
//! | `homes` | each replica's device in each tier |
//! | `pool` | each shard's claim on the devices |
//! | `host_space`, `ballast` | the free space of the host's file systems, and reserve files that shrink when they are full |
//! | `full_disks` | the disks on which writes wait for space |
//! | `read` | verified slot reads and the read cache |
//! | `pieces` | clean copies of small parts of slow chunks, on flash |
//! | [`catalog`] | chunk locations, block checksums and replica state |
//! | [`device`] | chunk-sized slots, their allocation and rate limits |
//! | [`disk`] | real and simulated files |
//! | `executor` | worker pools for blocking I/O |
//! | `promptness` | whether a disk is fast enough for the shard's thread to wait for it |
//! | [`watchdog`](Watchdog), `deadline` | disks that hang or keep failing; probation of failed devices |
//! | [`verify`] | offline check of a data directory |
//!
//! Write path: `append` → journal → `apply` → overlay → `freeze` → slots → catalog → journal release. Each
//! disk write is durable before the next step starts. Tests simulate power loss at every write.

mod ballast;
pub mod catalog;
mod deadline;
mod destage;
pub mod device;
mod directory;
pub mod disk;
mod engine;
pub(crate) mod executor;
mod extent_slots;
mod fields;
mod full_disks;
mod homes;
mod host_space;
pub(crate) mod identity;
pub mod journal;
mod overlay;
mod pieces;
mod placement;
pub(crate) mod pool;
mod promptness;
mod read;
mod sizing;
#[cfg(test)]
mod tests;
mod time_slice;
pub mod verify;
mod watchdog;

pub(crate) use ballast::Ballast;
pub use destage::{Fault, Freeze, RepairOutcome, spare_chunks};
pub(crate) use device::Totals;
pub use device::host_time::{HostTime, RealTime};
pub use device::{Device, DeviceError, Tier, limits, slots};
pub(crate) use directory::is_set_up;
pub use directory::{
    Backends, CACHE_BYTES, DeviceConfig, Identity, JOURNAL_BYTES, LimitsConfig, OVERLAY_BYTES,
    OpenError, READ_THREADS, Store, StoreConfig, is_current_format,
};
pub(crate) use engine::{
    Backpressure, Budget, Contents, Damaged, Destaging, FragmentStore, Journal, Moves, Reads,
    TransferStore,
};
pub use engine::{
    ChunkImage, Completion, Failure, MOVES_MAX, ReadError, Ready, Recovered, Salvage, ShardStore,
    Ticket, chunk_extent,
};
pub use executor::Execution;
pub use journal::Record;
pub(crate) use pieces::PieceEvent;
pub use placement::spared_from_mixing;
pub(crate) use sizing::piece_slots_for;
pub use sizing::{
    CACHE_BYTES_PER_ROW, SHARD_MEMORY_BYTES, SHARD_MEMORY_BYTES_MIN, existing_shards,
};
pub use watchdog::Watchdog;
