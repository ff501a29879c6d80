//! Verification reports exactly the faults injected into a data directory.

use std::{collections::BTreeMap, fs, path::Path, sync::Arc, time::SystemTime};

use tidewater_proto::{
    aligned::AlignedBuf,
    entry::{Entry, Payload},
    geometry::CHUNK_BYTES,
    ids::{Epoch, Position, ReplicaId, Sequence, ServerId, SessionId},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    driver::{self, Driver, Op, World, table},
    real::{REPLICA, config, durable, entry, segment, wait},
};
use crate::store::{
    Completion, Freeze, OpenError, Record, ShardStore, Store, Ticket,
    catalog::{
        Catalog as _, Indexed, RocksCatalog,
        rows::{self, ChunkRow, Marker, Owner, Place},
    },
    disk::{Disk, Mode},
    identity::{DataDirectory, IdentityError, Membership},
    journal::format,
    verify::{ChunkName, CopySeen, CopyState, Finding, Offline, Report, StoreView, VerifyError},
};

const SECTORS: u64 = 8;
const BLOCK: u64 = 4096;
const CHUNK: ChunkName = ChunkName { replica: ReplicaId(1), chunk: 0 };

pub(super) fn look(world: &World) -> Report {
    let row = world.catalog.get(rows::MARKER_KEY).expect("readable").expect("opened before");
    let device: Arc<dyn Disk> = Arc::new(world.device.clone());
    let still = StoreView {
        marker: Marker::decode(&row).expect("a marker"),
        catalog: Indexed(world.catalog.clone()),
        journal: Arc::new(world.journal.clone()),
        devices: BTreeMap::from([("d1".to_string(), device)]),
    };
    let mut report = Report::default();
    still.verify(&mut report);
    report
}

pub(super) fn texts(report: &Report) -> Vec<String> {
    report.findings.first().iter().map(|f| format!("{} {f}", f.code())).collect()
}

fn write(replica: u64, block: u64, sectors: u64) -> Op {
    Op::Write { replica, sector: block * SECTORS, sectors, byte: block as u8 + 1 }
}

/// Two replicas, each with two destaged blocks and a third in the journal, committed only for the first
/// replica. Each write is one batch.
fn world() -> World {
    let world = World::new();
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    for replica in [1, 2] {
        for block in [0, 1] {
            driver.step(&write(replica, block, SECTORS));
            driver.step(&Op::Poll);
        }
        driver.step(&Op::Commit { replica, lag: 0 });
    }
    driver.step(&Op::Freeze);
    driver.step(&Op::Poll);
    assert_eq!(driver.destaged, 1);
    for replica in [1, 2] {
        driver.step(&write(replica, 2, SECTORS));
        driver.step(&Op::Poll);
    }
    world
}

fn row(world: &World, chunk: ChunkName) -> ChunkRow {
    let key = rows::chunk_key(chunk.replica, chunk.chunk, Owner::Volume);
    let row = world.rows().get(&key).expect("readable").expect("there is one");
    ChunkRow::decode(&row).expect("a row")
}

fn put(world: &World, chunk: ChunkName, row: &[u8]) {
    let key = rows::chunk_key(chunk.replica, chunk.chunk, Owner::Volume);
    world.catalog.write(vec![(key, Some(row.to_vec()))]).expect("written");
}

fn slot(world: &World) -> u32 {
    row(world, CHUNK).place.expect("in a slot").slot
}

fn flip_byte(world: &World, block: u64) {
    let at = (u64::from(slot(world)) + 1) * CHUNK_BYTES + block * BLOCK + 77;
    world.device.flip("slots", at, 3);
}

/// Where the batches of the first file are: offset and bytes of each.
pub(super) fn batches(world: &World) -> Vec<(u64, u64)> {
    let file = world.journal.open("journal-0-0", Mode::Direct).expect("a file");
    let mut bytes = AlignedBuf::zeroed(file.bytes().expect("a length") as usize);
    file.read_at(0, &mut bytes).expect("readable");
    let mut at = format::BLOCK;
    let tag = format::tag([7; 16], 0);
    let mut found = Vec::new();
    while let Some(header) = format::decode_header(&bytes, at, tag) {
        found.push((at as u64, header.bytes as u64));
        at += header.bytes;
    }
    found
}

