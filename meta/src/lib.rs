//! The metadata cluster: a Raft group that records the replica set, epoch and fencing token of every segment.
//! Decisions are made in pure code, which receives time and heartbeats as arguments.
//!
//! A module uses only those listed before it.
//!
//! | module | responsibility | I/O |
//! | --- | --- | --- |
//! | `sync`, `threads`, `environment`, `config`, `https` | locks, runtimes, clocks, [`MetaConfig`] and trusted authorities | yes |
//! | [`predict`] | forecasts and trace replay | no |
//! | `state` | tables, commands and `apply` (INV-META, INV-EPOCH, INV-FENCE) | no |
//! | `raft` | storage and network for openraft, the applied state, backup and restore | yes |
//! | `fleet` | the status of each chunkserver, and the paths between them | no |
//! | `health` | lost replicas, forecasts, and the reports of processes and lock holders | no |
//! | `schedule` | placement, repair, primary balancing and trash expiry | no |
//! | `diagnosis` | health findings, and the safety of an outage | no |
//! | `narrative` | events as sentences, for the console and the CLI | no |
//! | `reports` | what chunkservers and clients have reported to this node | no |
//! | `consensus` | proposals, linearizable reads and their errors | yes |
//! | `issuer` | the issuing key, and signing certificates and revocation lists | yes |
//! | `telemetry` | load reports, their history and the probation verdict | yes |
//! | `predictor` | live forecasts and the moves that they call for | yes |
//! | `leader` | the leader's loops | yes |
//! | `service` | the gRPC services | yes |
//! | `node` | start-up ([`MetaNode`], [`run`]), shutdown and metrics | yes |
//! | `findings` | the part of `diagnosis` that the CLI uses | no |
//! | [`sim`] | the pure modules behind one interface, for simulators | no |

mod config;
mod consensus;
mod diagnosis;
mod environment;
mod fleet;
mod health;
mod https;
mod issuer;
mod leader;
pub mod narrative;
mod node;
mod predictor;
mod raft;
mod reports;
mod schedule;
mod service;
pub mod sim;
mod state;
mod sync;
mod telemetry;
#[cfg(test)]
mod testing;
mod threads;

pub mod findings {
    //! Health findings, which the CLI collects itself if there is no leader.

    pub use crate::diagnosis::{Finding, Findings};
}

pub mod predict {
    //! Load forecasting and trace replay, from the `tidewater-predict` crate.

    pub use tidewater_predict::{affinity, forecast, planner, replay};
}

pub use config::{ConfigError, MetaConfig};
pub use node::{
    MetaError, MetaNode,
    metrics::{MetaMetrics, ScrapeTarget},
    run,
};
pub use predictor::isolation::recovers_from_panic;
pub use raft::{
    image::{CopyLeft, ImageError, Remains, VolumeLeft, write_image},
    restore::{RestoreError, Restored, restore},
    store::StoreError,
    verify::{NodeFinding, NodeSeen, verify_node},
};
pub use telemetry::{
    TelemetryConfig,
    history::{HistoryBackend, HistoryConfig},
};
