//! Runs openraft's storage suite with a simulated crash after each log change, and tests interrupted
//! snapshots.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use futures::stream;
use openraft::{
    OptionalSend, RaftLogReader as _, StorageError,
    storage::{
        IOFlushed, LogState, RaftLogStorage, RaftLogStorageExt as _, RaftSnapshotBuilder as _,
        RaftStateMachine as _, StorageHelper,
    },
    testing::{
        blank_ent,
        log::{StoreBuilder, Suite},
    },
};

use super::{
    Entry, LogId, Snapshot, TypeConfig, Vote,
    log::{LogReader, LogStore},
    machine::Machine,
    store::{DURABLE, Store},
    watermark,
};

struct TempStore;

impl StoreBuilder<TypeConfig, LogStore, Machine, tempfile::TempDir> for TempStore {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("tempdir");
        let store = Store::open(dir.path(), 1).expect("new directory");
        let log = LogStore::new(store.clone(), Arc::default()).expect("log");
        let (machine, _) = Machine::open(store).expect("machine");
        Ok((dir, log, machine))
    }
}

/// Formats the log's contents for comparison.
async fn contents(log: &mut LogStore) -> String {
    let state = log.get_log_state().await;
    let committed = log.read_committed().await;
    let mut reader = log.get_log_reader().await;
    let vote = reader.read_vote().await;
    let entries = reader.try_get_log_entries(0..).await;
    let all = (state.expect("read"), committed.expect("read"), vote.expect("read"));
    format!("{all:?} {:?}", entries.expect("read"))
}

/// Length of each file of the write-ahead log.
type Lengths = BTreeMap<OsString, u64>;

/// The log contents, file lengths and watermark at the last sync.
struct Synced {
    contents: String,
    lengths: Lengths,
    mark: Option<u64>,
}

/// A log that simulates a kill and a power loss after each change, by reopening its files in another
/// directory.
struct Crashing {
    log: LogStore,
    dir: PathBuf,
    synced: Synced,
    crashes: Arc<AtomicU32>,
}

fn lengths(dir: &Path) -> Lengths {
    let files = fs::read_dir(dir.join("db")).expect("a database").map(|file| file.expect("read"));
    let logs = files.filter(|file| file.path().extension().is_some_and(|end| end == "log"));
    logs.map(|log| (log.file_name(), log.metadata().expect("exists").len())).collect()
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("writable");
    for file in fs::read_dir(from).expect("exists").map(|file| file.expect("read")) {
        let at = file.path();
        let to = to.join(file.file_name());
        if at.is_dir() {
            copy(&at, &to);
        } else {
            fs::copy(&at, &to).expect("copied");
        }
    }
}

/// The log contents recovered after truncating the write-ahead log files to `lengths`.
async fn found(dir: &Path, lengths: &Lengths) -> String {
    let new = tempfile::tempdir().expect("tempdir");
    let left = new.path().join("left");
    copy(dir, &left);
    for (name, length) in lengths {
        let log = fs::File::options().write(true).open(left.join("db").join(name));
        log.and_then(|log| log.set_len(*length)).expect("cut");
    }
    let store = Store::open(&left, 1).expect("opens again");
    let mut log = LogStore::new(store.clone(), Arc::default()).expect("log");
    Machine::open(store).expect("machine");
    contents(&mut log).await
}

impl Crashing {
    async fn new(mut log: LogStore, dir: PathBuf, crashes: Arc<AtomicU32>) -> Self {
        let synced = Synced::now(&dir, contents(&mut log).await);
        Self { log, dir, synced, crashes }
    }