#[test]
fn a_clean_directory_has_no_findings_and_lists_its_replicas() {
    let world = world();
    let report = look(&world);
    assert_eq!(texts(&report), [""; 0]);
    assert_eq!((report.findings.count(), report.blocks, report.blocks_pending), (0, 4, 0));
    let at = |sequence| Position { epoch: Epoch(0), sequence: Sequence(sequence) };
    let seen: Vec<_> =
        report.copies.iter().map(|c| (c.replica.0, c.base, c.last, c.state)).collect();
    let whole = CopyState::Whole;
    assert_eq!(seen, [(1, at(2), at(3), whole), (2, at(2), at(3), whole)]);
    let CopySeen { commit, chunks, bad_blocks, session, .. } = report.copies[0];
    assert_eq!((commit, chunks, bad_blocks, session), (Sequence(2), 1, 0, SessionId(9)));
    let used: Vec<_> = report.devices.iter().map(|d| (d.name.as_str(), d.used)).collect();
    assert_eq!(used, [("d1", 2)]);
    assert_eq!((report.journals.len(), report.journals[0].batches), (1, 6));
    assert_eq!(report.journals[0].torn, None);
}

#[test]
fn a_directory_of_an_older_version_is_verified_without_a_write() {
    for version in 5..rows::FORMAT_VERSION {
        let world = world();
        world.downgrade(version);
        let writes = world.clock.ops();
        let report = look(&world);
        assert_eq!((report.findings.count(), report.blocks), (0, 4), "version {version}");
        assert_eq!((world.clock.ops(), world.version()), (writes, version));
    }
}

#[test]
fn a_corrupt_block_in_a_slot_is_reported() {
    let world = world();
    flip_byte(&world, 1);
    let report = look(&world);
    let slot = slot(&world);
    let text = format!(
        "BLOCK_CHECKSUM block 1 of chunk 0 of replica c1, in slot {slot} of device d1, does not match its checksum"
    );
    assert_eq!(texts(&report), [text]);
    assert_eq!((report.blocks, report.copies[0].bad_blocks), (3, 1));
}

/// A round of destaging writes whole blocks in place before their checksums are in the catalog.
#[test]
fn a_corrupt_block_is_reported_unless_the_journal_fully_overwrites_it() {
    for (sectors, findings) in [(SECTORS, 0), (SECTORS - 1, 1)] {
        let world = world();
        let (mut store, _) = world.open().expect("opens");
        // The last entry carries the commit point of its predecessor.
        for entry in [after(4, 0, sectors), after(5, 8 * BLOCK, 1)] {
            let replica = CHUNK.replica;
            let commit = Sequence(entry.position.sequence.0 - 1);
            let segment = driver::segment(replica);
            store.append(Record::Entry { replica, segment, entry, commit, slot: None, block: 0 });
            store.submit();
            store.poll(&mut Vec::new());
        }
        flip_byte(&world, 0);
        let report = look(&world);
        assert_eq!((report.findings.count(), report.blocks_pending), (findings, 1 - findings));
        assert_eq!(report.copies[0].commit, Sequence(4));
    }
}

/// A write that continues the driver's log.
fn after(sequence: u64, at: u64, sectors: u64) -> Entry<Payload> {
    let mut entry = entry(sequence, at, sectors * 512);
    entry.position.epoch = Epoch(0);
    entry
}

#[test]
fn a_malformed_row_is_reported_and_the_other_rows_are_read() {
    let world = world();
    let mut bytes = row(&world, CHUNK).encode();
    bytes.pop();
    put(&world, CHUNK, &bytes);
    let report = look(&world);
    let key = rows::chunk_key(CHUNK.replica, CHUNK.chunk, Owner::Volume);
    assert!(
        matches!(report.findings.first(), [Finding::Row { key: found }] if *found == key),
        "{:?}",
        texts(&report)
    );
    assert_eq!(report.blocks, 2);
}

#[test]
fn a_slot_referenced_by_two_rows_is_reported_with_both_rows() {
    let world = world();
    let second = ChunkName { replica: ReplicaId(2), chunk: 1 };
    put(&world, second, &row(&world, CHUNK).encode());
    let slot = slot(&world);
    let text = |chunk| {
        format!(
            "SLOT_REFERENCES {chunk} counts 1 references to slot {slot} of device d1, and there are 2"
        )
    };
    assert_eq!(texts(&look(&world)), [text(CHUNK), text(second)]);
    // Rows may share a slot if their reference counts agree.
    for chunk in [CHUNK, second] {
        let shared = ChunkRow { references: 2, ..row(&world, chunk) };
        put(&world, chunk, &shared.encode());
    }
    assert_eq!(texts(&look(&world)), [""; 0]);
}

