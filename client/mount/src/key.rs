//! Keeps an encrypted volume's master key, or a backup's ticket, for the processes that resume its mount.
//!
//! They cannot unlock the volume again: the key file may have been a pipe, or its key may have been removed. The key is
//! in a file that only root can read and that is never on a disk. Unlike a descriptor, the file also outlives the death
//! of both processes, as an NBD device does.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, symlink},
    path::Path,
};

use tidewater_backup::Ticket;
use tidewater_client::keys::VolumeKey;

use crate::registry::{Entry, file};

/// Holds the key, behind a link, if the entry is on a disk.
const SHARED_MEMORY: &str = "/dev/shm";

fn is_in_memory(directory: &Path) -> io::Result<bool> {
    Ok(rustix::fs::statfs(directory)?.f_type == libc::TMPFS_MAGIC)
}

pub(crate) fn store(entry: &Entry, key: &VolumeKey) -> io::Result<()> {
    store_bytes(entry, key.expose().as_ref())
}

pub(crate) fn store_ticket(entry: &Entry, ticket: &Ticket) -> io::Result<()> {
    store_bytes(entry, &serde_json::to_vec(ticket)?)
}

pub(crate) fn load_ticket(entry: &Entry) -> io::Result<Ticket> {
    Ok(serde_json::from_slice(&fs::read(entry.path(file::KEY))?)?)
}

fn store_bytes(entry: &Entry, secret: &[u8]) -> io::Result<()> {
    let mut path = entry.path(file::KEY);
    if !is_in_memory(entry.directory())? {
        let shared = Path::new(SHARED_MEMORY);
        if !is_in_memory(shared)? {
            return Err(io::Error::other(format!("neither it nor {SHARED_MEMORY} is a tmpfs")));
        }
        let target = shared.join(format!("tidewater-key-{:032x}", rand::random::<u128>()));
        // The link comes first, so that removing the entry always removes the key.
        symlink(&target, &path)?;
        path = target;
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(secret)
}

/// Returns `None` for a plain volume. If an encrypted volume's key is gone, the cluster refuses the attachment.
pub(crate) fn load(entry: &Entry) -> io::Result<Option<VolumeKey>> {
    match fs::read(entry.path(file::KEY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => Ok(VolumeKey::from_exposed(bytes?)),
    }
}
