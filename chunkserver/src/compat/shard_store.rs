//! Released methods of `ShardStore` that now belong to its parts. The crate itself calls the parts.

use std::collections::BTreeSet;

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    ids::{Position, ReplicaId, SegmentId, Sequence},
    peer::Past,
};

use crate::store::{ChunkImage, Device, Freeze, ShardStore, Tier};

#[doc(hidden)]
impl ShardStore {
    pub fn free_chunks(&self) -> u64 {
        self.accounts.free_chunks(&self.contents)
    }

    pub fn has_slots_to_settle(&self) -> bool {
        self.accounts.has_slots_to_settle(&self.contents)
    }

    pub fn has_more_than_its_share(&self, replica: ReplicaId) -> bool {
        self.backpressure().has_more_than_its_share(replica)
    }

    pub fn has_room_to_spare(&self) -> bool {
        self.backpressure().has_room_to_spare()
    }

    pub fn room(&self) -> bool {
        self.backpressure().room()
    }

    pub fn takes_entry(&self, replica: ReplicaId) -> bool {
        self.backpressure().takes_entry(replica)
    }

    pub fn chunk_after(&self, last: Option<(ReplicaId, u32)>) -> Option<(ReplicaId, u32)> {
        self.contents.chunk_after(last)
    }

    pub fn chunk_count(&self, replica: ReplicaId) -> u64 {
        self.contents.chunk_count(replica)
    }

    pub fn chunk_devices(
        &self,
        replica: ReplicaId,
        from: u32,
    ) -> impl Iterator<Item = (u32, usize)> {
        self.contents.chunk_devices(replica, from)
    }

    pub fn chunk_table(&self, replica: ReplicaId) -> Vec<(u32, Sequence)> {
        self.contents.chunk_table(replica)
    }

    pub fn delays_write(&self, replica: ReplicaId, extent: Extent) -> bool {
        self.contents.delays_write(replica, extent)
    }

    pub fn device_of(&self, replica: ReplicaId, chunk: u32) -> Option<usize> {
        self.contents.device_of(replica, chunk)
    }

    pub fn devices(&self) -> &[Device] {
        self.contents.devices()
    }

    pub fn extents(&self, replica: ReplicaId, extent: Extent) -> Vec<(u32, bool)> {
        self.contents.extents(replica, extent)
    }

    pub fn has_moved(&self, replica: ReplicaId, at: Position) -> bool {
        self.contents.has_moved(replica, at)
    }

    pub fn has_slow_backlog(&self) -> bool {
        self.contents.has_slow_backlog()
    }

    pub fn holds(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.contents.holds(replica, chunk)
    }

    pub fn is_destaged(&self, replica: ReplicaId, sequence: Sequence) -> bool {
        self.contents.is_destaged(replica, sequence)
    }

    pub fn is_hole(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.contents.is_hole(replica, chunk)
    }

    pub fn last_change(&self, replica: ReplicaId, chunk: u32) -> Option<Sequence> {
        self.contents.last_change(replica, chunk)
    }

    pub fn load_heat(&self, replica: ReplicaId) -> Option<Vec<u8>> {
        self.contents.load_heat(replica)
    }

    pub fn load_write_ages(&self, replica: ReplicaId) -> Option<Vec<u8>> {
        self.contents.load_write_ages(replica)
    }

    pub fn mark_whole(&mut self, replica: ReplicaId, chunk: u32) {
        self.contents.mark_whole(replica, chunk);
    }

    pub fn set_home_tier(&mut self, replica: ReplicaId, tier: Option<Tier>) {
        self.contents.set_home_tier(replica, tier);
    }

    pub fn is_quick(&self) -> bool {
        self.contents.store.is_quick()
    }

    pub fn reserve_slots(&self, device: usize) -> u32 {
        self.contents.store.reserve_slots(device)
    }

    pub fn shards(&self) -> usize {
        self.contents.store.shards()
    }

