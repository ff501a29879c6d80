//! A raw file or a block device as the source of a live import.
//!
//! The volume must never get data from two versions of its source. A job therefore checks for a change after each read,
//! and a later job compares the source's id with the one that the volume has recorded. An id only samples the contents,
//! so that comparison also relies on a modification time or on write counters.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};
use tidewater_client::{
    live::{Source, SourceError},
    rpc,
};
use tidewater_proto::geometry::{BLOCK_BYTES, CHUNK_BYTES};

use super::sharing::{backing_file, sysfs_directory};

/// The most ranges of data that a volume records.
const RANGES_MAX: u64 = 65_536;
/// The id covers this much of the source's start, which holds the partition table and usually the first superblock.
const HEAD_BYTES: u64 = 4 * CHUNK_BYTES;
/// The id also covers this many blocks, evenly spaced.
const SAMPLES: u64 = 64;
/// The attributes in sysfs that distinguish a logical volume, an RBD image or a disk from its copies, on any host.
const NAMES: [&str; 5] = ["dm/uuid", "device/image_id", "device/snap_id", "device/wwid", "wwid"];
/// The positions of the written and the discarded sectors in a device's `stat`.
const CHANGED_SECTORS: [usize; 2] = [6, 13];
/// Separates the parts of a device's id: its contents, its attachment to a host, and its version in that attachment.
const SEPARATOR: &str = "; ";

/// How a source compares with the one from which an import began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Unchanged,
    /// The sampled contents match, but no write counters cover the time in between.
    Unknown,
    Changed,
}

pub(super) struct RawImage {
    disk: Arc<Disk>,
    description: rpc::LiveSource,
}

struct Disk {
    file: File,
    path: PathBuf,
    size_bytes: u64,
    /// `None` for a regular file.
    sysfs: Option<PathBuf>,
    /// The file behind a loop device. A write to that file bypasses the device's counters.
    backing: Option<File>,
    /// The result of [`Disk::version`] when the job began.
    first_version: String,
}

impl RawImage {
    /// `data_bytes` is the space to reserve.
    pub(super) fn new(file: File, path: &Path, data_bytes: u64) -> io::Result<Self> {
        let sysfs = sysfs_directory(&file);
        if sysfs.is_some() {
            // Earlier writes that are still in the page cache would otherwise count as changes later.
            file.sync_all().ok();
        }
        let size_bytes = seek(&file, SeekFrom::End(0))?;
        let path = std::path::absolute(path)?;
        let backing = sysfs.as_deref().and_then(backing_file);
        let first_version = String::new();
        let mut disk = Disk { file, path, size_bytes, sysfs, backing, first_version };
        disk.first_version = disk.version()?;
        let padded_bytes = size_bytes.next_multiple_of(BLOCK_BYTES);
        let unit_bytes = size_bytes.div_ceil(RANGES_MAX).next_multiple_of(CHUNK_BYTES);
        let ranges = disk.data_ranges(0..size_bytes, unit_bytes)?;
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let description = rpc::LiveSource {
            kind: rpc::LiveSourceKind::Image.into(),
            location: format!("{host}:{}", disk.path.display()),
            id: disk.id()?,
            size_bytes: padded_bytes,
            data_bytes,
            data_ranges: ranges.iter().flat_map(|r| [r.start, r.end.min(padded_bytes)]).collect(),
        };
        Ok(Self { disk: Arc::new(disk), description })
    }

    /// Compares this source with the `recorded` id of a volume's source.
    pub(super) fn compare(&self, recorded: &str) -> Comparison {
        compare_ids(recorded, &self.description.id, self.disk.notices_writes())
    }

    /// Takes the `recorded` id of a volume's source, which a job must present to the cluster.
    pub(super) fn adopt_id(&mut self, recorded: &str) {
        recorded.clone_into(&mut self.description.id);
    }

    /// Runs `read` on a thread that may block. Its result counts only if the source is still unchanged afterwards.
    async fn checked<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Disk) -> io::Result<T> + Send + 'static,
    ) -> Result<T, SourceError> {
        let disk = Arc::clone(&self.disk);
        let read = move || {
            let result = read(&disk);
            let path = disk.path.display();
            let unreadable = |error: &io::Error| format!("cannot read {path}: {error}");
            let version = disk.version().map_err(|e| SourceError::Unavailable(unreadable(&e)))?;
            if version != disk.first_version {
                let first = &disk.first_version;
                let message =
                    format!("{path} has changed during the import, from {first} to {version}");
                return Err(SourceError::Changed(message));
            }
            result.map_err(|error| match Errno::from_io_error(&error) {
                // The errors of a bad sector. Retries would keep the job from copying the rest.
                Some(Errno::IO | Errno::NODATA) => SourceError::Damaged(unreadable(&error)),
                _ => SourceError::Unavailable(unreadable(&error)),
            })
        };
        tokio::task::spawn_blocking(read).await.expect("reading does not panic")
    }
}

