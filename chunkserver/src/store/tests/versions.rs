//! The snapshot area: its chunks survive a crash like any other, and verification finds the unreferenced ones.

use tidewater_proto::{
    entry::{Change, Entry, Payload},
    geometry::{CHUNK_BYTES, Extent},
    ids::{BaseId, Epoch, Position, ReplicaId, Sequence, Token},
    peer::Past,
};

use super::{
    crash::KEEPS,
    driver::{World, segment},
    verify::{look, texts},
};
use crate::store::{Completion, Freeze, Record, ShardStore};

const REPLICA: ReplicaId = ReplicaId(1);
const TABLE: u64 = 1_024;
/// Holds version 4,000 of the table, at an offset beyond 32 bits.
const VERSION: u64 = TABLE + 1 + 4_000;

fn write(chunk: u64, block: u64, bytes: Vec<u8>) -> Change<Payload> {
    let extent = Extent::stored(chunk * CHUNK_BYTES + block * 4096, bytes.len() as u64).unwrap();
    Change::Write { extent, data: Payload::new(extent, bytes.into()) }
}

fn version() -> Change<Payload> {
    write(VERSION, 0, vec![9; CHUNK_BYTES as usize])
}

/// The table's header with snapshot 7, and the block in which that snapshot refers to [`VERSION`].
fn table() -> [Change<Payload>; 2] {
    let mut header = vec![0; 4096];
    let mut versions = vec![0; 4096];
    header[..8].copy_from_slice(b"TWSNAP01");
    header[8] = 1;
    header[160] = 7;
    versions[4_000 % 204 * 20 + 12] = 7;
    [write(TABLE, 0, header), write(TABLE, 3 + 4_000 / 204, versions)]
}

/// Appends and commits one entry. Returns false if the store has failed.
fn commit(store: &mut ShardStore, sequence: u64, change: Change<Payload>) -> bool {
    let position = Position { epoch: Epoch(1), sequence: Sequence(sequence) };
    let entry = Entry { position, token: Token(0), op: None, lowest_open: 0, change };
    let segment = segment(REPLICA);
    let commit = position.sequence;
    store.append(Record::Entry {
        replica: REPLICA,
        segment,
        entry: entry.clone(),
        commit,
        slot: None,
        block: 0,
    });
    let mut done = Vec::new();
    store.poll(&mut done);
    let is_durable = done.iter().any(|done| matches!(done, Completion::Durable(_)));
    if is_durable {
        store.apply(REPLICA, &entry);
    }
    is_durable
}

fn destage(store: &mut ShardStore, sequence: u64) {
    let at = Position { epoch: Epoch(1), sequence: Sequence(sequence) };
    store.freeze(vec![Freeze {
        replica: REPLICA,
        at,
        applied: Past::default(),
        committed: at.sequence,
    }]);
    store.poll(&mut Vec::new());
}

fn open(world: &World) -> ShardStore {
    let mut store = world.open().unwrap().0;
    store.create(REPLICA, segment(REPLICA)).unwrap();
    store
}

#[test]
fn committed_versions_survive_a_power_failure_at_every_write() {
    let [header, record] = table();
    let changes = [header, version(), record];
    for (crash, keep) in (1..).zip(KEEPS.into_iter().cycle()) {
        let world = World::new();
        let mut store = open(&world);
        let last = world.clock.ops() + crash;
        world.clock.crash_at(last);
        let entries = (1..).zip(changes.clone());
        let durable =
            entries.map_while(|(at, change)| commit(&mut store, at, change).then_some(())).count();
        destage(&mut store, durable as u64);
        let (mut store, found) = world.after_crash(keep, crash).open().unwrap();
        for entry in &found[0].entries {
            store.apply(REPLICA, entry);
        }
        for change in &changes[..durable] {
            let Change::Write { extent, data } = change else { unreachable!("only writes") };
            let mut done = Vec::new();
            let read = store.reader().read(REPLICA, *extent, false, 1).or_else(|| {
                store.poll(&mut done);
                done.into_iter().find_map(|done| match done {
                    Completion::Read { result, .. } => result.ok(),
                    _ => None,
                })
            });
            assert!(read.as_ref() == Some(data), "crash {crash}, {keep:?}: {extent:?}");
        }
        if world.clock.ops() < last {
            return assert_eq!(found[0].base.sequence, Sequence(3), "the last run is destaged");
        }
    }
}

#[test]
fn verification_finds_leaked_and_missing_versions_in_the_journal_and_in_slots() {
    let [header, record] = table();
    let extent = Extent::stored(VERSION * CHUNK_BYTES, CHUNK_BYTES).unwrap();
    let steps = [
        (header, None),
        (version(), Some("SNAPSHOT_LEAK")),
        (record, None),
        (Change::Zero { extent, discard: true }, Some("SNAPSHOT_CHUNK_MISSING")),
    ];
    let world = World::new();
    let mut store = open(&world);
    for (sequence, (change, expected)) in (1..).zip(steps) {
        assert!(commit(&mut store, sequence, change));
        let journaled = texts(&look(&world));
        destage(&mut store, sequence);
        for found in [journaled, texts(&look(&world))] {
            let codes: Vec<_> = found.iter().filter_map(|text| text.split(' ').next()).collect();
            assert_eq!(codes, Vec::from_iter(expected), "entry {sequence}: {found:?}");
        }
    }
}

#[test]
fn verification_finds_a_slot_behind_a_coded_reference() {
    let extent = Extent::stored(0, CHUNK_BYTES).unwrap();
    let block = Extent::stored(0, 4096).unwrap();
    let write = Change::Write { extent: block, data: Payload::new(block, vec![1; 4096].into()) };
    let steps =
        [(Change::Code { extent, base: BaseId(1) }, None), (write, Some("CODED_CHUNK_STORED"))];
    let world = World::new();
    let mut applied = Past::default();
    let mut store = open(&world);
    for (sequence, (change, expected)) in (1..).zip(steps) {
        applied.coded.apply(&change);
        assert!(commit(&mut store, sequence, change));
        let at = Position { epoch: Epoch(1), sequence: Sequence(sequence) };
        let applied = applied.clone();
        store.freeze(vec![Freeze { replica: REPLICA, at, applied, committed: at.sequence }]);
        store.poll(&mut Vec::new());
        let found = texts(&look(&world));
        let codes: Vec<_> = found.iter().filter_map(|text| text.split(' ').next()).collect();
        assert_eq!(codes, Vec::from_iter(expected), "entry {sequence}: {found:?}");
    }
}
