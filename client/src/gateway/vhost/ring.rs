//! A split virtqueue: takes descriptor chains from the guest, and returns them in batches.

use std::sync::atomic::{Ordering, fence};

use bytes::Buf as _;

use super::{
    fault::Fault,
    inflight::{Inflight, InflightTable},
    mark::{Batch, Hazards, MARK},
    memory::{Area, Memory},
};

/// QEMU's largest queue, and the longest chain.
const DESCRIPTORS_MAX: u16 = 1024;
const DESCRIPTOR_BYTES: usize = 16;

// Flags of a descriptor.
pub(super) const HAS_NEXT: u16 = 1;
pub(super) const IS_WRITABLE: u16 = 2;
pub(super) const IS_INDIRECT: u16 = 4;
/// A flag of the available ring.
const NO_INTERRUPT: u16 = 1;

// The available and the used ring each have flags, an index, entries, and the index at which to notify their writer.
const FLAGS: usize = 0;
const INDEX: usize = 2;

fn available_entry(slot: u16) -> usize {
    4 + 2 * usize::from(slot)
}

fn used_entry(slot: u16) -> usize {
    4 + 8 * usize::from(slot)
}

/// The front end's description of a ring. The addresses are those of its process.
#[derive(Clone, Copy, Default)]
pub(super) struct Layout {
    pub(super) size: u32,
    pub(super) descriptors: u64,
    pub(super) available: u64,
    pub(super) used: u64,
    /// The guest address of the used ring, if changes to that ring must be logged.
    pub(super) log_address: Option<u64>,
    /// The index of the first available entry to take.
    pub(super) base: u16,
}

/// A sequence of buffers in guest memory, which may be split at any byte.
#[derive(Default)]
pub(super) struct Buffers {
    /// Guest addresses and lengths.
    parts: Vec<(u64, usize)>,
    pub(super) bytes: usize,
}

impl Buffers {
    /// Calls `copy` with a guest address and a part of `0..len`, for each piece of `len` bytes from `skip`.
    fn visit(
        &self,
        mut skip: usize,
        len: usize,
        mut copy: impl FnMut(u64, std::ops::Range<usize>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut done = 0;
        for &(address, part) in &self.parts {
            let skipped = skip.min(part);
            let count = (part - skipped).min(len - done);
            copy(address + skipped as u64, done..done + count)?;
            skip -= skipped;
            done += count;
            if done == len {
                break;
            }
        }
        if done == len { Ok(()) } else { Err(Fault::Chain("the buffers are too short")) }
    }

    /// Fails unless every buffer is in shared memory.
    pub(super) fn check(&self, memory: &Memory) -> Result<(), Fault> {
        self.parts.iter().try_for_each(|&(address, len)| memory.check(address, len))
    }

    pub(super) fn read(&self, memory: &Memory, skip: usize, into: &mut [u8]) -> Result<(), Fault> {
        self.visit(skip, into.len(), |address, range| memory.read(address, &mut into[range]))
    }

    pub(super) fn write(&self, memory: &Memory, skip: usize, data: &[u8]) -> Result<(), Fault> {
        self.visit(skip, data.len(), |address, range| memory.write(address, &data[range]))
    }
}

/// A private copy of a descriptor chain.
#[derive(Default)]
pub(super) struct Chain {
    pub(super) readable: Buffers,
    pub(super) writable: Buffers,
}

pub(super) struct Ring {
    size: u16,
    descriptors: Area,
    available: Area,
    used: Area,
    pub(super) log_address: Option<u64>,
    has_event_index: bool,
    inflight: Option<Inflight>,
    /// The heads that an earlier connection left unanswered, newest first.
    resubmissions: Vec<u16>,
    pub(super) next_available: u16,
    /// The available index at which the guest was last asked for a kick.
    kick_index: Option<u16>,
    next_used: u16,
    /// The used index that the guest can see.
    published: u16,
    /// Forces an interrupt, because the last one may have been lost in a crash or sent to a replaced descriptor.
    pub(super) owes_interrupt: bool,
    pub(super) is_marked: bool,
    /// The result of [`Self::driver_indices`] when the ring started.
    first_driver_indices: [u16; 2],
}

impl Ring {
    /// If the guest `may_have_moved` here, fails with [`Fault::UnsafeImage`] unless its last device has left it intact.
    pub(super) fn start(
        layout: &Layout,
        memory: &Memory,
        has_event_index: bool,
        inflight: Option<(&InflightTable, usize)>,
        may_have_moved: bool,
    ) -> Result<Self, Fault> {
        if !layout.size.is_power_of_two() || layout.size > DESCRIPTORS_MAX.into() {
            return Err(Fault::QueueSize(layout.size));
        }
        let size = layout.size as u16;
        let event_bytes = if has_event_index { 2 } else { 0 };
        let used = memory.user_area(layout.used, used_entry(size) + event_bytes)?;
        let next_used = used.load(INDEX)?;
        let mut inflight = inflight.map(|(table, index)| table.queue(index, size)).transpose()?;
        let is_marked = used.load(FLAGS)? == MARK;
        let has_moved = may_have_moved && inflight.as_ref().map_or(Ok(false), Inflight::is_new)?;
        // If the page with the mark was itself omitted, its index is behind the index that QEMU has saved.
        if has_moved && (is_marked || next_used != layout.base) {
            // QEMU forgets its index at a disconnection, and the next connection must refuse the guest too.
            used.store(FLAGS, MARK)?;
            return Err(Fault::UnsafeImage);
        }
        let recovered = inflight.as_mut().map(|record| record.recover(next_used)).transpose()?;
        let recovered = recovered.flatten();
        // Every request that was ever taken is either used or still in flight.
        let taken = recovered.as_ref().map(|heads| next_used.wrapping_add(heads.len() as u16));
        let mut ring = Self {
            size,
            descriptors: memory
                .user_area(layout.descriptors, usize::from(size) * DESCRIPTOR_BYTES)?,
            available: memory.user_area(layout.available, available_entry(size) + event_bytes)?,
            used,
            log_address: layout.log_address,
            has_event_index,
            inflight,
            resubmissions: recovered.unwrap_or_default(),
            next_available: taken.unwrap_or(layout.base),
            kick_index: None,
            next_used,
            published: next_used,
            owes_interrupt: true,
            is_marked,
            first_driver_indices: [0; 2],
        };
        ring.first_driver_indices = ring.driver_indices()?;
        Ok(ring)
    }

