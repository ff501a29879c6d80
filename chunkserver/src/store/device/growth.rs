//! Allocates slots, and takes space for them from the host file system.

use std::{
    ops::Range,
    sync::{MutexGuard, atomic::Ordering::Relaxed},
};

use tidewater_proto::geometry::CHUNK_BYTES;

use super::{Device, DeviceError, DiskError, NoSpace, reclaim::bytes, slot_offset};

/// A file system is low on space with less free than this, or than 1/[`LOW_SHARE`] of the slot file.
const LOW_BYTES: u64 = 256 << 20;
const LOW_SHARE: u64 = 16;

impl Device {
    /// Allocates a slot, blocking to extend the file if necessary.
    pub(crate) fn allocate(&self) -> Result<u32, DeviceError> {
        loop {
            if let Some(slot) = self.slots().allocate() {
                return Ok(slot);
            }
            match self.grow(&self.growing.lock().expect("lock is not poisoned")) {
                Err(DeviceError::NoSpace(full)) => {
                    let mut slots = self.slots();
                    // Another thread may have turned the last kept slot into a free one.
                    return Ok(slots.allocate().or_else(|| slots.overwrite_kept()).ok_or(full)?);
                }
                grown => grown?,
            }
        }
    }

    /// Allocates a slot that the caller can do without. Returns `None` rather than wait for another thread to extend
    /// the file, or take the last of the file system's space.
    pub(crate) fn try_allocate(&self) -> Option<u32> {
        if let Some(slot) = self.slots().allocate() {
            return Some(slot);
        }
        if self.low_host_bytes().is_some() || self.grow(&self.growing.try_lock().ok()?).is_err() {
            return self.slots().overwrite_kept();
        }
        self.slots().allocate()
    }

    pub(crate) fn is_host_full(&self) -> bool {
        self.is_host_full.load(Relaxed)
    }

    pub(crate) fn host_free_bytes(&self) -> Option<u64> {
        self.file.free_bytes()
    }

    /// The slots below the capacity that still need space from the file system. `None` while that number changes.
    pub(crate) fn unbacked_slots(&self) -> Option<u64> {
        drop(self.growing.try_lock().ok()?);
        let slots = self.slots();
        Some(slots.capacity().saturating_sub(slots.backed()).into())
    }

    /// The file system's free bytes, if they are few and will run out before the device reaches its capacity.
    pub(crate) fn host_shortage(&self) -> Option<u64> {
        // The slots are counted last, so that concurrent growth cannot raise a false alarm.
        let free = self.low_host_bytes()?;
        let slots = self.slots();
        let missing = u64::from(slots.capacity().saturating_sub(slots.backed())) * CHUNK_BYTES;
        (free < missing).then_some(free)
    }

    /// The file system's free bytes, if it is low on space.
    fn low_host_bytes(&self) -> Option<u64> {
        let taken = u64::from(self.slots().backed()) * CHUNK_BYTES;
        self.file.free_bytes().filter(|&free| free < LOW_BYTES.max(taken / LOW_SHARE))
    }

    /// Fills a hole or extends the file if no slot is free. The allocator stays unlocked during this slow operation.
    fn grow(&self, _growing: &MutexGuard<'_, ()>) -> Result<(), DeviceError> {
        let (has_free, grown, retired, next) = {
            let slots = self.slots();
            (slots.has_free(), slots.grown(), slots.next_retired(), slots.next_growth())
        };
        if has_free {
            return Ok(());
        }
        let is_hole = retired.is_some();
        let slots = self.shortened(match retired {
            Some(slots) => slots,
            None => grown..next?,
        });
        // A hole is allocated before reuse, so that writing its slots cannot fail for lack of space.
        let taken = self.condition.writes.run(|| {
            if is_hole {
                self.file.reserve(bytes(&slots)).map(|()| self.slots().restore(slots))
            } else {
                self.file.grow(slot_offset(slots.end)).map(|()| self.slots().grow(slots.end))
            }
        });
        let is_full = matches!(taken, Err(DiskError::Full { .. }));
        let was_full = self.is_host_full.swap(is_full, Relaxed);
        match taken {
            Ok(()) => Ok(()),
            Err(error) if is_full => {
                if !was_full {
                    tracing::error!(device = %self.name, %error, "cannot allocate slots below the device's capacity");
                }
                Err(NoSpace { capacity: grown }.into())
            }
            Err(error) => Err(self.fail(error)),
        }
    }

    /// The first of `slots` that fit in half of the file system's free space, and at least one.
    fn shortened(&self, slots: Range<u32>) -> Range<u32> {
        let fit = self.file.free_bytes().map_or(u64::MAX, |free| free / CHUNK_BYTES / 2);
        slots.start..slots.start + fit.clamp(1, slots.len() as u64) as u32
    }
}
