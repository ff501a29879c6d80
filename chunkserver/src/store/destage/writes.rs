//! Gathers a destage job's slot writes, and issues them in an order and at a size that suit the device.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use tidewater_proto::{aligned::AlignedBuf, geometry::BLOCK_BYTES};

use crate::store::{
    catalog::rows::Place,
    device::{Device, DeviceError, Tier, Writing},
    directory::Store,
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// Bytes of chunk data gathered before they are written, sorted.
const GATHER_BYTES: usize = 16 << 20;
/// Most blocks in flight to mixed slots, because more would delay the journal.
const MIXED_PIECE_BLOCKS: usize = (256 << 10) / BLOCK;
/// The same limit for an urgent round. Beside large client writes, each piece queues behind megabytes of their data,
/// so that small pieces would make the round last for seconds.
const URGENT_PIECE_BLOCKS: usize = (4 << 20) / BLOCK;

/// A slot, an offset within it and the data to write there.
type Write = (u32, u64, Vec<Bytes>);

/// One device's writes that have not been issued.
#[derive(Default)]
struct Gathered {
    chunks: Vec<Write>,
    /// Blocks of mixed slots, in allocation order.
    mixing: Vec<(u32, u64, Bytes)>,
}

/// Slot writes that are not yet durable.
pub(super) struct Writes<'a> {
    store: &'a Store,
    /// Has an entry for each device that needs a sync.
    devices: BTreeMap<u16, Gathered>,
    /// The devices to which writes have been issued since the last sync.
    unsynced: BTreeMap<u16, Writing>,
    /// Size of the gathered writes.
    bytes: usize,
    /// Write at background priority.
    pub(super) aside: bool,
    /// Write in larger pieces, even if that delays the journal.
    pub(super) urgent: Arc<AtomicBool>,
}

impl<'a> Writes<'a> {
    pub(super) fn new(store: &'a Store) -> Self {
        Self {
            store,
            devices: BTreeMap::new(),
            unsynced: BTreeMap::new(),
            bytes: 0,
            aside: false,
            urgent: Arc::default(),
        }
    }

    /// Gathers one write for each run of adjacent blocks.
    pub(super) fn add_blocks(&mut self, blocks: &[(Place, u8, Bytes)]) {
        for run in blocks.chunk_by(|a, b| a.0 == b.0 && a.1.checked_add(1) == Some(b.1)) {
            let pieces = run.iter().map(|(.., data)| data.clone()).collect();
            self.add(run[0].0, u64::from(run[0].1) * BLOCK_BYTES, pieces);
        }
    }

    /// Gathers runs for a fresh slot, by ascending offset. On a rotating disk, zeroes join them into one write.
    pub(super) fn add_fresh(
        &mut self,
        place: Place,
        mut runs: impl Iterator<Item = (usize, Vec<Bytes>)>,
    ) {
        let joins = self.store.device(place.device).is_some_and(|device| device.tier == Tier::Hdd);
        let len = |pieces: &[Bytes]| pieces.iter().map(Bytes::len).sum::<usize>();
        while let Some((start, mut pieces)) = runs.next() {
            let mut end = start + len(&pieces);
            while joins && let Some((at, run)) = runs.next() {
                pieces.push(AlignedBuf::zeroed(at - end).freeze());
                end = at + len(&run);
                pieces.extend(run);
            }
            self.add(place, start as u64, pieces);
        }
    }

    /// Gathers one block of a mixed slot.
    pub(super) fn add_mixed(&mut self, place: Place, block: u8, data: Bytes) {
        self.bytes += BLOCK;
        let mixing = &mut self.devices.entry(place.device).or_default().mixing;
        mixing.push((place.slot, u64::from(block) * BLOCK_BYTES, data));
    }

    /// Issues the gathered writes once they have reached [`GATHER_BYTES`].
    pub(super) fn flush_if_full(&mut self) -> Result<(), DeviceError> {
        if self.bytes >= GATHER_BYTES { self.flush(|_, _| Ok(())) } else { Ok(()) }
    }

    /// Issues the gathered writes, and makes all writes durable.
    pub(super) fn sync(&mut self) -> Result<(), DeviceError> {
        self.flush(Device::sync_writes)?;
        self.devices.clear();
        self.unsynced.clear();
        Ok(())
    }

    fn add(&mut self, place: Place, offset: u64, pieces: Vec<Bytes>) {
        self.bytes += pieces.iter().map(Bytes::len).sum::<usize>();
        self.devices.entry(place.device).or_default().chunks.push((place.slot, offset, pieces));
    }

    /// Issues the gathered writes in disk order and then calls `finish`, on all devices at once.
    fn flush(
        &mut self,
        finish: fn(&Device, &Writing) -> Result<(), DeviceError>,
    ) -> Result<(), DeviceError> {
        self.bytes = 0;
        let mut all = Vec::new();
        for (&id, gathered) in &mut self.devices {
            gathered.chunks.sort_by_key(|(slot, offset, _)| (*slot, *offset));
            let device = self.store.named_device(id)?;
            if let Entry::Vacant(first) = self.unsynced.entry(id) {
                first.insert(device.begin_writes()?);
            }
            all.push((device, std::mem::take(gathered)));
        }
        let results = self.store.execution.concurrently(&all, |(device, gathered)| {
            self.issue(device, &gathered.chunks)?;
            self.issue_mixed(device, &gathered.mixing)?;
            finish(device, &self.unsynced[&device.id])
        });
        results.into_iter().collect()
    }

    fn issue(&self, device: &Device, writes: &[Write]) -> Result<(), DeviceError> {
        if self.aside || writes.is_empty() {
            return writes
                .iter()
                .try_for_each(|(s, at, data)| device.write_background(*s, *at, data));
        }
        let parts: Vec<(u32, u64, &[Bytes])> =
            writes.iter().map(|(slot, at, data)| (*slot, *at, &data[..])).collect();
        device.write(&parts)
    }

    /// Writes to mixed slots one piece at a time.
    fn issue_mixed(
        &self,
        device: &Device,
        mut rest: &[(u32, u64, Bytes)],
    ) -> Result<(), DeviceError> {
        while !rest.is_empty() {
            let urgent = self.urgent.load(Relaxed);
            let most = if urgent { URGENT_PIECE_BLOCKS } else { MIXED_PIECE_BLOCKS };
            let (piece, later) = rest.split_at(most.min(rest.len()));
            let writes = piece.chunk_by(|a, b| a.0 == b.0 && a.1 + BLOCK_BYTES == b.1).map(|run| {
                (run[0].0, run[0].1, run.iter().map(|(.., data)| data.clone()).collect())
            });
            self.issue(device, &writes.collect::<Vec<_>>())?;
            rest = later;
        }
        Ok(())
    }
}