    /// The indices that the guest advances when it adds a request, and when it takes an answer.
    fn driver_indices(&self) -> Result<[u16; 2], Fault> {
        let event = self.has_event_index.then(|| self.available.load(available_entry(self.size)));
        Ok([self.available.load(INDEX)?, event.transpose()?.unwrap_or(0)])
    }

    /// Whether the guest has visibly run since the ring started.
    pub(super) fn has_seen_guest(&self) -> bool {
        self.driver_indices().is_ok_and(|indices| indices != self.first_driver_indices)
    }

    pub(super) fn set_mark(&mut self, memory: &Memory, is_marked: bool) -> Result<(), Fault> {
        if std::mem::replace(&mut self.is_marked, is_marked) == is_marked {
            return Ok(());
        }
        self.used.store(FLAGS, if is_marked { MARK } else { 0 })?;
        self.mark_dirty(memory)
    }

    pub(super) fn has_resubmissions(&self) -> bool {
        !self.resubmissions.is_empty()
    }

    /// Returns the head of the next chain. After `None`, the guest kicks when it adds a chain.
    pub(super) fn pop(&mut self, memory: &Memory) -> Result<Option<u16>, Fault> {
        if let Some(head) = self.resubmissions.pop() {
            return Ok(Some(head));
        }
        if self.is_empty()? {
            self.request_kick(memory)?;
            // The guest may have added a chain before it saw that request.
            if self.is_empty()? {
                return Ok(None);
            }
        }
        let head = self.available.load(available_entry(self.next_available % self.size))?;
        if head >= self.size {
            return Err(Fault::Chain("the head is out of range"));
        }
        if let Some(inflight) = &mut self.inflight {
            inflight.begin(head)?;
        }
        self.next_available = self.next_available.wrapping_add(1);
        Ok(Some(head))
    }

    fn is_empty(&self) -> Result<bool, Fault> {
        match self.available.load(INDEX)?.wrapping_sub(self.next_available) {
            ahead if ahead > self.size => Err(Fault::AvailableIndex(ahead)),
            ahead => Ok(ahead == 0),
        }
    }

    fn request_kick(&mut self, memory: &Memory) -> Result<(), Fault> {
        let index = self.next_available;
        if self.has_event_index && self.kick_index.replace(index) != Some(index) {
            self.used.store(used_entry(self.size), index)?;
            self.mark_dirty(memory)?;
            fence(Ordering::SeqCst);
        }
        Ok(())
    }

