//! Mounts Tidewater volumes as file systems, and supervises unmodified programs on them.
//!
//! The process that holds a volume serves it as a block device, through the kernel's NBD driver or as a FUSE file.
//! A helper process opens the device and mounts it. The serving process never holds the file system, because it would
//! deadlock on its own I/O if it were killed as the last user.
//!
//! [`MountPoint`] mounts one volume for the whole host, and [`supervise`] runs a program in namespaces with its own
//! mounts. Both need root, and a binary that passes its arguments to [`run_helper`].

mod disk;
mod error;
mod exports;
mod format;
mod fuse;
mod helper;
mod mount;
mod nbd;
mod supervisor;
mod sys;
mod target;

pub use error::Error;
pub use exports::{Driver, Options};
pub use helper::run_helper;
pub use mount::{Mount, MountPoint, Waiters, unmount, unmount_directory};
pub use supervisor::{
    config::{Config, ConfigError, lease_volume},
    supervise,
};
pub use sys::{set_io_flusher, unshare_mounts};
