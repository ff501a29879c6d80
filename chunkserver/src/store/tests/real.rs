//! The store on a real directory, with threads.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use tidewater_proto::{
    entry::{Change, Entry, Payload},
    geometry::{CHUNK_BYTES, Extent},
    ids::{Epoch, Position, ReplicaId, SegmentId, Sequence, ServerId, Token, VolumeId},
    inherited::BlockSet,
};

use super::driver::{SEGMENT, World, table};
use crate::store::{
    Completion, DeviceConfig, Freeze, Identity, LimitsConfig, OpenError, Record, ShardStore, Store,
    StoreConfig, Ticket, catalog::rows::FORMAT_VERSION, device::Tier,
};

const DEADLINE: Duration = Duration::from_secs(20);
pub(super) const REPLICA: ReplicaId = ReplicaId(1);

pub(super) fn config(dir: &Path, shards: usize) -> StoreConfig {
    let mut config = StoreConfig::new(dir, shards);
    config.journal_bytes = 24 << 20;
    config.devices.push(DeviceConfig {
        name: "d1".to_string(),
        path: dir.join("d1"),
        tier: Tier::Nvme,
        capacity_bytes: 64 << 20,
        limits: LimitsConfig::default(),
    });
    config
}

pub(super) fn segment() -> SegmentId {
    SegmentId { volume: VolumeId(1), index: 0 }
}

pub(super) fn entry(sequence: u64, at: u64, len: u64) -> Entry<Payload> {
    let extent = Extent::new(at, len, SEGMENT).expect("valid");
    let data = Payload::new(extent, Bytes::from(vec![sequence as u8; len as usize]));
    let position = Position { epoch: Epoch(1), sequence: Sequence(sequence) };
    let change = Change::Write { extent, data };
    Entry { position, token: Token(1), op: None, lowest_open: 0, change }
}

/// Waits for the first completion that `pick` takes.
pub(super) async fn wait<T>(store: &mut ShardStore, pick: impl Fn(Completion) -> Option<T>) -> T {
    let ready = store.ready().expect("a descriptor");
    let mut out = Vec::new();
    let found = async {
        loop {
            store.poll(&mut out);
            store.submit();
            if let Some(found) = out.drain(..).find_map(&pick) {
                return found;
            }
            ready.wait().await;
        }
    };
    tokio::time::timeout(DEADLINE, found).await.expect("within the deadline")
}

async fn read(store: &mut ShardStore, at: u64, len: u64) -> Bytes {
    let extent = Extent::new(at, len, SEGMENT).expect("valid");
    let payload = match store.reader().read(REPLICA, extent, false, 3) {
        Some(payload) => payload,
        None => {
            wait(store, |c| match c {
                Completion::Read { tag: 3, result } => Some(result.expect("readable")),
                _ => None,
            })
            .await
        }
    };
    payload.verify(extent).expect("sums match");
    payload.data
}

pub(super) async fn durable(store: &mut ShardStore, ticket: Ticket) {
    store.submit();
    wait(store, |c| matches!(c, Completion::Durable(t) if t >= ticket).then_some(())).await;
}

#[tokio::test]
async fn written_data_reads_back_before_and_after_destaging_and_a_restart() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let shard = segment().shard(2);
    let entries =
        [entry(1, 0, 4096), entry(2, CHUNK_BYTES - 512, 1024), entry(3, CHUNK_BYTES, CHUNK_BYTES)];
    {
        let store = Store::open(config(dir.path(), 2), &World::identity()).expect("opens");
        let (mut store, found) = ShardStore::open(&store, shard).expect("opens");
        assert!(found.is_empty());
        store.create(REPLICA, segment()).expect("created");
        let mut last = Ticket(0);
        for entry in &entries {
            let replica = REPLICA;
            let segment = segment();
            let commit = Sequence(entry.position.sequence.0 - 1);
            last = store.append(Record::Entry {
                replica,
                segment,
                entry: entry.clone(),
                commit,
                slot: None,
                block: 0,
            });
        }
        durable(&mut store, last).await;
        for entry in &entries {
            store.apply(REPLICA, entry);
        }
        assert!(read(&mut store, CHUNK_BYTES - 512, 512).await.iter().all(|&b| b == 2));
        let at = entries[1].position;
        let applied = table(&entries[..2]);
        let committed = at.sequence;
        store.freeze(vec![Freeze { replica: REPLICA, at, applied, committed }]);
        wait(&mut store, |c| matches!(c, Completion::Destaged(_)).then_some(())).await;
        assert!(read(&mut store, CHUNK_BYTES, CHUNK_BYTES).await.iter().all(|&b| b == 3));
    }
    let store = Store::open(config(dir.path(), 2), &World::identity()).expect("opens again");
    let (mut store, found) = ShardStore::open(&store, shard).expect("opens again");
    assert_eq!(found.len(), 1);
    assert_eq!((found[0].base, &found[0].entries[..]), (entries[1].position, &entries[2..]));
    assert!(read(&mut store, 0, 4096).await.iter().all(|&b| b == 1));
    assert!(read(&mut store, 8192, 4096).await.iter().all(|&b| b == 0), "a hole");
    let border = read(&mut store, CHUNK_BYTES - 1024, 2048).await;
    assert_eq!(border[..], [vec![0; 512], vec![2; 512], vec![3; 1024]].concat());
}

