//! Finds the disks under a directory, and their labels.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{major, minor};
use tidewater_proto::mount_table;

/// The sysfs directories of the disks under `directory`. Empty if they are unknown, as for ZFS.
pub(super) fn disks_under(directory: &Path) -> BTreeSet<PathBuf> {
    // An empty directory may be the mount point of a missing disk, and must not be attributed to the system's disk.
    let is_in_use = fs::read_dir(directory).is_ok_and(|mut all| matches!(all.next(), Some(Ok(_))));
    let number = block_device(directory).filter(|_| is_in_use);
    let link = number.map(|number| format!("/sys/dev/block/{}:{}", major(number), minor(number)));
    link.map(|link| whole_disks(Path::new(&link))).unwrap_or_default()
}

/// btrfs gives its files an anonymous device number, so there the source of the mount is used.
fn block_device(directory: &Path) -> Option<u64> {
    let number = directory.metadata().ok()?.dev();
    if major(number) != 0 {
        return Some(number);
    }
    let directory = directory.canonicalize().ok()?;
    let mounts = mount_table::of_thread().ok()?.into_iter();
    let mount = mounts
        .filter(|mount| directory.starts_with(&mount.mount_point))
        .max_by_key(|mount| mount.mount_point.components().count())?;
    let source = mount.mount_source.filter(|source| source.starts_with("/dev/"))?;
    Some(fs::metadata(source).ok()?.rdev())
}

/// Follows a partition to its disk, and a RAID, LVM or encrypted device to its members.
fn whole_disks(device: &Path) -> BTreeSet<PathBuf> {
    let Ok(mut device) = device.canonicalize() else { return BTreeSet::new() };
    if device.join("partition").exists() {
        device.pop();
    }
    let members = fs::read_dir(device.join("slaves")).into_iter().flatten().flatten();
    let disks: BTreeSet<_> = members.flat_map(|member| whole_disks(&member.path())).collect();
    if disks.is_empty() { BTreeSet::from([device]) } else { disks }
}

/// The model and the serial number as far as the kernel knows them, for a host without `smartctl`.
pub(super) fn labels(disk: &Path) -> (Option<String>, Option<String>) {
    let read = |name: &str, header_bytes: usize| {
        let bytes = fs::read(disk.join(name)).ok()?;
        super::smart::label(&String::from_utf8_lossy(bytes.get(header_bytes..)?))
    };
    let serial = read("device/serial", 0).or_else(|| read("serial", 0));
    (read("device/model", 0), serial.or_else(|| read("device/vpd_pg80", 4)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_volume_on_a_mirror_of_partitions_is_on_both_disks() {
        let sysfs = tempfile::tempdir().expect("a directory");
        let root = sysfs.path().canonicalize().expect("exists");
        for directory in ["sda/sda1", "sdb/sdb1", "sda/device", "md0/slaves", "dm-0/slaves"] {
            fs::create_dir_all(root.join(directory)).expect("created");
        }
        for (disk, partition) in [("sda", "sda1"), ("sdb", "sdb1")] {
            let directory = root.join(disk).join(partition);
            fs::write(directory.join("partition"), "1\n").expect("written");
            symlink(directory, root.join("md0/slaves").join(partition)).expect("linked");
        }
        symlink(root.join("md0"), root.join("dm-0/slaves/md0")).expect("linked");
        assert_eq!(whole_disks(&root.join("dm-0")), [root.join("sda"), root.join("sdb")].into());

        fs::write(root.join("sda/device/vpd_pg80"), b"\0\x80\0\x08  ZA1234").expect("written");
        assert_eq!(labels(&root.join("sda")), (None, Some("ZA1234".to_owned())));
    }

    #[test]
    fn an_empty_or_missing_directory_is_on_no_disk() {
        let directory = tempfile::tempdir().expect("a directory");
        assert!(disks_under(directory.path()).is_empty());
        assert!(disks_under(&directory.path().join("missing")).is_empty());
    }
}
