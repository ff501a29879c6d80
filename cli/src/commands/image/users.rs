//! Finds the other users of an image file: QEMU processes and loop devices.

use std::{
    fs::{self, File},
    os::{fd::AsRawFd as _, unix::fs::MetadataExt as _},
    path::Path,
};

/// QEMU locks these bytes of an image to state that it writes to the image, and that no other process may.
const WRITES: i64 = 101;
const FORBIDS_WRITES: i64 = 201;

/// Describes a user that may write to the image. If there is none, QEMU cannot become one while `file` is open.
pub(super) fn find_writer(file: &File) -> Option<String> {
    if !exclude_qemu_writers(file) {
        return Some("a QEMU process that may write to it".to_owned());
    }
    writable_loop_device(file).map(|name| format!("the loop device {name}, which may be mounted"))
}

/// A file system on a loop device keeps changes in memory, so its backing file is inconsistent even while it is idle.
fn writable_loop_device(file: &File) -> Option<String> {
    let own = file.metadata().ok()?;
    let is_writer = |device: &Path| {
        let attribute = |name| fs::read_to_string(device.join(name)).unwrap_or_default();
        let backing = fs::metadata(attribute("loop/backing_file").trim_end_matches('\n'));
        backing.is_ok_and(|backing| (backing.dev(), backing.ino()) == (own.dev(), own.ino()))
            && attribute("ro").trim_end() == "0"
    };
    let device = fs::read_dir("/sys/block").ok()?.flatten().find(|one| is_writer(&one.path()))?;
    Some(format!("/dev/{}", device.file_name().display()))
}

/// Follows QEMU's locking protocol as a reader. Returns false if a writer has the image, and true if the file system
/// has no locks.
#[allow(unsafe_code, reason = "rustix has no locks of byte ranges")]
fn exclude_qemu_writers(file: &File) -> bool {
    let call = |command, kind: libc::c_int, byte| {
        let l_type = kind as libc::c_short;
        let l_whence = libc::SEEK_SET as libc::c_short;
        let mut lock = libc::flock { l_type, l_whence, l_start: byte, l_len: 1, l_pid: 0 };
        // SAFETY: the descriptor is open, and both commands take a pointer to a valid `flock`.
        let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
        (result == 0).then_some(libc::c_int::from(lock.l_type))
    };
    call(libc::F_OFD_SETLK, libc::F_RDLCK, FORBIDS_WRITES);
    call(libc::F_OFD_GETLK, libc::F_WRLCK, WRITES).is_none_or(|found| found == libc::F_UNLCK)
}
