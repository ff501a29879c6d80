//! Remembers the mount points of a server's directories, so that an unmounted disk is not taken for a new one.
//!
//! The record cannot be on the disks that it describes. It is in systemd's state directory, or else beside the
//! configuration file. A server that can write to neither starts without the check.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::MetadataExt as _,
    path::{self, Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use tidewater_base::file_system::existing;

use crate::failure::{Code, Failure};

/// The mount point of each directory.
type Record = BTreeMap<PathBuf, PathBuf>;

/// Refuses a directory without files whose disk is no longer mounted, and then records the present mount points.
/// Must precede the creation of any directory. Those in `given_up` may start empty anywhere.
pub(super) fn check(
    config: Option<&Path>,
    directories: &[PathBuf],
    given_up: &[PathBuf],
) -> Result<(), Failure> {
    let Some(file) = record_file(config) else { return Ok(()) };
    let stored = fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let before: Record = stored.unwrap_or_default();
    let own_mount = mount_point(&file);
    let mut present = Record::new();
    for configured in directories {
        let Ok(directory) = path::absolute(configured) else { continue };
        if let Some(expected) = before.get(&directory)
            && !given_up.contains(configured)
            && !has_files(&directory)
            && !is_mount_point(expected)
        {
            let directory = directory.display();
            let expected = expected.display();
            let message = format!("{directory} has no data, because {expected} is not mounted");
            return Err(Failure::new(Code::Conflict, message).hint(format!(
                "mount the disk or its replacement; to create the directory without it, delete {}",
                file.display()
            )));
        }
        let separate = mount_point(&directory).filter(|point| Some(point) != own_mount.as_ref());
        present.extend(separate.map(|point| (directory, point)));
    }
    if present != before
        && let Err(error) = save(&file, &present)
    {
        tracing::warn!(file = %file.display(), %error, "cannot record the mount points; an unmounted disk will look like a new one");
    }
    Ok(())
}

fn record_file(config: Option<&Path>) -> Option<PathBuf> {
    let state = env::var_os("STATE_DIRECTORY").and_then(|list| env::split_paths(&list).next());
    let state = state.filter(|directory| directory.is_dir());
    // Several servers may run in one unit, so the record is named after the configuration.
    let mut name = config.and_then(Path::file_name).unwrap_or("server".as_ref()).to_owned();
    name.push(".mounts");
    Some(state.as_deref().or_else(|| config?.parent())?.join(name))
}

fn save(file: &Path, record: &Record) -> io::Result<()> {
    let mut file = File::create(file)?;
    file.write_all(&serde_json::to_vec_pretty(record)?)?;
    file.sync_all()
}

/// A directory with files may have been moved off its disk on purpose.
fn has_files(directory: &Path) -> bool {
    let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().is_file() || has_files(&entry.path()))
}

/// The mount point under which `path` is, or would be created.
fn mount_point(path: &Path) -> Option<PathBuf> {
    let resolved = existing(path).ok()?.canonicalize().ok()?;
    resolved.ancestors().find(|above| is_mount_point(above)).map(Path::to_owned)
}

fn is_mount_point(path: &Path) -> bool {
    // Only statx(2) shows a bind mount within one file system, and only since Linux 5.8.
    let is_root = statx(CWD, path, AtFlags::empty(), StatxFlags::empty())
        .is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT));
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev());
    is_root
        || match device(path) {
            Ok(own) => path.parent().and_then(|parent| device(parent).ok()) != Some(own),
            // A failed disk is still mounted, and opening the directory reports its error.
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
}
