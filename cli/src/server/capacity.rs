//! Default capacity of a device.

use std::{
    fs,
    io::{
        self,
        ErrorKind::{NotADirectory, PermissionDenied},
    },
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use tidewater_base::file_system::existing;
use tidewater_join::CATALOG_SHARE;

/// Unit of `st_blocks` in stat(2), regardless of the file system's block size.
const STAT_BLOCK_BYTES: u64 = 512;

/// The default capacity leaves 1/N of the space to the catalog, which needs up to 0.5 % of the data and as much again
/// to compact, and to the file system's metadata.
const HEADROOM_SHARE: u64 = 64;
/// Further headroom for the catalog's preallocated logs. It is at most an eighth of the space.
const HEADROOM_BYTES: u64 = 256 << 20;

/// A file system with less free space than this counts as filled by other files.
const FULL_BYTES: u64 = 48 << 20;

/// Space set aside for preallocated files, such as the journals.
pub(super) struct Reserved {
    /// Directory that holds the files.
    pub(super) directory: PathBuf,
    /// Total size once fully allocated.
    pub(super) bytes: u64,
    /// Space beside the files, into which the catalog can still grow.
    pub(super) catalog_bytes: u64,
}

/// A device's directory, and its capacity if one is configured.
pub(super) struct Claim {
    pub(super) directory: PathBuf,
    pub(super) capacity_bytes: Option<u64>,
}

/// The space that the catalog still needs for the devices on other file systems. The headroom covers only those on its
/// own. It is at most half of the file system, so that a device there keeps some capacity.
pub(super) fn catalog_bytes(all: &[Claim], reserved: &Reserved) -> u64 {
    let file_system = |path: &Path| existing(path).and_then(fs::metadata).map(|m| m.dev()).ok();
    let own = file_system(&reserved.directory);
    let elsewhere = all.iter().filter(|claim| file_system(&claim.directory) != own);
    // The caller reports a device that cannot be queried.
    let capacities = elsewhere.filter_map(|claim| bytes(claim, all, reserved).ok());
    let needed = capacities.fold(0, u64::saturating_add) / CATALOG_SHARE;
    let space = existing(&reserved.directory).ok().and_then(|path| rustix::fs::statvfs(path).ok());
    let most = space.map_or(0, |space| space.f_blocks * space.f_frsize / 2);
    let taken = taken_bytes(&reserved.directory.with_file_name("catalog")).unwrap_or(0);
    needed.min(most).saturating_sub(taken)
}

/// The capacity of `device`, which is one of `all`. Devices without a configured capacity share what the others leave
/// of their file system.
///
/// # Errors
///
/// Fails if the file system cannot be queried.
pub(super) fn bytes(device: &Claim, all: &[Claim], reserved: &Reserved) -> io::Result<u64> {
    if let Some(configured) = device.capacity_bytes {
        return Ok(configured);
    }
    let file_system = |claim: &Claim| fs::metadata(existing(&claim.directory)?).map(|m| m.dev());
    let own = file_system(device)?;
    // The store reports an unreadable directory, and can start without a dead disk.
    let taken_by = |claim: &Claim| match taken_bytes(&claim.directory) {
        Err(error) if !matches!(error.kind(), PermissionDenied | NotADirectory) => Ok(0),
        taken => taken,
    };
    let mut configured = 0_u64;
    let mut taken_by_all = Vec::new();
    let mut taken_by_defaults = Vec::new();
    for other in all.iter().filter(|other| file_system(other).is_ok_and(|id| id == own)) {
        let taken = taken_by(other)?;
        taken_by_all.push(taken);
        match other.capacity_bytes {
            Some(capacity) => configured = configured.saturating_add(capacity.max(taken)),
            None => taken_by_defaults.push(taken),
        }
    }
    let space = usable_bytes(&device.directory, taken_by_all.iter().sum(), reserved)?;
    let taken = taken_by(device)?;
    Ok(if configured < space {
        share(space - configured, taken, taken_by_defaults)
    } else {
        // The configured capacities overcommit the file system, which must not leave this device without any.
        share(space, taken, taken_by_all)
    })
}

/// The part of `space` for a device that has taken `own` bytes. Parts are equal, except that a device keeps what it has
/// taken, as far as the space allows.
fn share(mut space: u64, own: u64, mut taken: Vec<u64>) -> u64 {
    let kept = own.min(space);
    taken.sort_unstable();
    while let [_, .., largest] = taken[..]
        && largest > space / taken.len() as u64
    {
        space = space.saturating_sub(largest);
        taken.pop();
    }
    kept.max(space / taken.len().max(1) as u64)
}

/// Free space plus the `taken` bytes of the devices, minus outstanding reservations on the same disk and
/// some headroom. The result stays constant as the devices fill.
///
/// If other files have filled the file system, an existing device may grow to the file system's size instead. The
/// server then follows the free space, and needs no restart once those files are gone.
fn usable_bytes(directory: &Path, taken: u64, reserved: &Reserved) -> io::Result<u64> {
    let there = existing(directory)?;
    let found = rustix::fs::statvfs(there)?;
    let reserved_there = existing(&reserved.directory)?;
    let shares_disk = fs::metadata(there)?.dev() == fs::metadata(reserved_there)?.dev();
    let missing = reserved.bytes.saturating_sub(taken_bytes(&reserved.directory)?);
    let missing = missing.saturating_add(reserved.catalog_bytes);
    let free = found.f_bavail * found.f_frsize;
    if taken > 0 && free < FULL_BYTES {
        return Ok(sum(
            found.f_blocks * found.f_frsize,
            0,
            if shares_disk { reserved.bytes } else { 0 },
        ));
    }
    // The ballast beside the journals is part of the headroom, and does not exist at the first start.
    let ballast = fs::metadata(reserved.directory.with_file_name("ballast")).ok();
    let ballast_blocks = ballast.filter(|_| shares_disk).map_or(0, |file| file.blocks());
    let free = free + ballast_blocks * STAT_BLOCK_BYTES;
    Ok(sum(free, taken, if shares_disk { missing } else { 0 }))
}

fn sum(free: u64, taken: u64, missing: u64) -> u64 {
    let space = free.saturating_add(taken).saturating_sub(missing);
    space - space / HEADROOM_SHARE - HEADROOM_BYTES.min(space / 8)
}

/// Bytes on the disk that the files in `directory` take; 0 if there is no such directory.
fn taken_bytes(directory: &Path) -> io::Result<u64> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(error),
    };
    let mut bytes = 0;
    for entry in entries {
        bytes += entry?.metadata()?.blocks() * STAT_BLOCK_BYTES;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_that_fills_keeps_its_capacity() {
        let free = 100 << 30;
        let slots = 40 << 30;
        let journal = 1 << 30;
        let fresh = sum(free, 0, journal);
        let restarted = sum(free - journal, 0, 0);
        let filled = sum(free - journal - slots, slots, 0);
        assert_eq!((fresh, restarted), (filled, filled));
        assert_eq!(sum(1, 0, 2), 0, "no room for the journal");
    }

    #[test]
    fn the_default_capacity_leaves_room_for_the_catalog() {
        let left_mib = |mib: u64| mib - (sum(mib << 20, 0, 0) >> 20);
        assert_eq!([320, 64 << 10, 1 << 20].map(left_mib), [45, 1_280, 16_640]);
    }

    #[test]
    fn the_journals_disk_keeps_room_for_the_catalog_of_the_other_disks() {
        let data = tempfile::tempdir().expect("a directory");
        let claim = |directory: PathBuf, capacity_bytes| Claim { directory, capacity_bytes };
        let all = [
            claim(data.path().join("d0"), None),
            claim(data.path().join("d1"), Some(1 << 20)),
            claim("/proc/other-disk".into(), Some(200 << 20)),
        ];
        let mut reserved =
            Reserved { directory: data.path().join("journal"), bytes: 0, catalog_bytes: 0 };
        assert_eq!(catalog_bytes(&all, &reserved), 1 << 20);
        assert_eq!(catalog_bytes(&all[..2], &reserved), 0);
        reserved.catalog_bytes = u64::MAX;
        assert_eq!(bytes(&all[0], &all, &reserved).expect("answers"), 0);
    }

    #[test]
    fn devices_share_free_space_equally_and_keep_their_used_space() {
        let shares = |taken: [u64; 3]| taken.map(|own| share(90, own, taken.to_vec()));
        assert_eq!(shares([0, 10, 30]), [30, 30, 30]);
        assert_eq!(shares([0, 10, 50]), [20, 20, 50]);
        assert_eq!(shares([0, 25, 50]), [15, 25, 50]);
        assert_eq!(share(90, 95, vec![95]), 90);
    }

    #[test]
    fn only_allocated_disk_blocks_count_as_used() {
        let directory = tempfile::tempdir().expect("a directory");
        let device = directory.path().join("d0");
        assert_eq!(taken_bytes(&device).expect("answers"), 0, "not made yet");
        assert_eq!(existing(&device).expect("found"), directory.path());
        fs::create_dir(&device).expect("writable");
        let file = fs::File::create(device.join("slots")).expect("writable");
        file.set_len(1 << 40).expect("sparse");
        assert!(taken_bytes(&device).expect("answers") < 1 << 20, "a hole takes nothing");
        fs::write(device.join("more"), vec![1; 4 << 20]).expect("written");
        fs::File::open(device.join("more")).and_then(|f| f.sync_all()).expect("on the disk");
        let taken = taken_bytes(&device).expect("answers");
        assert!((4 << 20..5 << 20).contains(&taken), "{taken}");
    }
}
