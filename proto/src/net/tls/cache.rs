//! Local copies of the cluster's revocation lists. They protect a restarted process until it reaches the meta leader,
//! and outlive a loss of the metadata. A process works without them.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use super::revocations::Revocations;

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
    let temporary = directory.join(format!(".{FILE}.{}", std::process::id()));
    let written = File::create(&temporary).and_then(|mut file| {
        file.write_all(cached.pem().as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, directory.join(FILE))?;
        File::open(directory)?.sync_all()
    });
    if written.is_err() {
        fs::remove_file(&temporary).ok();
    }
    written
}