#[tokio::test]
async fn uncached_reads_see_patched_and_unpatched_rows_from_any_thread() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let open = || {
        let store = Store::open(config(dir.path(), 1), &World::identity()).expect("opens");
        ShardStore::open(&store, 0).expect("opens").0
    };
    let mut store = open();
    store.create(REPLICA, segment()).expect("created");
    // The last two entries patch the first chunk: they replace a block and fill a hole.
    let entries = [
        entry(1, 0, 8192),
        entry(2, CHUNK_BYTES, 8192),
        entry(3, 4096, 4096),
        entry(4, 8192, 4096),
    ];
    for (done, entry) in entries.iter().enumerate() {
        let replica = REPLICA;
        let segment = segment();
        let commit = Sequence(done as u64);
        let record =
            Record::Entry { replica, segment, entry: entry.clone(), commit, slot: None, block: 0 };
        let ticket = store.append(record);
        durable(&mut store, ticket).await;
        store.apply(REPLICA, entry);
        let at = entry.position;
        let applied = table(&entries[..=done]);
        store.freeze(vec![Freeze { replica, at, applied, committed: at.sequence }]);
        wait(&mut store, |c| matches!(c, Completion::Destaged(_)).then_some(())).await;
    }
    assert_eq!(store.reads.cached_rows(), 0, "writes must not displace the rows that reads need");
    drop(store);
    for is_stalled in [false, true] {
        let mut store = open();
        if is_stalled {
            store.reads.stall_lookups(Duration::from_secs(1));
        }
        for (at, bytes) in [(0, [1, 3, 4, 0]), (CHUNK_BYTES, [2, 2, 0, 0])] {
            let expected = bytes.map(|byte| [byte; 4096]).concat();
            assert!(read(&mut store, at, 16_384).await == expected, "at {at}, {is_stalled}");
        }
        assert_eq!(store.reads.cached_rows(), 2);
    }
}

#[tokio::test]
async fn locations_return_after_a_slow_lookup_without_any_read() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let store = Store::open(config(dir.path(), 1), &World::identity()).expect("opens");
    let (mut store, _) = ShardStore::open(&store, 0).expect("opens");
    let replica = REPLICA;
    let segment = segment();
    store.create(replica, segment).expect("created");
    let entries = [entry(1, 0, CHUNK_BYTES)];
    let entry = entries[0].clone();
    let commit = Sequence(0);
    let last =
        store.append(Record::Entry { replica, segment, entry, commit, slot: None, block: 0 });
    durable(&mut store, last).await;
    store.apply(replica, &entries[0]);
    let at = entries[0].position;
    store.freeze(vec![Freeze { replica, at, applied: table(&entries), committed: at.sequence }]);
    wait(&mut store, |c| matches!(c, Completion::Destaged(_)).then_some(())).await;

    let is_located = |store: &mut ShardStore| {
        store.contents.locate(&mut store.reads, replica, 0, BlockSet::ALL).is_some()
    };
    // Each quick look-up makes up for 1 ms, so this takes more probes than may be unfinished at once.
    store.reads.stall_lookups(Duration::from_millis(60));
    assert!(!is_located(&mut store));
    let recovered = async {
        while !is_located(&mut store) {
            tokio::time::sleep(Duration::from_millis(1)).await;
            store.poll(&mut Vec::new());
        }
    };
    tokio::time::timeout(DEADLINE, recovered).await.expect("within the deadline");
}

