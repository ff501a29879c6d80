//! Recognises sources to which another host can write. No lock on this host excludes such a writer.

use std::{
    fs::{self, File},
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use rustix::fs::{major, minor};

/// The magic numbers of network and cluster file systems.
const FILE_SYSTEMS: [(u32, &str); 10] = [
    (0x0000_6969, "NFS"),
    (0xff53_4d42, "SMB"),
    (0xfe53_4d42, "SMB"),
    (0x00c3_6400, "CephFS"),
    (0x0116_1970, "GFS2"),
    (0x7461_636f, "OCFS2"),
    (0x0bd0_0bd0, "Lustre"),
    (0x4750_4653, "GPFS"),
    (0x0102_1997, "9P"),
    (0x6573_5546, "FUSE"),
];

/// How a component of a remote device's path in sysfs begins.
const TRANSPORTS: [(&str, &str); 6] = [
    ("nbd", "NBD"),
    ("drbd", "DRBD"),
    ("session", "iSCSI"),
    ("rport-", "Fibre Channel"),
    ("nvme-fabrics", "NVMe over Fabrics"),
    ("ublkb", "ublk"),
];

/// The directory in sysfs of a block device, or `None` for any other file.
pub(super) fn sysfs_directory(file: &File) -> Option<PathBuf> {
    let metadata = file.metadata().ok().filter(|found| found.file_type().is_block_device())?;
    let number = metadata.rdev();
    Some(format!("/sys/dev/block/{}:{}", major(number), minor(number)).into())
}

/// Opens the file behind the loop device with this directory in sysfs.
pub(super) fn backing_file(directory: &Path) -> Option<File> {
    let path = fs::read_to_string(directory.join("loop/backing_file")).ok()?;
    File::open(path.trim_end_matches('\n')).ok()
}

/// Names the shared storage on which `file` lies. A snapshot of an RBD image does not count, because it cannot change.
pub(super) fn shared_storage(file: &File) -> Option<&'static str> {
    if let Some(directory) = sysfs_directory(file) {
        return below_device(&directory);
    }
    let magic = rustix::fs::fstatfs(file).ok()?.f_type as u32;
    FILE_SYSTEMS.iter().find(|&&(known, _)| known == magic).map(|&(_, name)| name)
}

/// Follows partitions, loop devices, the device mapper and MD down to the disks.
fn below_device(directory: &Path) -> Option<&'static str> {
    let mut directory = fs::canonicalize(directory).ok()?;
    if directory.join("partition").exists() {
        directory.pop();
    }
    if let Ok(snapshot) = fs::read_to_string(directory.join("device/current_snap")) {
        return (snapshot.trim_end() == "-").then_some("Ceph RBD");
    }
    if let Some(backing) = backing_file(&directory) {
        return shared_storage(&backing);
    }
    // With native multipath, an NVMe namespace belongs to a subsystem, which links to its controllers.
    let paths = [directory.clone()].into_iter().chain(links(&directory.join("device"), "nvme"));
    for path in paths {
        let is_used = |start: &str| {
            path.iter().any(|component| component.as_encoded_bytes().starts_with(start.as_bytes()))
        };
        if let Some(&(_, name)) = TRANSPORTS.iter().find(|(start, _)| is_used(start)) {
            return Some(name);
        }
    }
    links(&directory.join("slaves"), "").iter().find_map(|lower| below_device(lower))
}

/// The targets of the entries of `directory` whose names begin with `start`.
fn links(directory: &Path, start: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(start));
    named.filter_map(|entry| fs::canonicalize(entry.path()).ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_device_is_shared_if_any_disk_below_it_is_remote_and_not_an_rbd_snapshot() {
        let sysfs = tempfile::tempdir().unwrap();
        let directory = |path: &str| {
            let path = sysfs.path().join(path);
            fs::create_dir_all(&path).unwrap();
            path
        };
        let local = directory("pci0/ata1/host0/block/sda");
        let iscsi = directory("platform/host3/session1/target3/block/sdb");
        let partition = directory("rbd/0/block/rbd0/rbd0p1");
        fs::write(partition.join("partition"), "1\n").unwrap();
        let snapshot = directory("rbd/0/block/rbd0/device").join("current_snap");
        fs::write(&snapshot, "-\n").unwrap();
        assert_eq!(below_device(&local), None);
        assert_eq!(below_device(&partition), Some("Ceph RBD"));
        fs::write(&snapshot, "move\n").unwrap();
        assert_eq!(below_device(&partition), None);

        let logical = directory("virtual/block/dm-0");
        let lower = directory("virtual/block/dm-0/slaves");
        symlink(&local, lower.join("sda")).unwrap();
        assert_eq!(below_device(&logical), None);
        symlink(&iscsi, lower.join("sdb")).unwrap();
        assert_eq!(below_device(&logical), Some("iSCSI"));

        let namespace = directory("virtual/nvme-subsystem/nvme-subsys0/nvme0n1");
        symlink("..", namespace.join("device")).unwrap();
        assert_eq!(below_device(&namespace), None);
        let controller = directory("virtual/nvme-fabrics/ctl/nvme0");
        symlink(controller, namespace.with_file_name("nvme0")).unwrap();
        assert_eq!(below_device(&namespace), Some("NVMe over Fabrics"));
    }
}
