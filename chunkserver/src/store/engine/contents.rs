//! The contents of a shard's replicas: which chunks hold data, when they last changed and where they are stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use tidewater_proto::{
    erasure::FragmentDescription,
    geometry::{CHUNK_BYTES, Extent},
    ids::{Position, ReplicaId, Sequence},
};

use super::{Mapped, Replica, Replicas, overlay::Overlay};
use crate::store::{
    Device, Store, Tier,
    catalog::rows::{
        ChunkRow, Owner, ScrubRow, checks_key, chunk_key, fragment_key, heat_key, scrub_key,
        write_ages_key,
    },
    destage::hdd_time,
    device::slot_offset,
    overlay::Generation,
};

/// The index of destaged chunks and the overlay above it. Most queries need both.
#[derive(Debug)]
pub(crate) struct Contents {
    /// The data directory, which all shards share.
    pub(crate) store: Arc<Store>,
    pub(super) replicas: Replicas,
    pub(super) overlay: Overlay,
    /// The devices whose queues must not delay a faster tier.
    pub(super) slow_devices: BTreeSet<u16>,
    /// The advisory rows of the recovered replicas, by key. They are read at start-up, when a slow disk delays no peer.
    saved: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl Contents {
    pub(super) fn new(store: &Arc<Store>, replicas: Replicas) -> Self {
        let slow = store.devices().iter().filter(|device| store.is_slow(device));
        let slow_devices = slow.map(|device| device.id).collect();
        let mut saved = BTreeMap::new();
        for (&id, replica) in replicas.iter() {
            store.add_resident(id, &replica.chunks.spread());
            let heat = (store.devices().len() > 1).then(|| heat_key(id));
            for key in heat.into_iter().chain([write_ages_key(id)]) {
                saved.extend(store.catalog.get(&key).ok().flatten().map(|row| (key, row)));
            }
        }
        Self {
            store: store.clone(),
            replicas,
            overlay: Overlay::default(),
            slow_devices,
            saved: saved.into(),
        }
    }

    /// Takes the heat summary that a replica had at start-up.
    pub(crate) fn take_heat(&self, replica: ReplicaId) -> Option<Vec<u8>> {
        self.saved.lock().expect("lock is not poisoned").remove(&heat_key(replica))
    }

    /// Takes the write ages that a replica had at start-up.
    pub(crate) fn take_write_ages(&self, replica: ReplicaId) -> Option<Vec<u8>> {
        self.saved.lock().expect("lock is not poisoned").remove(&write_ages_key(replica))
    }

    /// Adds a new or reinstated replica.
    pub(super) fn insert(&mut self, id: ReplicaId, replica: Replica) {
        self.store.add_resident(id, &replica.chunks.spread());
        self.replicas.insert(id, replica);
    }

    /// The index entry of a destaged chunk.
    pub(super) fn mapped(&self, replica: ReplicaId, chunk: u32) -> Option<Mapped> {
        self.replicas.get(&replica)?.chunks.get(chunk)
    }

    /// Whether a chunk has data in a slot, whatever the overlay holds.
    pub(super) fn is_stored(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.mapped(replica, chunk).is_some_and(|mapped| mapped.data)
    }

    /// Sequence of the last destaged entry that changed a chunk.
    pub(super) fn changed(&self, replica: ReplicaId, chunk: u32) -> Option<Sequence> {
        self.mapped(replica, chunk).map(|mapped| mapped.changed)
    }

    /// Whether a chunk holds data after all applied changes, so that writing to it needs no new space.
    pub(crate) fn holds(&self, replica: ReplicaId, chunk: u32) -> bool {
        let below = self.is_stored(replica, chunk);
        if below && !self.overlay.layers().any(Generation::zeroes) {
            return true;
        }
        self.overlay
            .layers()
            .filter_map(|layer| layer.chunk(replica, chunk))
            .fold(below, |held, over| over.has_data() || held && !over.zeroed)
    }

    /// Splits `extent` into `(length in bytes, may hold data)` runs at chunk granularity.
    pub(crate) fn extents(&self, replica: ReplicaId, extent: Extent) -> Vec<(u32, bool)> {
        let mut runs: Vec<(u32, bool)> = Vec::new();
        for chunk in extent.chunks() {
            let start = (u64::from(chunk) * CHUNK_BYTES).max(extent.offset());
            let end = (u64::from(chunk + 1) * CHUNK_BYTES).min(extent.end());
            let data = self.holds(replica, chunk);
            match runs.last_mut() {
                Some((bytes, kind)) if *kind == data => *bytes += (end - start) as u32,
                _ => runs.push(((end - start) as u32, data)),
            }
        }
        runs
    }

    /// Sequence of the last applied entry that changed a chunk.
    pub(crate) fn last_change(&self, replica: ReplicaId, chunk: u32) -> Option<Sequence> {
        let mapped = self.replicas.get(&replica)?.chunks.get(chunk).map(|mapped| mapped.changed);
        self.overlay
            .layers()
            .filter_map(|layer| layer.chunk(replica, chunk))
            .map(|over| over.changed)
            .chain(mapped)
            .max()
    }

    /// Whether the replica exists and has neither a row nor an applied change for the chunk.
    pub(crate) fn is_hole(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.replicas.contains_key(&replica) && self.last_change(replica, chunk).is_none()
    }

    /// Number of a replica's chunks that hold data, on a device or in memory. Unlike a chunk list, this is cheap.
    pub(crate) fn chunk_count(&self, replica: ReplicaId) -> u64 {
        let Some(state) = self.replicas.get(&replica) else { return 0 };
        let is_stored = |chunk| state.chunks.get(chunk).is_some_and(|mapped| mapped.data);
        let changed = self.overlay.layers().flat_map(|layer| layer.chunks(replica));
        let new = changed.filter(|(chunk, over)| over.has_data() && !is_stored(*chunk));
        state.chunks.stored + new.map(|(chunk, _)| chunk).collect::<BTreeSet<_>>().len() as u64
    }

    /// Lists the chunks that hold data, with the sequence of each one's last change.
    pub(crate) fn chunk_table(&self, replica: ReplicaId) -> Vec<(u32, Sequence)> {
        let Some(state) = self.replicas.get(&replica) else { return Vec::new() };
        let mut table: BTreeMap<u32, Mapped> = state.chunks.iter().collect();
        for layer in self.overlay.layers() {
            for (chunk, over) in layer.chunks(replica) {
                let below = table.get(&chunk).is_some_and(|mapped| mapped.data);
                let data = over.has_data() || below && !over.zeroed;
                table.insert(chunk, Mapped { changed: over.changed, data, device: None });
            }
        }
        table.into_iter().filter(|(_, m)| m.data).map(|(chunk, m)| (chunk, m.changed)).collect()
    }

    /// Lists the chunks with data in a slot or the overlay, including data that has since been zeroed.
    pub(crate) fn stored_chunks(&self, replica: ReplicaId) -> BTreeSet<u32> {
        let Some(state) = self.replicas.get(&replica) else { return BTreeSet::new() };
        let below = state.chunks.iter().filter(|(_, mapped)| mapped.data).map(|(chunk, _)| chunk);
        let over = self.overlay.layers().flat_map(|layer| layer.chunks(replica));
        let over = over.filter(|(_, over)| !over.blocks.is_empty()).map(|(chunk, _)| chunk);
        below.chain(over).chain(state.transfer.flushing()).collect()
    }

    /// Returns the next chunk to scrub, ordered by replica and chunk number, or `None` at the end.
    pub(crate) fn chunk_after(&self, last: Option<(ReplicaId, u32)>) -> Option<(ReplicaId, u32)> {
        let start = last.map_or(Bound::Unbounded, |(replica, _)| Bound::Included(replica));
        self.replicas.storing(start).find_map(|(replica, state)| {
            let after = last.filter(|(of, _)| *of == replica);
            let from = after.map_or(0, |(_, chunk)| chunk.saturating_add(1));
            let mut chunks = state.chunks.starting_at(from);
            chunks.find(|(_, mapped)| mapped.data).map(|(chunk, _)| (replica, chunk))
        })
    }

    /// The number of chunks that [`chunk_after`](Self::chunk_after) has yet to return.
    pub(crate) fn chunks_after(&self, last: Option<(ReplicaId, u32)>) -> u64 {
        let start = last.map_or(Bound::Unbounded, |(replica, _)| Bound::Included(replica));
        let counts = self.replicas.range((start, Bound::Unbounded)).map(|(&replica, state)| {
            let Some((_, chunk)) = last.filter(|(of, _)| *of == replica) else {
                return state.chunks.stored;
            };
            let rest = state.chunks.starting_at(chunk.saturating_add(1));
            rest.filter(|(_, mapped)| mapped.data).count() as u64
        });
        counts.sum()
    }

    /// Whether the overlay and slots together hold the replica. At the start of a transfer its changes are in
    /// neither.
    pub(super) fn is_readable(&self, replica: ReplicaId) -> bool {
        self.replicas.get(&replica).is_some_and(|state| !state.transfer.is_starting())
    }

    /// Includes every replica that may [have moved](Self::has_moved), in order.
    pub(crate) fn destageable(&self) -> impl Iterator<Item = ReplicaId> {
        self.replicas.destageable()
    }

    /// Whether `at` is past the replica's last destaged point.
    pub(crate) fn has_moved(&self, replica: ReplicaId, at: Position) -> bool {
        self.replicas.get(&replica).is_some_and(|state| at.sequence > state.released)
    }

    /// Whether every entry of the replica up to `sequence` has left the overlay for the device.
    pub(crate) fn is_destaged(&self, replica: ReplicaId, sequence: Sequence) -> bool {
        self.replicas.get(&replica).is_some_and(|state| state.released >= sequence)
    }

    /// Marks a chunk as complete without an image, so that its changes can be destaged during the transfer.
    pub(crate) fn mark_whole(&mut self, replica: ReplicaId, chunk: u32) {
        if let Some(state) = self.replicas.get_mut(&replica) {
            state.transfer.mark_complete(chunk);
        }
    }
}

/// The devices of chunks.
impl Contents {
    /// The server's devices, fastest tier first. All shards share them.
    pub(crate) fn devices(&self) -> &[Device] {
        self.store.devices()
    }

