//! Preserving whole chunks with the entry without payload.

use tidewater_proto::{
    entry::{Change, Payload},
    geometry::Extent,
    peer::{Action, Refusal, Reply},
    snapshot::LIVE,
};

use super::model::{CHUNKS, Model, Owner, Space, write};
use crate::snapshot::{BLOCKS, Step, Stored as _, TABLE_CHUNK, chunks_extent};

const FIRST_VERSION: u32 = TABLE_CHUNK + 1;
/// Seeds of plain volumes with durability `sync` and `flush`, and with unprepared and prepared cuts.
const SEEDS: [u64; 4] = [0, 1, 4, 5];

/// A volume whose chunks all differ, and its first snapshot.
fn with_snapshot(seed: u64) -> (Model, u64) {
    let mut model = Model::without_faults(seed);
    for chunk in 0..CHUNKS {
        model.run(write(chunks_extent(chunk, 1), 1 + chunk as u8));
    }
    let snapshot = model.take_snapshot();
    (model, snapshot)
}

fn overwrite(chunk: u32) -> Action<Payload> {
    write(chunks_extent(chunk, 1), 9)
}

/// Runs a turn of the shard, which sequences all that it can. Only a flush or a read causes a commit.
fn turn(model: &mut Model) {
    model.settle();
    while !model.unsequenced.is_empty() {
        while !model.unsequenced.is_empty() || !model.replies.is_empty() {
            model.sequence();
        }
        model.settle();
    }
}

fn log(model: &Model) -> Vec<&'static str> {
    let kind = |(_, change): &(_, Change<_>)| match change {
        Change::Copy { .. } => "copy",
        Change::Write { extent, .. } if extent.chunks().start == TABLE_CHUNK => "table",
        Change::Write { .. } => "write",
        _ => "other",
    };
    model.replica.log.iter().map(kind).collect()
}

fn versions(model: &Model) -> usize {
    model.replica.chunks.range(FIRST_VERSION..).count()
}

#[test]
fn overwrites_of_chunks_share_a_record_and_need_no_commit_or_memory() {
    for seed in SEEDS {
        let (mut model, snapshot) = with_snapshot(seed);
        model.budget = 0;
        (0..CHUNKS).for_each(|chunk| model.ask(overwrite(chunk)));
        turn(&mut model);
        assert_eq!(log(&model), ["copy", "copy", "copy", "table", "write", "write", "write"]);
        assert_eq!(model.usage().exclusive[&snapshot], CHUNKS * BLOCKS);
        model.budget = 1;
        model.finish();
    }
}

#[test]
fn every_prefix_of_copy_record_and_write_is_exact_and_leaks_nothing() {
    for surviving in 0..=6 {
        let (mut model, _) = with_snapshot(surviving as u64 % 2);
        for chunk in 0..2 {
            model.ask(overwrite(chunk));
            turn(&mut model);
        }
        assert_eq!(model.replica.log.len(), 6, "the second round waits for no commit either");
        model.fail_over_with(surviving);
        model.check_contents();
        assert_eq!(versions(&model), (surviving + 1) / 3, "{surviving} entries survive");
        model.finish();
    }
}

#[test]
fn nothing_overtakes_a_parked_copy_or_its_parked_record() {
    let (mut model, _) = with_snapshot(0);
    model.ask(overwrite(0));
    for sequenced in [&[][..], &["copy"]] {
        model.settle();
        let parked = model.unsequenced.remove(0);
        turn(&mut model);
        assert_eq!(log(&model), sequenced);
        model.unsequenced.push(parked);
        model.sequence();
    }
    model.finish();
}

#[test]
fn reads_and_maps_of_a_snapshot_are_exact_while_its_copy_is_uncommitted() {
    let (mut model, snapshot) = with_snapshot(0);
    let read = Action::ReadSnapshot { snapshot, extent: chunks_extent(0, 1) };
    model.ask(read.clone());
    model.settle();
    let read_of_live_chunk = std::mem::take(&mut model.unsequenced);
    model.ask(overwrite(0));
    turn(&mut model);
    assert!(model.map(snapshot, None)[0]);
    assert!(model.map(LIVE, Some(snapshot))[0]);
    model.ask(read);
    turn(&mut model);
    assert_eq!(log(&model), ["table", "write"], "the read waits only for the copy");
    model.unsequenced = read_of_live_chunk;
    model.drain();
    assert_eq!(model.verified, 2);
}