/// `notices_writes` is [`Disk::notices_writes`] of the second source.
fn compare_ids(first: &str, second: &str, notices_writes: bool) -> Comparison {
    let [first, second] = [first, second].map(|id| id.split(SEPARATOR).collect::<Vec<_>>());
    // The write counters of different attachments are unrelated.
    let is_reattached = first[0] == second[0] && first.get(1) != second.get(1);
    if first == second && notices_writes {
        Comparison::Unchanged
    } else if first == second || is_reattached {
        Comparison::Unknown
    } else {
        Comparison::Changed
    }
}

fn modified(file: &File) -> io::Result<jiff::Timestamp> {
    Ok(jiff::Timestamp::try_from(file.metadata()?.modified()?).unwrap_or_default())
}

/// Names a device from its attachment until its removal or a reboot, which is how long its write counters last.
fn attachment(sysfs: &Path) -> io::Result<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    // A loop device keeps its directory for its next file, but gets a new sequence number from Linux 5.15.
    let sequence = fs::read_to_string(sysfs.join("diskseq")).unwrap_or_default();
    Ok(format!("{}/{}/{}", boot.trim(), sysfs.metadata()?.ino(), sequence.trim()))
}

impl Source for RawImage {
    fn describe(&self) -> rpc::LiveSource {
        self.description.clone()
    }

    async fn data_chunks(&self, chunks: Range<u64>) -> Result<Vec<u64>, SourceError> {
        let bytes = chunks.start * CHUNK_BYTES..chunks.end * CHUNK_BYTES;
        let ranges = self.checked(move |disk| disk.data_ranges(bytes, CHUNK_BYTES)).await?;
        Ok(ranges
            .iter()
            .flat_map(|range| range.start / CHUNK_BYTES..range.end / CHUNK_BYTES)
            .collect())
    }

    async fn read_chunk(&self, chunk: u64) -> Result<Option<Bytes>, SourceError> {
        let data = self.checked(move |disk| disk.read(chunk * CHUNK_BYTES, CHUNK_BYTES)).await?;
        Ok((!data.is_empty()).then(|| data.into()))
    }
}

impl Disk {
    /// Reads the part of a range that lies within the source.
    fn read(&self, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let mut data = vec![0; self.size_bytes.saturating_sub(offset).min(len) as usize];
        self.file.read_exact_at(&mut data, offset)?;
        Ok(data)
    }

    /// A text that changes with the writes from this host. For a device, it is valid only until the device is removed.
    fn version(&self) -> io::Result<String> {
        let size_bytes = seek(&self.file, SeekFrom::End(0))?;
        let Some(sysfs) = &self.sysfs else {
            return Ok(format!("{size_bytes} bytes modified at {}", modified(&self.file)?));
        };
        // A container may have no sysfs. The exclusive open then remains the only protection.
        let counters = fs::read_to_string(sysfs.join("stat")).unwrap_or_default();
        let counter = |at| counters.split_whitespace().nth(at)?.parse::<u64>().ok();
        let sectors: u64 = CHANGED_SECTORS.into_iter().filter_map(counter).sum();
        let version = format!("{size_bytes} bytes with {sectors} written sectors");
        let Some(backing) = &self.backing else { return Ok(version) };
        Ok(format!("{version}, on a file modified at {}", modified(backing)?))
    }

    /// Whether [`Self::version`] changes with every write, even one while no job holds the source open.
    fn notices_writes(&self) -> bool {
        let Some(sysfs) = &self.sysfs else { return true };
        // A partition has no `queue`, and must not count: its counters miss the writes through the entire disk.
        let is_counting = fs::read(sysfs.join("queue/iostats")).is_ok_and(|flag| flag == b"1\n");
        is_counting && (self.backing.is_some() || !sysfs.join("loop").exists())
    }

