//! Tests of the state machine, mostly on the model replica of `model`.

mod blocks;
mod copies;
mod model;

use std::ops::Range;

use rand::Rng as _;
use tidewater_proto::{
    geometry::{BLOCK_BYTES, SECTOR_BYTES},
    ids::VolumeId,
    peer::Reply,
    snapshot::Origin,
};

use self::model::{CHUNK, Model, Owner, Space, copy_up, write};
use super::{
    index::{Place, Record},
    table::IndexHeader,
    *,
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// The chunks of a snapshot area whose index lists the first `blocks` blocks as holes, once for each of the snapshots
/// from 1 to `snapshots`.
pub(crate) fn area_of_holes(snapshots: u64, blocks: u32) -> Vec<(Extent, Payload)> {
    let mut index = Index::default();
    let mut table = Table::default();
    for snapshot in 1..=snapshots {
        table.add_snapshot(snapshot, 1);
        for block in 0..blocks {
            index.push(Record::new(block, 0, snapshot));
        }
    }
    let chunks = index.len().div_ceil(index::RECORDS_PER_BLOCK * BLOCKS);
    table.set_index(IndexHeader { blocks: chunks * BLOCKS, damaged_upto: 0 });
    let table: Vec<u8> = (0..CHUNK_BLOCKS).flat_map(|block| table.encode_block(block)).collect();
    let index =
        (0..chunks).map(|n| (INDEX_CHUNKS.start + n, index.encode(n * BLOCKS..(n + 1) * BLOCKS)));
    let area = index.chain([(TABLE_CHUNK, table)]).map(|(chunk, data)| {
        let extent = chunks_extent(chunk, 1);
        (extent, Payload::new(extent, data.into()))
    });
    area.collect()
}

#[test]
fn snapshots_keep_their_contents_through_refusals_and_failovers_and_leak_nothing() {
    let first = tidewater_proto::testing::seed() % (1 << 48) * 64;
    let mut verified = 0;
    let mut packs = 0;
    let mut copies = 0;
    for seed in first..first + 64 {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        model.replica.is_hard_disk = seed % 7 == 0;
        for _ in 0..2_000 {
            model.step(true);
        }
        verified += model.verified;
        packs += model.packs();
        copies += model.replica.copies;
        model.finish();
    }
    assert!(verified > 2_000 && packs > 32, "only {verified} reads and {packs} packs");
    assert!(copies > 100, "only {copies} copies without payload");
}

/// A block is inherited only once, so this test needs many short runs. The first change installs the inherited map.
#[test]
fn ending_inheritance_is_atomic_in_every_log_prefix() {
    let mut copied_up = 0;
    let mut partial = 0;
    for seed in (0..1_024).filter(|seed| seed & 2 == 2) {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        // Half of the runs begin with snapshots and copy-ups of whole chunks, which need no inherited map.
        let first_change = seed / 8 % 2 * 150;
        for step in 0..first_change + 250 {
            model.step(step >= first_change);
            let state = &model.state;
            let is_copying = !state.copies().is_idle() || state.is_changing_inheritance();
            if is_copying && model.random.random_ratio(1, 12) {
                model.fail_over();
            }
        }
        partial += model.replica.inherited().partial_chunks();
        model.finish();
        copied_up += model.copied_up;
    }
    assert!(copied_up > 100, "only {copied_up} chunks were copied up without the map");
    assert!(partial > 50, "only {partial} chunks stayed partly inherited");
}

#[test]
fn clearing_a_segment_takes_one_entry() {
    let mut model = Model::without_faults(2);
    model.run(write(chunks_extent(1, 1), 1));
    model.ask(Action::Zero { extent: chunks_extent(0, TABLE_CHUNK), discard: true });
    let mut entries = 0;
    for _ in 0..20 {
        model.settle();
        model.sequence();
        entries += model.replica.log.len();
        model.commit();
    }
    assert_eq!((entries, model.replica.chunks()), (1, vec![TABLE_CHUNK]));
    assert!(model.state.is_idle());
    let table = model.state.store().table();
    assert!(!inherit::inherits_any(table, chunks_extent(0, TABLE_CHUNK), &model.replica));
}

#[test]
fn a_clone_that_has_lost_its_table_keeps_its_writes_and_still_inherits_the_rest() {
    let clone = Origin::Clone { volume: VolumeId(1), snapshot: 9 };
    for origin in [clone, Origin::Restore { source: 7 }] {
        for has_map in [false, true] {
            check_lost_table(origin, has_map, Space::Ample);
            check_lost_table(origin, has_map, Space::Full);
        }
    }
}

fn check_lost_table(origin: Origin, has_map: bool, space: Space) {
    let mut model = Model::without_faults(2);
    model.record.snapshots.origin = origin;
    model.run(copy_up(chunks_extent(0, 1)));
    // Only a change to an inherited block installs the map.
    let block = if has_map { BLOCKS } else { 0 };
    model.run(write(Extent::of_blocks(block..block + 1), 3));
    assert_eq!(model.replica.inherited().is_installed(), has_map);

    model.replica.chunks.remove(&TABLE_CHUNK).unwrap();
    model.space = space;
    model.fail_over();
    model.check_contents();
    model.space = Space::Ample;
    model.run(copy_up(chunks_extent(0, 1)));
    model.run(copy_up(chunks_extent(1, 1)));
    model.finish();
}

/// A clone without an inherited map, which has stored its table and chunk 0.
fn clone_without_map() -> Model {
    let mut model = Model::without_faults(2);
    model.run(copy_up(chunks_extent(0, 1)));
    assert_eq!(model.replica.chunks(), [0, TABLE_CHUNK]);
    assert!(!model.replica.inherited().is_installed());
    model
}

/// Starts a new primary after its predecessor has acknowledged a change that fills `chunks` with `byte`. Checks the contents
/// before and after a write has installed the inherited map.
fn check_successor(mut model: Model, chunks: Range<usize>, byte: u8) {
    const SECTORS: usize = CHUNK / SECTOR_BYTES as usize;
    let mut live = model.live().clone();
    live[chunks.start * SECTORS..chunks.end * SECTORS].fill(byte);
    model.history.push(live);
    model.fail_over();
    model.check_contents();
    model.run(write(Extent::of_blocks(2 * BLOCKS..2 * BLOCKS + 1), 3));
    assert!(model.replica.inherited().is_installed());
    model.finish();
}

#[test]
fn a_successor_completes_the_overwrite_of_an_older_primary() {
    let mut model = clone_without_map();
    model.replica.chunks.insert(1, vec![7; CHUNK]);
    check_successor(model, 1..2, 7);
}

#[test]
fn a_successor_completes_the_clear_of_an_older_primary() {
    let mut model = clone_without_map();
    let header = model.replica.chunks.get_mut(&TABLE_CHUNK).unwrap();
    // The bits of the own chunks 0 and 1, and the range that remains to be zeroed.
    header[32] = 0b11;
    header[BLOCK - 8..BLOCK].copy_from_slice(&[0, 0, 0, 0, 2, 0, 0, 0]);
    check_successor(model, 0..2, 0);
}

#[test]
fn a_prepared_cut_delays_no_write_and_needs_no_marker() {
    let mut model = Model::without_faults(4);
    model.begin_cut();
    model.ask(write(Extent::of_blocks(0..1), 7));
    model.settle();
    assert!(model.waiting.is_empty(), "the write waits for the table");
    model.sequence();
    model.commit();
    model.commit();
    // The first pass reports the preparation, and the second the hold.
    model.settle();
    model.settle();
    assert!(model.unsequenced.is_empty(), "the hold needs a write");
    assert_eq!(model.snapshots.values().map(|contents| contents[0]).collect::<Vec<_>>(), [7]);
}

#[test]
fn a_table_dropped_during_a_preparation_preserves_nothing_before_the_hold() {
    let mut model = Model::without_faults(4);
    model.run(write(chunks_extent(0, 1), 1));
    let old = model.take_snapshot();
    model.run(write(Extent::of_blocks(0..1), 2));

    // The table outlives its last snapshot by one round, because it has a block index.
    model.delete(old);
    model.settle();
    model.may_prepare = false;
    let new = model.begin_cut();
    for _ in 0..20 {
        model.sequence();
        model.commit();
        model.settle();
    }
    assert!(!model.replica.holds(TABLE_CHUNK));

    model.may_prepare = true;
    model.ask(write(chunks_extent(1, 1), 3));
    model.drain();
    assert_eq!(model.snapshots[&new][BLOCKS as usize * 8], 3, "the write precedes the hold");
    model.finish();
}

#[test]
fn a_snapshot_that_the_record_does_not_mention_is_kept_and_reported() {
    let mut model = Model::new(0);
    while model.snapshots.len() < 2 {
        model.step(true);
    }
    model.quiesce();
    let known = std::mem::take(&mut model.record.snapshots).live;
    model.record.revision.0 += 1;
    model.fail_over();
    let report = (0..100).find_map(|_| {
        model.sequence();
        model.commit();
        model.state.configure(model.now, &model.record);
        let mut context = Context::new(&model.replica, 1);
        model.state.advance(model.now, &mut context);
        let requests = context.requests.into_iter();
        model.unsequenced.extend(requests.map(|(step, io)| (Owner::Step(step), io)));
        context.report
    });
    assert_eq!(report.unwrap().snapshots.iter().map(|cut| cut.id).collect::<Vec<_>>(), known);
}

#[test]
fn a_version_whose_copy_is_uncommitted_is_mapped_as_data() {
    let mut model = Model::new(1);
    model.settle();
    let table = model.state.store().edit(table_store::Edit::Chunk(0));
    table.add_snapshot(7, 1);
    table.preserve(0, Some(TABLE_CHUNK + 1), false);
    let map = Action::MapSnapshot { snapshot: 7, since: None, extent: chunks_extent(0, 2) };
    assert_eq!(model.query(&map), Reply::Extents(vec![(1 << 20, true), (1 << 20, false)]));
}

#[test]
fn the_index_encoding_is_stable_and_rejects_garbage() {
    let mut index = Index::default();
    index.push(Record::new(258, 3, 7).at(Place::Stored(PACK_CHUNKS.start * BLOCKS + 5)));
    index.push(Record::new(1, 0, 7).at(Place::Inherited));
    let mut bytes = index.encode(0..2);
    let set = |(at, byte): &(usize, u8)| *byte != 0 && at % BLOCK >= 8;
    let set: Vec<_> = bytes.iter().copied().enumerate().filter(set).collect();
    let first = [(16, 2), (17, 1), (20, 5), (21, 32), (22, 208), (24, 3), (32, 7)];
    assert_eq!(set, [&first[..], &[(40, 1), (44, 1), (56, 7), (BLOCK + 8, 1)]].concat());
    let decode = |bytes: &[u8]| {
        let mut index = Index::default();
        index.decode(0, bytes).map(|()| index)
    };
    assert_eq!(decode(&bytes), Some(index));
    for (at, byte) in [(0, 0), (8, 1), (18, 4), (22, 0), (24, 7), (64, 1), (BLOCK + 8, 0)] {
        let before = std::mem::replace(&mut bytes[at], byte);
        assert_eq!(decode(&bytes), None, "byte {at}");
        bytes[at] = before;
    }

    let mut table = Table::default();
    table.set_index(IndexHeader { blocks: 8, damaged_upto: 7 });
    table.take_dirty();
    let bytes: Vec<u8> = (0..256).flat_map(|block| table.encode_block(block)).collect();
    assert_eq!((&bytes[..8], bytes[BLOCK - 20], bytes[BLOCK - 16]), (&b"TWSNAP02"[..], 8, 7));
    assert_eq!(Table::decode(&bytes), Some(table));
}

#[test]
fn the_table_encoding_is_stable_and_rejects_garbage() {
    let mut table = Table::default();
    table.assume_origin(Origin::Clone { volume: VolumeId(3), snapshot: 4 });
    table.set_own(9);
    table.add_snapshot(7, 2);
    table.preserve(1, None, false);
    table.preserve(9, Some(TABLE_CHUNK + 2), false);
    assert_eq!(Vec::from_iter(table.take_dirty()), [0, 1, 3]);
    let mut bytes: Vec<u8> = (0..256).flat_map(|block| table.encode_block(block)).collect();
    let set: Vec<_> = bytes.iter().copied().enumerate().skip(8).filter(|(_, b)| *b != 0).collect();
    let header = [(8, 1), (12, 1), (16, 3), (24, 4), (33, 2), (160, 7), (168, 2)];
    let rest = [(BLOCK + 8, 7), (3 * BLOCK + 20, 9), (3 * BLOCK + 32, 7)];
    assert_eq!(set, [&header[..], &rest[..]].concat());
    assert_eq!(Table::decode(&bytes), Some(table));
    for (at, byte) in [(0, 0), (9, 2), (12, 4), (3 * BLOCK + 22, 1), (3 * BLOCK + 24, 7)] {
        let before = std::mem::replace(&mut bytes[at], byte);
        assert_eq!(Table::decode(&bytes), None, "byte {at}");
        bytes[at] = before;
    }
}

#[test]
fn inherited_versions_and_the_zeroing_range_are_encoded() {
    let mut table = Table::default();
    table.assume_origin(Origin::Clone { volume: VolumeId(3), snapshot: 4 });
    table.set_own(1);
    table.add_snapshot(7, 1);
    table.preserve(2, Some(TABLE_CHUNK + 1), true);
    let encode = |table: &Table| -> Vec<u8> {
        (0..256).flat_map(|block| table.encode_block(block)).collect()
    };
    let mut bytes = encode(&table);
    assert_eq!(bytes[3 * BLOCK..][..4], [2, 0, 0, 128]);
    table.take_dirty();
    assert_eq!(Table::decode(&bytes), Some(table));
    bytes[BLOCK - 8..BLOCK].copy_from_slice(&[1, 0, 0, 0, 3, 0, 0, 0]);
    let decoded = Table::decode(&bytes).unwrap();
    assert_eq!(decoded.zeroing(), 1..3);
    assert!(encode(&decoded) == bytes);
    bytes[BLOCK - 2] = 1;
    assert_eq!(Table::decode(&bytes), None);
}
