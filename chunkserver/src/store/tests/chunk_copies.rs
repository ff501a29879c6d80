//! A `Copy` entry preserves a chunk exactly, through any crash, and moves no data if the source is then replaced.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tidewater_proto::{
    entry::{Change, Entry, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent, SNAPSHOT_AREA},
    ids::{ReplicaId, Sequence},
};

use super::{
    crash::KEEPS,
    driver::{Driver, Op, World},
    extents::{allocated, destage, device_bytes, filled, settle, world, write},
    model::restart,
    verify::{look, texts},
};
use crate::store::{
    Completion, ReadError, Salvage, ShardStore,
    catalog::{
        Catalog as _,
        rows::{ReplicaRow, replica_key},
    },
    disk::Keep,
};

const ONE: ReplicaId = ReplicaId(1);
const VERSION: u32 = SNAPSHOT_AREA.start + 1;
const CHUNKS: [u32; 4] = [0, 1, VERSION, VERSION + 1];

fn whole(chunk: u32) -> Extent {
    Extent::of_blocks(chunk * 256..(chunk + 1) * 256)
}

fn commit(driver: &mut Driver, change: Change<Payload>) {
    driver.append(ONE, change);
    driver.poll();
    driver.step(&Op::Commit { replica: 1, lag: 0 });
}

fn copy(driver: &mut Driver, from: u32, to: u32) {
    commit(driver, Change::Copy { from, to });
}

fn discard(driver: &mut Driver, chunk: u32) {
    commit(driver, Change::Zero { extent: whole(chunk), discard: true });
}

fn committed(driver: &Driver) -> &[Entry<Payload>] {
    let known = &driver.known[&ONE];
    &known.log[..known.commit as usize]
}

/// The contents of each chunk after `log`, whose entries each change one chunk.
fn expected(log: &[Entry<Payload>]) -> BTreeMap<u32, Vec<u8>> {
    let mut chunks = BTreeMap::from(CHUNKS.map(|chunk| (chunk, vec![0; CHUNK_BYTES as usize])));
    for Entry { change, .. } in log {
        let Some(extent) = change.extent() else { continue };
        let data = match change {
            Change::Write { data, .. } => data.data.to_vec(),
            Change::Copy { from, .. } => chunks[from].clone(),
            _ => vec![0; extent.len() as usize],
        };
        let chunk = chunks.get_mut(&extent.chunks().start).expect("a chunk of the tests");
        chunk[(extent.offset() % CHUNK_BYTES) as usize..][..data.len()].copy_from_slice(&data);
    }
    chunks
}

fn finished_read(store: &mut ShardStore) -> Option<Result<Payload, ReadError>> {
    let mut out = Vec::new();
    store.poll(&mut out);
    out.into_iter().find_map(|completion| match completion {
        Completion::Read { result, .. } => Some(result),
        _ => None,
    })
}

/// Returns `None` if the read waits for a destage round.
fn read(store: &mut ShardStore, chunk: u32) -> Option<Result<Payload, ReadError>> {
    store.reader().read(ONE, whole(chunk), false, 1).map(Ok).or_else(|| finished_read(store))
}

fn assert_contents(store: &mut ShardStore, want: &BTreeMap<u32, Vec<u8>>, when: &str) {
    for (&chunk, want) in want {
        let found = read(store, chunk).expect("the read needs no round").expect("readable");
        assert!(found.data == want[..], "INV-COPY: {when}: chunk {chunk} differs");
    }
}

fn check(driver: &mut Driver, when: &str) {
    let want = expected(committed(driver));
    assert_contents(&mut driver.store, &want, when);
}

/// These tests have no version table, so every version counts as leaked.
fn assert_consistent(world: &World) {
    let mut findings = texts(&look(world));
    findings.retain(|finding| !finding.starts_with("SNAPSHOT_LEAK"));
    assert_eq!(findings, [""; 0]);
}

/// The offset in the slot file of a byte in a chunk's first block.
fn stored_at(driver: &Driver, chunk: u32) -> u64 {
    driver.store.contents.slot_of(ONE, chunk).expect("stored").1 + 100
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Copy(u32, u32),
    /// The first block and the number of blocks.
    Write(u64, u64),
    /// Writes one sector.
    Sector(u64),
    Discard(u32),
    Destage,
    /// Starts a round, which runs at the next poll.
    Freeze,
    Tidy,
}

