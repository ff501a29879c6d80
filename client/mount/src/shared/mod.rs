//! Serves many mounts from one process, with one keeper for all of them.
//!
//! The entries, the locks and the resumption are those of a [`Server`](crate::Server). But a service manager starts the
//! two processes, usually in separate containers, so they pass the FUSE connections over a socket. See
//! docs/internals/mounts.md.

mod keeper;
mod link;
mod server;

use std::{
    fs::{DirBuilder, File},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

pub(crate) use self::keeper::{STAND_IN, stand_in};
pub use self::{keeper::keep_shared, server::SharedServer};
use crate::{
    error::{Context as _, Result},
    registry::{Entry, Role},
};

/// The directory that the two processes share, under the same path. It need not survive a reboot.
struct Directory {
    entries: PathBuf,
    socket: PathBuf,
    _lock: File,
}

impl Directory {
    /// Creates the directory, and waits until no other process has `role` in it.
    fn open(path: &Path, role: Role) -> Result<Self> {
        let lock = || {
            DirBuilder::new().recursive(true).mode(0o700).create(path)?;
            let lock = Entry::at(path).open(role.name())?;
            if lock.try_lock().is_err() {
                tracing::warn!("waiting for the previous {} to exit", role.name());
                lock.lock()?;
            }
            std::io::Result::Ok((std::path::absolute(path)?, lock))
        };
        let (path, lock) = lock().context(format!("use {}", path.display()))?;
        // Each volume takes about 20 descriptors.
        tidewater_proto::resources::set_up();
        Ok(Self { entries: path.join("mounts"), socket: path.join("keeper.sock"), _lock: lock })
    }

    fn entry(&self, name: &str) -> Entry {
        Entry::at(&self.entries.join(name))
    }

    /// The entries of NBD devices. They outlive both processes, and `/dev/null` stands for their connection.
    fn nbd_devices(&self) -> Vec<(Entry, File)> {
        let entries = Entry::all_in(&self.entries).unwrap_or_default().into_iter();
        let devices = entries.filter(|(_, record)| record.target.source.nbd.is_some());
        devices.filter_map(|(entry, _)| Some((entry, File::open("/dev/null").ok()?))).collect()
    }
}
