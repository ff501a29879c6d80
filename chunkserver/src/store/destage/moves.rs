//! Moves a chunk to another device without changing its content or its last-changed sequence.
//!
//! A [`Mover`] thread reads and verifies the chunk, writes it to a new slot and syncs. The destager then switches
//! the catalog row if the block checksums are still the same, and frees the old slot. No row refers to the new slot
//! before the switch, so a crash leaves the chunk complete in exactly one place.
//!
//! A promotion reports its [`Progress`], so that the shard can serve reads from the promotion's buffer until the switch.
//! It [keeps](Device::keep) the old slot.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use tidewater_proto::{
    geometry::BLOCK_BYTES,
    ids::{ReplicaId, Sequence},
};

use super::{Destager, Fault, Report};
use crate::store::{
    Device, Store, Tier,
    catalog::rows::{ChunkRow, Place},
    executor::Worker,
    read::{
        reader::{Runs, hole, resolve, runs, verified},
        row::CachedRow,
        span::read_span,
    },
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

/// The state of a promotion's read from the source device. It decides whether client reads wait or use the buffer.
#[derive(Debug)]
pub(crate) enum Progress {
    /// The source device is reading the chunk in a single operation.
    Reading,
    Buffered(Buffer),
}

/// The verified contents of a chunk that is being promoted.
#[derive(Debug)]
pub(crate) struct Buffer {
    row: CachedRow,
    /// The position of `data` in the chunk.
    offset: u64,
    data: Bytes,
}

impl Buffer {
    /// Returns the blocks, if the buffer holds the version of the chunk that `changed` identifies.
    pub(crate) fn read(&self, changed: Sequence, blocks: &[u16]) -> Option<Runs> {
        let read = |blocks: &[u16]| {
            if self.row.spot(blocks[0]).is_none() {
                return Some(hole(blocks));
            }
            let start = usize::from(blocks[0]) * BLOCK - self.offset as usize;
            verified(&self.row, blocks, self.data.slice(start..start + blocks.len() * BLOCK))
        };
        (self.row.changed == changed).then(|| runs(&self.row, blocks).map(read).collect())?
    }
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

    /// Lists the slot of a durable copy. The caller [holds](Self::hold) the staging area.
    fn list(&self, request: Move, place: Place, row: ChunkRow) -> Staged {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        self.slots().insert(id, place);
        Staged { request, id, sums: row.sums }
    }

    /// Delays [`cancel_all`](Self::cancel_all) until the guard is dropped.
    pub(in crate::store) fn hold(&self) -> RwLockReadGuard<'_, ()> {
        self.unlisted.read().expect("lock is not poisoned")
    }

    fn slots(&self) -> MutexGuard<'_, BTreeMap<u64, Place>> {
        self.slots.lock().expect("lock is not poisoned")
    }
}

impl Move {
    /// The replica's home in the target tier, or the device to which it spills. That is never `from`.
    pub(crate) fn target<'a>(&self, store: &'a Store, from: u16) -> Option<&'a Device> {
        let mut devices = store.tier_candidates(self.replica, self.to);
        devices.find(|device| device.id == from || device.room().0 > 0).filter(|d| d.id != from)
    }
}

/// A move whose chunk and target device have been looked up.
#[derive(Debug)]
struct Resolved {
    request: Move,
    row: ChunkRow,
    target: u16,
    is_promotion: bool,
}

/// The remaining work of a move. A move is split into steps so that the mover can report its progress between them.
#[derive(Debug)]
enum Step {
    Resolve(Move),
    Read(Resolved),
    /// Writes `data` at `offset` of a new slot.
    Write {
        resolved: Resolved,
        offset: u64,
        data: Bytes,
    },
}

impl Step {
    fn request(&self) -> Move {
        match self {
            Self::Resolve(request) => *request,
            Self::Read(resolved) | Self::Write { resolved, .. } => resolved.request,
        }
    }
}

/// A worker that copies chunks between devices, so that the destager never waits for a move's I/O.
#[derive(Debug)]
pub(crate) struct Mover {
    store: Arc<Store>,
    steps: VecDeque<Step>,
}

impl Worker for Mover {
    type Job = Move;
    type Report = Report;

    fn is_background(&self) -> bool {
        true
    }

    fn take(&mut self, job: Move) {
        self.steps.push_back(Step::Resolve(job));
    }

