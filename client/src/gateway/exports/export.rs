//! Runs an export's I/O: aligns requests to the device's sectors, and orders overlapping writes.

use std::{cell::OnceCell, ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use tidewater_proto::geometry::{BLOCK_BYTES, CHUNK_BYTES, SECTOR_BYTES};

use super::range_lock::RangeLock;
use crate::{
    device::{Io, IoDone, LocalBlockDevice, Run},
    error::{BlockError, Kind},
    gateway::metrics::ExportCounters,
};

/// Maximum compare-and-write attempts for a partial block that other gateways are also modifying.
const MERGES_MAX: u32 = 100;
/// Maximum number of concurrent chunk writes when zeroing without deallocating.
const FILLS_MAX: usize = 8;

/// A block device served under an NBD export name.
///
/// All connections share the device, so a flush on one covers the writes of all. The export advertises this
/// as `CAN_MULTI_CONN` unless it is [`shared`](Self::shared) with other gateways.
pub struct Export<D> {
    name: String,
    pub(crate) description: String,
    /// A metric label, and the name that a client's certificate must grant.
    pub(crate) volume: String,
    pub(crate) program: String,
    pub(crate) counters: Arc<ExportCounters>,
    pub(crate) shared: bool,
    device: D,
    lock: RangeLock,
}

/// A byte range rounded outward to sector boundaries. The original range starts `skip` bytes in.
struct SectorRange {
    start: u64,
    end: u64,
    skip: usize,
}

impl SectorRange {
    fn new(offset: u64, len: u64) -> Self {
        let start = offset - offset % SECTOR_BYTES;
        let end = (offset + len).next_multiple_of(SECTOR_BYTES);
        Self { start, end, skip: (offset - start) as usize }
    }

    fn is_whole(&self, offset: u64, len: u64) -> bool {
        self.start == offset && self.end == offset + len
    }
}

impl<D: LocalBlockDevice> Export<D> {
    /// Exports `device` as `name`.
    pub fn new(name: impl Into<String>, description: impl Into<String>, device: D) -> Self {
        let name = name.into();
        let description = description.into();
        let volume = name.clone();
        let (program, counters, lock) = Default::default();
        Self { name, description, volume, program, counters, shared: false, device, lock }
    }

    /// Marks the device as shared with other gateways. Its size must be a multiple of 4 KiB.
    #[must_use]
    pub fn shared(self) -> Self {
        Self { shared: true, ..self }
    }

    /// Sets the `volume` and `program` metric labels. They default to the export name and an empty string.
    #[must_use]
    pub fn used_by(self, volume: impl Into<String>, program: impl Into<String>) -> Self {
        Self { volume: volume.into(), program: program.into(), ..self }
    }

    /// Returns the NBD export name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the underlying device.
    pub fn device(&self) -> &D {
        &self.device
    }

    /// Reads a range of any alignment.
    #[doc(hidden)]
    pub async fn read(&self, offset: u64, len: u64) -> Result<Bytes, BlockError> {
        let around = SectorRange::new(offset, len);
        let io = Io::Read { offset: around.start, len: (around.end - around.start) as u32 };
        match self.device.submit(io).await? {
            IoDone::Data(data) => Ok(data.slice(around.skip..around.skip + len as usize)),
            IoDone::Done | IoDone::Differs | IoDone::Extents(_) => {
                unreachable!("a read gives data")
            }
        }
    }

    /// Writes at any alignment, after the earlier changes of the same range.
    #[doc(hidden)]
    pub async fn write(&self, offset: u64, data: Bytes, fua: bool) -> Result<(), BlockError> {
        let len = data.len() as u64;
        if SectorRange::new(offset, len).is_whole(offset, len) {
            let _held = self.lock.hold(offset..offset + len).await;
            return self.device.submit(Io::Write { offset, data, fua }).await.map(drop);
        }
        let _held = self.lock.hold(self.changed(offset, len)).await;
        Box::pin(self.write_parts(offset, data, fua)).await
    }

    /// Writes `data` if the range holds `expected`. Otherwise returns the index of the first byte that differs.
    ///
    /// The comparison excludes only this export's other writes, so the device must not be [shared](Self::shared).
    #[doc(hidden)]
    pub async fn compare_and_write(
        &self,
        offset: u64,
        expected: &[u8],
        data: Bytes,
        fua: bool,
    ) -> Result<Option<usize>, BlockError> {
        assert!(!self.shared && expected.len() == data.len());
        let len = data.len() as u64;
        let _held = self.lock.hold(self.changed(offset, len)).await;
        let stored = self.read(offset, len).await?;
        let difference =
            stored.iter().zip(expected).position(|(stored, expected)| stored != expected);
        if difference.is_none() {
            self.write_locked(offset, data, fua).await?;
        }
        Ok(difference)
    }

    /// Writes at any alignment. The caller must have locked the [`changed`](Self::changed) range.
    async fn write_locked(&self, offset: u64, data: Bytes, fua: bool) -> Result<(), BlockError> {
        let len = data.len() as u64;
        if SectorRange::new(offset, len).is_whole(offset, len) {
            return self.device.submit(Io::Write { offset, data, fua }).await.map(drop);
        }
        Box::pin(self.write_parts(offset, data, fua)).await
    }

    /// Returns the aligned range that an unaligned write rewrites.
    fn changed(&self, offset: u64, len: u64) -> Range<u64> {
        let unit = if self.shared { BLOCK_BYTES } else { SECTOR_BYTES };
        offset - offset % unit..(offset + len).next_multiple_of(unit)
    }

    /// Performs an unaligned write. The caller must have locked the [`changed`](Self::changed) range.
    async fn write_parts(&self, offset: u64, data: Bytes, fua: bool) -> Result<(), BlockError> {
        if self.shared {
            self.write_merged(offset, data, fua).await
        } else {
            self.write_partial(SectorRange::new(offset, data.len() as u64), &data, fua).await
        }
    }

    /// Performs a read-modify-write, for clients that did not negotiate a block size.
    async fn write_partial(
        &self,
        around: SectorRange,
        data: &[u8],
        fua: bool,
    ) -> Result<(), BlockError> {
        let old = self.read(around.start, around.end - around.start).await?;
        let mut new = BytesMut::from(&old[..]);
        new[around.skip..around.skip + data.len()].copy_from_slice(data);
        let io = Io::Write { offset: around.start, data: new.freeze(), fua };
        self.device.submit(io).await.map(drop)
    }

    /// Performs an unaligned write on a shared device. The range lock does not exclude other gateways, so the
    /// partial blocks at both ends use compare-and-write.
    async fn write_merged(
        &self,
        offset: u64,
        mut data: Bytes,
        fua: bool,
    ) -> Result<(), BlockError> {
        let end = offset + data.len() as u64;
        let head = offset.next_multiple_of(BLOCK_BYTES).min(end);
        let tail = (end - end % BLOCK_BYTES).max(head);
        self.merge(offset, &data.split_to((head - offset) as usize)).await?;
        let whole = data.split_to((tail - head) as usize);
        if !whole.is_empty() {
            self.device.submit(Io::Write { offset: head, data: whole, fua: false }).await?;
        }
        self.merge(tail, &data).await?;
        if fua && let Err(error) = self.device.submit(Io::Flush).await {
            if error.kind == Kind::Lost {
                // The loss may concern other writes, so the client's next flush must report it too.
                self.device.loss_untold();
            }
            return Err(error);
        }
        Ok(())
    }

    /// Updates part of one block with a compare-and-write loop.
    async fn merge(&self, offset: u64, data: &[u8]) -> Result<(), BlockError> {
        if data.is_empty() {
            return Ok(());
        }
        let skip = (offset % BLOCK_BYTES) as usize;
        let block = offset - skip as u64;
        for _ in 0..MERGES_MAX {
            let expect = self.read(block, BLOCK_BYTES).await?;
            let mut new = BytesMut::from(&expect[..]);
            new[skip..skip + data.len()].copy_from_slice(data);
            let io = Io::CompareWrite { offset: block, expect, data: new.freeze() };
            if self.device.submit(io).await? == IoDone::Done {
                return Ok(());
            }
        }
        let refused = BlockError::refused(Kind::Contended, offset, data.len() as u64);
        Err(BlockError { tries: MERGES_MAX, ..refused })
    }

    /// Writes explicit zeroes, keeping the range allocated so that later writes cannot run out of space.
    pub(crate) async fn fill(&self, offset: u64, len: u64, fua: bool) -> Result<(), BlockError> {
        self.repeat(offset, len, &[0], fua).await
    }

    /// Fills a range with `pattern`, whose length must divide `offset` and the size of a chunk. The whole range is locked
    /// once, so that no later write is overwritten.
    #[doc(hidden)]
    pub async fn repeat(
        &self,
        offset: u64,
        len: u64,
        pattern: &[u8],
        fua: bool,
    ) -> Result<(), BlockError> {
        let _held = self.lock.hold(self.changed(offset, len)).await;
        let end = offset + len;
        let filled =
            Bytes::from(pattern.repeat((len.min(CHUNK_BYTES) as usize).div_ceil(pattern.len())));
        let chunks = offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES);
        let failure = OnceCell::new();
        let writes = chunks.take_while(|_| failure.get().is_none()).map(|chunk| {
            let from = chunk * CHUNK_BYTES;
            let to = (chunk + 1) * CHUNK_BYTES;
            let from = from.max(offset);
            let to = to.min(end);
            self.write_locked(from, filled.slice(..(to - from) as usize), fua)
        });
        let mut writes = stream::iter(writes).buffer_unordered(FILLS_MAX);
        // Dropping a started write would unlock its range while it can still be applied.
        while let Some(written) = writes.next().await {
            if let Err(error) = written {
                failure.get_or_init(|| error);
            }
        }
        drop(writes);
        failure.into_inner().map_or(Ok(()), Err)
    }

    /// Zeroes a range and frees the chunks that it fully covers.
    #[doc(hidden)]
    pub async fn zero(&self, offset: u64, len: u64, fua: bool) -> Result<(), BlockError> {
        let around = SectorRange::new(offset, len);
        if around.is_whole(offset, len) {
            let _held = self.lock.hold(offset..offset + len).await;
            let io = Io::WriteZeroes { offset, len, discard: true, fua };
            return self.device.submit(io).await.map(drop);
        }
        let end = offset + len;
        let inner = offset.next_multiple_of(SECTOR_BYTES)..end - end % SECTOR_BYTES;
        if inner.start >= inner.end {
            return self.write(offset, BytesMut::zeroed(len as usize).freeze(), fua).await;
        }
        let _held = self.lock.hold(self.changed(offset, len)).await;
        let zeroes = |bytes: u64| BytesMut::zeroed(bytes as usize).freeze();
        if offset < inner.start {
            self.write_parts(offset, zeroes(inner.start - offset), fua).await?;
        }
        if inner.end < end {
            self.write_parts(inner.end, zeroes(end - inner.end), fua).await?;
        }
        let offset = inner.start;
        let len = inner.end - inner.start;
        let io = Io::WriteZeroes { offset, len, discard: true, fua };
        self.device.submit(io).await.map(drop)
    }

    /// Discards the complete sectors of a range. Trim is only a hint, so partial sectors are left unchanged.
    pub(crate) async fn trim(&self, offset: u64, len: u64, fua: bool) -> Result<(), BlockError> {
        let start = offset.next_multiple_of(SECTOR_BYTES);
        let end = (offset + len) - (offset + len) % SECTOR_BYTES;
        if start >= end {
            return Ok(());
        }
        self.device.prepare_trim().await?;
        self.zero(start, end - start, fua).await
    }

    /// Returns the runs of data and holes from `offset`. The last may extend to the end of its sector.
    #[doc(hidden)]
    pub async fn extents(&self, offset: u64, len: u64) -> Result<Vec<Run>, BlockError> {
        let around = SectorRange::new(offset, len);
        let io = Io::Extents { offset: around.start, len: around.end - around.start };
        let IoDone::Extents(mut runs) = self.device.submit(io).await? else {
            unreachable!("an extents query returns extents");
        };
        if let Some(first) = runs.first_mut() {
            first.len -= (around.skip as u64).min(first.len);
        }
        Ok(runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::{BlockDeviceExt as _, DeviceInfo, MemDevice};

    #[tokio::test]
    async fn write_zeroes_frees_space_unless_the_no_hole_flag_is_set() {
        const MIB: u64 = 1 << 20;
        let device = MemDevice::new(8 * MIB);
        let export = Export::new("disk", "in memory", device.clone());
        let zero = async |offset: u64, len: u64, no_hole| {
            let zeroed = if no_hole {
                export.fill(offset, len, false).await
            } else {
                export.zero(offset, len, false).await
            };
            zeroed.expect("zeroed");
            let io = Io::Extents { offset: 0, len: 8 * MIB };
            let Ok(IoDone::Extents(runs)) = export.device().submit(io).await else { panic!() };
            runs.into_iter().map(|run| (run.len, run.data)).collect::<Vec<_>>()
        };
        device.write_at(4 * MIB, vec![7; 4096]).await.expect("written");
        let full = zero(MIB / 2, 5 * MIB, true).await;
        assert_eq!(full, [(MIB / 2, false), (5 * MIB, true), (5 * MIB / 2, false)]);
        let read = device.read_at(4 * MIB, 4096).await.expect("read");
        assert_eq!(read, vec![0; 4096]);
        assert_eq!(zero(0, 8 * MIB, false).await, [(8 * MIB, false)]);
    }

    /// Refuses the second chunk while the write of the first is in flight.
    struct RefusesSecond(MemDevice);

    impl LocalBlockDevice for RefusesSecond {
        fn info(&self) -> DeviceInfo {
            self.0.info()
        }

        fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static {
            let device = self.0.clone();
            async move {
                if let Some((CHUNK_BYTES, len)) = io.range() {
                    return Err(BlockError::refused(Kind::NoSpace, CHUNK_BYTES, len));
                }
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                device.submit(io).await
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_waits_for_all_of_an_earlier_fill_or_comparison() {
        let device = MemDevice::new(32 * CHUNK_BYTES);
        let export = Export::new("disk", "in memory", RefusesSecond(device.clone()));
        let last = 31 * CHUNK_BYTES;
        let sector = |byte| Bytes::from(vec![byte; 512]);
        let results = futures::join!(
            export.repeat(2 * CHUNK_BYTES, 30 * CHUNK_BYTES, &[1], false),
            export.compare_and_write(last, &[1; 512], sector(2), false),
            export.compare_and_write(last, &[1; 512], sector(3), false),
            export.write(last + 512, sector(4), false),
        );
        assert_eq!(results, (Ok(()), Ok(None), Ok(Some(0)), Ok(())));
        let stored = device.read_at(last, 1536).await.expect("read");
        assert_eq!(stored, [[2; 512], [4; 512], [1; 512]].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_fill_completes_its_started_writes_and_starts_no_more() {
        let device = MemDevice::new(32 * CHUNK_BYTES);
        let last = 31 * CHUNK_BYTES;
        for offset in [0, last] {
            device.write_at(offset, vec![7; 512]).await.expect("written");
        }
        let export = Export::new("disk", "in memory", RefusesSecond(device.clone()));
        let filled = export.fill(0, 32 * CHUNK_BYTES, false).await;
        assert_eq!(filled.err().map(|error| error.kind), Some(Kind::NoSpace));
        assert_eq!(device.read_at(0, 512).await.expect("read"), vec![0; 512]);
        assert_eq!(device.read_at(last, 512).await.expect("read"), vec![7; 512]);
    }
}
