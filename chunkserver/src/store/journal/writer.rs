//! Groups queued records into batches and writes them in order.

use std::{
    collections::{BTreeSet, VecDeque},
    io::{self, IoSlice},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use tidewater_proto::ids::{Position, ReplicaId};

use super::{
    Record, Shape,
    format::{self, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, Before, Stamp, batch_bytes, record_bytes},
    recover::{FIRST_OFFSET, Next},
};
use crate::store::{
    catalog::Deferred,
    device::DeviceError,
    directory::Store,
    disk::{DiskError, DiskFile, DiskOp},
    executor::Worker,
    promptness::Promptness,
};

/// Maximum queued payload that the shard's thread writes itself. Below this, a thread hand-off costs more
/// than blocking; above it, blocking would delay reads.
const LIGHT_BYTES: usize = 128 << 10;

/// Maximum size of a batch's slot payloads, which bounds the delay for later records.
const SLOT_BYTES_MAX: usize = 8 << 20;

/// Interval at which a delayed batch checks for urgent records.
const DELAY_STEP: Duration = Duration::from_millis(10);

/// Work for the journal writer.
#[derive(Debug)]
pub(crate) enum Job {
    /// Make these records durable.
    Append(Vec<Record>),
    /// Start the next batch no earlier than this time, unless an [urgent](Record::is_urgent) record waits.
    Delay(Duration),
    /// Passes below this one are no longer needed.
    Release(u64),
    /// Write an empty batch to measure latency.
    Probe,
    /// Repeat the batch for which the file system had no space.
    Resume,
}

/// A batch is durable.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    /// Pass in which the batch was written.
    pub(crate) pass: u64,
    /// Batch number.
    pub(crate) number: u64,
    /// How many of the queued records it held.
    pub(crate) records: usize,
    /// The entries, of this batch or a later one, whose payloads go to the journal instead of their reserved slots.
    pub(crate) diverted: Vec<(ReplicaId, Position)>,
}

/// The sole writer of a shard's journal.
#[derive(Debug)]
pub(crate) struct Writer {
    deferred: Arc<Deferred>,
    store: Arc<Store>,
    files: Vec<Arc<dyn DiskFile>>,
    shape: Shape,
    tag: u64,
    next: Next,
    /// First pass still needed.
    released: u64,
    queue: VecDeque<Record>,
    diverted: Vec<(ReplicaId, Position)>,
    not_before: Option<Duration>,
    /// The number of unwritten urgent records, including those that the writer has yet to take.
    pub(crate) urgent: Arc<AtomicUsize>,
    pub(crate) promptness: Arc<Promptness>,
    probe: bool,
    state: WriterState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterState {
    Ready,
    /// The file system had no space for a batch of this many records. The batch may be on disk in part or in full, so it
    /// is repeated with the same bytes (INV-FULL).
    Refused {
        count: usize,
        is_due: bool,
    },
    Broken,
}

impl Writer {
    pub(crate) fn new(
        store: Arc<Store>,
        files: Vec<Arc<dyn DiskFile>>,
        tag: u64,
        next: Next,
        released: u64,
        deferred: Arc<Deferred>,
    ) -> Self {
        let queue = VecDeque::new();
        Self {
            deferred,
            shape: store.shape,
            store,
            files,
            tag,
            next,
            released,
            queue,
            diverted: Vec::new(),
            not_before: None,
            urgent: Arc::default(),
            promptness: Arc::default(),
            probe: false,
            state: WriterState::Ready,
        }
    }

    /// Returns the record count and byte size of the next batch, which has at most `count_max` records.
    fn group(&self, count_max: usize) -> (usize, usize) {
        let most = BATCH_BYTES_MAX.min((self.shape.file_bytes - FIRST_OFFSET) as usize);
        let before = self.next.before.bytes();
        let mut head = before;
        let mut payload = 0;
        let mut bytes = batch_bytes(before, 0);
        let mut slots = 0;
        for (count, record) in self.queue.iter().enumerate() {
            let (h, p) = record_bytes(record);
            let with = batch_bytes(head + h, payload + p);
            slots += record.in_slot().map_or(0, |(.., payload)| payload.data.len());
            if count > 0 && (with > most || count == count_max || slots > SLOT_BYTES_MAX) {
                return (count, bytes);
            }
            head += h;
            payload += p;
            bytes = with;
        }
        (self.queue.len(), bytes)
    }

    /// Advances to the next file if the batch does not fit. Returns false if that file is not yet released.
    fn find_place(&mut self, bytes: usize) -> bool {
        if self.next.offset + bytes as u64 > self.shape.file_bytes {
            self.next.pass += 1;
            self.next.offset = FIRST_OFFSET;
        }
        self.next.pass < self.released + self.shape.files
    }

    /// Writes and syncs the payloads bound for slots. If a device fails, is full or does not answer in time, diverts its payloads
    /// to the journal and returns false.
    fn fill_slots(&mut self, count: usize) -> bool {
        let of = |record: &Record| record.in_slot().map(|(place, ..)| place.device);
        let devices: BTreeSet<u16> = self.queue.iter().take(count).filter_map(of).collect();
        let devices: Vec<u16> = devices.into_iter().collect();
        let refuses =
            |&device: &u16| (!self.fill_slots_of(device, count).unwrap_or(false)).then_some(device);
        let refused = self.store.execution.concurrently(&devices, refuses);
        let refused: Vec<u16> = refused.into_iter().flatten().collect();
        for record in self.queue.iter_mut().take(count) {
            if of(record).is_some_and(|device| refused.contains(&device))
                && let Record::Entry { replica, entry, slot, .. } = record
            {
                *slot = None;
                self.diverted.push((*replica, entry.position));
            }
        }
        refused.is_empty()
    }