    /// Copies the chain at `head` into `chain`, whose allocations are reused.
    pub(super) fn walk(&self, memory: &Memory, head: u16, chain: &mut Chain) -> Result<(), Fault> {
        for buffers in [&mut chain.readable, &mut chain.writable] {
            buffers.parts.clear();
            buffers.bytes = 0;
        }
        let mut indirect = None;
        let mut entries = usize::from(self.size);
        let mut index = head;
        // An indirect table takes one step more than its descriptors.
        for _ in 0..=DESCRIPTORS_MAX {
            if usize::from(index) >= entries {
                return Err(Fault::Chain("an index is out of range"));
            }
            let at = usize::from(index) * DESCRIPTOR_BYTES;
            let mut raw = [0; DESCRIPTOR_BYTES];
            match indirect {
                Some(table) => memory.read(table + at as u64, &mut raw)?,
                None => _ = self.descriptors.slice(at, DESCRIPTOR_BYTES)?.copy_to(&mut raw[..]),
            }
            let mut raw = &raw[..];
            let address = raw.get_u64_le();
            let len = raw.get_u32_le() as usize;
            let flags = raw.get_u16_le();
            let next = raw.get_u16_le();
            address.checked_add(len as u64).ok_or(Fault::Unmapped(address))?;
            if flags & IS_INDIRECT != 0 {
                let is_nested = indirect.replace(address).is_some();
                if is_nested || flags & HAS_NEXT != 0 || !len.is_multiple_of(DESCRIPTOR_BYTES) {
                    return Err(Fault::Chain("an indirect table is malformed"));
                }
                entries = len / DESCRIPTOR_BYTES;
                index = 0;
                continue;
            }
            let buffers = match flags & IS_WRITABLE {
                0 if chain.writable.parts.is_empty() => &mut chain.readable,
                0 => return Err(Fault::Chain("a readable buffer follows a writable buffer")),
                _ => &mut chain.writable,
            };
            buffers.parts.push((address, len));
            buffers.bytes += len;
            if flags & HAS_NEXT == 0 {
                return Ok(());
            }
            index = next;
        }
        Err(Fault::Chain("the chain is too long or has a loop"))
    }

    /// Adds a finished chain to the batch that [`publish`](Self::publish) will show to the guest.
    pub(super) fn push(&mut self, head: u16, written_bytes: u32) -> Result<(), Fault> {
        let entry = [head.into(), written_bytes].map(u32::to_le_bytes);
        self.used.slice(used_entry(self.next_used % self.size), 8)?.copy_from(entry.as_flattened());
        self.next_used = self.next_used.wrapping_add(1);
        self.inflight.as_ref().map_or(Ok(()), |inflight| inflight.add_to_batch(head))
    }

    /// Shows the batch to the guest. Returns whether the guest needs an interrupt.
    pub(super) fn publish(&mut self, memory: &Memory, hazards: Hazards) -> Result<bool, Fault> {
        let batch = Batch {
            is_logged: memory.is_logging,
            answers: self.next_used.wrapping_sub(self.published),
            unanswered: self.next_available.wrapping_sub(self.next_used),
        };
        let needs_mark = hazards.need_mark(self.is_marked, batch);
        // A crash may come between any two stores, so the mark is set before the index and removed after it.
        self.set_mark(memory, needs_mark || self.is_marked)?;
        let needs_interrupt = self.advance_index(memory, batch.answers)?;
        self.set_mark(memory, needs_mark)?;
        Ok(needs_interrupt)
    }

    fn advance_index(&mut self, memory: &Memory, count: u16) -> Result<bool, Fault> {
        if count == 0 && !self.owes_interrupt {
            return Ok(false);
        }
        self.used.store(INDEX, self.next_used)?;
        self.published = self.next_used;
        self.mark_dirty(memory)?;
        if let Some(inflight) = &self.inflight {
            inflight.end_batch(self.next_used)?;
        }
        // The guest enables interrupts and then reads the index, so one side sees the other's write.
        fence(Ordering::SeqCst);
        let is_wanted = if self.has_event_index {
            let wanted_at = self.available.load(available_entry(self.size))?;
            self.next_used.wrapping_sub(wanted_at).wrapping_sub(1) < count
        } else {
            self.available.load(FLAGS)? & NO_INTERRUPT == 0
        };
        Ok(std::mem::take(&mut self.owes_interrupt) || is_wanted)
    }

    /// Marks the entire used ring, which covers at most three pages.
    fn mark_dirty(&self, memory: &Memory) -> Result<(), Fault> {
        let bytes = used_entry(self.size) + if self.has_event_index { 2 } else { 0 };
        self.log_address.map_or(Ok(()), |address| memory.mark_dirty(address, bytes))
    }
}
