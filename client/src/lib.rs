//! A client for Tidewater, a distributed block store. It talks to the servers directly, and retries requests across
//! failovers.
//!
//! # Create, write, snapshot and clone a volume
//!
//! Start a cluster with `tidewater up`, and set `TIDEWATER_ENDPOINT` to its meta nodes. A [`Cluster`] returns a
//! [`VolumeRef`] for each name, which manages the volume and opens it. The methods of [`BlockDeviceExt`] read and write
//! the open [`Volume`], in multiples of 512 bytes. This is `examples/clone.rs`:
//!
//! ```no_run
#![doc = include_str!("../examples/clone.rs")]
//! ```
//!
//! [`Open::exclusive`] fails while another writer is attached. Unless it is [expiring](Open::expiring), an attachment
//! outlasts a process that exits without closing the volume, so that a pause never costs a service its disk. Such a
//! service reopens the volume with [`Open::program`] and [`Open::take_over_own`].
//!
//! # Use a volume like a file
//!
//! [`blocking`] has the same handles for programs without an async runtime. Its [`Cursor`](blocking::Cursor) implements
//! `Read`, `Write` and `Seek` at any alignment. Here, as in a test, a [`MemDevice`] stands in for a volume:
//!
//! ```
//! use std::io::{Read, Seek, SeekFrom, Write};
//! use tidewater_client::{MemDevice, blocking::{Cursor, Disk}};
//!
//! let mut file = Cursor::new(Disk::new(MemDevice::new(1 << 20))?);
//! file.seek(SeekFrom::End(-5))?;
//! file.write_all(b"hello")?;
//! file.flush()?;
//!
//! let mut text = String::new();
//! file.seek(SeekFrom::Current(-5))?;
//! file.read_to_string(&mut text)?;
//! assert_eq!(text, "hello");
//! # Ok::<(), tidewater_client::Error>(())
//! ```
//!
//! # Handle errors
//!
//! The handles' errors convert into [`Error`]. For a refusal, match its [`code`](Error::code) or
//! [`reason`](Error::reason), as `examples/hello.rs` does. A failed write may still take effect, so check its
//! [`Outcome`]:
//!
//! ```
//! use tidewater_client::{Kind, MemDevice, Outcome, blocking::Disk};
//!
//! let disk = Disk::new(MemDevice::new(1 << 20))?;
//! let error = disk.write_at(1 << 20, vec![1; 512]).unwrap_err();
//! assert_eq!((error.kind, error.outcome), (Kind::OutOfRange, Outcome::NotApplied));
//! # Ok::<(), tidewater_client::Error>(())
//! ```
//!
//! # Use TLS
//!
//! A handle uses the certificate in the directory `TIDEWATER_TLS_DIR`, or plaintext if that variable is unset.
//! [`ClusterBuilder::tls`] gives each cluster its own certificate.
//!
//! # Encrypt a volume
//!
//! A volume that is created with a key file or a passphrase is encrypted in the client; see [`keys`].
//!
//! # Guarantees
//!
//! - Every read is verified against its checksums before it is returned (INV-SUM).
//! - Queues, operation windows and connections are bounded (INV-BOUND).
//! - An error reports [`Outcome::NotApplied`] only if no attempt can have taken effect.
//!
//! [`device`] defines the ordering and durability of operations.
//!
//! # Features
//!
//! All are enabled by default.
//!
//! - `gateway`: the modules `gateway` and `nbd` serve any block device over NBD. It enables `profiling`.
//! - `failover`: `agent` and `redirector` fail a program over and redirect its traffic.
//! - `profiling`: `profile` reports a program's CPU, memory and network use.

// The gateway and the agent are the only users of some internals.
#![cfg_attr(not(all(feature = "gateway", feature = "failover")), allow(dead_code, unused_imports))]

// A module uses only the modules that are listed before it.
//
// | module | purpose |
// | --- | --- |
// | `error`, `device`, `keys`, `open` | errors, the block device traits, encryption, and the options of an attachment |
// | `split`, `retry`, `nbd` | protocol logic without I/O, and a blocking NBD client for tests and the demo |
// | `throttle`, `in_flight`, `stats` | a volume's limits and counters |
// | `metrics` | the Prometheus text format |
// | `changes` | the signal with which sessions wake idle gateways |
// | `offload`, `socket` | I/O threads, and sockets that can be lent to them |
// | `session` | one attachment, on one thread |
// | `volume`, `cluster`, `blocking` | the handles that programs use |
// | `profile` | a program's use of resources |
// | `relay`, `agent`, `redirector` | program failover |
// | `gateway` | the NBD and vhost-user-blk server |

// Lets the session's unit tests include `tests/client/fake`, which refers to this crate by name.
#[cfg(test)]
extern crate self as tidewater_client;

#[cfg(feature = "failover")]
pub mod agent;
pub mod blocking;
mod changes;
mod cluster;
pub mod device;
mod error;
#[cfg(feature = "gateway")]
pub mod gateway;
mod in_flight;
pub mod keys;
#[cfg(feature = "gateway")]
#[doc(hidden)]
pub mod metrics;
#[cfg(feature = "gateway")]
pub mod nbd;
mod offload;
mod open;
#[cfg(feature = "profiling")]
pub mod profile;
#[cfg(feature = "failover")]
pub mod redirector;
#[cfg(feature = "failover")]
mod relay;
pub mod retry;
mod session;
mod socket;
pub mod split;
mod stats;
mod throttle;
mod volume;

pub use cluster::{
    Cluster, ClusterBuilder,
    error::Error,
    handover::Handover,
    live,
    snapshot::{SnapshotError, SnapshotUsage},
    standby::StandbyWriter,
    volume_ref::{CreateOptions, VolumeRef},
};
pub use device::{
    BlockDevice, BlockDeviceExt, DeviceInfo, FaultyDevice, FileDevice, Io, IoDone,
    LocalBlockDevice, MemDevice, Run,
};
pub use error::{BlockError, Kind, Outcome, RetryHint};
pub use open::{Mode, Open};
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use session::simulation;
pub use session::{CloseError, OpenError, Window};
pub use stats::{Op, OpSnapshot, VolumeStats};
pub use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    reason::Reason,
    record::Durability,
    rpc, tls,
};
pub use volume::Volume;
