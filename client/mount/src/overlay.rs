//! Holds the sectors that a journal replay writes, so that a snapshot of a live file system can be mounted.
//!
//! Mounting without a replay would hide files that had been synced.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use tidewater_client::{BlockDevice, Io, IoDone};
use tidewater_proto::geometry::SECTOR_BYTES;

use crate::registry::{Entry, file};

/// A sector's number, followed by its data.
const RECORD_BYTES: usize = 8 + SECTOR_BYTES as usize;

/// A file of sectors in the order of their first writes, and the position of each.
pub(crate) struct Overlay {
    file: File,
    index: Mutex<Index>,
}

#[derive(Default)]
struct Index {
    positions: BTreeMap<u64, u64>,
    end: u64,
}

impl Overlay {
    /// Creates the file, or loads what an earlier server has written to it.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        let mut index = Index { end: file.metadata()?.len(), ..Index::default() };
        for position in (0..index.end).step_by(RECORD_BYTES) {
            let mut sector = [0; 8];
            file.read_exact_at(&mut sector, position)?;
            index.positions.insert(u64::from_le_bytes(sector), position);
        }
        Ok(Self { file, index: index.into() })
    }

    /// The overlay of a mount, if its first server has replayed a journal.
    pub(crate) fn of(entry: &Entry) -> io::Result<Option<Self>> {
        let path = entry.path(file::OVERLAY);
        path.exists().then(|| Self::open(&path)).transpose()
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut index = self.index();
        for (data, sector) in data.chunks(SECTOR_BYTES as usize).zip(offset / SECTOR_BYTES..) {
            let position = index.positions.get(&sector).copied().unwrap_or(index.end);
            self.file.write_all_at(&[&sector.to_le_bytes(), data].concat(), position)?;
            index.positions.insert(sector, position);
            index.end = index.end.max(position + RECORD_BYTES as u64);
        }
        Ok(())
    }

    /// Replaces the sectors of `data`, read at `offset`, that have been written.
    fn patch(&self, offset: u64, data: Bytes) -> io::Result<Bytes> {
        let index = self.index();
        let first = offset / SECTOR_BYTES;
        let written = index.positions.range(first..first + data.len() as u64 / SECTOR_BYTES);
        if written.clone().next().is_none() {
            return Ok(data);
        }
        let mut data = Vec::from(data);
        for (sector, position) in written {
            let at = ((sector - first) * SECTOR_BYTES) as usize;
            self.file.read_exact_at(&mut data[at..][..SECTOR_BYTES as usize], position + 8)?;
        }
        Ok(data.into())
    }

    /// Runs `io` on the volume as changed by this overlay. Returns an errno on failure.
    pub(crate) async fn submit(&self, volume: &impl BlockDevice, io: Io) -> Result<IoDone, i32> {
        let done = match io {
            Io::Read { offset, .. } => match volume.submit(io).await.map_err(|e| e.errno())? {
                IoDone::Data(data) => self.patch(offset, data).map(IoDone::Data),
                other => Ok(other),
            },
            Io::Write { offset, data, .. } => self.write(offset, &data).map(|()| IoDone::Done),
            Io::Flush => Ok(IoDone::Done),
            // The kernel falls back to writing zeroes.
            _ => return Err(libc::EOPNOTSUPP),
        };
        done.map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
    use tidewater_client::{BlockDeviceExt as _, MemDevice};

    use super::*;

    #[tokio::test]
    async fn reads_see_all_writes_after_reopening_and_the_volume_is_unchanged() {
        const SECTORS: usize = 256;
        let directory = tempfile::tempdir().unwrap();
        let mut random = StdRng::seed_from_u64(1);
        let original: Vec<u8> = (0..SECTORS * 512).map(|_| random.random()).collect();
        let volume = MemDevice::new(original.len() as u64);
        let mut model = original.clone();
        volume.write_at(0, original.clone()).await.unwrap();
        for _ in 0..10 {
            let overlay = Overlay::open(&directory.path().join("overlay")).unwrap();
            for _ in 0..40 {
                let start = random.random_range(0..SECTORS - 9) * 512;
                let range = start..start + random.random_range(1..9) * 512;
                let offset = start as u64;
                let len = range.len() as u32;
                if random.random_bool(0.3) {
                    random.fill(&mut model[range.clone()]);
                    let data = model[range].to_vec().into();
                    overlay.submit(&volume, Io::Write { offset, data, fua: false }).await.unwrap();
                } else {
                    let read = overlay.submit(&volume, Io::Read { offset, len }).await;
                    assert_eq!(read, Ok(IoDone::Data(model[range].to_vec().into())));
                }
            }
        }
        assert!(volume.read_at(0, original.len() as u32).await.unwrap() == original);
    }
}
