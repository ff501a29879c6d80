//! Transfers from a peer, with and without crashes.

use bytes::Bytes;
use tidewater_proto::{
    entry::{Change, Entry, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    ids::{Epoch, Position, ReplicaId, Sequence, Token},
    peer::Past,
};

use super::driver::{SEGMENT, World, read, segment, table};
use crate::store::{
    ChunkImage, Completion, Freeze, Record, Salvage, ShardStore,
    catalog::{
        Catalog as _,
        rows::{ChunkRow, Owner, chunk_key},
    },
    disk::Keep,
};

const COPY: ReplicaId = ReplicaId(4);

fn entry(sequence: u64, at: u64, len: u64, byte: u8) -> Entry<Payload> {
    let extent = Extent::new(at, len, SEGMENT).expect("valid");
    let data = Payload::new(extent, Bytes::from(vec![byte; len as usize]));
    Entry {
        position: position(sequence),
        token: Token(1),
        op: None,
        lowest_open: 0,
        change: Change::Write { extent, data },
    }
}

fn position(sequence: u64) -> Position {
    Position { epoch: Epoch(1), sequence: Sequence(sequence) }
}

fn log(store: &mut ShardStore, entry: &Entry<Payload>) {
    let commit = Sequence(entry.position.sequence.0 - 1);
    let replica = COPY;
    let segment = segment(COPY);
    store.append(Record::Entry {
        replica,
        segment,
        entry: entry.clone(),
        commit,
        slot: None,
        block: 0,
    });
}

fn image(chunk: u32, changed: u64, byte: u8) -> ChunkImage {
    let extent = Extent::new(u64::from(chunk) * CHUNK_BYTES, CHUNK_BYTES, SEGMENT).expect("valid");
    let image = Payload::new(extent, Bytes::from(vec![byte; CHUNK_BYTES as usize]));
    ChunkImage { chunk, changed: Sequence(changed), image: Some(image) }
}

fn completions(store: &mut ShardStore) -> Vec<Completion> {
    let mut out = Vec::new();
    store.poll(&mut out);
    out
}

/// A freeze point at which everything is committed and durable.
fn point(at: u64, applied: Past) -> Freeze {
    Freeze { replica: COPY, at: position(at), applied, committed: Sequence(at) }
}

fn freeze(store: &mut ShardStore, at: u64) -> Vec<Completion> {
    store.freeze(vec![point(at, Past::default())]);
    completions(store)
}

/// An empty replica.
fn create_store(world: &World) -> ShardStore {
    let mut store = world.open().expect("opens").0;
    store.create(COPY, segment(COPY)).expect("created");
    store
}

#[test]
fn existing_data_still_counts_as_used_space_while_a_transfer_starts() {
    let world = World::new();
    let mut store = with_own(&world);
    completions(&mut store);
    let free = store.accounts.free_chunks(&store.contents);
    store.transfers().begin_copy(COPY, Sequence(1));
    assert_eq!(store.accounts.free_chunks(&store.contents), free);
    completions(&mut store);
    assert_eq!(store.accounts.free_chunks(&store.contents), free);
}

/// A replica with one entry of its own.
fn with_own(world: &World) -> ShardStore {
    let mut store = create_store(world);
    let own = entry(1, 0, 4096, 1);
    log(&mut store, &own);
    store.apply(COPY, &own);
    store
}

/// A replica with one entry of its own, receiving a transfer whose stream starts at entry 11.
fn begun(world: &World) -> ShardStore {
    let mut store = with_own(world);
    store.transfers().begin_copy(COPY, Sequence(1));
    for streamed in [entry(11, 4096, 4096, 11), entry(12, CHUNK_BYTES + 512, 512, 12)] {
        log(&mut store, &streamed);
        store.apply(COPY, &streamed);
    }
    store
}

fn put(store: &mut ShardStore, image: ChunkImage) {
    store.transfers().put_chunk(COPY, image, false, 9);
    let out = completions(store);
    assert!(out.iter().any(|c| matches!(c, Completion::ChunkPut { tag: 9 })), "{out:?}");
}

/// Stores an image that includes every applied change.
fn put_newer(store: &mut ShardStore, image: ChunkImage) {
    store.transfers().expect_chunk(COPY, image.chunk);
    put(store, image);
}

fn check_whole(store: &mut ShardStore) {
    // Chunk 0: the image is as of entry 10, so entry 11 applies on top.
    assert!(read(store, COPY, 0, 4096).iter().all(|&b| b == 50));
    assert!(read(store, COPY, 4096, 4096).iter().all(|&b| b == 11));
    // Chunk 1: the image is as of entry 12 and already includes it.
    assert!(read(store, COPY, CHUNK_BYTES, 4096).iter().all(|&b| b == 60));
    assert_eq!(read(store, COPY, CHUNK_BYTES + 4096, 512), [13; 512]);
}

fn finish(store: &mut ShardStore) {
    put(store, image(0, 10, 50));
    put_newer(store, image(1, 12, 60));
    let last = entry(13, CHUNK_BYTES + 4096, 512, 13);
    log(store, &last);
    store.apply(COPY, &last);
    store.transfers().end_copy(COPY, position(13), Past::default(), None, 8);
    assert!(store.freeze_wanted());
    let out = freeze(store, 13);
    assert!(out.iter().any(|c| matches!(c, Completion::CopyEnded { tag: 8 })), "{out:?}");
}

#[test]
fn an_image_overrides_older_entries_but_not_newer_entries() {
    let world = World::new();
    let mut store = begun(&world);
    freeze(&mut store, 12);
    finish(&mut store);
    check_whole(&mut store);
    let next = entry(14, 0, 512, 14);
    log(&mut store, &next);
    completions(&mut store);

    let (mut store, found) = world.after_crash(Keep::None, 1).open().expect("opens");
    assert_eq!((found[0].base, found[0].copying, found[0].damaged), (position(13), None, false));
    assert_eq!(found[0].entries, [next], "the journal continues after the transfer");
    check_whole(&mut store);
    assert_eq!(store.contents.chunk_table(COPY), [(0, Sequence(11)), (1, Sequence(13))]);
}

#[test]
fn an_interrupted_transfer_is_recovered_with_the_chunks_it_received() {
    let world = World::new();
    let mut store = begun(&world);
    put_newer(&mut store, image(1, 12, 60));
    freeze(&mut store, 12);
    drop(store);

    let world = world.after_crash(Keep::None, 1);
    let (mut store, found) = world.open().expect("opens");
    let copy = &found[0];
    assert_eq!((copy.copying, copy.damaged), (Some(Sequence(1)), false));
    assert_eq!((copy.base.sequence, copy.commit), (Sequence(0), Sequence(1)));
    assert_eq!(copy.entries, [entry(1, 0, 4096, 1)], "its own, and nothing of the stream");
    store.apply(COPY, &copy.entries[0]);
    assert_eq!(store.contents.chunk_table(COPY), [(0, Sequence(1)), (1, Sequence(12))]);

    store.transfers().begin_copy(COPY, Sequence(1));
    for streamed in [entry(11, 4096, 4096, 11), entry(12, CHUNK_BYTES + 512, 512, 12)] {
        store.apply(COPY, &streamed);
    }
    finish(&mut store);
    check_whole(&mut store);
}

/// No other activity on the server triggers destage rounds.
#[test]
fn entries_streamed_during_a_transfer_do_not_fill_the_journal_permanently() {
    stream_beside_a_copy(create_store(&World::new()), Position::default());
    stream_beside_a_copy(with_own(&World::new()), position(1));
}

fn stream_beside_a_copy(mut store: ShardStore, at: Position) {
    store.transfers().begin_copy_at(Freeze { at, ..point(at.sequence.0, Past::default()) });
    completions(&mut store);
    let mut rounds = 0;
    for sequence in 11..211 {
        assert!(
            store.backpressure().takes_entry(COPY),
            "the journal is full from entry {sequence} on"
        );
        let streamed = entry(sequence, 4096, 4096, sequence as u8);
        log(&mut store, &streamed);
        completions(&mut store);
        store.apply(COPY, &streamed);
        if store.freeze_wanted() {
            freeze(&mut store, sequence);
            rounds += 1;
            assert!(!store.freeze_wanted(), "else the shard would turn for nothing");
        }
    }
    assert!((3..100).contains(&rounds), "{rounds} rounds");
}

/// The primary discarded chunk 0. Restarting the transfer drops the discard that the first attempt received.
#[test]
fn a_discard_during_a_transfer_survives_a_transfer_restart() {
    let world = World::new();
    let mut store = with_own(&world);
    store.transfers().begin_copy_at(point(1, Past::default()));
    completions(&mut store);
    let extent = Extent::new(0, CHUNK_BYTES, SEGMENT).expect("valid");
    let change = Change::Zero { extent, discard: true };
    store.apply(COPY, &Entry { change, ..entry(11, 0, 512, 0) });
    assert!(store.contents.chunk_table(COPY).is_empty());
    let gone = store.contents.stored_chunks(COPY);
    store.transfers().begin_copy(COPY, Sequence(1));
    for chunk in gone {
        store.transfers().put_chunk(
            COPY,
            ChunkImage { chunk, changed: Sequence(12), image: None },
            false,
            9,
        );
    }
    store.contents.mark_whole(COPY, 0);
    store.apply(COPY, &entry(13, 4096, 4096, 13));
    store.transfers().end_copy(COPY, position(13), Past::default(), Some([0].into()), 8);
    freeze(&mut store, 13);
    assert!(read(&mut store, COPY, 0, 4096).iter().all(|&b| b == 0));
    assert!(read(&mut store, COPY, 4096, 4096).iter().all(|&b| b == 13));
}

#[test]
fn stored_chunks_include_chunks_being_destaged() {
    let world = World::new();
    let mut store = with_own(&world);
    store.freeze(vec![point(1, Past::default())]);
    let extent = Extent::new(0, CHUNK_BYTES, SEGMENT).expect("valid");
    let change = Change::Zero { extent, discard: true };
    store.apply(COPY, &Entry { change, ..entry(2, 0, 512, 0) });
    assert!(store.contents.chunk_table(COPY).is_empty());
    assert_eq!(store.contents.stored_chunks(COPY), [0].into());
}

/// The read finds the block as it was before the change that is on its way to the slots.
#[test]
fn a_read_concurrent_with_a_transfer_start_caches_no_stale_block() {
    let mut store = with_own(&World::new());
    freeze(&mut store, 1);
    let block = Extent::new(0, 4096, SEGMENT).expect("valid");
    assert!(store.reader().read(COPY, block, true, 5).is_none(), "it is on the device");
    let newer = entry(2, 0, 4096, 2);
    log(&mut store, &newer);
    store.apply(COPY, &newer);
    store.transfers().begin_copy_at(point(2, Past::default()));
    store.finish_reads();
    completions(&mut store);
    assert_eq!(read(&mut store, COPY, 0, 4096), [2; 4096]);
}

/// Otherwise a discard that the replica missed would never remove the chunk.
#[test]
fn stored_chunks_include_chunks_being_destaged_by_a_transfer_start() {
    let mut store = with_own(&World::new());
    store.transfers().begin_copy_at(point(1, Past::default()));
    assert_eq!(store.contents.stored_chunks(COPY), [0].into());
    completions(&mut store);
    assert_eq!(store.contents.stored_chunks(COPY), [0].into());
}

#[test]
fn the_start_position_of_a_transfer_becomes_the_checkpoint() {
    let world = World::new();
    let mut store = with_own(&world);
    let applied = table(&[entry(1, 0, 4096, 1)]);
    store.transfers().begin_copy_at(point(1, applied.clone()));
    completions(&mut store);

    let (mut store, found) = world.after_crash(Keep::None, 1).open().expect("opens");
    let copy = &found[0];
    assert_eq!(
        (copy.base, &copy.applied, copy.copying),
        (position(1), &applied, Some(Sequence(1)))
    );
    assert!(copy.entries.is_empty());
    assert!(read(&mut store, COPY, 0, 4096).iter().all(|&b| b == 1));
}

#[test]
fn a_transfer_without_streamed_entries_completes() {
    let world = World::new();
    let mut store = create_store(&world);
    store.transfers().begin_copy(COPY, Sequence(0));
    // A learner's commit point is the primary's, though it has applied nothing.
    freeze(&mut store, 10);
    put(&mut store, image(0, 10, 50));
    store.transfers().end_copy(COPY, position(10), Past::default(), None, 8);
    let out = freeze(&mut store, 10);
    assert!(out.iter().any(|c| matches!(c, Completion::CopyEnded { tag: 8 })), "{out:?}");
    let (mut store, found) = world.after_crash(Keep::None, 1).open().expect("opens");
    assert_eq!((found[0].base, found[0].copying), (position(10), None));
    assert!(read(&mut store, COPY, 0, 4096).iter().all(|&b| b == 50));
}

#[test]
fn an_entry_that_a_chunk_already_has_is_skipped_when_it_is_replayed() {
    let world = World::new();
    let mut store = begun(&world);
    put_newer(&mut store, image(0, 10, 50));
    drop(store);
    let (mut store, found) = world.after_crash(Keep::None, 1).open().expect("opens");
    assert_eq!(found[0].entries, [entry(1, 0, 4096, 1)]);
    store.apply(COPY, &found[0].entries[0]);
    assert!(read(&mut store, COPY, 0, 4096).iter().all(|&b| b == 50), "the image is newer");
}

#[test]
fn chunks_that_the_primary_lacks_are_dropped_at_the_end() {
    let world = World::new();
    let mut store = begun(&world);
    put_newer(&mut store, image(1, 12, 60));
    let hole = ChunkImage { chunk: 0, changed: Sequence(12), image: None };
    put_newer(&mut store, hole);
    store.transfers().end_copy(COPY, position(12), Past::default(), Some([0].into()), 8);
    freeze(&mut store, 12);
    assert!(store.contents.chunk_table(COPY).is_empty());
    assert!(read(&mut store, COPY, 0, SEGMENT).iter().all(|&b| b == 0));
}

#[test]
fn a_restarted_transfer_reapplies_entries_after_an_older_image() {
    let world = World::new();
    let mut store = begun(&world);
    // The next primary has a lower commit point than its predecessor, and lacks chunk 1.
    store.transfers().begin_copy(COPY, Sequence(1));
    let hole = ChunkImage { chunk: 1, changed: Sequence(11), image: None };
    put(&mut store, hole);
    store.apply(COPY, &entry(12, CHUNK_BYTES + 512, 512, 12));
    store.transfers().end_copy(COPY, position(12), Past::default(), None, 8);
    freeze(&mut store, 12);
    assert_eq!(read(&mut store, COPY, CHUNK_BYTES + 512, 512), [12; 512]);
}

#[test]
fn streamed_entries_wait_until_the_transfer_start_is_durable() {
    let world = World::new();
    let mut store = create_store(&world);
    let own = [1, 2, 3].map(|sequence| entry(sequence, 0, 4096, sequence as u8));
    for entry in &own {
        log(&mut store, entry);
    }
    completions(&mut store);
    store.apply(COPY, &own[0]);
    store.transfers().begin_copy(COPY, Sequence(1));
    // The next entry would be from a later epoch and directly follow an uncommitted one.
    assert!(
        !store.backpressure().takes_entry(COPY),
        "a restart now would mistake the entry for the replica's own"
    );
    completions(&mut store);
    assert!(store.backpressure().takes_entry(COPY));
}

#[test]
fn a_restarted_transfer_discards_chunk_state_that_lacks_its_image() {
    let world = World::new();
    let mut store = begun(&world);
    // Chunk 1 has only entry 12; earlier changes were expected in the image.
    store.transfers().begin_copy(COPY, Sequence(1));
    completions(&mut store);
    for late in [entry(11, CHUNK_BYTES, 512, 11), entry(12, CHUNK_BYTES + 512, 512, 12)] {
        log(&mut store, &late);
        store.apply(COPY, &late);
    }
    store.contents.mark_whole(COPY, 1);
    store.transfers().end_copy(COPY, position(12), Past::default(), None, 8);
    freeze(&mut store, 12);
    assert_eq!(read(&mut store, COPY, CHUNK_BYTES, 512), [11; 512]);
    assert_eq!(read(&mut store, COPY, CHUNK_BYTES + 512, 512), [12; 512]);
}

#[test]
fn a_learner_records_applied_entries_as_committed_only_once_durable() {
    let world = World::new();
    let mut store = create_store(&world);
    log(&mut store, &entry(1, 0, 4096, 1));
    completions(&mut store);
    // The next primary has another entry there, whose record is on its way.
    let at = Position { epoch: Epoch(2), sequence: Sequence(1) };
    store.apply(COPY, &Entry { position: at, ..entry(1, 0, 4096, 2) });
    world.clock.crash_at(world.clock.ops() + 2);
    store.freeze(vec![Freeze { at, committed: Sequence(0), ..point(1, Past::default()) }]);
    completions(&mut store);
    let (_, found) = world.after_crash(Keep::None, 1).open().expect("opens");
    assert_eq!((found[0].commit, found[0].entries.len()), (Sequence(0), 1));
}

#[test]
fn a_restarted_transfer_resumes_from_the_data_before_the_first_attempt() {
    let world = World::new();
    let mut store = begun(&world);
    for sequence in [13, 14] {
        store.apply(COPY, &entry(sequence, 0, 4096, sequence as u8));
    }
    store.transfers().begin_copy(COPY, Sequence(1));
    store.apply(COPY, &entry(13, 0, 4096, 13));
    completions(&mut store);
    store.apply(COPY, &entry(14, 0, 4096, 14));
    assert_eq!(store.contents.chunk_table(COPY), [(0, Sequence(14))]);
    store.transfers().end_copy(COPY, position(14), Past::default(), None, 8);
    freeze(&mut store, 14);
    assert_eq!(read(&mut store, COPY, 0, 512), [14; 512]);
}

#[test]
fn an_image_overrides_an_older_write_that_arrives_before_it_is_stored() {
    let world = World::new();
    let mut store = begun(&world);
    store.transfers().expect_chunk(COPY, 0);
    let older = entry(13, 0, 4096, 13);
    let shown = entry(14, 0, 4096, 50);
    store.apply(COPY, &older);
    put(&mut store, image(0, 14, 50));
    store.apply(COPY, &shown);
    assert!(read(&mut store, COPY, 0, 4096).iter().all(|&b| b == 50));
}

#[test]
fn queued_images_are_synced_together_and_the_latest_per_chunk_wins() {
    let world = World::new();
    let mut store = begun(&world);
    completions(&mut store);
    let mut cost = |images: &[(u32, u8)]| {
        let before = world.clock.ops();
        for (tag, &(chunk, byte)) in (0..).zip(images) {
            store.transfers().expect_chunk(COPY, chunk);
            store.transfers().put_chunk(COPY, image(chunk, 12, byte), false, tag);
        }
        let out = completions(&mut store);
        let tags = out.iter().map(|c| match c {
            Completion::ChunkPut { tag } => *tag,
            other => panic!("{other:?}"),
        });
        assert!(tags.eq(0..images.len() as u64), "{out:?}");
        world.clock.ops() - before
    };
    // One write each, and one sync and one write of the catalog for all.
    assert_eq!([cost(&[(0, 50)]), cost(&[(0, 51), (1, 60)])], [3, 4]);
    assert_eq!(cost(&[(0, 52), (0, 53)]), 6, "the first is in the catalog when it is replaced");
    assert_eq!(read(&mut store, COPY, 0, 512), [53; 512]);
    assert_eq!(read(&mut store, COPY, CHUNK_BYTES, 512), [60; 512]);
}

/// A replica with four entries in its journal, of which the third is corrupt.
fn with_a_corrupt_entry(world: &World) -> ShardStore {
    let mut store = create_store(world);
    for at in 1..=4 {
        log(&mut store, &entry(at, at * 4096, 4096, at as u8));
        completions(&mut store);
    }
    drop(store);
    // Batches of two blocks each, behind the first block.
    world.journal.flip("journal-0-0", 6 * BLOCK_BYTES + 9, 1);
    let (store, found) = world.open().expect("opens");
    assert_eq!((found[0].damaged, found[0].left), (true, Some(Sequence(0))));
    assert!(store.damaged.has_given_up(COPY));
    store
}

#[test]
fn a_salvaged_last_replica_is_truncated_before_its_first_lost_entry() {
    let world = World::new();
    drop(with_a_corrupt_entry(&world));
    // A round had already destaged this chunk with an entry that is now lost.
    let row = ChunkRow {
        place: None,
        away: Vec::new(),
        references: 0,
        changed: Sequence(4),
        owner: Owner::Volume,
        hash: [0; 32],
        sums: vec![None; 256],
    };
    let key = chunk_key(COPY, 0, Owner::Volume);
    world.catalog.write(vec![(key, Some(row.encode()))]).expect("written");
    let (mut store, _) = world.open().expect("opens");
    let taken = store.take_up(COPY, Salvage::IsAll).expect("written").expect("there is something");
    assert_eq!((taken.damaged, taken.copying, taken.commit), (false, None, Sequence(2)));
    assert_eq!(taken.entries.len(), 2, "also after another restart");
    store.apply(COPY, &entry(3, 0, 4096, 9));
    assert_eq!(read(&mut store, COPY, 0, 4096), [9; 4096], "it is newer than what is lost");
    drop(store);
    // Power is lost before the surviving entries are re-appended.
    let (mut store, found) = world.open().expect("opens");
    assert!(!found[0].damaged && found[0].lacks.is_empty(), "the replica stays reinstated");
    assert_eq!((found[0].commit, found[0].entries.len()), (Sequence(0), 0));
    store.apply(COPY, &entry(1, 0, 4096, 7));
    assert_eq!(read(&mut store, COPY, 0, 4096), [7; 4096]);
}

#[test]
fn a_reinstated_replica_gets_its_row_from_a_worker_before_its_first_record() {
    let world = World::new();
    let mut store = with_a_corrupt_entry(&world);
    let before = world.clock.ops();
    let taken = store.take_up_deferred(COPY, Salvage::IsAll).expect("there is something");
    assert_eq!(world.clock.ops(), before, "the caller has written to the catalog");
    let segment = taken.segment;
    let entry = taken.entries[0].clone();
    let commit = Sequence(0);
    store.append(Record::Entry { replica: COPY, segment, entry, commit, slot: None, block: 0 });
    store.poll_journal(&mut Vec::new());
    let (_, found) = world.after_crash(Keep::None, 1).open().expect("opens");
    assert_eq!((found[0].damaged, &found[0].entries[..]), (false, &taken.entries[..1]));
}

/// The corrupt entry was never committed, and the other replicas continued without it.
#[test]
fn a_damaged_replica_that_has_caught_up_is_healthy_despite_its_old_journal() {
    let world = World::new();
    let mut store = with_a_corrupt_entry(&world);
    let taken =
        store.take_up(COPY, Salvage::IsFilled).expect("written").expect("nothing else is wrong");
    assert_eq!((taken.damaged, taken.copying, taken.entries.len()), (false, Some(Sequence(0)), 0));
    store.transfers().begin_copy(COPY, Sequence(0));
    put(&mut store, image(0, 2, 50));
    store.transfers().end_copy(COPY, position(2), Past::default(), None, 8);
    freeze(&mut store, 2);
    drop(store);
    let (mut store, found) = world.open().expect("opens");
    assert_eq!((found[0].damaged, found[0].copying, found[0].base), (false, None, position(2)));
    assert_eq!(found[0].entries, []);
    assert!(read(&mut store, COPY, 0, CHUNK_BYTES).iter().all(|&b| b == 50));
}

/// Crashes at every step of a round that destages an overwrite which recovery does not replay. The old or the new data must
/// then match its checksums.
fn crash_during_unreplayed_overwrite(is_transfer: bool) {
    const BYTES: u64 = 8 * BLOCK_BYTES;
    for step in 1.. {
        let world = World::new();
        let mut store = create_store(&world);
        store.transfers().begin_copy(COPY, Sequence(0));
        put(&mut store, image(0, 10, 50));
        let overwrite = entry(11, 0, BYTES, 11);
        let committed = if is_transfer {
            log(&mut store, &overwrite);
            completions(&mut store);
            Sequence(11)
        } else {
            store.transfers().end_copy(COPY, position(10), Past::default(), None, 8);
            freeze(&mut store, 10);
            Sequence(10)
        };
        store.apply(COPY, &overwrite);
        let crash = world.clock.ops() + step;
        world.clock.crash_at(crash);
        store.freeze(vec![Freeze { committed, ..point(11, Past::default()) }]);
        completions(&mut store);

        let (mut store, found) = world.after_crash(Keep::All, 1).open().expect("opens");
        assert_eq!(found[0].entries, []);
        let data = read(&mut store, COPY, 0, BYTES);
        let is_all = |byte| data.iter().all(|&found| found == byte);
        if world.clock.ops() < crash {
            assert!(step > 3 && is_all(11), "the round writes, syncs and commits the new data");
            return;
        }
        assert!(is_all(50) || is_all(11), "crash at step {step}");
    }
}

#[test]
fn a_crash_while_destaging_during_a_transfer_corrupts_no_block() {
    crash_during_unreplayed_overwrite(true);
}

#[test]
fn a_crash_while_destaging_ahead_of_a_hung_journal_corrupts_no_block() {
    crash_during_unreplayed_overwrite(false);
}
