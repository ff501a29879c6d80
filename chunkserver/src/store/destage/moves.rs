//! Moves a chunk to another device without changing its content or its last-changed sequence.
//!
//! A [`Mover`] thread reads and verifies the chunk, writes it to a new slot and syncs. The destager then switches
//! the catalog row if the block checksums are still the same, and frees the old slot. No row refers to the new slot
//! before the switch, so a crash leaves the chunk complete in exactly one place.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use tidewater_proto::{aligned::AlignedBuf, checksum, geometry::BLOCK_BYTES, ids::ReplicaId};

use super::{Destager, Fault, Report};
use crate::store::{
    Device, Store, Tier,
    catalog::rows::{ChunkRow, Place},
    executor::Worker,
    read::reader::resolve,
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// A request to move a chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Move {
    pub(crate) replica: ReplicaId,
    pub(crate) chunk: u32,
    pub(crate) to: Tier,
    pub(crate) tag: u64,
}

/// A durable copy of a chunk that no row refers to yet.
#[derive(Debug)]
pub(crate) struct Staged {
    request: Move,
    /// Key of the copy's slot in [`Staging`].
    id: u64,
    sums: Vec<Option<u64>>,
}

/// The slots of all shards' staged copies. A destager that runs out of space takes them back.
#[derive(Debug, Default)]
pub(crate) struct Staging {
    slots: Mutex<BTreeMap<u64, Place>>,
    next: AtomicU64,
    /// Read-locked while a move holds an extra slot that is not in `slots`.
    unlisted: RwLock<()>,
}

impl Staging {
    /// Frees every slot that moves hold. No move takes another until the guard is dropped.
    pub(crate) fn cancel_all(&self, store: &Store) -> RwLockWriteGuard<'_, ()> {
        let paused = self.unlisted.write().expect("lock is not poisoned");
        for place in std::mem::take(&mut *self.slots()).into_values() {
            store.release(place);
        }
        paused
    }

    fn hold(&self) -> RwLockReadGuard<'_, ()> {
        self.unlisted.read().expect("lock is not poisoned")
    }

    fn slots(&self) -> MutexGuard<'_, BTreeMap<u64, Place>> {
        self.slots.lock().expect("lock is not poisoned")
    }
}

impl Move {
    /// The emptiest device of the target tier, other than `from`, that accepts chunks.
    pub(crate) fn target<'a>(&self, store: &'a Store, from: u16) -> Option<&'a Device> {
        let fits =
            |d: &&Device| d.tier == self.to && d.id != from && !d.is_draining() && d.room().0 > 0;
        store.in_service().filter(fits).max_by_key(|device| device.room().0)
    }
}

/// A worker that copies chunks between devices, so that the destager never waits for a move's I/O.
#[derive(Debug)]
pub(crate) struct Mover {
    store: Arc<Store>,
    jobs: VecDeque<Move>,
}

impl Worker for Mover {
    type Job = Move;
    type Report = Report;

    fn is_background(&self) -> bool {
        true
    }

    fn take(&mut self, job: Move) {
        self.jobs.push_back(job);
    }

    fn step(&mut self) -> Option<Report> {
        let request = self.jobs.pop_front()?;
        match self.stage(request) {
            Ok(Some(staged)) => return Some(Report::Staged(staged)),
            Ok(None) => {}
            // The shard notices a failed device when it polls, and the scrub finds unreadable data.
            Err(error) => tracing::debug!(?request, %error, "abandoned a tier move"),
        }
        Some(Report::NotMoved { tag: request.tag })
    }
}

impl Mover {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self { store, jobs: VecDeque::new() }
    }

    fn stage(&self, request: Move) -> Result<Option<Staged>, Fault> {
        let store = &*self.store;
        let Some(row) = resolve(store, request.replica, request.chunk)? else { return Ok(None) };
        let Some(from) = row.place else { return Ok(None) };
        let Some((offset, data)) = self.read(&row, from)? else { return Ok(None) };
        let Some(device) = request.target(store, from.device) else { return Ok(None) };
        let _holding = store.staging.hold();
        let slot = device.allocate()?;
        let written = device.write_background(slot, offset, &[data]).and_then(|()| device.sync());
        written.inspect_err(|_| device.release(slot))?;
        let id = store.staging.next.fetch_add(1, Ordering::Relaxed);
        store.staging.slots().insert(id, Place { device: device.id, slot });
        Ok(Some(Staged { request, id, sums: row.sums }))
    }

    /// Returns the offset and data of the span from the first to the last written block, or `None` if a block is
    /// corrupt or is being overwritten. The span includes holes, because skipping them would cost seeks.
    fn read(&self, row: &ChunkRow, from: Place) -> Result<Option<(u64, Bytes)>, Fault> {
        let first = row.sums.iter().position(Option::is_some).unwrap_or(0);
        let last = row.sums.iter().rposition(Option::is_some).unwrap_or(0);
        let offset = first as u64 * BLOCK_BYTES;
        let device = self.store.named_device(from.device)?;
        let mut data = AlignedBuf::stale((last + 1 - first) * BLOCK);
        device.read_background(from.slot, offset, &mut data)?;
        for run in row.away_runs() {
            let (block, spot) = run[0];
            let bytes = &mut data[(usize::from(block) - first) * BLOCK..][..run.len() * BLOCK];
            device.read(spot.slot, u64::from(spot.block) * BLOCK_BYTES, bytes)?;
        }
        for (bytes, sum) in data.chunks_exact_mut(BLOCK).zip(&row.sums[first..]) {
            match sum {
                Some(sum) if checksum::sum(bytes) != *sum => return Ok(None),
                Some(_) => {}
                None => bytes.fill(0),
            }
        }
        Ok(Some((offset, data.freeze())))
    }
}

impl Destager {
    /// Points rows at their staged copies in one batch, and discards the copies that are out of date. The copies
    /// belong to different chunks.
    pub(super) fn switch(&mut self, copies: &[Staged]) -> Result<Report, Fault> {
        let store = Arc::clone(&self.store);
        let _holding = store.staging.hold();
        self.mixed.stop_filling_drained(&store);
        let mut outcomes = Vec::new();
        let changed = self.fill(|this, pending| {
            for stored in copies {
                let Move { replica, chunk, tag, .. } = stored.request;
                let place = store.staging.slots().remove(&stored.id);
                let is_settled = this.replica(replica)?.is_some_and(|row| row.copying.is_none());
                let row = this.chunk(replica, chunk)?.filter(|row| {
                    let is_usable =
                        |place: Option<Place>| place.is_some_and(|p| store.is_in_service(p.device));
                    is_settled
                        && row.sums == stored.sums
                        && is_usable(row.place)
                        && is_usable(place)
                });
                outcomes.push((tag, row.is_some()));
                match (place, row) {
                    (Some(place), Some(row)) => pending.relocate(replica, chunk, &row, place),
                    (Some(place), None) => store.release(place),
                    (None, _) => {}
                }
            }
            Ok(())
        })?;
        Ok(Report::Switched { outcomes, changed, mixed: self.mixed.census() })
    }
}
