//! The evidence on whether a device works, and the tests that tell a bad block from a bad device.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use tidewater_proto::aligned::{ALIGN_BYTES, AlignedBuf};

use super::Device;
use crate::store::{deadline::Operations, disk::DiskError, promptness::Promptness};

/// Consecutive failures of a read that rule out a sporadic error.
pub(super) const TRIES: usize = 8;
/// A device counts as failing once this many of its slots have needed a repair. Healthy disks also have occasional bad blocks.
const DAMAGED_SLOTS_MAX: usize = 16;
/// An unused block behind the slot file's header.
const SCRATCH_OFFSET: u64 = ALIGN_BYTES as u64;

#[derive(Debug, Default)]
pub(crate) struct Condition {
    pub(crate) reads: Operations,
    /// Includes syncs and changes of the file's allocation.
    pub(crate) writes: Arc<Operations>,
    /// The latency of short reads, including the catalog lookup before each.
    pub(crate) short_reads: Promptness,
    /// A read has failed since the last test.
    pub(super) is_suspect: AtomicBool,
    fails_reads: AtomicBool,
    is_unrepairable: AtomicBool,
    /// The first slots in which this process has found a corrupt or unreadable block.
    damaged_slots: Mutex<BTreeSet<u32>>,
}

impl Condition {
    /// Whether a [read-back](Device::read_back) has failed since the last call.
    pub(crate) fn take_unrepairable(&self) -> bool {
        self.is_unrepairable.swap(false, Relaxed)
    }
}

impl Device {
    pub(crate) fn note_damage(&self, slot: u32) {
        let mut slots = self.condition.damaged_slots.lock().expect("lock is not poisoned");
        if slots.len() < DAMAGED_SLOTS_MAX {
            slots.insert(slot);
        }
    }

    /// Returns the message for `DEVICE_FAILING` once [`DAMAGED_SLOTS_MAX`] slots have had a corrupt or unreadable block.
    pub(crate) fn failing(&self) -> Option<String> {
        let slots = self.condition.damaged_slots.lock().expect("lock is not poisoned").len();
        (slots >= DAMAGED_SLOTS_MAX).then(|| {
            format!(
                "the disk has returned corrupt or unreadable blocks from at least {slots} chunks since the server started"
            )
        })
    }

    /// Whether even the header was unreadable at the last test.
    pub(crate) fn fails_reads(&self) -> bool {
        self.condition.fails_reads.load(Relaxed)
    }

    /// Tests whether the device returns any data. If not, a read error says nothing about the block.
    pub(crate) fn is_readable(&self) -> bool {
        self.condition.is_suspect.store(false, Relaxed);
        let is_readable = (0..TRIES).any(|_| self.probe().is_ok());
        self.condition.fails_reads.store(!is_readable, Relaxed);
        is_readable
    }

    /// Checks that rewriting an unreadable block has helped.
    pub(crate) fn read_back(&self, slot: u32, offset: u64) {
        let mut block = AlignedBuf::stale(ALIGN_BYTES);
        if (0..TRIES).all(|_| self.read(slot, offset, &mut block).is_err()) {
            self.condition.is_unrepairable.store(true, Relaxed);
        }
    }

    pub(crate) fn needs_test(&self) -> bool {
        !self.is_in_service() || self.fails_reads() || self.condition.is_suspect.load(Relaxed)
    }

    /// Tests reads and, on a device that is out of service, writes and syncs.
    pub(crate) fn test(&self) {
        if self.is_in_service() {
            self.is_readable();
            return;
        }
        // INV-LATE: the test's sync must follow every earlier operation. No further ones are admitted.
        if !self.service.is_drained() || !self.condition.reads.is_idle() {
            return;
        }
        // These calls wait for a hung disk, so that only one test at a time is stuck on it.
        let read = || self.file.read_at(0, &mut AlignedBuf::stale(ALIGN_BYTES));
        let write = || {
            match self.file.write_at(SCRATCH_OFFSET, &AlignedBuf::zeroed(ALIGN_BYTES)) {
                // A full file system must not keep the device from serving reads again.
                Ok(()) | Err(DiskError::Full { .. }) => self.file.sync(),
                failed => failed,
            }
        };
        let is_readable = (0..TRIES).any(|_| read().is_ok());
        let is_writable = write().inspect_err(|error| self.service.write_failed(error)).is_ok();
        self.condition.fails_reads.store(!is_readable, Relaxed);
        if is_readable && is_writable {
            self.service.passed_tests.fetch_add(1, Relaxed);
        } else {
            self.service.passed_tests.store(0, Relaxed);
        }
    }
}