    async fn crash(&mut self, is_synced: bool) {
        let alive = contents(&mut self.log).await;
        assert_eq!(found(&self.dir, &Lengths::new()).await, alive, "after SIGKILL");
        self.crashes.fetch_add(1, Ordering::Relaxed);
        if is_synced {
            self.synced = Synced::now(&self.dir, alive);
            return;
        }
        let Synced { contents, lengths: synced, mark } = &self.synced;
        // Skip the check if the state machine has since synced, or RocksDB has flushed its memtables.
        let is_last = watermark::read(&self.dir.join(DURABLE)) == *mark;
        if is_last && lengths(&self.dir).keys().eq(synced.keys()) {
            assert_eq!(found(&self.dir, synced).await, *contents, "after a loss of power");
            self.crashes.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Synced {
    fn now(dir: &Path, contents: String) -> Self {
        Self { contents, lengths: lengths(dir), mark: watermark::read(&dir.join(DURABLE)) }
    }
}

impl RaftLogStorage<TypeConfig> for Crashing {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.log.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> LogReader {
        self.log.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.log.save_vote(vote).await?;
        self.crash(true).await;
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log.save_committed(committed).await?;
        self.crash(false).await;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.log.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.log.blocking_append(entries).await.map_err(io::Error::other)?;
        self.crash(true).await;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.log.truncate_after(last_log_id).await?;
        self.crash(false).await;
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.log.purge(log_id).await?;
        self.crash(false).await;
        Ok(())
    }
}

/// Builds [`Crashing`] logs and counts their crashes.
#[derive(Default)]
struct CrashingStore(Arc<AtomicU32>);

impl StoreBuilder<TypeConfig, Crashing, Machine, tempfile::TempDir> for CrashingStore {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, Crashing, Machine), StorageError<TypeConfig>> {
        let (dir, log, machine) = TempStore.build().await?;
        let log = Crashing::new(log, dir.path().to_owned(), Arc::clone(&self.0)).await;
        Ok((dir, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_passes_openraft_suite() {
    let crashes = Arc::default();
    Suite::test_all(CrashingStore(Arc::clone(&crashes))).await.expect("openraft's storage suite");
    let crashes = crashes.load(Ordering::Relaxed);
    println!("{crashes} crashes");
    assert!(crashes > 100, "{crashes} crashes");
}

/// A machine that has applied blank entries up to `last`.
async fn applied(last: u64) -> (tempfile::TempDir, LogStore, Machine) {
    let (dir, log, mut machine) = TempStore.build().await.expect("built");
    let entries = (0..=last).map(|index| Ok((blank_ent::<TypeConfig>(1, 1, index), None)));
    machine.apply(stream::iter(entries)).await.expect("applied");
    (dir, log, machine)
}

async fn snapshot(machine: &mut Machine) -> Snapshot {
    machine.get_snapshot_builder().await.build_snapshot().await.expect("built")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_snapshot_does_not_replace_a_newer_snapshot() {
    let (_leader, _, mut leads) = applied(9).await;
    let (_follower, _, mut follows) = applied(3).await;
    let newer = snapshot(&mut leads).await;
    let mut late = follows.get_snapshot_builder().await;
    follows.install_snapshot(&newer.meta, newer.snapshot).await.expect("installed");
    late.build_snapshot().await.expect("built");
    let current = follows.get_current_snapshot().await.expect("read").expect("there is one");
    assert_eq!(current.meta.last_log_id, newer.meta.last_log_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_cannot_be_persisted_is_not_installed() {
    let (_leader, _, mut leads) = applied(9).await;
    let (dir, log, mut follows) = applied(3).await;
    let older = snapshot(&mut follows).await;
    let newer = snapshot(&mut leads).await;
    // Make writing the snapshot metadata fail, as it would on a full disk.
    let meta = newer.snapshot.path().join("meta.json");
    fs::remove_file(&meta).and_then(|()| fs::create_dir(&meta)).expect("replaced");
    follows.install_snapshot(&newer.meta, newer.snapshot).await.expect_err("not kept");
    drop((log, follows, older));
    let store = Store::open(dir.path(), 1).expect("opens again");
    let mut log = LogStore::new(store.clone(), Arc::default()).expect("log");
    let (mut machine, _) = Machine::open(store).expect("machine");
    StorageHelper::new(&mut log, &mut machine)
        .with_id(1)
        .get_initial_state()
        .await
        .expect("starts");
    let purged = log.get_log_state().await.expect("read").last_purged_log_id;
    let current = machine.get_current_snapshot().await.expect("read").expect("there is one");
    assert!(purged <= current.meta.last_log_id, "{purged:?} is in no snapshot");
}