fn run(driver: &mut Driver, steps: &[Step]) {
    for &step in steps {
        match step {
            Step::Copy(from, to) => copy(driver, from, to),
            Step::Write(block, blocks) => write(driver, block, blocks.min(256 - block % 256)),
            Step::Sector(sector) => {
                let extent = Extent::stored(sector * 512, 512).expect("valid");
                let data = Payload::new(extent, vec![sector as u8 + 2; 512].into());
                commit(driver, Change::Write { extent, data });
            }
            Step::Discard(chunk) => discard(driver, chunk),
            Step::Destage => destage(driver),
            Step::Freeze => driver.freeze(),
            Step::Tidy => driver.store.destaging.tidy(&driver.store.contents),
        }
    }
}

/// A driver that has filled both live chunks, and then run `steps`.
fn after(world: &World, steps: &[Step]) -> Driver {
    let mut driver = filled(world);
    run(&mut driver, steps);
    driver
}

const COPY: Step = Step::Copy(0, VERSION);
const OVERWRITE: Step = Step::Write(0, 256);

/// Each way in which a round can meet a copy.
const ROUNDS: [&[Step]; 8] = [
    &[COPY, OVERWRITE],
    &[COPY, Step::Discard(0)],
    &[COPY, Step::Write(0, 128), Step::Write(128, 128)],
    &[COPY, Step::Write(8, 8)],
    &[Step::Sector(3), COPY, Step::Discard(0)],
    &[Step::Discard(0), Step::Destage, COPY, Step::Write(8, 8)],
    &[Step::Write(9, 1), Step::Destage, COPY, Step::Copy(0, VERSION + 1), OVERWRITE],
    &[Step::Copy(1, VERSION), Step::Destage, Step::Discard(VERSION), COPY, Step::Write(8, 8)],
];

/// The number of writes and syncs of the round that follows `steps`.
fn crash_points(steps: &[Step]) -> u64 {
    let world = world();
    let mut driver = after(&world, steps);
    let before = world.clock.ops();
    destage(&mut driver);
    world.clock.ops() - before
}

#[test]
fn a_copy_moves_no_data_if_its_source_is_replaced() {
    for (steps, written) in ROUNDS.into_iter().zip([CHUNK_BYTES, 0, CHUNK_BYTES]) {
        let world = world();
        let mut driver = after(&world, &[]);
        let slot = stored_at(&driver, 0);
        let bytes = device_bytes(&mut driver, |driver| {
            run(driver, steps);
            settle(driver);
        });
        assert_eq!((bytes, stored_at(&driver, VERSION)), (written, slot), "{steps:?}");
        assert_eq!(u64::from(allocated(&driver)), 2 + written / CHUNK_BYTES, "{steps:?}");
        check(&mut driver, "after the round");
    }
}

#[test]
fn a_copy_stays_exact_through_a_crash_at_any_step_of_its_round() {
    for steps in ROUNDS {
        for point in 1..=crash_points(steps) + 1 {
            for keep in [Keep::None, Keep::Half, Keep::All] {
                let when = format!("{steps:?}, crash at {point} keeping {keep:?}");
                let world = world();
                let (world, mut driver) = restart(&world, after(&world, steps), keep, point);
                assert_consistent(&world);
                check(&mut driver, &when);
                destage(&mut driver);
                check(&mut driver, &when);
            }
        }
    }
}

#[test]
fn a_salvaged_replica_does_not_repeat_a_copy_from_newer_data() {
    let steps = ROUNDS[7];
    for point in 1..=crash_points(steps) {
        let world = world();
        let (world, driver) = restart(&world, after(&world, steps), Keep::All, point);
        let want = expected(committed(&driver));
        let row = world.catalog.get(&replica_key(ONE)).expect("readable").expect("created");
        let mut row = ReplicaRow::decode(&row).expect("valid");
        row.lose_rows(Vec::new());
        world.catalog.write(vec![(replica_key(ONE), Some(row.encode()))]).expect("written");
        let (mut store, _) = world.open().expect("opens");
        let found = store.take_up(ONE, Salvage::IsAll).expect("written").expect("salvaged");
        found.entries.iter().for_each(|entry| store.apply(ONE, entry));
        assert_contents(&mut store, &want, &format!("crash at {point}"));
    }
}

