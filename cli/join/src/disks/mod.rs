//! Turns blank or mounted disks into a chunkserver's devices.
//!
//! A command first checks every disk, and only then changes any. For a blank disk it records a UUID, creates a file
//! system with that UUID, mounts it, and continues as for a directory. Each step is safe to repeat.

mod add;
mod argument;
mod blank;
mod block;
mod configured;
mod disk;
mod format;
mod layout;
mod mounts;
mod record;
pub(crate) mod tools;

pub use self::add::{AddDeviceArgs, AddedDevice, NewDevice};
pub(crate) use self::{
    argument::{DiskArg, JournalArg},
    layout::{Layout, mount_recorded},
};

/// The catalog needs up to 1/N of the capacity of a server's devices.
pub const CATALOG_SHARE: u64 = 200;