#[tokio::test]
async fn a_slow_destage_round_delays_writes_before_the_overlay_is_full() {
    const WRITE: u64 = 64 << 10;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut config = config(dir.path(), 1);
    config.overlay_bytes = 2 << 20;
    config.devices[0].limits.bytes_per_second = Some(256 << 10);
    let store = Store::open(config, &World::identity()).expect("opens");
    let (mut store, _) = ShardStore::open(&store, 0).expect("opens");
    store.create(REPLICA, segment()).expect("created");
    let mut written = 0;
    while store.journal.write_totals().paced.is_zero() {
        // The first 1 MiB is being destaged. Pacing must start before another 1 MiB fills half of the 2 MiB overlay.
        assert!(
            written * WRITE < 2 << 20,
            "the overlay is half full, and the writer has not been slowed down"
        );
        let entry = entry(written + 1, written * WRITE % SEGMENT, WRITE);
        let replica = REPLICA;
        let segment = segment();
        let commit = Sequence(written);
        let record =
            Record::Entry { replica, segment, entry: entry.clone(), commit, slot: None, block: 0 };
        let ticket = store.append(record);
        durable(&mut store, ticket).await;
        store.apply(REPLICA, &entry);
        written += 1;
        if store.freeze_wanted() {
            let at = entry.position;
            let committed = entry.position.sequence;
            store.freeze(vec![Freeze {
                replica,
                at,
                applied: tidewater_proto::peer::Past::default(),
                committed,
            }]);
            // The pacer measures the round's age, which must exceed the shortest delay on any machine.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    let totals = store.journal.write_totals();
    assert_eq!((totals.direct_bytes, totals.journalled_bytes), (0, written * WRITE));
    assert_eq!(
        [store.journal.take_longest_delay(), store.journal.take_longest_delay()],
        [totals.paced, Duration::ZERO]
    );
    assert!(store.backpressure().round_time() >= Duration::from_millis(100));
}

#[tokio::test]
async fn a_journal_probe_is_written_without_waiting_for_another_store_call() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let store = Store::open(config(dir.path(), 1), &World::identity()).expect("opens");
    let (mut store, _) = ShardStore::open(&store, 0).expect("opens");
    let ready = store.ready().expect("a descriptor");
    assert!(store.journal.probe(&store.contents, &mut store.destaging), "nothing is on its way");
    tokio::time::timeout(DEADLINE, ready.wait()).await.expect("nobody had to poll for it");
    let mut out = Vec::new();
    store.poll(&mut out);
    assert!(matches!(out[..], [Completion::Probed]), "{out:?}");
}

#[test]
fn a_journal_of_another_size_is_refused_and_left_as_it_is() {
    const MIB: u64 = 1 << 20;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let open = |journal_bytes| {
        let config = StoreConfig { journal_bytes, ..config(dir.path(), 1) };
        let store = Store::open(config, &World::identity()).expect("opens");
        ShardStore::open(&store, 0).map(|_| ())
    };
    open(40 * MIB).expect("a new one");
    // Fewer files, more files, longer files.
    for other in [24 * MIB, 48 * MIB, 128 * MIB] {
        assert!(matches!(open(other), Err(OpenError::JournalSize { shard: 0 })), "{other} bytes");
        open(40 * MIB).expect("as it was");
    }
}

#[test]
fn a_directory_in_use_or_of_another_server_shape_or_version_is_refused() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let open = |shards, identity: &Identity| Store::open(config(dir.path(), shards), identity);
    let mine = World::identity();
    let held = open(1, &mine).expect("opens");
    assert!(matches!(open(1, &mine), Err(OpenError::InUse { .. })));
    drop(held);
    let other = Identity { cluster: "other".to_string(), ..mine.clone() };
    assert!(matches!(open(1, &other), Err(OpenError::Foreign { .. })));
    let other = Identity { server: ServerId(2), ..mine.clone() };
    assert!(matches!(open(1, &other), Err(OpenError::Foreign { .. })));
    assert!(matches!(open(2, &mine), Err(OpenError::Shards { found: 1, wanted: 2 })));

    let held = open(1, &mine).expect("opens again: nothing was changed");
    let mut marker = held.marker.clone();
    marker.version = FORMAT_VERSION + 1;
    let key = crate::store::catalog::rows::MARKER_KEY.to_vec();
    held.catalog.write(vec![(key, Some(marker.encode()))]).expect("written");
    drop(held);
    assert!(matches!(open(1, &mine), Err(OpenError::Version { found }) if found > FORMAT_VERSION));
}

#[tokio::test]
async fn a_large_read_joins_displaced_blocks_and_ignores_the_stale_ones_between_them() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let store = Store::open(config(dir.path(), 1), &World::identity()).expect("opens");
    let (mut store, _) = ShardStore::open(&store, 0).expect("opens");
    store.create(REPLICA, segment()).expect("created");
    let mut want = vec![0; CHUNK_BYTES as usize];
    let mut sequence = 0;
    // First block and length. The chunk has a hole, then blocks in a mixed slot, then blocks in the overlay.
    let rounds: [&[(u64, u64)]; 3] =
        [&[(0, 100), (101, 155)], &[(0, 1), (9, 2), (200, 1), (255, 1)], &[(8, 1), (50, 1)]];
    for (round, writes) in rounds.into_iter().enumerate() {
        for &(block, blocks) in writes {
            sequence += 1;
            let entry = entry(sequence, block * 4096, blocks * 4096);
            let replica = REPLICA;
            let segment = segment();
            let commit = Sequence(0);
            let record = Record::Entry {
                replica,
                segment,
                entry: entry.clone(),
                commit,
                slot: None,
                block: 0,
            };
            // After the first read, the journal's own thread writes these records.
            let ticket = store.append(record);
            durable(&mut store, ticket).await;
            store.apply(REPLICA, &entry);
            want[block as usize * 4096..][..blocks as usize * 4096].fill(sequence as u8);
        }
        if round < 2 {
            store.freeze(Vec::new());
            wait(&mut store, |c| matches!(c, Completion::Destaged(_)).then_some(())).await;
        }
        for (at, len) in [(0, CHUNK_BYTES), (512, 64 << 10), (396 << 10, 12 << 10)] {
            let found = read(&mut store, at, len).await;
            assert!(found == want[at as usize..][..len as usize], "round {round}, offset {at}");
        }
    }
    assert!(store.destaging.is_scattered());
}