/// The round runs out of slots, and is retried with its removals first.
#[test]
fn a_retried_round_does_not_repeat_a_copy_from_newer_data() {
    let renames = [COPY, Step::Discard(0), Step::Sector(CHUNK_BYTES / 512)];
    for steps in [&renames, ROUNDS[4]] {
        let world = world();
        let mut driver = after(&world, &[]);
        let change_other = |driver: &mut Driver, change| {
            for op in [change, Op::Poll, Op::Commit { replica: 2, lag: 0 }] {
                driver.step(&op);
            }
        };
        change_other(&mut driver, Op::Fill { replica: 2, chunk: 0, byte: 7 });
        destage(&mut driver);
        change_other(&mut driver, Op::Discard { replica: 2, chunk: 0 });
        run(&mut driver, steps);
        while driver.store.contents.devices()[0].allocate().is_ok() {}
        destage(&mut driver);
        assert!(!driver.failed && !driver.store.destaging.is_running(), "{steps:?}");
        check(&mut driver, "after the retry");
    }
}

#[test]
fn the_last_change_of_a_renamed_chunk_is_the_copy() {
    let world = world();
    let mut driver = after(&world, &[COPY]);
    let copied = Sequence(committed(&driver).len() as u64);
    run(&mut driver, &[OVERWRITE]);
    destage(&mut driver);
    assert_eq!(driver.store.contents.last_change(ONE, VERSION), Some(copied));
}

#[test]
fn a_copy_is_read_before_during_and_after_its_round() {
    for steps in ROUNDS {
        let mut driver = after(&world(), steps);
        check(&mut driver, "before the round");
        driver.freeze();
        // The round replaces the source's row after this read has started.
        let found = read(&mut driver.store, VERSION).expect("finished").expect("readable");
        assert!(found.data == expected(committed(&driver))[&VERSION], "{steps:?}");
        check(&mut driver, "after the round");
    }
}

#[test]
fn a_copy_includes_the_changes_that_a_running_round_writes() {
    let mut driver = after(&world(), &[Step::Write(5, 2)]);
    driver.freeze();
    driver.append(ONE, Change::Copy { from: 0, to: VERSION });
    driver.poll_journal();
    driver.step(&Op::Commit { replica: 1, lag: 0 });
    let changed = Extent::of_blocks(VERSION * 256 + 5..VERSION * 256 + 7);
    let found =
        driver.store.reader().read(ONE, changed, false, 1).expect("in the frozen generation");
    assert!(found.data == expected(committed(&driver))[&VERSION][5 * 4096..7 * 4096]);
    driver.poll();
    destage(&mut driver);
    check(&mut driver, "after both rounds");
}

#[test]
fn corruption_of_a_source_stays_detectable_and_repairable_in_its_copy() {
    for steps in [ROUNDS[0], ROUNDS[3]] {
        let world = world();
        let mut driver = after(&world, steps);
        world.device.flip("slots", stored_at(&driver, 0), 3);
        assert!(read(&mut driver.store, VERSION).is_none(), "a repair needs the copy's own row");
        assert!(driver.store.freeze_wanted());
        driver.freeze();
        assert!(matches!(finished_read(&mut driver.store), Some(Err(ReadError::Corrupt))));
        assert!(!driver.store.freeze_wanted());

        let intact = expected(committed(&driver)).remove(&VERSION).expect("listed");
        let image = Payload::new(whole(VERSION), intact.clone().into());
        driver.store.destaging.repair_blocks(
            &driver.store.contents,
            &mut driver.store.reads,
            (ONE, whole(VERSION)),
            image,
            None,
            2,
        );
        assert_contents(&mut driver.store, &[(VERSION, intact)].into(), "after the repair");
    }
}

#[test]
fn a_repair_of_a_source_puts_no_newer_data_into_its_copy() {
    let world = world();
    let mut driver = after(&world, &[COPY, Step::Sector(1)]);
    world.device.flip("slots", stored_at(&driver, 0), 3);
    let first = Extent::of_blocks(0..1);
    let newer = expected(committed(&driver))[&0][..BLOCK_BYTES as usize].to_vec();
    let changed = driver.store.contents.last_change(ONE, 0);
    driver.store.destaging.repair_blocks(
        &driver.store.contents,
        &mut driver.store.reads,
        (ONE, first),
        Payload::new(first, newer.into()),
        changed,
        2,
    );
    destage(&mut driver);
    assert!(matches!(read(&mut driver.store, VERSION), Some(Err(ReadError::Corrupt))));
}

