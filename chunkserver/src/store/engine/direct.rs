//! Chooses the slot for the payload of a large write, so that the journal records only its location.

use std::ops::Range;

use tidewater_proto::{
    entry::{Change, Entry, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES, Extent},
    ids::ReplicaId,
};

use super::{
    Accounts, Contents, Destaging, Ticket,
    reservations::{RESERVED_MAX, Target},
};
use crate::store::{
    Device, Record, Store,
    catalog::rows::Place,
    destage::spare_chunks,
    extent_slots::{BlockPin, ChunkId, EXTENT_BLOCKS_MIN},
    placement::{DIRECT_UNITS, sole_unit},
};

/// A shard may reserve 1/N of a device's slots.
const DEVICE_SHARE: u32 = 8;

/// Returns the chunk, and the blocks within it, if the entry is a large write of full blocks in one chunk.
pub(super) fn large_write(entry: &Entry<Payload>) -> Option<(u32, Range<usize>)> {
    let Change::Write { extent, .. } = &entry.change else { return None };
    let first = (extent.offset() % CHUNK_BYTES / BLOCK_BYTES) as usize;
    let blocks = first..first + extent.blocks().len();
    let is_large = blocks.len() >= EXTENT_BLOCKS_MIN
        && blocks.end <= CHUNK_BLOCKS
        && extent.len() == blocks.len() as u64 * BLOCK_BYTES;
    is_large.then(|| (extent.chunks().start, blocks))
}

/// The chunk's preferred device. Slow devices are excluded because they would stall the journal.
fn fast_device(store: &Store, replica: ReplicaId, current: Option<u16>) -> Option<&Device> {
    let device = store.candidates(replica, current).next();
    device.filter(|device| {
        device.is_unlimited() && !store.is_slow(device) && !device.has_overdue_writes()
    })
}

/// Whether the device has ample free space for another of the shard's `reserved` slots.
pub(super) fn is_ample(store: &Store, device: &Device, reserved: usize) -> bool {
    let (free, slots) = device.room();
    reserved < (slots / DEVICE_SHARE) as usize && free > DIRECT_UNITS * store.reserve_unit(device)
}

/// Reserves slots for the records that are about to be appended.
pub(super) struct DirectWrites<'a> {
    pub(super) accounts: &'a mut Accounts,
    pub(super) contents: &'a mut Contents,
    pub(super) destaging: &'a Destaging,
}

impl DirectWrites<'_> {
    /// Directs the payload of a large write to a slot, if there is room. The record will receive `ticket`.
    pub(super) fn reserve(&mut self, record: &mut Record, ticket: Ticket) {
        let Record::Entry { replica, entry, slot, block, .. } = record else { return };
        let Change::Write { extent, .. } = &entry.change else { return };
        let follows = self.contents.write_appended(*replica, *extent);
        let Some((chunk, blocks)) = large_write(entry) else { return };
        let Some(state) = self.contents.replicas().get(replica) else { return };
        // A transfer may modify slots while recovery still needs the entries, so keep payloads in the
        // journal.
        if state.transfer.is_active() || state.transfer.origin().is_some() {
            return;
        }
        let mapped = state.chunks.get(chunk).filter(|mapped| mapped.data);
        let current = mapped.and_then(|mapped| mapped.device);
        let is_known = self.accounts.reserved().target(*replica, entry.position).is_some();
        if is_known || self.destaging.has_failed() || mapped.is_some() && current.is_none() {
            return;
        }
        let Some(device) = fast_device(&self.contents.store, *replica, current) else { return };
        let before = self.accounts.reserved().len();
        let target = if blocks.len() == CHUNK_BLOCKS {
            self.may_reserve(device).then(|| allocate(device)).flatten().map(Target::Chunk)
        } else {
            let is_stream = mapped.is_none() || self.starts_chunk(*replica, *extent, follows);
            self.pin_extent(device, (*replica, chunk), blocks, is_stream).map(Target::Extent)
        };
        let Some(target) = target else { return };
        *slot = Some(target.place());
        *block = target.block();
        self.accounts.reserve(*replica, entry.position, target, ticket);
        // The shard's claim already counts one slot for a new chunk. Any other newly reserved slot must be charged.
        let is_promised =
            matches!(target, Target::Chunk(_)) && !self.contents.holds(*replica, chunk);
        if self.accounts.reserved().len() > before && !is_promised {
            self.accounts.charge_overwrite();
        }
    }

    /// Whether this write is a sequential stream's first large write to a chunk. A small write may have covered the first
    /// blocks. A write to the start of a segment always qualifies, because the stream's previous write went to another
    /// segment.
    fn starts_chunk(&self, replica: ReplicaId, extent: Extent, follows: bool) -> bool {
        let previous = extent.chunks().start.checked_sub(1);
        extent.offset() % CHUNK_BYTES < EXTENT_BLOCKS_MIN as u64 * BLOCK_BYTES
            && (follows
                || previous
                    .is_none_or(|c| self.accounts.reserved().extents().has_dedicated((replica, c))))
    }

    /// Pins blocks of an extent slot. With `is_stream`, the chunk gets an extent slot that is dedicated to it.
    fn pin_extent(
        &self,
        device: &Device,
        chunk: ChunkId,
        blocks: Range<usize>,
        is_stream: bool,
    ) -> Option<BlockPin> {
        if !device.is_quick() || device.is_draining() {
            return None;
        }
        let slots = self.accounts.reserved().extents();
        let len = blocks.len();
        let has_dedicated = slots.has_dedicated(chunk);
        // The current shared slot is tried before the check of free space, because using it takes no further slot.
        if !has_dedicated
            && !is_stream
            && let Some(pin) = slots.pin_next(device.id, len)
        {
            return Some(pin);
        }
        if !self.may_reserve(device) {
            return None;
        }
        let open = || allocate(device).inspect(|_| device.count_mixed());
        if has_dedicated {
            let pin = slots.pin_dedicated(chunk, device.id, blocks);
            if let Some(pin) = pin.or_else(|| slots.pin_next(device.id, len)) {
                return Some(pin);
            }
        } else if is_stream {
            return Some(slots.open_dedicated(open()?, chunk, blocks));
        }
        // Gaps in other shared slots are used before a new slot is opened, so that overwrites do not grow their number.
        slots.pin_reused(device.id, len).or_else(|| {
            let place = (slots.len() < self.accounts.extent_slots_max()).then(open)??;
            Some(slots.open_shared(place, len))
        })
    }

    /// Whether the shard may tie up another slot of `device` until the next destage round.
    fn may_reserve(&self, device: &Device) -> bool {
        let reserved = self.accounts.reserved().len();
        reserved < RESERVED_MAX
            && is_ample(&self.contents.store, device, reserved)
            && !self.may_take_promised_slot()
    }

    /// Whether another reservation might take a slot that is promised to a new chunk. The device counts such slots as free.
    /// The exact count is slow, so it is skipped while there are fewer reservations than [`spare_chunks`].
    fn may_take_promised_slot(&self) -> bool {
        self.accounts.reserved().len() as u64 + 1
            >= spare_chunks(self.contents.store.share_chunks())
            && self.accounts.free_chunks(self.contents)
                <= u64::from(DIRECT_UNITS) * sole_unit(self.accounts.limit().0)
    }
}

fn allocate(device: &Device) -> Option<Place> {
    Some(Place { device: device.id, slot: device.try_allocate()? })
}