#[test]
fn chunks_with_nonexistent_locations_or_replicas_are_reported() {
    let world = world();
    let stored = row(&world, CHUNK);
    let place = |device, slot| ChunkRow { place: Some(Place { device, slot }), ..stored.clone() };
    let name = |replica, chunk| ChunkName { replica: ReplicaId(replica), chunk };
    put(&world, name(1, 1), &place(1, 9_999).encode());
    put(&world, name(2, 1), &place(9, 0).encode());
    put(&world, name(7, 0), &ChunkRow::hole(Sequence(1)).encode());
    let slots = look(&world).devices[0].slots;
    assert_eq!(
        texts(&look(&world)),
        [
            format!("CHUNK_NO_SLOT chunk 1 of replica c1 is in slot 9999 of device d1, which has {slots}"),
            "CHUNK_NO_DEVICE chunk 1 of replica c2 is on device number 9, which the catalog does not name"
                .to_string(),
            "CHUNK_NO_COPY chunk 0 of replica c7 belongs to a replica that the catalog does not have"
                .to_string(),
        ]
    );
}

#[test]
fn a_corrupt_batch_in_the_middle_of_the_journal_is_reported_with_its_position() {
    // Corrupt the record header, then the payload.
    for byte in [200, BLOCK + 9] {
        let world = world();
        let (at, _) = batches(&world)[4];
        world.journal.flip("journal-0-0", at + byte, 0);
        let report = look(&world);
        let gap = format!("JOURNAL_GAP batch 5 is missing, at byte {at} of journal-0-0");
        let lost = "COPY_INCOMPLETE replica c1 of segment v1.1 may lack entries that were durable";
        assert_eq!(texts(&report), [gap.as_str(), lost]);
        let states: Vec<_> = report.copies.iter().map(|replica| replica.state).collect();
        assert_eq!(states, [CopyState::Incomplete, CopyState::Whole], "the batch had none of c2");
        assert_eq!(report.journals[0].torn, None);
    }
}

#[test]
fn a_torn_end_of_the_journal_is_reported_and_is_no_finding() {
    for byte in [200, BLOCK + 9] {
        let world = world();
        let (at, _) = *batches(&world).last().expect("some");
        world.journal.flip("journal-0-0", at + byte, 0);
        let report = look(&world);
        assert_eq!(texts(&report), [""; 0]);
        assert_eq!(report.journals[0].torn, Some(("journal-0-0".to_string(), at)));
        assert_eq!(report.copies[1].last.sequence, Sequence(2));
    }
}

#[test]
fn a_corrupt_payload_in_a_slot_known_only_to_the_journal_is_reported() {
    let world = World::new();
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(1));
    driver.step(&Op::Fill { replica: 1, chunk: 0, byte: 5 });
    driver.step(&Op::Poll);
    assert_eq!(texts(&look(&world)), [""; 0]);
    world.device.flip("slots", CHUNK_BYTES + 99, 0);
    let report = look(&world);
    let text =
        "JOURNAL_PAYLOAD the payload of entry #1 of replica c1 is not in slot 0 of device number 1";
    assert_eq!(texts(&report), [text]);
    assert_eq!(report.copies[0].state, CopyState::Incomplete);
}

/// Name, length, time and content of all files below.
fn contents(dir: &Path) -> BTreeMap<String, (u64, SystemTime, u64)> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry")) {
        let path = entry.path();
        let meta = entry.metadata().expect("readable");
        if meta.is_dir() {
            all.extend(contents(&path));
        } else {
            let sum = xxh3_64(&fs::read(&path).expect("readable"));
            let changed = meta.modified().expect("a time");
            all.insert(path.display().to_string(), (meta.len(), changed, sum));
        }
    }
    all
}

