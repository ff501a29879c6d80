//! The flash slots that hold pieces, and the worker that writes them.
//!
//! No catalog row refers to such a slot, so a restart frees it. A destager that runs out of space takes all of them back.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, RwLockWriteGuard},
};

use bytes::Bytes;

use crate::{
    store::{Device, Store, catalog::rows::Place, executor::Worker},
    tiering::{PIECE_BYTES, PieceId},
};

/// A shard's name for a slot. It is never reused, so it cannot lead to a slot that has passed to another owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlotId {
    pub(super) shard: u32,
    pub(super) number: u64,
}

/// The position of one piece on flash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cell {
    pub(super) slot: SlotId,
    pub(super) index: u8,
}

impl Cell {
    pub(super) fn offset(self) -> u64 {
        u64::from(self.index) * PIECE_BYTES
    }
}

#[derive(Debug, Default)]
struct Table {
    places: BTreeMap<SlotId, Place>,
    /// The number of slots of each shard.
    counts: BTreeMap<u32, u64>,
}

/// The piece slots of all shards.
#[derive(Debug, Default)]
pub(crate) struct PieceSlots(Mutex<Table>);

impl PieceSlots {
    /// The slot's location, unless it has been released.
    pub(super) fn place(&self, id: SlotId) -> Option<Place> {
        self.table().places.get(&id).copied()
    }

    pub(super) fn count(&self, shard: u32) -> u64 {
        self.table().counts.get(&shard).copied().unwrap_or(0)
    }

    /// Frees every slot. The guard of [`Staging`](crate::store::destage::Staging) shows that no piece is being written.
    pub(in crate::store) fn release_all(&self, store: &Store, _paused: &RwLockWriteGuard<'_, ()>) {
        let Table { places, .. } = std::mem::take(&mut *self.table());
        for place in places.into_values() {
            release(store, place);
        }
    }

    /// Takes a slot on the emptiest device of the fastest tier.
    fn allocate(&self, store: &Store, id: SlotId) -> Option<Place> {
        let usable = store.devices().iter().filter(|device| device.is_usable());
        let fastest = usable.clone().map(Device::tier).min()?;
        let flash = usable.filter(|device| device.tier() == fastest && !store.is_slow(device));
        let device = flash.max_by_key(|device| device.room().0)?;
        let place = Place { device: device.id, slot: device.try_allocate()? };
        device.count_piece_slot();
        let mut table = self.table();
        let earlier = table.places.insert(id, place);
        assert!(earlier.is_none(), "INV-PIECE: a slot has one owner");
        *table.counts.entry(id.shard).or_default() += 1;
        Some(place)
    }

    fn release(&self, store: &Store, id: SlotId) {
        let mut table = self.table();
        if let Some(place) = table.places.remove(&id) {
            *table.counts.entry(id.shard).or_default() -= 1;
            release(store, place);
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().expect("lock is not poisoned")
    }
}

fn release(store: &Store, place: Place) {
    if let Some(device) = store.device(place.device) {
        device.release(place.slot);
        device.uncount_piece_slot();
    }
}

/// A piece to write.
#[derive(Debug)]
pub(crate) struct Write {
    pub(super) piece: PieceId,
    /// The fill that read the piece.
    pub(super) fill: u64,
    pub(super) cell: Cell,
    /// Whether the slot must first be allocated.
    pub(super) is_first: bool,
    pub(super) data: Bytes,
}

#[derive(Debug)]
pub(crate) enum Task {
    Write(Write),
    Release(SlotId),
}

/// The outcome of a [`Write`].
#[derive(Debug)]
pub(crate) struct Written {
    pub(super) piece: PieceId,
    pub(super) fill: u64,
    pub(super) cell: Cell,
    /// The device that has the piece, or `None` if the slot is unusable.
    pub(super) device: Option<u16>,
}

/// Writes and releases a shard's slots. There is only one, so that no write can follow the release of its slot.
#[derive(Debug)]
pub(crate) struct Writer {
    store: Arc<Store>,
    tasks: VecDeque<Task>,
}

impl Worker for Writer {
    type Job = Task;
    type Report = Written;

    fn take(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    fn step(&mut self) -> Option<Written> {
        loop {
            let task = self.tasks.pop_front()?;
            // A destager must not take the slot back during the write (INV-PIECE).
            let _holding = self.store.staging.hold();
            match task {
                Task::Release(slot) => self.store.piece_slots.release(&self.store, slot),
                Task::Write(write) => {
                    let device = self.write(&write);
                    let Write { piece, fill, cell, .. } = write;
                    return Some(Written { piece, fill, cell, device });
                }
            }
        }
    }
}

impl Writer {
    pub(super) fn new(store: Arc<Store>) -> Self {
        Self { store, tasks: VecDeque::new() }
    }

    /// Needs no sync, because no piece outlives the process.
    fn write(&self, write: &Write) -> Option<u16> {
        let slots = &self.store.piece_slots;
        let place = if write.is_first {
            slots.allocate(&self.store, write.cell.slot)?
        } else {
            slots.place(write.cell.slot)?
        };
        let device = self.store.device(place.device)?;
        let data = std::slice::from_ref(&write.data);
        if let Err(error) = device.write_background(place.slot, write.cell.offset(), data) {
            tracing::debug!(%error, "cannot write a piece");
            return None;
        }
        Some(device.id)
    }
}
