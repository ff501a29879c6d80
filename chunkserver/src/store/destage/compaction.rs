//! Moves blocks from mixed slots back to their chunks' own slots: for space, when idle, and after fragmented reads.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidewater_proto::{
    aligned::AlignedBuf,
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES},
};

use super::{
    Destager, DeviceError, Fault, Fragmented, Job, Place, Report, Round, mixed::Emptying,
    read_best_effort, spare_chunks,
};
use crate::store::slots::NoSpace;

const BLOCK: usize = BLOCK_BYTES as usize;
/// Mixed slots read into memory and emptied in one compaction step.
const EMPTIED_TOGETHER: usize = 16;
/// Maximum compaction steps before a job, unless the job is short of slots.
const EMPTIED_BEFORE: usize = 16;

impl Destager {
    /// Empties a few mixed slots if `job` would exceed their limit. Called repeatedly until it returns
    /// `None`, which bounds the slots and rows held in memory.
    pub(super) fn make_room(&mut self, job: &Job) -> Result<Option<Report>, Fault> {
        let is_first = self.emptied == 0 && !self.is_cramped;
        let (coming, chunks) = match job {
            Job::Round(Round { frozen, mixed_max, .. }) => {
                if is_first {
                    self.mixed.limit(*mixed_max);
                    if let Some(report) = self.promote(false)? {
                        return Ok(Some(report));
                    }
                }
                (frozen.journalled_blocks() / CHUNK_BLOCKS, frozen.iter().count())
            }
            Job::PutChunks(puts) => {
                if is_first {
                    self.mixed.lower_limit(puts.len());
                }
                (0, puts.len())
            }
            _ => return Ok(None),
        };
        let surplus = self.mixed.surplus(coming, EMPTIED_TOGETHER);
        let is_enough = self.emptied >= EMPTIED_BEFORE && !self.is_short(chunks);
        if surplus.0.is_empty() || is_enough {
            self.emptied = 0;
            return Ok(None);
        }
        self.emptied += 1;
        self.empty(&surplus, false).map(Some)
    }

    /// Whether free slots cannot cover `chunks` plus every shard's spare. Other shards cannot reclaim our
    /// mixed slots.
    fn is_short(&self, chunks: usize) -> bool {
        let free: u64 = self.store.in_service().map(|device| u64::from(device.room().0)).sum();
        let slack = spare_chunks(self.store.share_chunks()) * self.store.config.shards as u64;
        free < chunks as u64 + slack
    }

    /// Empties mixed slots after a device filled up. If there are none, the job is retried once, removals
    /// first, and then waits for the other shards or the file system.
    pub(super) fn make_any_room(&mut self, full: NoSpace) -> Result<Report, Fault> {
        self.emptied = 0;
        let is_first = !std::mem::replace(&mut self.is_cramped, true);
        if is_first {
            self.mixed.limit(0);
        }
        let emptiest = self.mixed.emptiest(EMPTIED_TOGETHER);
        if emptiest.0.is_empty() && !is_first {
            if self.store.is_host_full() {
                self.shortage.wait_for_host();
                return Ok(Report::Starved);
            }
            let surplus = self.store.pool.account(self.shard).others().surplus;
            let waits = self.store.config.shards > 1 && self.shortage.wait(surplus);
            return if waits { Ok(Report::Starved) } else { Err(DeviceError::from(full).into()) };
        }
        self.empty(&emptiest, false)
    }

    /// Moves the blocks in these mixed slots to their chunks' own slots. Unreadable or corrupt blocks stay,
    /// because they may become readable or be repaired later.
    fn empty(&mut self, (slots, chunks): &Emptying, tidied: bool) -> Result<Report, Fault> {
        let mut contents = BTreeMap::new();
        for &place in slots {
            let mut data = AlignedBuf::stale(CHUNK_BYTES as usize);
            read_best_effort(self.store.named_device(place.device)?, place.slot, 0, &mut data)?;
            contents.insert(place, data.freeze());
        }
        let changed = self.fill(|this, pending| {
            for &(replica, chunk) in chunks {
                if let Some(row) = this.chunk(replica, chunk)? {
                    pending.bring_home(replica, chunk, row, |_, place: Place, there| {
                        let from = usize::from(there) * BLOCK;
                        contents.get(&place).map(|slot| slot.slice(from..from + BLOCK))
                    });
                }
            }
            Ok(())
        })?;
        self.mixed.spare(slots);
        Ok(Report::Emptied { changed, mixed: self.mixed.census(), tidied })
    }

    /// Does one step of compaction while the shard is idle.
    pub(super) fn tidy(&mut self) -> Result<Report, Fault> {
        if let Some(report) = self.promote(true)? {
            return Ok(report);
        }
        let loosest = self.mixed.loosest();
        self.empty(&loosest, true)
    }

    /// Lets finished dedicated slots replace their chunks' own slots. While the shard is idle, all count as finished.
    fn promote(&mut self, is_idle: bool) -> Result<Option<Report>, Fault> {
        let finished = self.mixed.extents().take_finished(is_idle);
        if finished.is_empty() {
            return Ok(None);
        }
        let changed = self.fill(|this, pending| {
            for &(place, (replica, chunk)) in &finished {
                pending.promote(place, (replica, chunk), this.chunk(replica, chunk)?);
            }
            Ok(())
        })?;
        Ok(Some(Report::Emptied { changed, mixed: self.mixed.census(), tidied: is_idle }))
    }

    pub(super) fn defragment(&mut self, reads: &[Fragmented]) -> Result<Report, Fault> {
        // A row changes once per commit, so the reads of one chunk are merged.
        let mut chunks: BTreeMap<_, BTreeMap<u8, &Bytes>> = BTreeMap::new();
        for read in reads {
            let blocks = read.blocks.iter().map(|(&block, data)| (block, data));
            chunks.entry((read.replica, read.chunk)).or_default().extend(blocks);
        }
        let changed = self.fill(|this, pending| {
            for (&(replica, chunk), blocks) in &chunks {
                if this.replica(replica)?.is_some_and(|row| row.copying.is_none())
                    && let Some(row) = this.chunk(replica, chunk)?
                {
                    pending.bring_home(replica, chunk, row, |block, _, _| {
                        blocks.get(&block).map(|&data| data.clone())
                    });
                }
            }
            Ok(())
        })?;
        Ok(Report::Defragmented { reads: reads.len(), changed, mixed: self.mixed.census() })
    }
}
