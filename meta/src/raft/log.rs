//! The Raft log on RocksDB. Appends are written immediately, and a dedicated thread syncs them in batches.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
    thread::JoinHandle,
};

use openraft::{
    OptionalSend, RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use rocksdb::{Direction, IteratorMode, WriteBatch};
use tokio::sync::mpsc;

use super::{
    Entry, LogId, TypeConfig, Vote,
    origin::Logged,
    store::{Store, StoreError},
    timing::Timing,
};

pub(super) const KEY_VOTE: &[u8] = b"vote";
pub(super) const KEY_PURGED: &[u8] = b"purged";
const KEY_COMMITTED: &[u8] = b"committed";
/// Maximum stored size of one replication batch. A single entry may exceed it.
const SENT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of appends waiting for a sync.
const FLUSH_QUEUE: usize = 1024;

/// The log, and the thread that makes it durable.
pub(crate) struct LogStore {
    reader: LogReader,
    logged: Logged,
    timing: Arc<Timing>,
    flusher: mpsc::Sender<IOFlushed<TypeConfig>>,
    // Must be dropped after `flusher`, because closing that channel stops the thread.
    _thread: Joined,
}

/// Joins the sync thread on drop, which waits only for pending syncs. The thread holds the database open, and
/// running RocksDB's static destructors while it is alive would abort the process.
struct Joined(Option<JoinHandle<()>>);

impl Drop for Joined {
    fn drop(&mut self) {
        if self.0.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread that syncs the log panicked");
        }
    }
}

/// Reads the log.
#[derive(Clone)]
pub(crate) struct LogReader {
    store: Store,
}

impl LogStore {
    /// Opens the log and starts its sync thread, which is joined on drop.
    pub(crate) fn new(store: Store, timing: Arc<Timing>) -> Result<Self, StoreError> {
        let (flusher, queue) = mpsc::channel(FLUSH_QUEUE);
        let reader = LogReader { store: store.clone() };
        let path = store.dir().to_owned();
        let thread = std::thread::Builder::new()
            .name("meta-log".to_owned())
            .spawn(move || flush(&store, queue))
            .map_err(|source| StoreError::Io { path, source })?;
        let logged = Logged::read(&reader)?;
        logged.reached(reader.last()?.map_or(0, |last| last.index));
        Ok(Self { reader, logged, timing, flusher, _thread: Joined(Some(thread)) })
    }

    /// A handle to the cluster id recorded in the log.
    pub(crate) fn logged(&self) -> Logged {
        self.logged.clone()
    }
}

/// Syncs once per batch of queued appends, until the log is dropped.
fn flush(store: &Store, mut queue: mpsc::Receiver<IOFlushed<TypeConfig>>) {
    let mut waiting = Vec::new();
    while queue.blocking_recv_many(&mut waiting, FLUSH_QUEUE) > 0 {
        match store.sync().map_err(Arc::new) {
            Ok(()) => waiting.drain(..).for_each(|done| done.io_completed(Ok(()))),
            Err(error) => waiting
                .drain(..)
                .for_each(|done| done.io_completed(Err(io::Error::other(Arc::clone(&error))))),
        }
    }
}

fn malformed(key: &[u8]) -> StoreError {
    StoreError::Malformed { key: key.to_vec() }
}

fn decode(key: &[u8], value: &[u8]) -> Result<Entry, StoreError> {
    serde_json::from_slice(value).map_err(|_| malformed(key))
}

impl LogReader {
    /// Reads entries `first..=last`, up to `most_bytes`. The first entry is returned regardless of its size.
    pub(super) fn range(
        &self,
        first: u64,
        last: u64,
        most_bytes: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        let from = first.to_be_bytes();
        let mode = IteratorMode::From(&from, Direction::Forward);
        let mut entries = Vec::new();
        let mut bytes = 0;
        for row in self.store.db().iterator_cf(self.store.log(), mode) {
            let (key, value) = row?;
            let index: [u8; 8] = key.as_ref().try_into().map_err(|_| malformed(&key))?;
            bytes += value.len();
            if u64::from_be_bytes(index) > last || !entries.is_empty() && bytes > most_bytes {
                break;
            }
            entries.push(decode(&key, &value)?);
        }
        Ok(entries)
    }

    fn last(&self) -> Result<Option<LogId>, StoreError> {
        let Some(row) = self.store.db().iterator_cf(self.store.log(), IteratorMode::End).next()
        else {
            return Ok(None);
        };
        let (key, value) = row?;
        Ok(Some(decode(&key, &value)?.log_id()))
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let first = match range.start_bound() {
            Bound::Included(&first) => first,
            Bound::Excluded(&before) => before + 1,
            Bound::Unbounded => 0,
        };
        let last = match range.end_bound() {
            Bound::Included(&last) => last,
            Bound::Excluded(&0) => return Ok(Vec::new()),
            Bound::Excluded(&end) => end - 1,
            Bound::Unbounded => u64::MAX,
        };
        Ok(self.store.disk().run_bulk(|| self.range(first, last, usize::MAX))?)
    }

    /// Reads one replication batch. The size is limited because heartbeats wait for the follower's sync.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        Ok(self.store.disk().run(|| self.range(start, end.saturating_sub(1), SENT_BYTES_MAX))?)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.store.meta(KEY_VOTE)?)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.reader.store.meta(KEY_PURGED)?;
        let last_log_id = self.reader.last()?.or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        self.reader.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        self.reader.store.put_meta(&mut batch, KEY_VOTE, vote);
        let save = || self.reader.store.write_synced(batch);
        Ok(self.timing.time_vote(vote.leader_id.term, save)?)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        self.reader.store.put_meta(&mut batch, KEY_COMMITTED, &committed);
        Ok(self.reader.store.write(batch)?)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.reader.store.meta::<Option<LogId>>(KEY_COMMITTED)?.flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut batch = WriteBatch::default();
        for entry in entries {
            self.logged.note(&entry);
            let bytes = serde_json::to_vec(&entry).map_err(io::Error::other)?;
            batch.put_cf(self.reader.store.log(), entry.log_id().index.to_be_bytes(), bytes);
        }
        self.reader.store.write(batch)?;
        self.flusher.send(callback).await.map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let first = last_log_id.map_or(0, |last| last.index + 1);
        self.logged.truncated(first);
        let mut batch = WriteBatch::default();
        let log = self.reader.store.log();
        batch.delete_range_cf(log, first.to_be_bytes(), u64::MAX.to_be_bytes());
        Ok(self.reader.store.write(batch)?)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        let log = self.reader.store.log();
        batch.delete_range_cf(log, 0_u64.to_be_bytes(), (log_id.index + 1).to_be_bytes());
        self.reader.store.put_meta(&mut batch, KEY_PURGED, &log_id);
        Ok(self.reader.store.write(batch)?)
    }
}
