//! Gathers a destage job's slot writes, and issues them in an order and at a size that suit the device.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use tidewater_proto::{aligned::AlignedBuf, geometry::BLOCK_BYTES};

use crate::store::{
    catalog::rows::Place,
    device::{DeviceError, Tier},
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

/// Slot writes that are not yet durable.
pub(super) struct Writes<'a> {
    store: &'a Store,
    /// The slot, the offset within it and the data of each write that has not been issued.
    gathered: Vec<(Place, u64, Vec<Bytes>)>,
    /// The same for mixed slots, in allocation order.
    mixing: Vec<(Place, u64, Bytes)>,
    /// Size of both lists.
    bytes: usize,
    /// Devices written since the last sync.
    dirty: BTreeSet<u16>,
    /// Write at background priority.
    pub(super) aside: bool,
    /// Write in larger pieces, even if that delays the journal.
    pub(super) urgent: Arc<AtomicBool>,
}

impl<'a> Writes<'a> {
    pub(super) fn new(store: &'a Store) -> Self {
        Self {
            store,
            gathered: Vec::new(),
            mixing: Vec::new(),
            bytes: 0,
            dirty: BTreeSet::new(),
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
        self.mixing.push((place, u64::from(block) * BLOCK_BYTES, data));
    }

    /// Issues the gathered writes once they have reached [`GATHER_BYTES`].
    pub(super) fn flush_if_full(&mut self) -> Result<(), DeviceError> {
        if self.bytes >= GATHER_BYTES { self.flush() } else { Ok(()) }
    }

    /// Issues the gathered writes, and makes all writes durable.
    pub(super) fn sync(&mut self) -> Result<(), DeviceError> {
        self.flush()?;
        for device in std::mem::take(&mut self.dirty) {
            self.store.named_device(device)?.sync()?;
        }
        Ok(())
    }

    fn add(&mut self, place: Place, offset: u64, pieces: Vec<Bytes>) {
        self.bytes += pieces.iter().map(Bytes::len).sum::<usize>();
        self.gathered.push((place, offset, pieces));
    }

    /// Issues the gathered writes in disk order.
    fn flush(&mut self) -> Result<(), DeviceError> {
        let mut writes = std::mem::take(&mut self.gathered);
        self.bytes = 0;
        writes.sort_by_key(|(place, offset, _)| (*place, *offset));
        self.issue(&writes)?;
        self.flush_mixed()
    }

    fn issue(&mut self, writes: &[(Place, u64, Vec<Bytes>)]) -> Result<(), DeviceError> {
        for of_device in writes.chunk_by(|a, b| a.0.device == b.0.device) {
            let device = self.store.named_device(of_device[0].0.device)?;
            self.dirty.insert(device.id);
            if self.aside {
                for (place, at, data) in of_device {
                    device.write_background(place.slot, *at, data)?;
                }
                continue;
            }
            let parts: Vec<(u32, u64, &[Bytes])> =
                of_device.iter().map(|(place, at, data)| (place.slot, *at, &data[..])).collect();
            device.write(&parts)?;
        }
        Ok(())
    }

    /// Writes to mixed slots one piece at a time.
    fn flush_mixed(&mut self) -> Result<(), DeviceError> {
        let mixing = std::mem::take(&mut self.mixing);
        let follows = |a: &(Place, u64, Bytes), b: &(Place, u64, Bytes)| {
            a.0 == b.0 && a.1 + BLOCK_BYTES == b.1
        };
        let mut rest = &mixing[..];
        while !rest.is_empty() {
            let urgent = self.urgent.load(Relaxed);
            let most = if urgent { URGENT_PIECE_BLOCKS } else { MIXED_PIECE_BLOCKS };
            let (piece, later) = rest.split_at(most.min(rest.len()));
            let writes = piece.chunk_by(follows).map(|run| {
                (run[0].0, run[0].1, run.iter().map(|(.., data)| data.clone()).collect())
            });
            self.issue(&writes.collect::<Vec<_>>())?;
            rest = later;
        }
        Ok(())
    }
}
