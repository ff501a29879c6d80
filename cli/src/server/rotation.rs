//! Detects hard disks, for which the default tier is wrong.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use rustix::fs::{major, minor};
use tidewater_base::file_system::existing;

/// Whether the disk under `path`, which need not exist yet, reports that it rotates.
pub(super) fn is_on_hard_disk(path: &Path) -> bool {
    let Ok(disk) = existing(path).and_then(fs::metadata).map(|found| found.dev()) else {
        return false;
    };
    let device = fs::canonicalize(format!("/sys/dev/block/{}:{}", major(disk), minor(disk)));
    device.is_ok_and(|device| rotates(&device))
}

/// `device` is the sysfs directory of a disk or a partition. Virtio disks report rotation whatever backs them.
fn rotates(device: &Path) -> bool {
    let flag = |disk: &Path| fs::read_to_string(disk.join("queue/rotational")).ok();
    let is_virtio =
        device.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"vd"));
    !is_virtio && device.ancestors().take(2).find_map(flag).is_some_and(|flag| flag.trim() == "1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_inherits_the_rotational_flag_unless_its_disk_is_virtual() {
        let sysfs = tempfile::tempdir().expect("a directory");
        for (disk, flag, expected) in
            [("sda", "1\n", true), ("sdb", "0\n", false), ("vda", "1\n", false)]
        {
            let directory = sysfs.path().join(disk);
            fs::create_dir_all(directory.join("queue")).expect("created");
            fs::write(directory.join("queue/rotational"), flag).expect("written");
            let partition = directory.join(format!("{disk}1"));
            assert_eq!([rotates(&directory), rotates(&partition)], [expected; 2], "{disk}");
        }
    }
}