    fn step(&mut self) -> Option<Report> {
        loop {
            let step = self.steps.pop_front()?;
            let request = step.request();
            let outcome = match step {
                Step::Resolve(request) => self.resolve(request),
                Step::Read(resolved) => self.read(resolved),
                Step::Write { resolved, offset, data } => {
                    self.write(resolved, offset, data).map(Some)
                }
            };
            match outcome {
                Ok(Some(report)) => return Some(report),
                Ok(None) => {}
                // The shard notices a failed device when it polls, and the scrub finds unreadable data.
                Err(error) => {
                    tracing::debug!(?request, %error, "abandoned a tier move");
                    return Some(Report::NotMoved { tag: request.tag });
                }
            }
        }
    }
}

impl Mover {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self { store, steps: VecDeque::new() }
    }

    /// Looks up the chunk's row and chooses the target device. If that device still holds an unchanged copy from before the
    /// chunk's promotion, the move reuses that slot and copies no data.
    fn resolve(&mut self, request: Move) -> Result<Option<Report>, Fault> {
        let store = &*self.store;
        let tag = request.tag;
        let abandoned = Ok(Some(Report::NotMoved { tag }));
        let Some(row) = resolve(store, request.replica, request.chunk)? else { return abandoned };
        let Some(from) = row.place else { return abandoned };
        let Some(device) = request.target(store, from.device) else { return abandoned };
        let _holding = store.staging.hold();
        if let Some(slot) = device.take_kept((request.replica, request.chunk), &row) {
            let place = Place { device: device.id, slot };
            return Ok(Some(Report::Staged(store.staging.list(request, place, row))));
        }
        let is_promotion = device.tier < store.named_device(from.device)?.tier;
        // Each run of blocks in a mixed slot costs another seek, which a client's read should not wait for.
        let is_worth_awaiting = is_promotion && row.away.is_empty();
        let resolved = Resolved { request, row, target: device.id, is_promotion };
        self.steps.push_front(Step::Read(resolved));
        Ok(is_worth_awaiting.then_some(Report::Promoting { tag, progress: Progress::Reading }))
    }

    /// Reads the span from the first to the last written block. Abandons the move if a block is corrupt or is being
    /// overwritten.
    fn read(&mut self, resolved: Resolved) -> Result<Option<Report>, Fault> {
        let tag = resolved.request.tag;
        let row = &resolved.row;
        let first = row.sums.iter().position(Option::is_some).unwrap_or(0);
        let last = row.sums.iter().rposition(Option::is_some).unwrap_or(0);
        let data = read_span(&self.store, row, first..last + 1, Device::read_background)?;
        let Some(data) = data else { return Ok(Some(Report::NotMoved { tag })) };
        let offset = first as u64 * BLOCK_BYTES;
        let report = resolved.is_promotion.then(|| {
            let buffer = Buffer { row: row.into(), offset, data: data.clone() };
            Report::Promoting { tag, progress: Progress::Buffered(buffer) }
        });
        self.steps.push_front(Step::Write { resolved, offset, data });
        Ok(report)
    }

    fn write(&self, resolved: Resolved, offset: u64, data: Bytes) -> Result<Report, Fault> {
        let store = &*self.store;
        let device = store.named_device(resolved.target)?;
        let _holding = store.staging.hold();
        let writing = device.begin_writes()?;
        let slot = device.allocate()?;
        let written = device
            .write_background(slot, offset, &[data])
            .and_then(|()| device.sync_writes(&writing));
        written.inspect_err(|_| device.release(slot))?;
        let place = Place { device: device.id, slot };
        Ok(Report::Staged(store.staging.list(resolved.request, place, resolved.row)))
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
        let mut kept = Vec::new();
        let changed = self.fill(|this, pending| {
            for stored in copies {
                let Move { replica, chunk, to, tag } = stored.request;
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
                    (Some(place), Some(row)) => {
                        let is_alone = row.away.is_empty() && row.references == 1;
                        let old =
                            row.place.and_then(|old| Some((store.device(old.device)?, old.slot)));
                        let old = old.filter(|(device, _)| is_alone && to < device.tier);
                        pending.relocate((replica, chunk), &row, place, old.is_none());
                        kept.extend(
                            old.map(|(device, slot)| (device, (replica, chunk), slot, row)),
                        );
                    }
                    (Some(place), None) => store.release(place),
                    (None, _) => {}
                }
            }
            Ok(())
        })?;
        for (device, key, slot, row) in kept {
            device.keep(key, slot, &row);
        }
        Ok(Report::Switched { outcomes, changed, mixed: self.mixed.census() })
    }
}
