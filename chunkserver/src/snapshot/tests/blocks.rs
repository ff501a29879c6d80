//! What preserving and inheriting single blocks costs, and how it meets a full disk and a damaged index.

use tidewater_proto::{
    entry::Change,
    geometry::Extent,
    ids::Position,
    peer::{Action, Refusal, Reply},
    snapshot::{LIVE, Origin},
};

use super::model::{CHUNKS, Model, Space, change_of, copy_up, write};
use crate::snapshot::{BLOCKS, INDEX_CHUNKS, PACK_CHUNKS, Stored as _, TABLE_CHUNK, chunks_extent};

fn block(number: u32) -> Extent {
    Extent::of_blocks(number..number + 1)
}

/// A plain volume in which every chunk has data, and its first snapshot.
fn with_snapshot() -> (Model, u64) {
    let mut model = Model::without_faults(0);
    (0..CHUNKS).for_each(|chunk| model.run(write(chunks_extent(chunk, 1), 1)));
    let snapshot = model.take_snapshot();
    (model, snapshot)
}

/// Writes every `step`-th block, which is never sequential.
fn scatter(model: &mut Model, first: u32, step: usize, byte: u8) {
    (first..CHUNKS * BLOCKS).step_by(step).for_each(|number| model.ask(write(block(number), byte)));
    model.drain();
}

fn versions(model: &Model) -> usize {
    model.replica.chunks.range(TABLE_CHUNK + 1..INDEX_CHUNKS.start).count()
}

#[test]
fn concurrent_writes_share_two_entries_and_wait_for_no_commit() {
    let (mut model, snapshot) = with_snapshot();
    model.run(write(block(700), 2));
    for number in [3, 300, 600] {
        model.ask(write(block(number), 2));
    }
    model.settle();
    (0..6).for_each(|_| model.sequence());
    for _ in 0..3 {
        model.settle();
        model.sequence();
    }
    let place = |(_, change): &(_, Change<_>)| {
        change.extent().map(|x| (x.chunks().start, x.blocks().len()))
    };
    let entries: Vec<_> = model.replica.log.iter().filter_map(place).collect();
    assert_eq!(entries, [(PACK_CHUNKS.start, 3), (INDEX_CHUNKS.start, 1), (0, 1), (1, 1), (2, 1)]);
    model.drain();
    assert_eq!(model.usage().exclusive[&snapshot], 4);
    let changed = model.map(LIVE, Some(snapshot)).into_iter().step_by(8);
    assert!((0..).zip(changed).filter(|(_, is)| *is).map(|(at, _)| at).eq([3, 300, 600, 700]));
    model.finish();
}

#[test]
fn sequential_writes_preserve_the_chunk_remainder_and_then_entire_chunks() {
    let (mut model, snapshot) = with_snapshot();
    (100..132).for_each(|number| model.run(write(block(number), 2)));
    assert_eq!(model.usage().exclusive[&snapshot], 32);
    model.run(write(block(132), 2));
    assert_eq!((model.usage().exclusive[&snapshot], versions(&model)), (156, 0));
    (1..CHUNKS).for_each(|chunk| model.run(write(block(chunk * BLOCKS), 2)));
    assert_eq!(versions(&model), 2);
    model.finish();
}

#[test]
fn a_hard_disk_preserves_larger_units() {
    let (mut model, snapshot) = with_snapshot();
    model.replica.is_hard_disk = true;
    model.run(write(block(21), 2));
    model.run(write(block(31), 2));
    assert_eq!(model.usage().exclusive[&snapshot], 16);
    model.finish();
}

#[test]
fn a_trim_preserves_only_the_blocks_that_it_changes() {
    for is_hard_disk in [false, true] {
        let mut model = Model::without_faults(0);
        model.replica.is_hard_disk = is_hard_disk;
        let trim = Action::Zero { extent: Extent::of_blocks(1..BLOCKS), discard: true };
        model.run(write(block(0), 1));
        let first = model.take_snapshot();
        model.run(trim.clone());
        assert_eq!(model.usage().held, 0);
        assert!(!model.map(LIVE, Some(first)).contains(&true));

        // The block is known to be zero only for the first snapshot.
        model.run(write(block(100), 2));
        let second = model.take_snapshot();
        model.run(trim);
        let changed = model.map(LIVE, Some(second)).into_iter().step_by(8);
        assert!((0..).zip(changed).filter(|(_, is)| *is).map(|(at, _)| at).eq([100]));
        model.finish();
    }
}