    /// Index in [`devices`](Self::devices) of the device that holds a chunk, or `None` if it has no slot yet.
    pub(crate) fn device_of(&self, replica: ReplicaId, chunk: u32) -> Option<usize> {
        self.device_index(self.device_id(replica, chunk)?)
    }

    /// The device that holds a chunk, or else the one that would receive it.
    pub(crate) fn device_for(&self, replica: ReplicaId, chunk: u32) -> &Device {
        let devices = self.devices();
        if let [only] = devices {
            return only;
        }
        let holder = self.device_of(replica, chunk).map(|index| &devices[index]);
        let receiver = || self.store.candidates(replica, None).next();
        holder.or_else(receiver).unwrap_or(&devices[0])
    }

    /// Index of the device that serves a chunk. A chunk without a slot counts for the fastest tier.
    pub(crate) fn serving_device(&self, replica: ReplicaId, chunk: u32) -> usize {
        let [fastest, _, ..] = self.devices() else { return 0 };
        let home = || self.device_index(self.store.home(replica, fastest.tier)?.id);
        self.device_of(replica, chunk).or_else(home).unwrap_or(0)
    }

    /// Lists a replica's stored chunks numbered `from` or higher, each with the index of its device.
    pub(crate) fn chunk_devices(
        &self,
        replica: ReplicaId,
        from: u32,
    ) -> impl Iterator<Item = (u32, usize)> {
        let chunks =
            self.replicas.get(&replica).into_iter().flat_map(move |r| r.chunks.starting_at(from));
        chunks.filter_map(|(chunk, mapped)| Some((chunk, self.device_index(mapped.device?)?)))
    }