#[test]
fn a_late_read_caches_nothing_of_a_chunk_that_a_copy_has_replaced() {
    let mut driver = after(&world(), &[Step::Copy(1, VERSION), Step::Destage]);
    driver.append(ONE, Change::Copy { from: 0, to: VERSION });
    driver.poll();
    let first = Extent::of_blocks(VERSION * 256..VERSION * 256 + 1);
    assert!(driver.store.reader().read(ONE, first, false, 1).is_none());
    driver.step(&Op::Commit { replica: 1, lag: 0 });
    driver.poll();
    let cached = driver.store.reader().read(ONE, first, false, 1).map(Ok);
    let found = cached.or_else(|| finished_read(&mut driver.store)).expect("finished");
    assert!(found.expect("readable").data == expected(committed(&driver))[&VERSION][..4096]);
}

#[test]
fn the_offline_check_reports_overwritten_corruption_that_a_copy_will_keep() {
    let world = world();
    // The last entry records that the overwrite is committed.
    let driver = after(&world, &[COPY, OVERWRITE, Step::Write(300, 1)]);
    world.device.flip("slots", stored_at(&driver, 0), 3);
    assert_eq!(look(&world).copies[0].bad_blocks, 1);
}

#[test]
fn a_renamed_chunk_keeps_its_blocks_in_mixed_slots() {
    let scattered = [Step::Write(9, 1), Step::Write(40, 1), Step::Destage, COPY, OVERWRITE];
    // The source's dedicated slot then has blocks of both chunks.
    let dedicated =
        [Step::Write(0, 128), Step::Destage, COPY, Step::Discard(0), Step::Write(128, 128)];
    for steps in [scattered, dedicated] {
        let world = world();
        let mut driver = after(&world, &steps);
        settle(&mut driver);
        assert_consistent(&world);
        // These writes reuse any slot or block that was freed.
        run(&mut driver, &[Step::Write(0, 8), Step::Destage, Step::Write(256, 256), Step::Destage]);
        check(&mut driver, "after further writes");
    }
}

#[test]
fn a_copy_counts_as_a_new_chunk_before_it_is_destaged() {
    let mut driver = after(&world(), &[]);
    let free = driver.store.accounts.free_chunks(&driver.store.contents);
    run(&mut driver, &[COPY]);
    assert_eq!(
        (
            driver.store.accounts.free_chunks(&driver.store.contents),
            driver.store.contents.chunk_count(ONE)
        ),
        (free - 1, 3)
    );
    destage(&mut driver);
    assert_eq!(
        (
            driver.store.accounts.free_chunks(&driver.store.contents),
            driver.store.contents.chunk_count(ONE)
        ),
        (free - 1, 3)
    );
}

#[test]
fn only_copies_that_move_data_count_towards_a_round() {
    let world = World { overlay_bytes: 4 << 20, ..world() };
    let mut driver = after(&world, &[COPY, Step::Copy(1, VERSION + 1)]);
    assert!(driver.store.freeze_wanted());
    discard(&mut driver, 0);
    assert!(!driver.store.freeze_wanted());
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => (0..2_u32, VERSION..VERSION + 2).prop_map(|(from, to)| Step::Copy(from, to)),
        3 => (0..2_u64).prop_map(|chunk| Step::Write(chunk * 256, 256)),
        4 => (0..4_u64).prop_map(|half| Step::Write(half * 128, 128)),
        3 => (0..512_u64, 1..20_u64).prop_map(|(block, blocks)| Step::Write(block, blocks)),
        1 => (0..24_u64).prop_map(Step::Sector),
        3 => prop::sample::select(&CHUNKS).prop_map(Step::Discard),
        3 => Just(Step::Destage),
        1 => Just(Step::Freeze),
        2 => Just(Step::Tidy),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The small devices run out of slots during rounds.
    #[test]
    fn copies_match_a_model_and_leak_no_slot_through_crashes(
        runs in prop::collection::vec(
            (prop::collection::vec(step(), 1..14), prop::sample::select(&KEEPS), 1..14_u64),
            1..4,
        ),
        slots in prop::sample::select(&[5, 256, 256_u64]),
    ) {
        let mut world = World { capacity_bytes: slots * CHUNK_BYTES, ..world() };
        let mut driver = after(&world, &[]);
        for (steps, keep, point) in runs {
            run(&mut driver, &steps);
            check(&mut driver, "before the crash");
            (world, driver) = restart(&world, driver, keep, point);
            assert_consistent(&world);
            check(&mut driver, "after the crash");
        }
        settle(&mut driver);
        check(&mut driver, "at the end");
        driver.store.delete(ONE);
        settle(&mut driver);
        prop_assert_eq!(allocated(&driver), 0);
    }
}
