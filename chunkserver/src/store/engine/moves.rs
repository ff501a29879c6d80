//! The store's side of tiering: chunk locations, moves, and the isolation of slow devices.

use std::{collections::BTreeMap, io, sync::Arc};

use tidewater_proto::{geometry::Extent, ids::ReplicaId};

use super::{Report, ShardStore};
use crate::store::{
    Device, Store, Tier,
    catalog::rows::{heat_key, write_ages_key},
    destage::{Buffer, Job, Move, Mover},
    executor::{Inbox, WorkerPool},
    placement::{MIXED_UNITS, bounded_unit},
    read::reader::Reader,
};

/// Most tier moves in flight per shard. Each uses a thread and up to 1 MiB of memory.
pub const MOVES_MAX: usize = 8;
/// Writes to slow devices per destage round. Rounds are shared by all devices, so they must stay short.
const SLOW_WRITES_MAX: u32 = 256;

/// A shard's workers and state for servers with several devices.
#[derive(Debug)]
pub(super) struct Tiers {
    /// `None` on a server with one device.
    movers: Option<WorkerPool<Mover>>,
    /// Each slow device has its own readers, so that its queue cannot delay reads from other devices.
    pub(super) slow_readers: BTreeMap<u16, WorkerPool<Reader>>,
    /// Serves the reads of light volumes from rate-limited devices. `None` without such a device.
    pub(super) priority_readers: Option<WorkerPool<Reader>>,
    pub(super) reads_have_priority: bool,
    /// Writes to slow devices applied since the last destage round began.
    pub(super) slow_writes: u32,
    moving: Vec<Move>,
    finished: Vec<(u64, bool)>,
}

impl Tiers {
    pub(super) fn start(
        store: &Arc<Store>,
        shard: usize,
        inbox: &Arc<Inbox<Report>>,
    ) -> io::Result<Self> {
        let movers = (store.devices().len() > 1).then(|| {
            let movers = (0..MOVES_MAX).map(|_| Mover::new(store.clone())).collect();
            WorkerPool::start(store.execution, &format!("move-{shard}"), movers, inbox)
        });
        let mut slow_readers = BTreeMap::new();
        for device in store.devices().iter().filter(|device| store.is_slow(device)) {
            let readers =
                (0..store.config.read_threads.max(1)).map(|_| Reader::new(store.clone())).collect();
            let name = format!("read-{shard}-{}", device.id);
            slow_readers
                .insert(device.id, WorkerPool::start(store.execution, &name, readers, inbox)?);
        }
        let priority_readers = (!store.devices().iter().all(Device::is_unlimited)).then(|| {
            let threads = 0..store.config.read_threads.max(1);
            let readers = threads.map(|_| Reader::with_priority(store.clone())).collect();
            WorkerPool::start(store.execution, &format!("priority-{shard}"), readers, inbox)
        });
        let (movers, priority_readers) = (movers.transpose()?, priority_readers.transpose()?);
        Ok(Self {
            movers,
            slow_readers,
            priority_readers,
            reads_have_priority: false,
            slow_writes: 0,
            moving: Vec::new(),
            finished: Vec::new(),
        })
    }

    pub(super) fn turn(&mut self, inbox: &Inbox<Report>) {
        for pool in self.priority_readers.iter_mut().chain(self.slow_readers.values_mut()) {
            pool.turn(inbox);
        }
        if let Some(movers) = &mut self.movers {
            movers.turn(inbox);
        }
    }

    /// Whether the next round already has its share of writes to slow devices.
    pub(super) fn is_backlogged(&self) -> bool {
        self.slow_writes >= SLOW_WRITES_MAX
    }

    pub(super) fn is_nearly_backlogged(&self) -> bool {
        self.slow_writes >= SLOW_WRITES_MAX / 4 * 3
    }

    pub(super) fn finish(&mut self, store: &Store, tag: u64, moved: bool) {
        if let Some(index) = self.moving.iter().position(|request| request.tag == tag) {
            store.staging.drop_buffer(self.moving.swap_remove(index));
            self.finished.push((tag, moved));
        }
    }

    /// The buffer of the chunk's promotion, once it has read the chunk.
    pub(super) fn buffer(
        &self,
        store: &Store,
        replica: ReplicaId,
        chunk: u32,
    ) -> Option<Arc<Buffer>> {
        let is_moving = self.moving.iter().any(|m| (m.replica, m.chunk) == (replica, chunk));
        is_moving.then(|| store.staging.buffer(replica, chunk))?
    }

    /// Reports every move in flight as abandoned.
    pub(super) fn abandon(&mut self) {
        self.finished.extend(self.moving.drain(..).map(|request| (request.tag, false)));
    }
}

impl ShardStore {
    /// The server's devices, fastest tier first. All shards share them.
    pub fn devices(&self) -> &[Device] {
        self.store.devices()
    }

    /// Number of shards that share the devices.
    pub fn shards(&self) -> usize {
        self.store.config.shards.max(1)
    }

    /// Index in [`devices`](Self::devices) of the device that holds a chunk, or `None` if it has no slot yet.
    pub fn device_of(&self, replica: ReplicaId, chunk: u32) -> Option<usize> {
        self.device_index(self.device_id(replica, chunk)?)
    }

    /// The device that holds a chunk, or else the one that would receive it.
    pub(crate) fn device_for(&self, replica: ReplicaId, chunk: u32) -> &Device {
        let devices = self.devices();
        if let [only] = devices {
            return only;
        }
        let holder = self.device_of(replica, chunk).map(|index| &devices[index]);
        let receiver = || self.store.candidates(replica, None).first().copied();
        holder.or_else(receiver).unwrap_or(&devices[0])
    }