    /// Identifies the contents, whatever the source's path or host. A device's number may name another disk after a reboot.
    fn id(&self) -> io::Result<String> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.read(0, HEAD_BYTES)?);
        for sample in 1..=SAMPLES {
            let end = self.size_bytes / SAMPLES * sample;
            hasher.update(&self.read(end.saturating_sub(BLOCK_BYTES), BLOCK_BYTES)?);
        }
        for attribute in self.sysfs.iter().flat_map(|sysfs| NAMES.map(|name| sysfs.join(name))) {
            hasher.update(&fs::read(attribute).unwrap_or_default());
        }
        let fingerprint = &hasher.finalize().to_hex()[..32];
        let version = &self.first_version;
        let Some(sysfs) = &self.sysfs else {
            return Ok(format!("{version}, fingerprint {fingerprint}"));
        };
        let contents = format!("a device of {} bytes, fingerprint {fingerprint}", self.size_bytes);
        let attachment = format!("attached as {}", attachment(sysfs).unwrap_or_default());
        Ok([contents.as_str(), &attachment, version].join(SEPARATOR))
    }

    /// The parts of `range` that may hold data, rounded outwards to `unit_bytes`, by which `range` must start aligned.
    fn data_ranges(&self, range: Range<u64>, unit_bytes: u64) -> io::Result<Vec<Range<u64>>> {
        let limit = range.end.min(self.size_bytes);
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let mut offset = range.start;
        while offset < limit {
            let data = match seek(&self.file, SeekFrom::Data(offset)) {
                Ok(start) if start >= limit => break,
                Ok(start) => start..seek(&self.file, SeekFrom::Hole(start))?,
                Err(Errno::NXIO) => break,
                // Devices and some file systems do not report holes.
                Err(_) => offset..limit,
            };
            let start = data.start - data.start % unit_bytes;
            offset = data.end.clamp(data.start + 1, limit).next_multiple_of(unit_bytes);
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = offset,
                _ => ranges.push(start..offset),
            }
        }
        Ok(ranges)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_set, prelude::*};

    use super::*;

    #[test]
    fn a_device_is_unchanged_only_if_its_counters_cover_every_write() {
        let recorded = "data; boot 1; 8 sectors";
        for (found, notices_writes, expected) in [
            (recorded, true, Comparison::Unchanged),
            (recorded, false, Comparison::Unknown),
            ("data; boot 2; 8 sectors", true, Comparison::Unknown),
            ("data; boot 2; 0 sectors", true, Comparison::Unknown),
            ("data; boot 1; 16 sectors", true, Comparison::Changed),
            ("other; boot 2; 8 sectors", true, Comparison::Changed),
        ] {
            assert_eq!(compare_ids(recorded, found, notices_writes), expected, "{found}");
        }

        let sysfs = tempfile::tempdir().unwrap();
        let disk = Disk {
            file: tempfile::tempfile().unwrap(),
            path: PathBuf::new(),
            size_bytes: 0,
            sysfs: Some(sysfs.path().to_owned()),
            backing: None,
            first_version: String::new(),
        };
        assert!(!disk.notices_writes(), "a partition, or a container without sysfs");
        fs::create_dir(sysfs.path().join("queue")).unwrap();
        for (flag, expected) in [("0\n", false), ("1\n", true)] {
            fs::write(sysfs.path().join("queue/iostats"), flag).unwrap();
            assert_eq!(disk.notices_writes(), expected, "{flag}");
        }
        fs::create_dir(sysfs.path().join("loop")).unwrap();
        assert!(!disk.notices_writes(), "a loop device whose file cannot be opened");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn the_ranges_of_a_sparse_file_cover_its_data_in_ascending_units(
            written in btree_set(0..40 * CHUNK_BYTES, 1..12), hole_bytes in 0..3 * CHUNK_BYTES, unit_chunks in 1..4_u64,
        ) {
            let file = tempfile::tempfile().unwrap();
            for &offset in &written {
                file.write_all_at(b"x", offset).unwrap();
            }
            let size_bytes = file.metadata().unwrap().len() + hole_bytes;
            file.set_len(size_bytes).unwrap();
            let disk = Disk { file, path: PathBuf::new(), size_bytes, sysfs: None, backing: None, first_version: String::new() };
            let unit_bytes = unit_chunks * CHUNK_BYTES;
            let ranges = disk.data_ranges(0..u64::MAX, unit_bytes).unwrap();
            prop_assert!(written.iter().all(|offset| ranges.iter().any(|range| range.contains(offset))));
            let bounds: Vec<_> = ranges.iter().flat_map(|range| [range.start, range.end]).collect();
            prop_assert!(bounds.is_sorted_by(|a, b| a < b));
            prop_assert!(bounds.iter().all(|bound| bound % unit_bytes == 0 && *bound < size_bytes + unit_bytes));
        }
    }
}
