//! Decides whether a block device may be formatted. No option overrides these checks.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use rustix::fs::OFlags;
use tidewater_base::failure::{Code, Failure};
use tidewater_proto::{shell::quoted, units::ByteSize};

use super::{
    block::{BlockDevice, Superblock},
    format, tools,
};
use crate::files;

/// This many bytes at each end of a device must be zero.
const END_BYTES: u64 = 1 << 20;
/// Holds one journal of the default size, and some data.
const SIZE_BYTES_MIN: u64 = 1 << 30;
/// udev opens a device briefly after each change.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_POLL: Duration = Duration::from_millis(100);

/// Refuses a device that is in use or may hold data. `name` is the operator's name for it.
pub(super) fn check(device: &BlockDevice, name: &Path) -> Result<(), Failure> {
    let size = ByteSize(device.size_bytes());
    if device.is_read_only() {
        return Err(refused(Code::Usage, name, "it is read-only"));
    }
    check_unused(device, name)?;
    if size.0 < SIZE_BYTES_MIN {
        let reason = format!("it has {size}, but a disk needs {}", ByteSize(SIZE_BYTES_MIN));
        return Err(refused(Code::Usage, name, &reason));
    }
    let Some(contents) = contents(device)? else { return Ok(()) };
    let stable = quoted(&device.stable_path().to_string_lossy());
    let zero = format!("dd if=/dev/zero of={stable} bs=1M count=1 conv=fsync");
    Err(refused(Code::Conflict, name, &format!("{contents} ({})", device.describe())).hint(
        format!(
            "no disk was changed; if this is the right disk, these commands DESTROY its data:\n    \
         wipefs --all {stable}\n    {zero}\n    {zero} oflag=seek_bytes seek={}",
            size.0 - END_BYTES
        ),
    ))
}

pub(super) fn refused(code: Code, name: &Path, reason: &str) -> Failure {
    Failure::new(code, format!("cannot use {}: {reason}", name.display()))
}

/// Refuses a device that the kernel or a process uses.
pub(super) fn check_unused(device: &BlockDevice, name: &Path) -> Result<(), Failure> {
    let began = Instant::now();
    while let Some(reason) = usage(device)? {
        if began.elapsed() >= PROBE_TIMEOUT {
            return Err(refused(Code::Conflict, name, &format!("it is in use: {reason}")).hint(
                "no disk was changed; `lsblk` lists the disks, and a mounted one is named by its mount point",
            ));
        }
        thread::sleep(PROBE_POLL);
    }
    Ok(())
}

fn usage(device: &BlockDevice) -> Result<Option<String>, Failure> {
    if let Some(holder) = device.holders().first() {
        return Ok(Some(format!("it is part of /dev/{holder}")));
    }
    let path = device.path();
    match File::options().read(true).custom_flags(OFlags::EXCL.bits().cast_signed()).open(&path) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            return Ok(Some(
                "it or one of its partitions is mounted or opened exclusively".to_owned(),
            ));
        }
        Err(error) => return Err(files::failed("open", &path, error)),
    }
    // Hypervisors and databases open their disks without `O_EXCL`.
    let mut paths = vec![path];
    paths.extend(device.partitions().iter().map(|name| Path::new("/dev").join(name)));
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let opener = entries(Path::new("/proc")).find(|process| {
        let mut opened = entries(&process.path().join("fd")).map(|fd| fs::read_link(fd.path()));
        opened.any(|target| target.is_ok_and(|target| paths.contains(&target)))
    });
    Ok(opener.map(|process| format!("process {} has opened it", process.file_name().display())))
}

/// Describes what the device holds, unless it is blank.
fn contents(device: &BlockDevice) -> Result<Option<String>, Failure> {
    let path = device.path();
    let unreadable = |error| files::failed("read", &path, error);
    let superblock = Superblock::read(&path).map_err(unreadable)?;
    if let Some(owner) = superblock.and_then(|found| format::owner_in_label(&found.label)) {
        return Ok(Some(format!("it belongs to {owner}")));
    }
    let listed = tools::run("wipefs", &[&"--no-act", &"--noheadings", &"--output=TYPE", &path])?;
    let mut signatures: Vec<_> = listed.split_whitespace().collect();
    signatures.dedup();
    if !signatures.is_empty() {
        return Ok(Some(format!("it has the signature of {}", signatures.join(" and "))));
    }
    if let Some(partition) = device.partitions().first() {
        return Ok(Some(format!("it has the partition /dev/{partition}")));
    }
    // Raw database files and plain dm-crypt have no signature.
    let file = File::open(&path).map_err(unreadable)?;
    let mut bytes = vec![0; END_BYTES as usize];
    for (end, offset) in [("first", 0), ("last", device.size_bytes() - END_BYTES)] {
        file.read_exact_at(&mut bytes, offset).map_err(unreadable)?;
        if bytes.iter().any(|&byte| byte != 0) {
            return Ok(Some(format!("it has data in its {end} MiB")));
        }
    }
    Ok(None)
}
