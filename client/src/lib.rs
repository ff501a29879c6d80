//! An asynchronous client for the Tidewater distributed block store, and an NBD gateway built on it.
//!
//! Connect to a [`Cluster`], open a [`Volume`] with [`Open`], and read and write it through
//! [`BlockDeviceExt`]. The client routes requests and retries them across failovers.
//!
//! - [`device`] defines the [`BlockDevice`] trait and its ordering and durability contract.
//! - [`blocking`] provides a synchronous API.
//! - [`gateway`] serves any block device over NBD.
//! - [`profile`] reports a program's CPU, memory and network use.
//! - [`agent`] and [`redirector`] fail a program over and redirect its traffic.
//! - [`nbd`], [`retry`] and [`split`] contain the protocol logic, free of I/O.
//!
//! # Guarantees
//!
//! - Every read is verified against its checksums before it is returned (INV-SUM).
//! - Queues, operation windows and connections are bounded (INV-BOUND).
//! - An error reports [`Outcome::NotApplied`] only if no attempt can have taken effect.
//!
//! # Examples
//!
//! Write to an existing volume:
//!
//! ```no_run
//! use tidewater_client::{BlockDeviceExt, Cluster, Open};
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = Cluster::connect(["127.0.0.1:7400"]).await?;
//! let volume = cluster.volume("data").open(Open::exclusive()).await?;
//! volume.write_at(0, vec![1; 4096]).await?;
//! volume.close().await?;
//! # Ok(())
//! # }
//! ```
//!
//! In tests, a [`MemDevice`] can stand in for a volume:
//!
//! ```
//! use tidewater_client::{BlockDeviceExt, MemDevice};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), tidewater_client::BlockError> {
//! let disk = MemDevice::new(1 << 20);
//! disk.write_at(0, vec![1; 4096]).await?;
//! disk.flush().await?;
//! assert_eq!(disk.read_at(0, 512).await?, vec![1; 512]);
//! # Ok(())
//! # }
//! ```

// A module uses only the modules that are listed before it.
//
// | module | purpose |
// | --- | --- |
// | `error`, `device`, `open` | errors, the block device traits, and the options of an attachment |
// | `split`, `retry`, `nbd` | protocol logic without I/O, and a blocking NBD client for tests and the demo |
// | `throttle`, `in_flight`, `stats` | a volume's limits and counters |
// | `metrics` | the Prometheus text format |
// | `offload`, `socket` | I/O threads, and sockets that can be lent to them |
// | `session` | one attachment, on one thread |
// | `volume`, `cluster`, `blocking` | the handles that programs use |
// | `profile` | a program's use of resources |
// | `relay`, `agent`, `redirector` | program failover |
// | `gateway` | the NBD server |

// Lets the session's unit tests include `tests/client/fake`, which refers to this crate by name.
#[cfg(test)]
extern crate self as tidewater_client;

pub mod agent;
pub mod blocking;
mod cluster;
pub mod device;
mod error;
pub mod gateway;
mod in_flight;
#[doc(hidden)]
pub mod metrics;
pub mod nbd;
mod offload;
mod open;
pub mod profile;
pub mod redirector;
mod relay;
pub mod retry;
mod session;
mod socket;
pub mod split;
mod stats;
mod throttle;
mod volume;

pub use cluster::{
    Cluster, ClusterBuilder, VolumeRef,
    handover::Handover,
    snapshot::{SnapshotError, SnapshotUsage},
    standby::StandbyWriter,
};
pub use device::{
    BlockDevice, BlockDeviceExt, DeviceInfo, FaultyDevice, FileDevice, Io, IoDone,
    LocalBlockDevice, MemDevice, Run,
};
pub use error::{BlockError, Kind, Outcome, RetryHint};
pub use open::{Mode, Open};
pub use session::{CloseError, OpenError, Window};
pub use stats::{Op, OpSnapshot, VolumeStats};
pub use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    reason::Reason,
    rpc, tls,
};
pub use volume::Volume;
