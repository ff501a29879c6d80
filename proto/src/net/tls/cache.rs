//! Local copies of the cluster's revocation lists. They protect a restarted process until it reaches the meta leader,
//! and outlive a loss of the metadata. A process works without them.

use std::{fs, io, path::Path};

use super::revocations::Revocations;
use crate::atomic_file::{self, Options, Temporary};

const FILE: &str = "cluster-crl.pem";

pub(super) fn read(directory: &Path) -> Revocations {
    let path = directory.join(FILE);
    let Ok(bytes) = fs::read(&path) else { return Revocations::default() };
    Revocations::parse(&bytes).unwrap_or_else(|reason| {
        tracing::warn!(path = %path.display(), reason, "ignoring the cached revocation lists");
        Revocations::default()
    })
}

/// Adds `lists` to the copy in `directory`, which other processes may share.
pub(super) fn extend(directory: &Path, lists: &Revocations) -> io::Result<()> {
    let mut cached = read(directory);
    if lists.missing_from(&cached).is_empty() {
        return Ok(());
    }
    cached.merge(lists);
    let options = Options { temporary: Temporary::Random, ..Options::default() };
    atomic_file::replace(&directory.join(FILE), cached.pem(), options)
}