    fn fill_slots_of(&self, id: u16, count: usize) -> Result<bool, DeviceError> {
        let device = self.store.named_device(id)?;
        let payloads = self.queue.iter().take(count).filter_map(Record::in_slot);
        // Payloads that are adjacent in a slot become one write.
        let mut writes: Vec<(u32, u64, Vec<Bytes>)> = Vec::new();
        let mut end = None;
        for (place, block, payload) in payloads.filter(|(place, ..)| place.device == id) {
            let at = u64::from(block) * format::BLOCK as u64;
            let data = format::aligned(&payload.data);
            let before = end.replace((place.slot, at + data.len() as u64));
            match writes.last_mut().filter(|_| before == Some((place.slot, at))) {
                Some((.., pieces)) => pieces.push(data),
                None => writes.push((place.slot, at, vec![data])),
            }
        }
        let parts: Vec<(u32, u64, &[Bytes])> =
            writes.iter().map(|(slot, at, pieces)| (*slot, *at, &pieces[..])).collect();
        device.write_direct(&parts)
    }

    /// Sleeps until the given time, or until an urgent record is queued.
    fn wait(&self, until: Duration) {
        let rest = || until.saturating_sub(self.store.time.now());
        for _ in 0..rest().as_nanos().div_ceil(DELAY_STEP.as_nanos()) {
            if self.urgent.load(Relaxed) > 0 {
                return;
            }
            self.store.time.sleep(rest().min(DELAY_STEP));
        }
    }

    /// Chooses the records of the next batch and its place, and writes their slots. Returns their number, or `None` if the
    /// ring is full.
    fn prepare(&mut self) -> Option<usize> {
        if let Some(until) = self.not_before.take() {
            self.wait(until);
        }
        let (count, bytes) = self.group(BATCH_RECORDS_MAX);
        if !self.find_place(bytes) {
            return None;
        }
        if self.fill_slots(count) {
            return Some(count);
        }
        // The batch must not grow, because the slots of later records have not been written.
        let (count, bytes) = self.group(count);
        self.find_place(bytes).then_some(count)
    }

    fn write(&mut self, count: usize) -> Result<Written, DiskError> {
        self.deferred.flush(&*self.store.catalog).map_err(|error| DiskError::Io {
            op: DiskOp::Write,
            path: "catalog".into(),
            source: io::Error::other(error),
        })?;
        let Next { number, pass, offset, chain, .. } = self.next;
        let records = &self.queue.make_contiguous()[..count];
        let stamp = Stamp { number, pass, chain, tag: self.tag, offset };
        let (batch, sum) = format::encode(&stamp, &self.next.before, records);
        let pieces: Vec<_> = batch.iter().map(|piece| IoSlice::new(piece)).collect();
        let file = &self.files[self.shape.file(pass)];
        let bytes = pieces.iter().map(|piece| piece.len()).sum();
        let began = self.store.time.now();
        self.store
            .watched
            .journal
            .run_large(bytes, 1, |_| file.write_pieces_at(offset, &pieces))?;
        let record =
            if bytes <= LIGHT_BYTES { Promptness::record } else { Promptness::record_large };
        record(&self.promptness, began, self.store.time.now());
        self.urgent.fetch_sub(records.iter().filter(|record| record.is_urgent()).count(), Relaxed);
        let before = Before { offset, shares: format::shares(records) };
        self.queue.drain(..count);
        let offset = offset + bytes as u64;
        self.next = Next { number: number + 1, pass, offset, chain: sum, before };
        Ok(Written { pass, number, records: count, diverted: std::mem::take(&mut self.diverted) })
    }
}

impl Worker for Writer {
    type Job = Job;
    type Report = Result<Written, DiskError>;

    fn is_light(&self) -> bool {
        if !self.deferred.is_empty()
            || self.not_before.is_some()
            || matches!(self.state, WriterState::Refused { .. })
        {
            return false;
        }
        let bytes: usize = self.queue.iter().map(|record| record_bytes(record).1).sum();
        let to_slots = self.queue.iter().any(|record| record.in_slot().is_some());
        let is_prompt =
            || self.queue.is_empty() || self.promptness.is_prompt(self.store.time.now());
        !self.probe && !to_slots && bytes <= LIGHT_BYTES && is_prompt()
    }

    fn take(&mut self, job: Job) {
        match job {
            Job::Append(records) => self.queue.extend(records),
            Job::Delay(until) => self.not_before = self.not_before.max(Some(until)),
            Job::Release(pass) => self.released = self.released.max(pass),
            Job::Probe => self.probe = true,
            Job::Resume => {
                if let WriterState::Refused { is_due, .. } = &mut self.state {
                    *is_due = true;
                }
            }
        }
    }

    fn step(&mut self) -> Option<Self::Report> {
        let probe = std::mem::take(&mut self.probe);
        let count = match self.state {
            WriterState::Ready if probe || !self.queue.is_empty() => self.prepare()?,
            WriterState::Refused { count, is_due: true } => count,
            WriterState::Ready | WriterState::Refused { .. } | WriterState::Broken => return None,
        };
        let written = self.write(count);
        self.state = match written {
            Ok(_) => WriterState::Ready,
            Err(DiskError::Full { .. }) => {
                self.store.host.full.note("journal");
                WriterState::Refused { count, is_due: false }
            }
            Err(_) => WriterState::Broken,
        };
        Some(written)
    }
}
