//! The contents of a shard's replicas: which chunks hold data, when they last changed and where they are stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use tidewater_proto::{
    entry::{Entry, Payload},
    erasure::FragmentDescription,
    geometry::{CHUNK_BYTES, Extent},
    ids::{Epoch, Position, ReplicaId, Sequence, Token},
};

use super::{
    Mapped, Replica, Replicas, direct::large_write, overlay::Overlay, reservations::Target,
};
use crate::store::{
    Device, Store, Tier,
    catalog::rows::{
        ChunkRow, Owner, ScrubRow, checks_key, chunk_key, fragment_key, heat_key, scrub_key,
        write_ages_key,
    },
    destage::{Changed, End, Put, hdd_time},
    device::slot_offset,
    overlay::Generation,
};

/// The index of destaged chunks and the overlay above it. Most queries need both.
#[derive(Debug)]
pub(crate) struct Contents {
    /// The data directory, which all shards share.
    pub(crate) store: Arc<Store>,
    replicas: Replicas,
    overlay: Overlay,
    /// The devices whose queues must not delay a faster tier.
    slow_devices: BTreeSet<u16>,
    /// The saved heat summaries and write ages, by catalog key. They are read at start-up, when a slow disk delays no peer.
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

    pub(super) fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    pub(super) fn overlay(&self) -> &Overlay {
        &self.overlay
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

    /// Whether `extent` touches the source or the target of a copy that has not been destaged.
    pub(crate) fn has_copy(&self, replica: ReplicaId, extent: Extent) -> bool {
        let chunks = extent.chunks();
        self.overlay.layers().flat_map(|layer| layer.chunks(replica)).any(|(to, over)| {
            over.source.is_some_and(|from| chunks.contains(&from) || chunks.contains(&to))
        })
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
        let new = changed.filter(|(chunk, over)| !is_stored(*chunk) && over.has_data());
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
        let over = over.filter(|(_, over)| !over.blocks.is_empty() || over.source.is_some());
        let over = over.map(|(chunk, _)| chunk);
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

    /// Whether the overlay and the slots together hold all of the replica's data. While a transfer starts, the replica's
    /// recent changes have left the overlay but have not reached the slots.
    pub(super) fn is_readable(&self, replica: ReplicaId) -> bool {
        self.replicas.get(&replica).is_some_and(|state| !state.transfer.is_starting())
    }

    /// Lists the replicas that may [have advanced](Self::has_moved) since they were last destaged, in order.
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
}

/// Updates from the log and from destage rounds. Each method ignores a replica that has been removed meanwhile.
impl Contents {
    /// Adds a new or reinstated replica.
    pub(super) fn insert(&mut self, id: ReplicaId, replica: Replica) {
        self.store.add_resident(id, &replica.chunks.spread());
        self.replicas.insert(id, replica);
    }

    /// Removes a replica and its changes, except those of the running destage round.
    pub(super) fn remove(&mut self, id: ReplicaId) -> Option<Replica> {
        self.store.homes().remove(id);
        self.overlay.active.remove(id);
        self.replicas.remove(&id)
    }

    /// Prunes stale index entries, which only slow queries down.
    pub(super) fn prune_indexes(&mut self) {
        self.replicas.settle();
    }

    pub(super) fn promise_appended(&mut self, replica: ReplicaId, promise: (Epoch, Token)) {
        if let Some(state) = self.replicas.get_mut(&replica) {
            state.promised = state.promised.max(promise);
        }
    }

    pub(super) fn promise_saved(&mut self, replica: ReplicaId, promise: (Epoch, Token)) {
        if let Some(state) = self.replicas.get_mut(&replica) {
            state.saved = promise;
        }
    }

    /// Returns whether the write starts where the replica's previous one ended.
    pub(super) fn write_appended(&mut self, replica: ReplicaId, extent: Extent) -> bool {
        self.replicas.get_mut(&replica).is_some_and(|state| {
            std::mem::replace(&mut state.write_end, extent.end()) == extent.offset()
        })
    }

    /// Adds a committed entry to the overlay, except for chunks whose slots already include it. Returns false if the
    /// replica is unknown.
    pub(super) fn apply(&mut self, replica: ReplicaId, entry: &Entry<Payload>) -> bool {
        let Some(state) = self.replicas.get_mut(&replica) else { return false };
        let sequence = entry.position.sequence;
        state.applied = state.applied.max(sequence);
        self.overlay.active.apply(replica, entry, |chunk| {
            state.chunks.get(chunk).is_none_or(|mapped| mapped.changed < sequence)
        });
        true
    }

    /// Records that the payload of an applied entry is durable at `target`, so that a destage round can adopt it.
    pub(super) fn mark_adoptable(
        &mut self,
        replica: ReplicaId,
        entry: &Entry<Payload>,
        target: Target,
    ) {
        let Some((chunk, blocks)) = large_write(entry) else { return };
        let changed = entry.position.sequence;
        let blocks = blocks.start as u16..blocks.end as u16;
        let active = &mut self.overlay.active;
        match target {
            Target::Chunk(place) => active.store(replica, chunk, changed, place),
            Target::Extent(pin) => active.store_extent((replica, chunk), changed, blocks, pin),
        }
    }

    /// Freezes the overlay for a destage round. Returns its generation, and the transfers that end with the round.
    pub(super) fn freeze(&mut self) -> (Arc<Generation>, Vec<End>) {
        self.overlay.freeze(&mut self.replicas)
    }

    /// Takes the frozen generation out of the overlay, after a round that `took` this long. The journal no longer needs
    /// the entries up to `released`.
    pub(super) fn finish_round(
        &mut self,
        released: &[(ReplicaId, Sequence)],
        took: Duration,
    ) -> Option<Arc<Generation>> {
        let frozen = self.overlay.frozen.take()?;
        self.overlay.disk_time.finish(took);
        for (replica, released) in released {
            if let Some(state) = self.replicas.get_mut(replica) {
                state.released = state.released.max(*released);
            }
        }
        Some(frozen)
    }

    /// Records a checkpoint that is durable in the catalog. Returns false if the replica is unknown.
    pub(super) fn set_checkpoint(&mut self, replica: ReplicaId, checkpoint: Position) -> bool {
        self.replicas.get_mut(&replica).map(|state| state.checkpoint = checkpoint).is_some()
    }

    /// Updates the index with a row that the destager has written or deleted. Returns false if the replica is unknown.
    pub(super) fn remap(&mut self, change: &Changed) -> bool {
        let Some(state) = self.replicas.get_mut(&change.replica) else { return false };
        if let Some(row) = &change.row {
            let data = row.place.is_some();
            let device = row.place.map(|place| place.device);
            state.chunks.insert(change.chunk, Mapped { changed: change.at, data, device });
        } else {
            state.chunks.remove(change.chunk);
        }
        true
    }
}

/// Changes by incoming transfers.
impl Contents {
    /// Starts a transfer to a replica that has applied its log up to `have`. Removes the changes up to `have` from the
    /// overlay and returns them. They must be destaged first, so that they cannot hide incoming chunk images.
    pub(super) fn begin_transfer(
        &mut self,
        replica: ReplicaId,
        have: Sequence,
    ) -> Option<Generation> {
        let state = self.replicas.get_mut(&replica)?;
        let active = &mut self.overlay.active;
        let chunks = active.chunks(replica).filter(|(_, over)| over.changed <= have);
        let its_own: BTreeSet<u32> = chunks.map(|(chunk, _)| chunk).collect();
        let mut own = Generation::default();
        active.split(replica, &mut own, |chunk| its_own.contains(&chunk));
        // The other changes are from an earlier transfer. They may be incomplete and will be sent again.
        active.remove(replica);
        let with_data = own.chunks(replica).filter(|(_, over)| over.has_data());
        state.transfer.start(have, with_data.map(|(chunk, _)| chunk));
        Some(own)
    }

    pub(super) fn transfer_start_persisted(&mut self, replica: ReplicaId) {
        if let Some(state) = self.replicas.get_mut(&replica) {
            state.transfer.start_persisted();
        }
    }

    /// Marks a chunk as complete without an image, so that its changes can be destaged during the transfer.
    pub(crate) fn mark_whole(&mut self, replica: ReplicaId, chunk: u32) {
        if let Some(state) = self.replicas.get_mut(&replica) {
            state.transfer.mark_complete(chunk);
        }
    }

    pub(super) fn discard_changes(&mut self, replica: ReplicaId, chunk: u32) {
        self.overlay.active.remove_chunk(replica, chunk);
    }

    /// Replaces a chunk in the index and the overlay with a queued image. Returns false if the replica is unknown.
    pub(super) fn image_queued(&mut self, put: &Put) -> bool {
        let Put { replica, chunk, changed, .. } = *put;
        let Some(state) = self.replicas.get_mut(&replica) else { return false };
        let active = &mut self.overlay.active;
        // Entries are applied in order, so the image supersedes an overlay that is no newer than it.
        if active.chunk(replica, chunk).is_some_and(|over| over.changed <= changed) {
            active.remove_chunk(replica, chunk);
        }
        state.chunks.insert(chunk, Mapped { changed, data: put.image.is_some(), device: None });
        state.transfer.mark_complete(chunk);
        true
    }

    /// Records the device that has received an image.
    pub(super) fn image_stored(&mut self, image: &Changed) {
        if let Some(state) = self.replicas.get_mut(&image.replica)
            && let Some(mapped) = state.chunks.get(image.chunk)
        {
            let device = image.row.as_ref().and_then(|row| Some(row.place?.device));
            state.chunks.insert(image.chunk, Mapped { device, ..mapped });
        }
    }

    /// Queues the completion of a transfer for the next destage round. Returns false if the replica is unknown.
    pub(super) fn request_transfer_end(&mut self, end: End) -> bool {
        let Some(state) = self.replicas.get_mut(&end.replica) else { return false };
        state.applied = state.applied.max(end.at.sequence);
        state.transfer.request_end(end);
        true
    }

    pub(super) fn transfer_end_persisted(&mut self, replica: ReplicaId) {
        if let Some(state) = self.replicas.get_mut(&replica) {
            state.transfer.finish();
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

    pub(super) fn is_slow(&self, device: u16) -> bool {
        self.slow_devices.contains(&device)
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

    /// How full the overlay's active generation is, as a fraction of its memory limit or of its limit on hard-disk write
    /// time, whichever fraction is larger.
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
            let id = device.id;
            let time = hdd_time(has_slot, over, device.limits());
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
