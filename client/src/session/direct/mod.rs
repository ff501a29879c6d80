//! Reads a local primary's replica from its disk, without the chunkserver. See docs/internals/direct-reads.md.
//!
//! | file | purpose |
//! | --- | --- |
//! | `locations` | the pure state of one segment: locations, checksums and leases |
//! | `renewal` | the background task that talks to the primaries, and opens and closes files |
//! | `gate` | the reads that wait for the session's share of a device |
//! | `disks`, `ring` | the slot files and their reads |
//!
//! No read waits for a location or a lease. Whenever one is missing or a direct read fails, the router asks the primary.

mod disks;
mod gate;
mod locations;
mod renewal;
mod ring;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    io,
    rc::Rc,
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, Extent},
    limits::cost,
    peer::Action as Ask,
    rpc,
    snapshot::{LIVE, id_at},
};
use tokio::{
    sync::{Notify, Semaphore},
    time::timeout,
};

pub(super) use self::disks::HostDisks;
#[cfg_attr(not(feature = "simulation"), allow(unreachable_pub))]
pub use self::disks::{Disks, SlotFile};
pub(super) use self::renewal::renew_leases;
use self::{
    gate::Gate,
    locations::{Locations, ReadPlan},
};
use super::{
    absent::BootTime,
    dial::Dial,
    list::{Entry, List},
    ownership::OwnershipState,
    router::Router,
};

/// The chunks whose locations a process remembers, at about 2.2 KiB each (INV-BOUND).
static MEMORY: Semaphore = Semaphore::const_new(16_384);

/// A segment's lease is renewed in each period in which the segment has this many reads. Fewer reads would not justify
/// the cost of the renewal.
const BUSY_READS: u32 = 8;
/// Two periods are shorter than a lease, so the lease of a busy segment does not lapse.
const PERIOD_US: u64 = 100_000;
/// The time after which a read goes to the primary instead.
const DEADLINE: Duration = Duration::from_millis(200);
/// The time without direct reads of a segment after a failure, or after the primary has granted nothing.
const PAUSE_US: u64 = 2_000_000;
/// The direct reads that a session without a share may have in flight on a shared device.
const SHARED_READS_MAX: usize = 4;
/// The largest direct read of a shared device. One read may exceed a share, so a larger one could take another volume's part.
const SHARED_BYTES_MAX: u64 = 64 << 10;
/// The time after which a read that waits for the session's share goes to the primary instead.
const SHARE_WAIT_MAX: Duration = Duration::from_millis(100);
/// The part of its reads that a session must be able to make directly, to accept a share. A share does not limit the others.
const LOCATED_PERCENT_MIN: u64 = 75;

/// A slot file, which all of the session's segments on its device use.
struct OpenDevice {
    file: Rc<dyn SlotFile>,
    gate: Gate,
}

/// A segment with a local primary that has recently been busy.
struct Segment {
    locations: RefCell<Locations>,
    /// The open slot files, by device.
    files: RefCell<BTreeMap<u32, Rc<OpenDevice>>>,
    paused_until: Cell<BootTime>,
    /// Wakes the segment's renewal task, so that it sends a request to the primary.
    due: Notify,
}

impl Segment {
    fn close_files(&self) {
        self.locations.borrow_mut().end_leases();
        self.files.take();
    }

    fn pause(&self, until: BootTime) {
        self.close_files();
        self.paused_until.set(until);
    }
}

/// The reads of each segment in the current period.
#[derive(Default)]
struct Activity {
    since: BootTime,
    reads: BTreeMap<u32, u32>,
    /// The reads that were direct, or that a share would have made direct.
    located: u64,
    /// Whether at least [`LOCATED_PERCENT_MIN`] of the previous period's reads could have been direct.
    is_mostly_located: bool,
}

impl Activity {
    /// Counts a read, and returns whether it has made its segment busy.
    fn count(&mut self, segment: u32, now: BootTime) -> bool {
        if now >= self.since + PERIOD_US {
            let reads: u64 = self.reads.values().copied().map(u64::from).sum();
            self.is_mostly_located = reads > 0 && self.located * 100 >= reads * LOCATED_PERCENT_MIN;
            self.since = now;
            self.located = 0;
            self.reads.clear();
        }
        let reads = self.reads.entry(segment).or_default();
        *reads += 1;
        *reads == BUSY_READS
    }
}

/// The direct reads of a session whose data no other session can change: an exclusive holder, or a snapshot's reader.
pub(super) struct Direct {
    disks: Rc<dyn Disks>,
    snapshot: Option<rpc::Snapshot>,
    activity: RefCell<Activity>,
    segments: RefCell<BTreeMap<u32, Rc<Segment>>>,
    /// The new segments that have no task yet.
    unstarted: RefCell<Vec<u32>>,
    added: Notify,
    /// The changes in flight, also to segments that are not busy yet.
    changes: List<(u32, Extent)>,
    /// The segments in which a failed write may still take effect. They are never read directly again.
    in_doubt: RefCell<BTreeSet<u32>>,
    reads: List<()>,
}

/// A change in flight. Its outcome counts as unknown unless it is [settled](Self::settle).
pub(super) struct Change<'a> {
    unsettled: Option<&'a Direct>,
    segment: u32,
    _listed: Entry<'a, (u32, Extent)>,
}

impl Change<'_> {
    /// Records that the change has taken effect, or never will.
    pub(super) fn settle(&mut self) {
        self.unsettled = None;
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        if let Some(direct) = self.unsettled {
            direct.in_doubt.borrow_mut().insert(self.segment);
        }
    }
}