#[test]
fn a_cut_that_shares_a_round_with_a_copy_waits_for_its_commit() {
    let (mut model, _) = with_snapshot(0);
    model.ask(overwrite(0));
    model.settle();
    model.sequence();
    let new = model.begin_cut();
    turn(&mut model);
    assert_eq!(log(&model), ["copy", "table", "table"]);
    assert!(!model.snapshots.contains_key(&new), "INV-CUT: the marker is uncommitted");
    model.finish();
}

#[test]
fn a_deletion_at_any_step_of_a_copy_frees_its_target() {
    for seed in SEEDS {
        for steps in 0..3 {
            let (mut model, snapshot) = with_snapshot(seed);
            model.ask(overwrite(0));
            model.settle();
            for _ in 0..steps {
                model.sequence();
                model.settle();
            }
            // The deletion gets as far as it can, so that its search for garbage misses a parked copy.
            let parked = std::mem::take(&mut model.unsequenced);
            model.delete(snapshot);
            for _ in 0..10 {
                turn(&mut model);
                model.commit();
            }
            model.unsequenced.extend(parked);
            model.drain();
            assert_eq!(model.replica.chunks(), [0, 1, 2], "seed {seed}, {steps} steps");
        }
    }
}

#[test]
fn a_copy_avoids_the_target_of_a_parked_sweep() {
    let (mut model, old) = with_snapshot(0);
    model.run(overwrite(0));
    model.take_snapshot();
    model.delete(old);
    turn(&mut model);
    model.commit();
    model.settle();
    let sweep = model.unsequenced.pop().unwrap();
    assert!(matches!(sweep.0, Owner::Step(Step::Sweep)));
    model.ask(overwrite(1));
    turn(&mut model);
    model.unsequenced.push(sweep);
    model.finish();
}

#[test]
fn a_coded_chunk_is_read_and_written_within_the_memory_budget() {
    let (mut model, _) = with_snapshot(0);
    model.replica.coded.insert(0);
    model.budget = 0;
    model.ask(overwrite(0));
    turn(&mut model);
    assert!(model.replica.log.is_empty());
    model.budget = 1;
    model.drain();
    assert_eq!(model.replica.copies, 0);
    assert_eq!(versions(&model), 1);
    model.finish();
}

#[test]
fn small_writes_and_partly_inherited_chunks_are_preserved_by_block() {
    let (mut plain, _) = with_snapshot(0);
    plain.run(write(Extent::of_blocks(5..6), 9));
    let mut clone = Model::without_faults(2);
    clone.run(write(Extent::of_blocks(5..6), 1));
    clone.take_snapshot();
    clone.run(overwrite(0));
    for mut model in [plain, clone] {
        assert_eq!(model.replica.copies, 0);
        assert_eq!(model.packs(), 1);
        model.finish();
    }
}

#[test]
fn a_full_disk_refuses_copies_but_trims_zeroes_and_deletes_snapshots() {
    let mut model = Model::without_faults(0);
    for chunk in 0..CHUNKS {
        model.run(write(chunks_extent(chunk, 1), chunk as u8));
    }
    let snapshot = model.take_snapshot();
    model.run(overwrite(1));
    model.space = Space::Full;
    model.run(Action::Zero { extent: chunks_extent(0, 1), discard: true });
    model.run(overwrite(2));
    model.check_contents();
    model.delete(snapshot);
    model.run(overwrite(2));
    assert_eq!(model.refusals, [Refusal::NoSpace]);
    assert_eq!(model.replica.chunks(), [1, 2]);
}

#[test]
fn a_client_cannot_request_a_copy() {
    let (mut model, _) = with_snapshot(0);
    let copy = Action::Copy { from: 0, to: FIRST_VERSION };
    assert_eq!(model.query(&copy), Reply::Refused(Refusal::Invalid));
}
