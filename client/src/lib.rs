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
//! [`Open::exclusive`] fails while another writer is attached, even in the same process. If a program exits without
//! closing its volume, its next run [gets the volume back](Open#after-a-crash).
//!
//! # Find and manage volumes
//!
//! A volume's [labels](VolumeRef::set_labels) record what it belongs to, and listings filter by them, so an orchestrator
//! needs no database of its own:
//!
//! ```no_run
//! use tidewater_client::{Cluster, CreateOptions, LimitChanges, VolumeFilter};
//! # async fn example(cluster: Cluster) -> Result<(), tidewater_client::Error> {
//! let options = CreateOptions::default().label("tenant", "acme");
//! cluster.volume("vm-17/root").create_with(20 << 30, options).await?;
//!
//! for info in cluster.volumes_matching(&VolumeFilter::default().label("tenant", "acme")).await? {
//!     println!("{}: {} bytes, {} attachments", info.name, info.size_bytes, info.attachments.len());
//!     cluster.volume(info.name).set_limits(LimitChanges::default().iops(5_000)).await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! | task | methods |
//! | --- | --- |
//! | list | [`Cluster::volumes`], [`volumes_matching`](Cluster::volumes_matching), [`volume_page`](Cluster::volume_page) |
//! | create and inspect | [`VolumeRef::create`], [`create_with`](VolumeRef::create_with), [`info`](VolumeRef::info) |
//! | change | [`resize`](VolumeRef::resize), [`rename`](VolumeRef::rename), [`set_limits`](VolumeRef::set_limits), [`set_labels`](VolumeRef::set_labels), [`delete`](VolumeRef::delete) |
//! | snapshots | [`snapshot`](VolumeRef::snapshot), [`snapshots`](VolumeRef::snapshots), [`changed_ranges`](VolumeRef::changed_ranges), [`roll_back`](VolumeRef::roll_back), [`delete_snapshot`](VolumeRef::delete_snapshot) |
//! | clones | [`clone_to`](VolumeRef::clone_to), [`clone_with`](VolumeRef::clone_with), [`flatten`](VolumeRef::flatten) |
//! | several volumes at one instant | [`Cluster::snapshot_group`], [`VolumeRef::group`], [`clone_group`](VolumeRef::clone_group), [`roll_back_group`](VolumeRef::roll_back_group) |
//! | follow a resize | [`Volume::resized`] |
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
//! [`reason`](Error::reason), as `examples/hello.rs` does. A failed request or write may still take effect, so check
//! its [`outcome`](Error::outcome):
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
//! All are enabled by default. Without them, the crate still manages, reads and writes volumes, also over TLS.
//!
//! - `encryption`: [`keys`] opens and creates encrypted volumes.
//! - `gateway`: the modules `gateway` and `nbd` serve any block device over NBD. It enables `encryption` and `profiling`.
//! - `failover`: `agent` and `redirector` fail a program over and redirect its traffic.
//! - `profiling`: `profile` reports a program's CPU, memory and network use, and [`OpSnapshot`] has latency histograms.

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
// | `fork`, `event_loop` | the detection of a fork, and the threads that volumes share |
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
mod event_loop;
mod fork;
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
    info::{AttachmentInfo, SnapshotInfo, SnapshotName, SnapshotState, VolumeInfo},
    labels::LabelChanges,
    limits::{LimitChanges, Limits},
    listing::{VolumeFilter, VolumePage},
    snapshot::SnapshotError,
    volume_ref::{CloneOptions, CreateOptions, VolumeRef},
};
#[doc(hidden)]
pub use cluster::{live, snapshot::SnapshotUsage, standby::StandbyWriter};
pub use device::{
    BlockDevice, BlockDeviceExt, DeviceInfo, FaultyDevice, FileDevice, Io, IoDone,
    LocalBlockDevice, MemDevice, Run,
};
pub use error::{BlockError, Kind, Outcome, RetryHint};
pub use fork::is_forked;
pub use open::{Mode, Open};
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use session::simulation;
pub use session::{CloseError, OpenError, Window};
pub use stats::{Op, OpSnapshot, VolumeStats};
pub use tidewater_proto::{
    labels::Labels,
    meta_client::{MetaCode, MetaError},
    reason::Reason,
    record::Durability,
    rpc, tls,
};
pub use volume::Volume;