    pub(super) fn device_id(&self, replica: ReplicaId, chunk: u32) -> Option<u16> {
        self.mapped(replica, chunk)?.device
    }

    fn device_index(&self, id: u16) -> Option<usize> {
        self.devices().iter().position(|device| device.id == id)
    }

    /// Makes a replica's new chunks start at `tier` instead of the fastest one, until the next restart.
    pub(crate) fn set_home_tier(&self, replica: ReplicaId, tier: Option<Tier>) {
        self.store.homes().set_tier(replica, tier);
    }

    /// Records that a client is waiting for a device to read `extent`.
    pub(crate) fn note_client_read(&self, replica: ReplicaId, extent: Extent) {
        let id = self.device_id(replica, extent.chunks().start);
        if let Some(device) = id.and_then(|id| self.store.device(id)) {
            device.note_client_read(extent.len() as usize);
        }
    }

    /// Whether a client write should wait because it is bound for a slow device with a backlog. Otherwise such
    /// writes would fill the overlay and the journal, which the fast devices need too.
    pub(crate) fn delays_write(&self, replica: ReplicaId, extent: Extent) -> bool {
        self.has_slow_backlog() && self.slow_device(replica, extent).is_some()
    }

    /// The share of its limits that the active generation uses, in bytes or in the time of hard disks.
    pub(super) fn overlay_fill(&self) -> f64 {
        let bytes = self.overlay.active.bytes() as f64 / self.store.config.overlay_bytes as f64;
        bytes.max(self.overlay.disk_time.fill())
    }