#[test]
fn a_full_disk_allows_deletion_and_writes_to_preserved_blocks() {
    let (mut model, first) = with_snapshot();
    scatter(&mut model, 0, 3, 2);
    model.take_snapshot();
    scatter(&mut model, 0, 3, 3);
    let packs = model.packs();
    model.space = Space::Full;
    model.fail_over();
    scatter(&mut model, 0, 3, 4);
    assert_eq!(model.refusals, [], "a new primary knows which blocks are preserved");
    scatter(&mut model, 2, 3, 4);
    assert!(model.refusals.contains(&Refusal::NoSpace));

    model.refusals.clear();
    model.delete(first);
    model.drain();
    assert!(model.packs() < packs, "{packs} packs remain");
    model.check_contents();
    assert_eq!(model.refusals, []);
    model.finish();
}

#[test]
fn a_deletion_empties_sparse_packs_whenever_the_primary_fails() {
    interrupt_deletion(Model::fail_over);
}

#[test]
fn a_deletion_empties_sparse_packs_whenever_its_index_is_dropped() {
    interrupt_deletion(|model| model.state.abandon_records());
}

fn interrupt_deletion(interrupt: fn(&mut Model)) {
    for failure in 0..40 {
        let (mut model, first) = with_snapshot();
        scatter(&mut model, 0, 2, 2);
        scatter(&mut model, 1, 8, 2);
        let second = model.take_snapshot();
        // One block in eight of these packs also serves the first snapshot.
        for round in 0..4 {
            scatter(&mut model, 2 * round, 8, 3);
            scatter(&mut model, 8 * round + 3, 32, 3);
        }
        assert_eq!(model.packs(), 4);
        model.space = Space::Full;
        model.delete(second);
        for _ in 0..failure {
            model.settle();
            model.sequence();
            if failure % 2 == 0 {
                model.commit();
            }
        }
        interrupt(&mut model);
        model.drain();
        assert_eq!((model.packs(), model.usage().exclusive[&first]), (3, 576), "step {failure}");
        model.finish();
    }
}

#[test]
fn an_index_of_several_chunks_is_evicted_loaded_and_shortened() {
    let mut model = Model::without_faults(0);
    let mut taken = Vec::new();
    for round in 0..60 {
        (0..CHUNKS).for_each(|chunk| model.ask(write(block(chunk * BLOCKS), round + 1)));
        model.drain();
        taken.push(model.take_snapshot());
        // The blocks are holes, so they take records but no packs.
        for chunk in 0..CHUNKS {
            let extent = Extent::of_blocks(chunk * BLOCKS + 1..(chunk + 1) * BLOCKS);
            model.run(write(extent, 0));
        }
        model.state.evict_records();
        assert!(model.state.index_state().cached < 170);
    }
    assert!(model.replica.holds(INDEX_CHUNKS.start + 1));
    model.check_contents();
    assert!(model.state.index_state().cached > 45_000);
    taken.drain(10..50).for_each(|snapshot| model.delete(snapshot));
    model.drain();
    assert!(!model.replica.holds(INDEX_CHUNKS.start + 1));
    model.finish();
}

#[test]
fn no_call_prunes_more_than_a_chunk_of_the_index() {
    let mut model = Model::without_faults(0);
    for (extent, payload) in super::area_of_holes(10, 16_384) {
        model.replica.chunks.insert(extent.chunks().start, payload.data.to_vec());
    }
    model.record.snapshots.live = (1..=10).collect();
    model.delete(1);
    let mut unfinished = 0;
    for _ in 0..100 {
        model.sequence();
        model.commit();
        model.settle();
        unfinished += usize::from(model.state.wants_to_prune());
    }
    assert_eq!(unfinished, 3, "the index has four chunks");
    assert_eq!(model.state.index_state().cached, 9 * 16_384);
}

#[test]
fn a_damaged_index_fails_only_reads_of_the_snapshots_that_it_may_cover() {
    // A block that was never written, an invalid record, and a block in the wrong place.
    let damages: [fn(&mut Vec<u8>); 3] = [
        |index| index[4096..8192].fill(0),
        |index| index[19] = 1,
        |index| index.copy_within(..4096, 4096),
    ];
    for damage in damages {
        let (mut model, old) = with_snapshot();
        scatter(&mut model, 0, 3, 2);
        damage(model.replica.chunks.get_mut(&INDEX_CHUNKS.start).unwrap());
        model.fail_over();
        model.run(write(block(1), 3));
        let new = model.take_snapshot();
        model.run(write(block(2), 4));
        model.fail_over();
        model.run(Action::ReadSnapshot { snapshot: new, extent: chunks_extent(0, 1) });
        assert_eq!((model.verified, &model.refusals[..], versions(&model)), (1, &[][..], 2));

        model.run(Action::ReadSnapshot { snapshot: old, extent: block(600) });
        assert_eq!((model.verified, &model.refusals[..]), (1, &[Refusal::Corrupt][..]));
        let diff = Action::MapSnapshot { snapshot: new, since: Some(old), extent: block(0) };
        model.now.0 += 2_000_000;
        model.run(Action::ReadSnapshot { snapshot: old, extent: block(0) });
        assert_eq!(model.query(&diff), Reply::Refused(Refusal::Corrupt));

        model.delete(old);
        model.drain();
        assert_eq!(model.replica.chunks.range(INDEX_CHUNKS.start..).count(), 0);
        model.run(write(block(600), 5));
        assert_eq!(model.packs(), 1, "single blocks are preserved again");
        model.finish();
    }
}

