//! Detects a disk that /etc/fstab lists, but that is not mounted.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// A mount point of /etc/fstab at or above `directory` that has nothing mounted. The directory need not exist.
pub fn unmounted_above(directory: &Path) -> Option<PathBuf> {
    let directory = resolved(directory);
    let mounted = mounted_above(&directory);
    mount_points_above(&directory, "/etc/fstab").into_iter().find(|point| !mounted.contains(point))
}

/// The mounts at or above `directory`, other than the root.
pub(crate) fn mounted_above(directory: &Path) -> Vec<PathBuf> {
    mount_points_above(directory, "/proc/self/mounts")
}

/// Resolves the symbolic links in the part of an absolute path that exists.
fn resolved(path: &Path) -> PathBuf {
    let resolve = |part: &Path| Some(part.canonicalize().ok()?.join(path.strip_prefix(part).ok()?));
    path.ancestors()
        .filter(|part| part.is_absolute())
        .find_map(resolve)
        .unwrap_or_else(|| path.to_owned())
}

/// The mount points above `directory`, other than the root, in a file with the format of /etc/fstab.
fn mount_points_above(directory: &Path, file: &str) -> Vec<PathBuf> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let entries = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let fields = entries.filter_map(|line| line.split_whitespace().nth(1));
    let points = fields.map(|field| PathBuf::from(field.replace(r"\040", " ")));
    points.filter(|point| directory.starts_with(point) && point != Path::new("/")).collect()
}