    /// Whether the active generation is large enough for a destage round.
    pub(super) fn is_half_full(&self) -> bool {
        self.overlay_fill() >= 0.5
    }

    /// Whether writes to slow devices must wait for the next destage round.
    pub(crate) fn has_slow_backlog(&self) -> bool {
        self.overlay.is_backlogged()
    }

    /// Adds an applied write to the backlog of its device, if that is slow or the server has only hard disks.
    pub(super) fn count_write(&mut self, replica: ReplicaId, extent: Extent) {
        if let Some(device) = self.slow_device(replica, extent) {
            self.overlay.count_slow_write(device);
        }
        if self.devices()[0].tier != Tier::Hdd {
            return;
        }
        let Some(Replica { transfer, .. }) = self.replicas.get(&replica) else { return };
        for chunk in extent.chunks().filter(|&c| !transfer.is_active() || transfer.is_complete(c)) {
            let [Some(over), frozen] = self.overlay.of_chunk(replica, chunk) else { continue };
            let has_slot = frozen.is_some() || self.is_stored(replica, chunk);
            let device = self.device_for(replica, chunk);
            let (id, time) = (device.id, hdd_time(has_slot, over, device.limits()));
            self.overlay.disk_time.set((replica, chunk), id, time);
        }
    }

    fn slow_device(&self, replica: ReplicaId, extent: Extent) -> Option<u16> {
        let slow = Some(&self.slow_devices).filter(|slow| !slow.is_empty())?;
        let for_new_chunk = || {
            let mut devices = self.store.candidates(replica, None);
            devices.find(|device| device.room().0 > 0).map(|device| device.id)
        };
        let device = |chunk| self.device_id(replica, chunk).or_else(for_new_chunk);
        extent.chunks().filter_map(device).find(|id| slow.contains(id))
    }
}

/// Blocking reads of the catalog.
impl Contents {
    /// Reads a replica's heat summary from the catalog. Heat is advisory, so an unreadable row counts as absent.
    pub(crate) fn load_heat(&self, replica: ReplicaId) -> Option<Vec<u8>> {
        self.store.catalog.get(&heat_key(replica)).ok().flatten()
    }

    /// Reads a replica's write ages. They are advisory, so an unreadable row counts as absent.
    pub(crate) fn load_write_ages(&self, replica: ReplicaId) -> Option<Vec<u8>> {
        self.store.catalog.get(&write_ages_key(replica)).ok().flatten()
    }

    /// Reads the position of a shard's scrub. It is advisory, so an unreadable row counts as absent.
    pub(crate) fn load_scrub(&self, shard: usize) -> Option<ScrubRow> {
        ScrubRow::decode(&self.store.catalog.get(&scrub_key(shard)).ok()??)
    }

    /// Reads a fragment's description from the catalog. An unreadable row counts as absent.
    pub(crate) fn fragment_description(&self, id: ReplicaId) -> Option<FragmentDescription> {
        let row = self.store.catalog.get(&fragment_key(id)).ok()??;
        FragmentDescription::from_bytes(&row).ok()
    }

    /// Returns a function that reads the checks of a parity piece, on any thread. An unreadable row counts as absent.
    pub(crate) fn checks_reader(
        &self,
        id: ReplicaId,
        stripe: u32,
    ) -> impl FnOnce() -> Option<Bytes> + Send + use<> {
        let store = Arc::clone(&self.store);
        move || store.catalog.get(&checks_key(id, stripe)).ok()?.map(Bytes::from)
    }

    /// The name of the device that stores a chunk, and the slot's offset in the device's file.
    pub(crate) fn slot_of(&self, id: ReplicaId, chunk: u32) -> Option<(String, u64)> {
        let row = self.store.catalog.get(&chunk_key(id, chunk, Owner::Volume)).ok()??;
        let place = ChunkRow::decode(&row).ok()?.place?;
        Some((self.store.device(place.device)?.name().to_owned(), slot_offset(place.slot)))
    }
}