/// A partly preserved chunk is copied only if the index is full or damaged, and the random histories reach neither state.
#[test]
fn a_copy_that_began_before_a_cut_does_not_serve_the_new_snapshot() {
    cut_during_copy(false);
}

#[test]
fn a_copy_that_began_before_a_cut_is_void_without_payload_too() {
    cut_during_copy(true);
}

fn cut_during_copy(is_without_payload: bool) {
    let (mut model, old) = with_snapshot();
    scatter(&mut model, 0, 3, 2);
    model.ask(write(block(3), 3));
    model.settle();
    let delayed_write = std::mem::take(&mut model.replica.log);
    assert_eq!(delayed_write.len(), 1, "a write to a preserved block passes at once");

    model.replica.chunks.remove(&INDEX_CHUNKS.start);
    model.state.evict_records();
    model.run(Action::ReadSnapshot { snapshot: old, extent: block(0) });
    assert_eq!(model.refusals, [Refusal::Corrupt]);
    model.ask(write(block(1), 4));
    model.settle();
    if is_without_payload {
        let (owner, action) = model.unsequenced.pop().unwrap();
        model.replica.log.push_back((None, change_of(action)));
        model.commit();
        model.replies.push((owner, Reply::Done(Position::default())));
    } else {
        // The replica refuses to copy a coded chunk, so the primary reads it.
        model.replica.coded.insert(0);
        model.sequence();
        model.settle();
        model.sequence();
    }
    let delayed_copy = std::mem::take(&mut model.replies);
    assert!(delayed_copy.len() == 1 && model.state.copies().contains(0));

    // The new snapshot contains the delayed write, which the copy lacks.
    model.replica.log = delayed_write;
    let new = model.begin_cut();
    for _ in 0..10 {
        model.commit();
        model.settle();
        model.sequence();
    }
    assert_eq!(model.snapshots[&new][3 * 8], 3);
    model.replies = delayed_copy;
    model.drain();
    model.delete(old);
    model.finish();
}

#[test]
fn a_repaired_index_is_used_again() {
    let (mut model, snapshot) = with_snapshot();
    scatter(&mut model, 0, 3, 2);
    let intact = model.replica.chunks.remove(&INDEX_CHUNKS.start).unwrap();
    model.fail_over();
    model.run(write(block(1), 3));
    model.replica.chunks.insert(INDEX_CHUNKS.start, intact);
    model.now.0 += 2_000_000;
    model.check_contents();
    model.run(write(block(601), 3));
    assert_eq!((model.usage().exclusive[&snapshot], &model.refusals[..]), (513, &[][..]));
    model.finish();
}

#[test]
fn a_lost_pack_is_an_error() {
    let (mut model, snapshot) = with_snapshot();
    model.run(write(block(5), 2));
    model.replica.chunks.remove(&PACK_CHUNKS.start);
    model.run(Action::ReadSnapshot { snapshot, extent: chunks_extent(0, 1) });
    assert_eq!(model.refusals, [Refusal::Corrupt]);
}

#[test]
fn an_aligned_write_to_a_clone_is_one_entry_and_an_unaligned_one_copies_its_edges() {
    let mut model = Model::without_faults(2);
    model.run(write(block(0), 1));
    model.ask(write(Extent::of_blocks(300..303), 2));
    model.settle();
    assert_eq!((model.replica.log.len(), model.unsequenced.len()), (1, 0));
    model.run(write(Extent::stored(10 * 4096 - 512, 4096 + 1024).unwrap(), 3));
    let inherited = model.replica.inherited().blocks(0);
    assert_eq!(inherited.runs().collect::<Vec<_>>(), [1..9, 12..256]);
    model.check_contents();

    model.record.snapshots.origin = Origin::Flattened;
    model.record.revision.0 += 1;
    model.drain();
    assert!(model.replica.inherited().is_empty(), "the chunks could never be erasure-coded");
}

#[test]
fn a_snapshot_read_repeats_a_block_that_is_copied_up_meanwhile() {
    let mut model = Model::without_faults(2);
    model.run(write(block(0), 1));
    model.run(write(block(2), 2));
    let snapshot = model.take_snapshot();
    model.ask(Action::ReadSnapshot { snapshot, extent: Extent::of_blocks(0..3) });
    model.settle();
    model.sequence();
    let delayed = std::mem::take(&mut model.replies);
    assert_eq!(delayed.len(), 1, "one read spans the three blocks");
    model.run(copy_up(block(1)));
    assert!(!model.replica.inherited().covers(block(1)));
    model.replies = delayed;
    model.drain();
    assert_eq!(model.verified, 1);
}
