//! Creates and labels the file system of a blank disk.

use std::path::Path;

use tidewater_base::failure::Failure;

use super::{
    blank,
    block::{BlockDevice, Superblock},
    record::{FileSystem, Record},
    tools,
};

/// The label until the cluster's id is known.
const UNASSIGNED_LABEL: &str = "tidewater";
/// Precedes the start of the cluster's id. An XFS label has at most 12 bytes.
const CLUSTER_PREFIX: &str = "tw-";
const CLUSTER_DIGITS: usize = 8;

/// Fails if a program that formatting needs is missing.
pub(super) fn check_tools() -> Result<(), Failure> {
    ["mkfs.xfs", "xfs_io"].iter().try_for_each(|program| tools::run(program, &[&"-V"]).map(drop))
}

/// Formats `device`, which must be blank or hold an unfinished `file_system`. The record precedes each step.
pub(super) fn create(
    device: &BlockDevice,
    file_system: &FileSystem,
    record: &mut Record,
) -> Result<(), Failure> {
    assert!(!file_system.is_formatted, "a finished file system may hold data");
    let path = device.path();
    record.put(file_system)?;
    let uuid = format!("uuid={}", file_system.uuid);
    let found = Superblock::read(&path).ok().flatten();
    eprintln!("formatting {}", path.display());
    if found.is_some_and(|found| found.uuid == file_system.uuid) {
        tools::run("mkfs.xfs", &[&"-q", &"-f", &"-m", &uuid, &"-L", &UNASSIGNED_LABEL, &path])?;
    } else {
        // Minutes may have passed since the first check.
        blank::check(device, &path)?;
        tools::run("mkfs.xfs", &[&"-q", &"-m", &uuid, &"-L", &UNASSIGNED_LABEL, &path])?;
    }
    record.put(&FileSystem { is_formatted: true, ..file_system.clone() })
}

/// Names the cluster in the label of a mounted file system, where another host can read it without mounting.
pub(super) fn label(mount_point: &Path, cluster: &str) -> Result<(), Failure> {
    let digits: String =
        cluster.chars().filter(char::is_ascii_hexdigit).take(CLUSTER_DIGITS).collect();
    let command = format!("label -s {CLUSTER_PREFIX}{digits}");
    tools::run("xfs_io", &[&"-c", &command, &mount_point]).map(drop)
}

/// Describes the server that has written `label`, if it is a Tidewater server.
pub(super) fn owner_in_label(label: &str) -> Option<String> {
    if label == UNASSIGNED_LABEL {
        return Some("another Tidewater server".to_owned());
    }
    let digits = label.strip_prefix(CLUSTER_PREFIX)?;
    let is_id = digits.len() == CLUSTER_DIGITS && digits.chars().all(|c| c.is_ascii_hexdigit());
    is_id.then(|| format!("a Tidewater server of the cluster whose id starts with {digits}"))
}