    pub fn share_chunks(&self) -> u64 {
        self.contents.store.share_chunks()
    }

    pub fn stored_chunks(&self, replica: ReplicaId) -> BTreeSet<u32> {
        self.contents.stored_chunks(replica)
    }

    pub fn has_given_up(&self, replica: ReplicaId) -> bool {
        self.damaged.has_given_up(replica)
    }

    pub fn create_deferred(&mut self, replica: ReplicaId, segment: SegmentId) {
        self.destaging.create_deferred(&mut self.contents, replica, segment);
    }

    pub fn is_destaging(&self) -> bool {
        self.destaging.is_running()
    }

    pub fn is_scattered(&self) -> bool {
        self.destaging.is_scattered()
    }

    pub fn reclaim(&mut self, idle: bool) {
        self.destaging.reclaim(idle);
    }

    pub fn repair_blocks(
        &mut self,
        replica: ReplicaId,
        extent: Extent,
        image: Payload,
        of: Option<Sequence>,
        tag: u64,
    ) {
        self.destaging.repair_blocks(
            &self.contents,
            &mut self.reads,
            (replica, extent),
            image,
            of,
            tag,
        );
    }

    pub fn save_heat(&mut self, replica: ReplicaId, heat: Vec<u8>) {
        self.destaging.save_heat(&self.contents, replica, heat);
    }

    pub fn save_write_ages(&mut self, replica: ReplicaId, ages: Vec<u8>) {
        self.destaging.save_write_ages(&self.contents, replica, ages);
    }

    pub fn tidy(&mut self) {
        self.destaging.tidy(&self.contents);
    }

    pub fn has_queued(&self) -> bool {
        self.journal.has_queued()
    }

    pub fn probe_journal(&mut self) -> bool {
        self.journal.probe(&self.contents, &mut self.destaging)
    }

    pub fn move_chunk(&mut self, replica: ReplicaId, chunk: u32, to: Tier, tag: u64) -> bool {
        self.moves.move_chunk(&self.contents, &self.destaging, replica, chunk, to, tag)
    }

    pub fn take_moved(&mut self) -> Vec<(u64, bool)> {
        self.moves.take_moved()
    }

    pub fn read(
        &mut self,
        replica: ReplicaId,
        extent: Extent,
        aside: bool,
        tag: u64,
    ) -> Option<Payload> {
        self.reader().read(replica, extent, aside, tag)
    }

    pub fn read_lossy(&mut self, replica: ReplicaId, extent: Extent, tag: u64) -> Option<Payload> {
        self.reader().read_lossy(replica, extent, tag)
    }

    pub fn bytes_being_read(&self) -> u64 {
        self.reads.bytes_being_read()
    }

    pub fn evict(&mut self, replica: ReplicaId, extent: Extent) {
        self.reads.evict(replica, extent);
    }

    pub fn probe_devices(&mut self, tag: u64) {
        self.reads.probe_devices(tag);
    }

    pub fn submit_read(&mut self) {
        self.reads.submit_and_signal();
    }

    pub fn begin_copy(&mut self, replica: ReplicaId, have: Sequence) {
        self.transfers().begin_copy(replica, have);
    }

    pub fn begin_copy_at(&mut self, point: Freeze) {
        self.transfers().begin_copy_at(point);
    }

    pub fn end_copy(
        &mut self,
        replica: ReplicaId,
        at: Position,
        applied: Past,
        keep: Option<BTreeSet<u32>>,
        tag: u64,
    ) {
        self.transfers().end_copy(replica, at, applied, keep, tag);
    }

    pub fn expect_chunk(&mut self, replica: ReplicaId, chunk: u32) {
        self.transfers().expect_chunk(replica, chunk);
    }

    pub fn put_chunk(&mut self, replica: ReplicaId, image: ChunkImage, aside: bool, tag: u64) {
        self.transfers().put_chunk(replica, image, aside, tag);
    }
}
