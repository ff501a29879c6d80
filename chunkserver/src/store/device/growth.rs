//! Allocates slots, and takes space for them from the host file system.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed, mpsc::Receiver},
    time::Duration,
};

use tidewater_proto::geometry::CHUNK_BYTES;

use super::{Device, DeviceError, DiskError, NoSpace, reclaim::bytes};

/// A file system is low on space with less free than this, or than 1/[`LOW_SHARE`] of the slot file.
pub(in crate::store) const LOW_BYTES: u64 = 256 << 20;
const LOW_SHARE: u64 = 16;
/// The longest time for which the shard's thread waits for the file to grow.
const GROWTH_WAIT: Duration = Duration::from_millis(100);

/// Slots for which the file system has been asked. They become free once a caller has collected the result.
#[derive(Debug)]
pub(super) struct Growth {
    slots: Range<u32>,
    is_hole: bool,
    result: Receiver<Result<(), DiskError>>,
}

impl Device {
    /// Allocates a slot, blocking to extend the file if necessary.
    pub(crate) fn allocate(&self) -> Result<u32, DeviceError> {
        if let Some(wait) = self.assumed_lease() {
            self.time.sleep(wait);
        }
        loop {
            if let Some(slot) = self.allocate_free() {
                return Ok(slot);
            }
            match self.grow(&mut self.growing.lock().expect("lock is not poisoned"), None) {
                Err(DeviceError::NoSpace(full)) => {
                    let mut slots = self.slots();
                    // Another thread may have turned the last kept slot into a free one.
                    let slot = slots.allocate().or_else(|| slots.overwrite_kept());
                    let slot = slot.or_else(|| slots.allocate_quarantined()).ok_or(full)?;
                    drop(slots);
                    self.await_quarantine(slot);
                    return Ok(slot);
                }
                grown => grown?,
            }
        }
    }

    /// Allocates a slot that the caller can do without. Returns `None` rather than wait long for the file to grow, or
    /// take the last of the file system's space.
    pub(crate) fn try_allocate(&self) -> Option<u32> {
        if self.assumed_lease().is_some() {
            return None;
        }
        if let Some(slot) = self.allocate_free() {
            return Some(slot);
        }
        if self.low_host_bytes().is_some()
            || self.grow(&mut *self.growing.try_lock().ok()?, Some(GROWTH_WAIT)).is_err()
        {
            let mut slots = self.slots();
            let slot = slots.overwrite_kept()?;
            if slots.quarantine.holds(slot) {
                slots.release(slot);
                return None;
            }
            return Some(slot);
        }
        self.slots().allocate()
    }

    /// Allocates a slot beyond the configured capacity.
    pub(crate) fn allocate_beyond(&self) -> Option<u32> {
        let slot = self.slots().allocate_beyond()?;
        self.await_quarantine(slot);
        Some(slot)
    }

    fn assumed_lease(&self) -> Option<Duration> {
        self.slots().quarantine.assumed_for(self.time.now())
    }

    fn allocate_free(&self) -> Option<u32> {
        let mut slots = self.slots();
        slots.quarantine.expire(self.time.now());
        slots.allocate()
    }

    /// Blocks until no client has a lease on the slot's former contents (INV-LOCATION).
    fn await_quarantine(&self, slot: u32) {
        let wait = self.slots().quarantine.demand(slot, self.time.now());
        if let Some(wait) = wait {
            self.time.sleep(wait);
        }
    }

    pub(crate) fn is_host_full(&self) -> bool {
        self.is_host_full.load(Relaxed)
    }

    pub(crate) fn host_free_bytes(&self) -> Option<u64> {
        self.file.free_bytes()
    }

    /// The slots below the capacity that still need space from the file system. `None` while that number changes.
    pub(crate) fn unbacked_slots(&self) -> Option<u64> {
        let mut growing = self.growing.try_lock().ok()?;
        self.finish_growth(&mut growing, Some(Duration::ZERO)).ok();
        growing.is_none().then_some(())?;
        let slots = self.slots();
        Some(slots.capacity().saturating_sub(slots.backed()).into())
    }

    /// The file system's free bytes, if they are few and will run out before the device reaches its capacity. On a
    /// copy-on-write file system, even a device at its capacity needs free space.
    pub(crate) fn host_shortage(&self, is_copy_on_write: bool) -> Option<u64> {
        // The slots are counted last, so that concurrent growth cannot raise a false alarm.
        let free = self.low_host_bytes()?;
        let slots = self.slots();
        let missing = u64::from(slots.capacity().saturating_sub(slots.backed())) * CHUNK_BYTES;
        (free < missing || is_copy_on_write && free < LOW_BYTES).then_some(free)
    }

    /// The file system's free bytes, if it is low on space.
    fn low_host_bytes(&self) -> Option<u64> {
        let taken = u64::from(self.slots().backed()) * CHUNK_BYTES;
        self.file.free_bytes().filter(|&free| free < LOW_BYTES.max(taken / LOW_SHARE))
    }

    /// Fills a hole or extends the file if no slot is free. The allocator stays unlocked during this slow operation.
    ///
    /// With a `limit`, the growth may be unfinished on return, and later callers with a limit do not wait for it.
    fn grow(
        &self,
        growing: &mut Option<Growth>,
        limit: Option<Duration>,
    ) -> Result<(), DeviceError> {
        if growing.is_some() {
            return self.finish_growth(growing, limit.and(Some(Duration::ZERO)));
        }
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
        let watched = Arc::clone(&self.condition.writes);
        let range = bytes(&slots);
        // A hole is allocated before reuse, so that writing its slots cannot fail for lack of space.
        let result = self.start(move |file| {
            watched.run(|| if is_hole { file.reserve(range) } else { file.grow(range.end) })
        });
        let result = result.map_err(|error| self.out_of_service(error))?;
        *growing = Some(Growth { slots, is_hole, result });
        self.finish_growth(growing, limit)
    }

    /// Waits for a growth in progress, for at most `limit`, and frees its slots.
    pub(super) fn finish_growth(
        &self,
        growing: &mut Option<Growth>,
        limit: Option<Duration>,
    ) -> Result<(), DeviceError> {
        let Some(growth) = growing.take() else { return Ok(()) };
        let taken = match limit.map(|limit| growth.result.recv_timeout(limit)) {
            None => self.wait(&growth.result),
            Some(Ok(taken)) => taken,
            Some(Err(_)) => {
                *growing = Some(growth);
                return Ok(());
            }
        };
        let Growth { slots, is_hole, .. } = growth;
        let taken = taken.map(|()| {
            if is_hole { self.slots().restore(slots) } else { self.slots().grow(slots.end) }
        });
        let is_full = matches!(taken, Err(DiskError::Full { .. }));
        let was_full = self.is_host_full.swap(is_full, Relaxed);
        match taken {
            Ok(()) => Ok(()),
            Err(error) if is_full => {
                if !was_full {
                    tracing::error!(device = %self.name, %error, "cannot allocate slots below the device's capacity");
                }
                Err(NoSpace { capacity: self.slots().grown() }.into())
            }
            // Growth is idempotent, so a device that returns simply repeats it.
            Err(error) => {
                self.service.write_failed(&error);
                Err(self.out_of_service(error))
            }
        }
    }

    /// The first of `slots` that fit in half of the file system's free space, and at least one.
    fn shortened(&self, slots: Range<u32>) -> Range<u32> {
        let fit = self.file.free_bytes().map_or(u64::MAX, |free| free / CHUNK_BYTES / 2);
        slots.start..slots.start + fit.clamp(1, slots.len() as u64) as u32
    }
}
