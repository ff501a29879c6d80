//! Keeps a server's files from the other users of its host.
//!
//! The umask covers new files, including those that RocksDB creates. Releases up to 0.3.0 left their files readable, so
//! each start also restricts the existing ones. Those are selected by name, because a configured directory may be the
//! root of a disk that other programs use too.

use std::{
    fs::{self, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
};

use rustix::{
    fs::Mode,
    process::{geteuid, umask},
};

/// The permissions of the group and of other users.
const SHARED: u32 = 0o077;
/// Marks a directory that is meant for several users, such as `/var/tmp`.
const STICKY: u32 = 0o1000;

/// The entries of each kind of directory.
pub(super) const META: &[&str] =
    &["db", "durable", "history", "lock", "planner.json", "planner.tmp", "snapshots", "stale"];
pub(super) const CHUNKSERVER: &[&str] = &[
    "ballast",
    "ballast-inodes",
    "catalog",
    "cluster-crl.pem",
    "identity.json",
    "journal",
    "key-slots.json",
    "lock",
    "meta-nodes",
    "revision.json",
    "runs.json",
    "server.lock",
];
pub(super) const DEVICE: &[&str] = &["ballast", "slots"];

/// Makes all files that this process creates from now on private.
pub(super) fn restrict_new_files() {
    umask(Mode::RWXG | Mode::RWXO);
}

/// Makes the entries with these `names` private, and `directory` too unless it holds other files. A failure is only
/// logged, because some file systems have no permissions, and a failed disk must not stop the server.
pub(super) fn restrict_existing(directory: &Path, names: &[&str]) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    let mut is_dedicated = true;
    for entry in entries.flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        // This follows a link, with which an operator may have moved the journal to another disk.
        let Ok(found) = fs::metadata(entry.path()) else { continue };
        if names.contains(&name.trim_end_matches(".new")) {
            restrict_tree(&entry.path(), &found);
        } else if name != "lost+found" {
            is_dedicated &= found.uid() == geteuid().as_raw() && found.mode() & SHARED == 0;
        }
    }
    if is_dedicated
        && let Ok(found) = fs::metadata(directory)
        && found.mode() & STICKY == 0
    {
        restrict(directory, &found);
    }
}

fn restrict_tree(path: &Path, found: &Metadata) {
    restrict(path, found);
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if let Ok(found) = entry.metadata()
            && !found.is_symlink()
        {
            restrict_tree(&entry.path(), &found);
        }
    }
}

fn restrict(path: &Path, found: &Metadata) {
    if found.mode() & SHARED != 0
        && (found.is_file() || found.is_dir())
        && let Err(error) =
            fs::set_permissions(path, Permissions::from_mode(found.mode() & !SHARED))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove the permissions of other users");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).expect("exists").mode() & 0o7777
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("owned");
    }

    #[test]
    fn other_files_on_a_shared_disk_stay_readable() {
        let disk = tempfile::tempdir().expect("a directory");
        let root = disk.path();
        fs::create_dir(root.join("journal")).expect("created");
        for name in ["journal/journal-0-0", "notes"] {
            fs::write(root.join(name), "x").expect("written");
            set_mode(&root.join(name), 0o644);
        }
        symlink("../notes", root.join("journal/link")).expect("linked");
        set_mode(root, 0o755);
        restrict_existing(root, CHUNKSERVER);
        let modes = ["", "notes", "journal", "journal/journal-0-0"].map(|n| mode(&root.join(n)));
        assert_eq!(modes, [0o755, 0o644, 0o700, 0o600]);

        fs::remove_file(root.join("notes")).expect("removed");
        for (before, after) in [(0o1777, 0o1777), (0o755, 0o700)] {
            set_mode(root, before);
            restrict_existing(root, CHUNKSERVER);
            assert_eq!(mode(root), after);
        }
    }
}