/// Creates the directory of a server, with an entry in a slot and one in the journal.
async fn fill(dir: &Path) {
    let mut directory = DataDirectory::open(dir, || "store".to_string()).expect("created");
    let member = Membership {
        cluster: World::identity().cluster,
        server: World::identity().server,
        segment_bytes: driver::SEGMENT,
    };
    directory.join(member).expect("written");
    let store = Store::open(config(dir, 2), &World::identity()).expect("opens");
    let (mut store, _) = ShardStore::open(&store, segment().shard(2)).expect("opens");
    store.create(REPLICA, segment()).expect("created");
    let entries = [entry(1, 0, 4096), entry(2, 8192, 4096)];
    let mut last = Ticket(0);
    for entry in entries.clone() {
        let commit = Sequence(entry.position.sequence.0 - 1);
        let replica = REPLICA;
        let segment = segment();
        last =
            store.append(Record::Entry { replica, segment, entry, commit, slot: None, block: 0 });
    }
    durable(&mut store, last).await;
    store.apply(REPLICA, &entries[0]);
    let at = entries[0].position;
    let applied = table(&entries[..1]);
    store.freeze(vec![Freeze { replica: REPLICA, at, applied, committed: at.sequence }]);
    wait(&mut store, |c| matches!(c, Completion::Destaged(_)).then_some(())).await;
}

fn verify(dir: &Path) -> Result<Report, VerifyError> {
    Ok(Offline::open(dir, &BTreeMap::new())?.verify())
}

#[tokio::test]
async fn verification_does_not_modify_a_directory_on_disk() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fill(dir.path()).await;
    let before = contents(dir.path());
    let report = verify(dir.path()).expect("read");
    assert_eq!(texts(&report), [""; 0]);
    assert_eq!((report.blocks, report.copies.len()), (1, 1));
    let copy = &report.copies[0];
    assert_eq!((copy.base.sequence, copy.last.sequence), (Sequence(1), Sequence(2)));
    assert_eq!(before, contents(dir.path()), "left as it was, right as it is now");

    // The newest rows are in RocksDB's write-ahead log.
    let log = fs::read_dir(dir.path().join("catalog")).expect("a directory");
    let log =
        log.map(|e| e.expect("an entry").path()).filter(|p| p.extension() == Some("log".as_ref()));
    let log = log.max_by_key(|path| fs::metadata(path).expect("readable").len()).expect("one");
    let mut bytes = fs::read(&log).expect("readable");
    assert!(bytes.len() > 100, "it has rows");
    bytes[60] ^= 1;
    fs::write(&log, &bytes).expect("damaged");
    assert_eq!(verify(dir.path()).expect("read").findings.first()[0].code(), "CATALOG_UNREADABLE");
    bytes[60] ^= 1;
    fs::write(&log, &bytes).expect("as before");

    fs::remove_file(dir.path().join("journal/journal-1-1")).expect("removed");
    assert_eq!(
        texts(&verify(dir.path()).expect("read")),
        ["JOURNAL_MISSING journal-1-1 is missing"]
    );
}

#[tokio::test]
async fn verification_refuses_locked_incompatible_and_uninitialized_directories() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    assert!(matches!(verify(dir.path()), Err(VerifyError::NotAStore(_))));
    assert!(contents(dir.path()).is_empty());
    fill(dir.path()).await;
    let server = DataDirectory::open(dir.path(), || "another".to_string()).expect("free");
    assert!(matches!(verify(dir.path()), Err(VerifyError::Identity(IdentityError::InUse(_)))));
    drop(server);
    let store = Store::open(config(dir.path(), 2), &World::identity()).expect("opens");
    assert!(matches!(verify(dir.path()), Err(VerifyError::Store(OpenError::InUse { .. }))));

    drop(store);
    mark(dir.path(), |marker| marker.server = ServerId(8));
    assert!(matches!(verify(dir.path()), Err(VerifyError::Store(OpenError::Foreign { .. }))));
    mark(dir.path(), |marker| marker.version = rows::FORMAT_VERSION + 1);
    let other = verify(dir.path());
    assert!(matches!(other, Err(VerifyError::Store(OpenError::Version { .. }))));
}

/// Modifies the catalog's marker row.
fn mark(dir: &Path, change: impl Fn(&mut Marker)) {
    let catalog = RocksCatalog::open(&dir.join("catalog")).expect("opens");
    let row = catalog.get(rows::MARKER_KEY).expect("readable").expect("there");
    let mut marker = Marker::decode(&row).expect("a marker");
    change(&mut marker);
    catalog.write(vec![(rows::MARKER_KEY.to_vec(), Some(marker.encode()))]).expect("written");
}
