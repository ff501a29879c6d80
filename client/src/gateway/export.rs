//! Translates NBD commands into block device operations.

use std::{cell::OnceCell, ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BYTES, SECTOR_BYTES},
    ids::VolumeId,
    rpc::HandoverStage,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    hosted::Home,
    metrics::{ExportCounters, GatewayMetrics},
    range_lock::RangeLock,
};
use crate::{
    device::{Io, IoDone, LocalBlockDevice, Run},
    error::{BlockError, Kind as Why},
    nbd::{self, Command, Errno, ExportInfo},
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
    description: String,
    /// Volume and program, for metrics.
    user: (String, String),
    /// Set if the device is a volume of the cluster, or a snapshot of one.
    volume_id: Option<VolumeId>,
    device: D,
    lock: RangeLock,
    counters: Arc<ExportCounters>,
    shared: bool,
    disconnect: CancellationToken,
    /// Set if connections move to another export once they have chosen this one.
    home: Option<Home>,
    handover: Option<watch::Receiver<HandoverStage>>,
}

/// The state that an export shares with the export at its [`Home`].
pub(super) struct Link {
    counters: Arc<ExportCounters>,
    disconnect: CancellationToken,
    handover: watch::Receiver<HandoverStage>,
}

/// The result of an NBD command.
pub(crate) enum Answer {
    Data { offset: u64, data: Bytes },
    Done,
    Status { len: u32, one: bool, runs: Vec<nbd::Run> },
    Failed(BlockError),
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
        let (name, description) = (name.into(), description.into());
        let user = (name.clone(), String::new());
        let (lock, counters, disconnect) = Default::default();
        Self {
            name,
            description,
            user,
            volume_id: None,
            device,
            lock,
            counters,
            shared: false,
            disconnect,
            home: None,
            handover: None,
        }
    }

    /// Marks the device as shared with other gateways. Its size must be a multiple of 4 KiB.
    #[must_use]
    pub fn shared(self) -> Self {
        Self { shared: true, ..self }
    }

    /// Sets the `volume` and `program` metric labels. They default to the export name and an empty string.
    #[must_use]
    pub fn used_by(self, volume: impl Into<String>, program: impl Into<String>) -> Self {
        Self { user: (volume.into(), program.into()), ..self }
    }

    pub(super) fn link(&self, handover: watch::Receiver<HandoverStage>) -> Link {
        Link { counters: Arc::clone(&self.counters), disconnect: self.disconnect.clone(), handover }
    }

    /// Hands connections to the export at `home`, which `link` came from.
    pub(super) fn served_at(self, home: Home, link: Link) -> Self {
        let Link { counters, disconnect, handover } = link;
        Self { counters, disconnect, home: Some(home), handover: Some(handover), ..self }
    }

    pub(super) fn home(&self) -> Option<&Home> {
        self.home.as_ref()
    }

    pub(super) fn handover(&self) -> HandoverStage {
        self.handover.as_ref().map_or(HandoverStage::None, |stage| *stage.borrow())
    }

    /// Whether the volume is attached at both ends of a handover.
    pub(super) fn is_moving(&self) -> bool {
        !matches!(self.handover(), HandoverStage::None | HandoverStage::Announced)
    }

    pub(super) fn of_volume(self, id: VolumeId) -> Self {
        Self { volume_id: Some(id), ..self }
    }

    pub(super) fn volume_id(&self) -> Option<VolumeId> {
        self.volume_id
    }

    /// The name that certificates must grant if the export has no [volume id](Self::volume_id).
    pub(super) fn volume(&self) -> &str {
        &self.user.0
    }

    pub(super) fn program(&self) -> &str {
        &self.user.1
    }

    pub(crate) fn counters(&self) -> &Arc<ExportCounters> {
        &self.counters
    }

    /// Closes the export's connections once their requests are answered, and any that select it later.
    pub(super) fn disconnect(&self) {
        self.disconnect.cancel();
    }

    pub(super) fn disconnected(&self) -> &CancellationToken {
        &self.disconnect
    }

    pub(crate) fn show_in(&self, metrics: &GatewayMetrics) {
        metrics.add_export(&self.user.0, &self.user.1, Arc::clone(&self.counters));
    }

    /// Describes the export to a new client, using the device's current size.
    pub(super) fn info(&self, sole: bool) -> ExportInfo {
        let of = self.device.info();
        ExportInfo {
            name: self.name.clone(),
            description: self.description.clone(),
            size_bytes: of.size_bytes,
            read_only: of.read_only,
            fast_zero: of.fast_zero,
            multi_conn: !self.shared,
            sole,
        }
    }

    /// Returns the NBD export name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the underlying device.
    pub fn device(&self) -> &D {
        &self.device
    }

    /// Runs one command to its end.
    pub(crate) async fn run(&self, command: Command) -> Answer {
        let result = match command {
            Command::Read { offset, len } => {
                self.read(offset, u64::from(len)).await.map(|data| Answer::Data { offset, data })
            }
            Command::Write { offset, data, fua } => self.write(offset, data, fua).await,
            Command::Flush => self.device.submit(Io::Flush).await.map(|_| Answer::Done),
            // Box the rare commands to keep the future small for reads and writes.
            Command::Trim { offset, len, fua } => {
                Box::pin(self.trim(offset, u64::from(len), fua)).await
            }
            Command::WriteZeroes { offset, len, no_hole: true, fua } => {
                Box::pin(self.fill(offset, u64::from(len), fua)).await
            }
            Command::WriteZeroes { offset, len, no_hole: false, fua } => {
                Box::pin(self.zero(offset, u64::from(len), fua)).await
            }
            Command::BlockStatus { offset, len, one } => {
                Box::pin(self.status(offset, len, one)).await
            }
            // Caching is only a hint, and the gateway has no cache.
            Command::Cache { .. } => Ok(Answer::Done),
        };
        result.unwrap_or_else(Answer::Failed)
    }

    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, BlockError> {
        let around = SectorRange::new(offset, len);
        let io = Io::Read { offset: around.start, len: (around.end - around.start) as u32 };
        match self.device.submit(io).await? {
            IoDone::Data(data) => Ok(data.slice(around.skip..around.skip + len as usize)),
            IoDone::Done | IoDone::Differs | IoDone::Extents(_) => {
                unreachable!("a read gives data")
            }
        }
    }

    async fn write(&self, offset: u64, data: Bytes, fua: bool) -> Result<Answer, BlockError> {
        let len = data.len() as u64;
        if SectorRange::new(offset, len).is_whole(offset, len) {
            let _held = self.lock.hold(offset..offset + len).await;
            return self.device.submit(Io::Write { offset, data, fua }).await.map(|_| Answer::Done);
        }
        let _held = self.lock.hold(self.changed(offset, len)).await;
        Box::pin(self.write_parts(offset, data, fua)).await
    }

    /// Returns the aligned range that an unaligned write rewrites.
    fn changed(&self, offset: u64, len: u64) -> Range<u64> {
        let unit = if self.shared { BLOCK_BYTES } else { SECTOR_BYTES };
        offset - offset % unit..(offset + len).next_multiple_of(unit)
    }

    /// Performs an unaligned write. The caller must have locked the [`changed`](Self::changed) range.
    async fn write_parts(&self, offset: u64, data: Bytes, fua: bool) -> Result<Answer, BlockError> {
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
    ) -> Result<Answer, BlockError> {
        let old = self.read(around.start, around.end - around.start).await?;
        let mut new = BytesMut::from(&old[..]);
        new[around.skip..around.skip + data.len()].copy_from_slice(data);
        let io = Io::Write { offset: around.start, data: new.freeze(), fua };
        self.device.submit(io).await.map(|_| Answer::Done)
    }

    /// Performs an unaligned write on a shared device. The range lock does not exclude other gateways, so the
    /// partial blocks at both ends use compare-and-write.
    async fn write_merged(
        &self,
        offset: u64,
        mut data: Bytes,
        fua: bool,
    ) -> Result<Answer, BlockError> {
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
            if error.kind == Why::Lost {
                // The loss may concern other writes, so the client's next flush must report it too.
                self.device.loss_untold();
            }
            return Err(error);
        }
        Ok(Answer::Done)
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
        let refused = BlockError::refused(Why::Contended, offset, data.len() as u64);
        Err(BlockError { tries: MERGES_MAX, ..refused })
    }

    /// Writes explicit zeroes, keeping the range allocated so that later writes cannot run out of space.
    async fn fill(&self, offset: u64, len: u64, fua: bool) -> Result<Answer, BlockError> {
        let (end, zeroes) = (offset + len, BytesMut::zeroed(CHUNK_BYTES as usize).freeze());
        let chunks = offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES);
        let failure = OnceCell::new();
        let writes = chunks.take_while(|_| failure.get().is_none()).map(|chunk| {
            let (from, to) = (chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES);
            let (from, to) = (from.max(offset), to.min(end));
            self.write(from, zeroes.slice(..(to - from) as usize), fua)
        });
        let mut writes = stream::iter(writes).buffer_unordered(FILLS_MAX);
        // Dropping a started write would unlock its range while it can still be applied.
        while let Some(written) = writes.next().await {
            if let Err(error) = written {
                failure.get_or_init(|| error);
            }
        }
        drop(writes);
        failure.into_inner().map_or(Ok(Answer::Done), Err)
    }

    /// Zeroes a range and frees the chunks that it fully covers.
    async fn zero(&self, offset: u64, len: u64, fua: bool) -> Result<Answer, BlockError> {
        let around = SectorRange::new(offset, len);
        if around.is_whole(offset, len) {
            let _held = self.lock.hold(offset..offset + len).await;
            let io = Io::WriteZeroes { offset, len, discard: true, fua };
            return self.device.submit(io).await.map(|_| Answer::Done);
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
        let (offset, len) = (inner.start, inner.end - inner.start);
        let io = Io::WriteZeroes { offset, len, discard: true, fua };
        self.device.submit(io).await.map(|_| Answer::Done)
    }

    /// Discards the complete sectors of a range. Trim is only a hint, so partial sectors are left unchanged.
    async fn trim(&self, offset: u64, len: u64, fua: bool) -> Result<Answer, BlockError> {
        let start = offset.next_multiple_of(SECTOR_BYTES);
        let end = (offset + len) - (offset + len) % SECTOR_BYTES;
        if start >= end {
            return Ok(Answer::Done);
        }
        self.zero(start, end - start, fua).await
    }

    async fn status(&self, offset: u64, len: u32, one: bool) -> Result<Answer, BlockError> {
        let around = SectorRange::new(offset, u64::from(len));
        let io = Io::Extents { offset: around.start, len: around.end - around.start };
        let IoDone::Extents(mut runs) = self.device.submit(io).await? else {
            unreachable!("an extents query returns extents");
        };
        if let Some(first) = runs.first_mut() {
            first.len -= (around.skip as u64).min(first.len);
        }
        let run =
            |run: Run| nbd::Run { len: u32::try_from(run.len).unwrap_or(u32::MAX), data: run.data };
        Ok(Answer::Status { len, one, runs: runs.into_iter().map(run).collect() })
    }
}

