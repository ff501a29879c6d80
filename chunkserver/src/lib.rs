//! The chunkserver stores segment replicas and serves client I/O.
//!
//! A module uses only the modules listed before it, which a test checks.
//!
//! | module | responsibility |
//! | --- | --- |
//! | [`replica`] | the replication protocol, as a pure state machine |
//! | `clock` | the real and the simulated [`Clock`] |
//! | `hash` | a fast hash for integer keys |
//! | [`arm`] | the timing of a disk with one arm, for emulation and estimates |
//! | `sharing` | fair sharing of devices and bounded resources among volumes, as pure state machines |
//! | `budget` | when background work may use a device |
//! | `snapshot` | copy-on-write for snapshots and clones, as a pure state machine |
//! | `fragment` | Reed-Solomon coding and the choice of fragments to read |
//! | `erasure` | when chunks are erasure-coded and thawed, as a pure state machine |
//! | [`tiering`] | chunk heat and the choice of tier moves |
//! | [`store`] | on-disk storage: identity, journal, catalog and slots |
//! | [`shard`] | the thread that owns a subset of the segments |
//! | [`config`] | start-up configuration |
//! | [`server`] | registration, heartbeats and the control loop |
//!
//! [`replica`] enforces INV-ACK, INV-LIN, INV-EPOCH, INV-FENCE and INV-LOG. [`store`] and the checks on
//! incoming frames enforce INV-SUM. Each queue has a size limit (INV-BOUND). See
//! docs/internals/invariants.md.

pub mod arm;
pub mod budget;
mod clock;
pub mod config;
mod erasure;
mod fragment;
mod hash;
pub mod replica;
pub mod server;
pub mod shard;
mod sharing;
mod snapshot;
pub mod store;
pub mod tiering;

pub use clock::{BootClock, Clock, SimClock};
pub use config::ChunkserverConfig;
pub use server::{ServerError, ServerMetrics, accept_stale_directory, run};
pub use store::identity::IdentityError;
