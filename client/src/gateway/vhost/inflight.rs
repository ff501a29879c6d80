//! Records the requests that were taken from a ring and not yet returned, in memory that the front end keeps.
//!
//! After a crash, QEMU restarts a ring at its used index. Requests finish out of order, so that index alone would lose
//! some requests and repeat others. The layout is that of QEMU's vhost-user specification, and must stay readable by
//! the next release, which takes the record over in an upgrade.

use std::{
    os::fd::OwnedFd,
    sync::atomic::{AtomicU8, AtomicU64, Ordering},
};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};

use super::{fault::Fault, memory::Area};

// Offsets in a queue's header. The version is zero until the queue first starts.
const VERSION: usize = 8;
const ENTRIES: usize = 10;
const LAST_BATCH: usize = 12;
const USED_INDEX: usize = 14;
const HEADER_BYTES: usize = 16;

// Offsets in the entry of a chain's head. `NEXT` links the heads of the last batch, and `ORDER` counts requests.
const IS_INFLIGHT: usize = 0;
const NEXT: usize = 6;
const ORDER: usize = 8;
const ENTRY_BYTES: usize = 16;

fn queue_bytes(entries: u16) -> usize {
    entry(entries).next_multiple_of(64)
}

fn entry(head: u16) -> usize {
    HEADER_BYTES + usize::from(head) * ENTRY_BYTES
}

/// The records of all queues of a device.
pub(super) struct InflightTable {
    pub(super) area: Area,
    /// Per queue.
    pub(super) entries: u16,
}

impl InflightTable {
    /// Returns an empty table's file and size in bytes.
    pub(super) fn create(queues: u16, entries: u16) -> Result<(OwnedFd, u64), Fault> {
        let bytes = (usize::from(queues) * queue_bytes(entries)) as u64;
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = memfd_create("tidewater-inflight", flags)?;
        ftruncate(&file, bytes)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok((file, bytes))
    }

    pub(super) fn queue(&self, index: usize, size: u16) -> Result<Inflight, Fault> {
        if size > self.entries {
            return Err(Fault::QueueSize(size.into()));
        }
        let bytes = queue_bytes(self.entries);
        let area = self.area.part(index * bytes, bytes)?;
        Ok(Inflight { area, entries: self.entries, next_order: 0 })
    }
}

/// The record of one queue. Each store is ordered after the previous one, so a crash may come between any two.
pub(super) struct Inflight {
    area: Area,
    entries: u16,
    next_order: u64,
}

impl Inflight {
    /// Whether the queue has not run in this front end since the device's last reset.
    pub(super) fn is_new(&self) -> Result<bool, Fault> {
        Ok(self.area.load(VERSION)? == 0)
    }

    /// Returns the heads that an earlier connection left unanswered, newest first, or `None` if the record is new.
    pub(super) fn recover(&mut self, used_index: u16) -> Result<Option<Vec<u16>>, Fault> {
        if self.is_new()? {
            // After a migration the record is new, but the ring's index is not zero.
            self.area.store(USED_INDEX, used_index)?;
            self.area.store(ENTRIES, self.entries)?;
            self.area.store(VERSION, 1)?;
            return Ok(None);
        }
        self.end_batch(used_index)?;
        let mut heads = Vec::new();
        for head in 0..self.entries {
            if self.flag(head)?.load(Ordering::Acquire) != 0 {
                heads.push((self.order(head)?.load(Ordering::Acquire), head));
            }
        }
        heads.sort_unstable_by(|a, b| b.cmp(a));
        self.next_order = heads.first().map_or(0, |(order, _)| order.wrapping_add(1));
        Ok(Some(heads.into_iter().map(|(_, head)| head).collect()))
    }

    pub(super) fn begin(&mut self, head: u16) -> Result<(), Fault> {
        self.order(head)?.store(self.next_order, Ordering::Release);
        self.next_order = self.next_order.wrapping_add(1);
        self.flag(head)?.store(1, Ordering::Release);
        Ok(())
    }

    /// Call this before the ring's used index covers `head`.
    pub(super) fn add_to_batch(&self, head: u16) -> Result<(), Fault> {
        self.area.store(entry(head) + NEXT, self.area.load(LAST_BATCH)?)?;
        self.area.store(LAST_BATCH, head)
    }

    /// Forgets the requests that the guest can see now that the ring is at `used_index`. Idempotent.
    pub(super) fn end_batch(&self, used_index: u16) -> Result<(), Fault> {
        let count = used_index.wrapping_sub(self.area.load(USED_INDEX)?);
        let mut head = self.area.load(LAST_BATCH)?;
        for _ in 0..count.min(self.entries) {
            self.flag(head)?.store(0, Ordering::Release);
            head = self.area.load(entry(head) + NEXT)?;
        }
        self.area.store(USED_INDEX, used_index)
    }

    fn flag(&self, head: u16) -> Result<&AtomicU8, Fault> {
        self.area.atomic(entry(head) + IS_INFLIGHT)
    }

    fn order(&self, head: u16) -> Result<&AtomicU64, Fault> {
        self.area.atomic(entry(head) + ORDER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_within_a_batch_leaves_exactly_the_unpublished_requests() {
        // The used index wraps, and the crash comes before or after the guest can see the batch.
        for (used_index, unanswered) in [(u16::MAX, vec![1, 7, 2, 5]), (1, vec![7, 5])] {
            let (file, bytes) = InflightTable::create(2, 8).unwrap();
            let table = InflightTable { area: Area::map(file, 0, bytes).unwrap(), entries: 8 };
            let mut record = table.queue(1, 8).unwrap();
            assert_eq!(record.recover(u16::MAX).unwrap(), None);
            for head in [5, 2, 7, 1] {
                record.begin(head).unwrap();
            }
            for head in [1, 2] {
                record.add_to_batch(head).unwrap();
            }
            let recover = |queue| table.queue(queue, 8).unwrap().recover(used_index).unwrap();
            assert_eq!(recover(1), Some(unanswered.clone()));
            assert_eq!(recover(1), Some(unanswered), "after a second crash");
            assert_eq!(recover(0), None);
        }
    }
}