/// Maps a device error to an NBD error number.
pub(crate) fn errno(error: &BlockError) -> Errno {
    match error.kind {
        Why::Fenced | Why::Closed | Why::NoVolume => Errno::Shutdown,
        Why::NoSpace => Errno::NoSpc,
        Why::Unaligned | Why::OutOfRange | Why::Refused => Errno::Inval,
        Why::ReadOnly => Errno::Perm,
        Why::TimedOut
        | Why::Busy
        | Why::Contended
        | Why::Corrupt
        | Why::Lost
        | Why::Forgotten
        | Why::File(_)
        | Why::Injected => Errno::Io,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::{BlockDeviceExt as _, DeviceInfo, MemDevice};

    #[tokio::test]
    async fn zeroes_that_may_leave_no_hole_take_their_space_and_others_give_it_back() {
        const MIB: u64 = 1 << 20;
        let device = MemDevice::new(8 * MIB);
        let export = Export::new("disk", "in memory", device.clone());
        let zero = async |offset: u64, len: u64, no_hole| {
            let command = Command::WriteZeroes { offset, len: len as u32, no_hole, fua: false };
            assert!(matches!(export.run(command).await, Answer::Done));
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
                    return Err(BlockError::refused(Why::NoSpace, CHUNK_BYTES, len));
                }
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                device.submit(io).await
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_fill_completes_its_started_writes_and_starts_no_more() {
        let (device, last) = (MemDevice::new(32 * CHUNK_BYTES), 31 * CHUNK_BYTES);
        for offset in [0, last] {
            device.write_at(offset, vec![7; 512]).await.expect("written");
        }
        let export = Export::new("disk", "in memory", RefusesSecond(device.clone()));
        let filled = export.fill(0, 32 * CHUNK_BYTES, false).await;
        assert_eq!(filled.err().map(|error| error.kind), Some(Why::NoSpace));
        assert_eq!(device.read_at(0, 512).await.expect("read"), vec![0; 512]);
        assert_eq!(device.read_at(last, 512).await.expect("read"), vec![7; 512]);
    }
}