    /// Lists a replica's stored chunks numbered `from` or higher, each with the index of its device.
    pub fn chunk_devices(
        &self,
        replica: ReplicaId,
        from: u32,
    ) -> impl Iterator<Item = (u32, usize)> {
        let chunks =
            self.replicas.get(&replica).into_iter().flat_map(move |r| r.chunks.starting_at(from));
        chunks.filter_map(|(chunk, mapped)| Some((chunk, self.device_index(mapped.device?)?)))
    }

    pub(super) fn device_id(&self, replica: ReplicaId, chunk: u32) -> Option<u16> {
        self.replicas.get(&replica)?.chunks.get(chunk)?.device
    }

    fn device_index(&self, id: u16) -> Option<usize> {
        self.devices().iter().position(|device| device.id == id)
    }

    /// Free slots that the device with this index needs for mixed slots and direct full-chunk writes, provided
    /// that a slower tier has room.
    pub fn reserve_slots(&self, device: usize) -> u32 {
        self.devices().get(device).map_or(0, |device| MIXED_UNITS * bounded_unit(device) + 1)
    }

    /// Makes a replica's new chunks start at `tier` instead of the fastest one, until the next restart.
    pub fn set_home_tier(&mut self, replica: ReplicaId, tier: Option<Tier>) {
        self.store.homes.set(replica, tier.filter(|_| self.replicas.contains_key(&replica)));
    }

    /// Starts moving a chunk to another device of tier `to`. [`take_moved`](Self::take_moved) reports the outcome.
    ///
    /// Returns false, and reports nothing, if the chunk has no slot, its replica is receiving a transfer, the tier
    /// has no room, the chunk or `tag` is already in flight, or [`MOVES_MAX`] moves are.
    pub fn move_chunk(&mut self, replica: ReplicaId, chunk: u32, to: Tier, tag: u64) -> bool {
        let request = Move { replica, chunk, to, tag };
        let conflicts =
            |other: &Move| other.tag == tag || (other.replica, other.chunk) == (replica, chunk);
        let can_start = !self.failed
            && self.tiers.moving.len() < MOVES_MAX
            && !self.tiers.moving.iter().any(conflicts)
            && self.replicas.get(&replica).is_some_and(|state| !state.transfer.is_active())
            && self
                .device_id(replica, chunk)
                .is_some_and(|from| request.target(&self.store, from).is_some());
        let Some(movers) = self.tiers.movers.as_mut().filter(|_| can_start) else { return false };
        movers.give(request);
        self.tiers.moving.push(request);
        true
    }

    /// Whether a promotion has read the chunk, and serves its reads from memory.
    pub(crate) fn is_buffered(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.tiers.buffer(&self.store, replica, chunk).is_some()
    }

    /// Returns the tag of each move that [`poll`](Self::poll) has finished, and whether the chunk moved. A move
    /// is abandoned if the chunk is corrupt or was rewritten meanwhile, or if destaging needed the slot.
    pub fn take_moved(&mut self) -> Vec<(u64, bool)> {
        std::mem::take(&mut self.tiers.finished)
    }

    /// Whether a client write should wait because it is bound for a slow device with a backlog. Otherwise such
    /// writes would fill the overlay and the journal, which the fast devices need too.
    pub fn delays_write(&self, replica: ReplicaId, extent: Extent) -> bool {
        self.has_slow_backlog() && self.is_on_slow_device(replica, extent)
    }

    /// Whether writes to slow devices must wait for the next destage round.
    pub fn has_slow_backlog(&self) -> bool {
        self.tiers.is_backlogged()
    }

    pub(super) fn is_on_slow_device(&self, replica: ReplicaId, extent: Extent) -> bool {
        let slow = &self.tiers.slow_readers;
        let for_new_chunk = || {
            let mut devices = self.store.candidates(replica, None).into_iter();
            devices.find(|device| device.room().0 > 0).map(|device| device.id)
        };
        let device = |chunk| self.device_id(replica, chunk).or_else(for_new_chunk);
        !slow.is_empty() && extent.chunks().filter_map(device).any(|id| slow.contains_key(&id))
    }

    /// Saves an opaque heat summary in the background. It is deleted with the replica.
    pub fn save_heat(&mut self, replica: ReplicaId, heat: Vec<u8>) {
        if self.replicas.contains_key(&replica) {
            self.destager.give(Job::Write(vec![(heat_key(replica), Some(heat))]));
        }
    }

    /// Reads a replica's heat summary from the catalog. Heat is advisory, so an unreadable row counts as absent.
    pub fn load_heat(&self, replica: ReplicaId) -> Option<Vec<u8>> {
        self.store.catalog.get(&heat_key(replica)).ok().flatten()
    }

    /// Saves opaque write ages in the background. They are deleted with the replica.
    pub fn save_write_ages(&mut self, replica: ReplicaId, ages: Vec<u8>) {
        if self.replicas.contains_key(&replica) {
            self.destager.give(Job::Write(vec![(write_ages_key(replica), Some(ages))]));
        }
    }

    /// Reads a replica's write ages. They are advisory, so an unreadable row counts as absent.
    pub fn load_write_ages(&self, replica: ReplicaId) -> Option<Vec<u8>> {
        self.store.catalog.get(&write_ages_key(replica)).ok().flatten()
    }

    /// Runs the movers but not the destager, so that tests can act between a copy and its switch.
    #[cfg(test)]
    pub(crate) fn stage_moves(&mut self) {
        self.tiers.turn(&self.inbox);
    }
}
