//! Reads the kernel's mount tables.
//!
//! `procfs` parses the rows. Its own reader is not used, because it fails on a table with any name that is not UTF-8,
//! and returns paths with the kernel's escapes.

use std::{ffi::OsString, fs, io, os::unix::ffi::OsStringExt as _, path::Path};

pub use procfs::process::{MountInfo, MountOptFields};

/// The mounts that the calling thread sees, oldest first. A mount namespace belongs to a thread.
pub fn of_thread() -> io::Result<Vec<MountInfo>> {
    of_task(Path::new("/proc/thread-self"))
}

/// The mounts of the process or thread that has the directory `task` under `/proc`.
pub fn of_task(task: &Path) -> io::Result<Vec<MountInfo>> {
    Ok(parse(&fs::read(task.join("mountinfo"))?))
}

/// Parses the contents of a `mountinfo` file, and skips malformed rows.
pub fn parse(table: &[u8]) -> Vec<MountInfo> {
    let parse_row = |row: &[u8]| {
        let mut mount = MountInfo::from_line(&String::from_utf8_lossy(row)).ok()?;
        mount.mount_point = unescape(row.split(|&byte| byte == b' ').nth(4)?).into();
        Some(mount)
    };
    table.split(|&byte| byte == b'\n').filter_map(parse_row).collect()
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(mut field: &[u8]) -> OsString {
    let mut bytes = Vec::new();
    while let Some((&first, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| first == b'\\').and_then(|d| str::from_utf8(d).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(escaped.unwrap_or(first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;

    #[test]
    fn mount_points_keep_their_exact_bytes() {
        let table = b"1 0 8:1 / /caf\xe9 rw - ext4 /dev/\xff rw\n\
            malformed\n\
            2 1 0:2 / /a\\040b\\134040 ro shared:7 - tmpfs  rw\n";
        let mounts = parse(table);
        let points: Vec<_> = mounts.iter().map(|m| m.mount_point.as_os_str().as_bytes()).collect();
        assert_eq!(points, [&b"/caf\xe9"[..], br"/a b\040"]);
    }
}
