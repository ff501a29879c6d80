//! Mounts Tidewater volumes as file systems or raw devices, and supervises unmodified programs on them.
//!
//! The process that holds a volume serves it as a block device, through the kernel's NBD driver or as a FUSE file.
//! A helper process opens the device and mounts it. The serving process never holds the file system, because it would
//! deadlock on its own I/O if it were killed as the last user.
//!
//! [`Server`] serves one volume for the whole host, in a way that outlives the serving process, and [`list`] finds such
//! mounts from other processes. [`SharedServer`] serves many volumes from one process, for a container orchestrator.
//! [`serve_backup`] mounts a backup without a cluster.
//! [`supervise`] runs a program in namespaces with its own mounts. All of them need root, and a binary that passes its
//! arguments to [`run_helper`].

mod backup;
mod bind;
mod condition;
mod control;
mod disk;
mod error;
mod exports;
mod file_system;
mod format;
mod freeze;
mod fuse;
mod grow;
mod handover;
mod helper;
mod idle;
mod keeper;
mod key;
mod lifecycle;
mod link;
mod loop_device;
mod metadata;
mod nbd;
mod netlink;
mod offline_growth;
mod opener;
mod options;
mod overlay;
mod partition;
mod propagation;
mod registry;
mod report;
mod request;
mod reuse;
mod server;
mod shared;
mod supervisor;
mod sys;
mod target;
mod trim;
mod udev;

pub use backup::serve_backup;
pub use bind::{Capacity, Count, is_mount_point, unbind};
pub use control::{Mount, ServerState, list, mounted_at, unmount};
pub use error::Error;
pub use file_system::FileSystem;
pub use freeze::Frozen;
pub use helper::run_helper;
pub use options::{Driver, Options};
pub use partition::{LogicalVolume, Partition, Partitions};
pub use propagation::would_propagate;
pub use registry::SERVER_ROLE;
pub use request::{Holder, Request};
pub use reuse::{linked_at, reuse};
pub use server::Server;
pub use shared::{SharedServer, keep_shared};
pub use supervisor::{
    config::{Config, ConfigError, lease_volume},
    supervise,
};
pub use sys::{set_io_flusher, unshare_mounts};