/// A read that has a location and a lease.
pub(super) struct Located<'a> {
    segment: Rc<Segment>,
    device: Rc<OpenDevice>,
    extent: Extent,
    plan: ReadPlan,
    began: BootTime,
    _listed: Entry<'a, ()>,
}

impl Direct {
    pub(super) fn new(disks: Rc<dyn Disks>, snapshot: Option<rpc::Snapshot>) -> Self {
        Self {
            disks,
            snapshot,
            activity: RefCell::default(),
            segments: RefCell::default(),
            unstarted: RefCell::default(),
            added: Notify::new(),
            changes: List::default(),
            in_doubt: RefCell::default(),
            reads: List::default(),
        }
    }

    /// Registers a request that changes data. Call it before every request, and keep the result until the request has ended.
    pub(super) fn begin_change(&self, segment: u32, ask: &Ask<Payload>) -> Option<Change<'_>> {
        // A copy-up changes only inherited blocks, which have no location, and keeps their contents.
        let (Ask::Write { extent, .. } | Ask::Zero { extent, .. } | Ask::Compare { extent, .. }) =
            *ask
        else {
            return None;
        };
        if let Some(known) = self.segments.borrow().get(&segment) {
            known.locations.borrow_mut().forget(extent);
        }
        let listed = self.changes.insert((segment, extent));
        Some(Change { unsettled: Some(self), segment, _listed: listed })
    }

    /// Returns the direct read that can replace a request, if any.
    pub(super) fn locate<D: Dial>(
        &self,
        router: &Router<D>,
        index: u32,
        ask: &Ask<Payload>,
    ) -> Option<Located<'_>> {
        let (snapshot, extent) = match *ask {
            Ask::Read { extent } => (LIVE, extent),
            Ask::ReadSnapshot { snapshot, extent } => (snapshot, extent),
            _ => return None,
        };
        if snapshot != id_at(self.snapshot.as_ref(), index)
            || extent.chunks().len() > 1
            || !is_holder(router)
            || self.in_doubt.borrow().contains(&index)
        {
            return None;
        }
        let now = router.map.now();
        let is_due = self.activity.borrow_mut().count(index, now);
        if is_due && router.local_primary(index).is_some() {
            self.add(index, snapshot);
        }
        let segment = Rc::clone(self.segments.borrow().get(&index)?);
        if now < segment.paused_until.get() {
            return None;
        }
        let plan = segment.locations.borrow_mut().plan(extent, now);
        if is_due || segment.locations.borrow().has_full_request() {
            segment.due.notify_one();
        }
        let plan = plan.filter(|plan| !plan.is_shared || extent.len() <= SHARED_BYTES_MAX)?;
        self.activity.borrow_mut().located += 1;
        let is_allowed = match plan.share {
            Some(share) => share.reads > 0,
            None => !plan.is_shared || self.reads.len() < SHARED_READS_MAX,
        };
        let device = Rc::clone(segment.files.borrow().get(&plan.device).filter(|_| is_allowed)?);
        Some(Located { segment, device, extent, plan, began: now, _listed: self.reads.insert(()) })
    }

    fn add(&self, index: u32, snapshot: u64) {
        self.segments.borrow_mut().entry(index).or_insert_with(|| {
            self.unstarted.borrow_mut().push(index);
            self.added.notify_one();
            Rc::new(Segment {
                locations: RefCell::new(Locations::new(snapshot, &MEMORY)),
                files: RefCell::default(),
                paused_until: Cell::new(0),
                due: Notify::new(),
            })
        });
    }

    /// Closes the files and frees the locations of a session that has ended.
    pub(super) fn close(&self) {
        self.unstarted.take();
        self.segments.take();
    }
}

/// Whether the session has its lock. The destination of a handover does not, while the source still writes.
fn is_holder<D: Dial>(router: &Router<D>) -> bool {
    router.lock.ownership().state == OwnershipState::Holding && !router.lock.is_fenced()
}

impl Located<'_> {
    /// Reads and verifies the data. Returns `None` if the primary must be asked instead.
    pub(super) async fn read<D: Dial>(self, router: &Router<D>) -> Option<Payload> {
        let Self { segment, device, extent, plan, .. } = &self;
        let mut began = self.began;
        let mut place = None;
        if let Some(share) = plan.share {
            let entering = device.gate.enter(share, cost(extent.len()));
            place = Some(timeout(SHARE_WAIT_MAX, entering).await.ok()?);
            began = router.map.now();
            if began >= plan.until || began < segment.paused_until.get() {
                return None;
            }
        }
        let blocks = Extent::of_blocks(extent.blocks());
        let result = timeout(DEADLINE, device.file.read(plan.offset, blocks.len() as usize)).await;
        drop(place);
        let now = router.map.now();
        let data = match result.map_err(io::Error::from).flatten() {
            Ok(data) => data,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
            Err(error) => {
                tracing::debug!(%error, "a direct read failed; reading through the primary");
                segment.pause(now + PAUSE_US);
                return None;
            }
        };
        // INV-LOCATION: the process may have been paused, and the disk may have been read after the lease ended.
        if now >= plan.until || !is_holder(router) {
            return None;
        }
        let found = Payload { data, sums: plan.sums.clone() };
        let mut locations = segment.locations.borrow_mut();
        // INV-SUM: only the primary can tell a moved block from a corrupt one, and repair it.
        if found.verify(blocks).is_err() {
            locations.forget(*extent);
            return None;
        }
        locations.count_read(plan, (now - began) as u32);
        if blocks == *extent {
            return Some(found);
        }
        let start = (extent.offset() % BLOCK_BYTES) as usize;
        Some(Payload::new(*extent, found.data.slice(start..start + extent.len() as usize)))
    }
}
