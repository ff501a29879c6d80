//! The Raft state machine. State is held in memory, and each entry's changed rows are written to RocksDB
//! atomically with its log index.

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
};

use futures::{Stream, StreamExt as _};
use openraft::{
    EntryPayload, OptionalSend,
    entry::RaftEntry,
    storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine},
};
use rocksdb::{IteratorMode, WriteBatch, checkpoint::Checkpoint};
use tidewater_proto::ids::Revision;

use super::{
    Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
    disk::DiskMonitor,
    feed::Feed,
    live::{Live, View},
    snapshot::{SnapshotData, SnapshotDir, Snapshots},
    store::{Store, StoreError, StoredRow, read_checkpoint},
};
use crate::{
    state::{
        ClusterState,
        apply::apply,
        outcome::{Applied, Outcome},
    },
    sync::lock,
};

pub(super) const KEY_APPLIED: &[u8] = b"applied";
pub(super) const KEY_MEMBERSHIP: &[u8] = b"membership";
/// An upper bound on row keys, whose first byte is a small table tag.
const STATE_END: &[u8] = &[0xff];

/// The most entries applied in one blocking call.
const APPLY_BATCH: usize = 64;

/// Applies the log.
pub(crate) struct Machine {
    store: Store,
    live: Arc<Live>,
    // Locked because openraft may build one snapshot while the state machine installs another.
    snapshots: Arc<Mutex<Snapshots>>,
}

/// Builds a snapshot from the checkpoint taken when the builder was created.
pub(crate) struct Builder {
    meta: SnapshotMeta,
    checkpoint: Option<io::Result<SnapshotData>>,
    disk: Arc<DiskMonitor>,
    snapshots: Arc<Mutex<Snapshots>>,
}

fn load(store: &Store) -> Result<View, StoreError> {
    let rows = store
        .db()
        .iterator_cf(store.state(), IteratorMode::Start)
        .collect::<Result<Vec<_>, _>>()?;
    let state = ClusterState::load(rows).map_err(|bad| StoreError::Malformed { key: bad.key })?;
    let applied: Option<LogId> = store.meta(KEY_APPLIED)?;
    let membership = store.meta(KEY_MEMBERSHIP)?.unwrap_or_default();
    let feed = Feed::starting_after(Revision(applied.map_or(0, |log_id| log_id.index)));
    Ok(View { state, feed, applied, membership, ..View::default() })
}

impl Machine {
    /// The state machine of `store`, and the view of its state.
    pub(crate) fn open(store: Store) -> Result<(Self, Arc<Live>), StoreError> {
        let live = Arc::new(Live::new(load(&store)?));
        let path = store.dir().to_owned();
        let snapshots =
            Snapshots::open(&store).map_err(|source| StoreError::Io { path, source })?;
        let snapshots = Arc::new(Mutex::new(snapshots));
        Ok((Self { store, live: Arc::clone(&live), snapshots }, live))
    }

    /// The snapshot directory, which also receives snapshots from the leader.
    pub(crate) fn snapshots(&self) -> Arc<Mutex<Snapshots>> {
        Arc::clone(&self.snapshots)
    }

    fn apply_entry(&self, entry: &Entry) -> Result<Outcome, StoreError> {
        let log_id = entry.log_id();
        let mut batch = WriteBatch::default();
        let mut view = self.live.write();
        let outcome = match &entry.payload {
            EntryPayload::Blank => Ok(Applied::Unchanged),
            EntryPayload::Normal(proposal) => {
                apply(&mut view.state, Revision(log_id.index), proposal)
            }
            EntryPayload::Membership(membership) => {
                view.membership = StoredMembership::new(Some(log_id), membership.clone());
                self.store.put_meta(&mut batch, KEY_MEMBERSHIP, &view.membership);
                Ok(Applied::Unchanged)
            }
        };
        let changes = view.advance(log_id);
        drop(view);
        self.store.put_changes(&mut batch, changes);
        self.store.put_meta(&mut batch, KEY_APPLIED, &log_id);
        self.store.write(batch)?;
        Ok(outcome)
    }

    fn checkpoint(&self, path: &Path) -> io::Result<SnapshotData> {
        let checkpoint = Checkpoint::new(self.store.db()).map_err(StoreError::from)?;
        checkpoint.create_checkpoint(path).map_err(StoreError::from)?;
        Ok(SnapshotDir::temporary(path.to_owned()))
    }

    /// Replaces all rows by those of `rows`, in one durable batch.
    fn replace(&self, meta: &SnapshotMeta, rows: &[StoredRow]) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(self.store.state(), &[][..], STATE_END);
        for (key, row) in rows {
            batch.put_cf(self.store.state(), key, row);
        }
        if let Some(log_id) = &meta.last_log_id {
            self.store.put_meta(&mut batch, KEY_APPLIED, log_id);
        }
        self.store.put_meta(&mut batch, KEY_MEMBERSHIP, &meta.last_membership);
        Ok(self.store.write_synced(batch)?)
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let taken = self.checkpoint.take();
        let data = taken.ok_or_else(|| io::Error::other("snapshot builder was already used"))??;
        let snapshot = self.disk.run_bulk(|| lock(&self.snapshots).keep(&self.meta, &data))?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot })
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let view = self.live.read();
        Ok((view.applied, view.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(APPLY_BATCH);
        while let Some(batch) = batches.next().await {
            self.store.disk().run_bulk(|| {
                for next in batch {
                    let (entry, responder) = next?;
                    let outcome = self.apply_entry(&entry)?;
                    self.live.announce(Revision(entry.log_id().index));
                    if let Some(responder) = responder {
                        responder.send(outcome);
                    }
                }
                io::Result::Ok(())
            })?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        // No entry is applied during this call, so the checkpoint matches `meta`.
        let meta = {
            let view = self.live.read();
            SnapshotMeta { last_log_id: view.applied, last_membership: view.membership.clone() }
        };
        let disk = Arc::clone(self.store.disk());
        let checkpoint = disk.run_bulk(|| {
            let path = lock(&self.snapshots).building();
            Some(self.checkpoint(&path))
        });
        Builder { meta, checkpoint, disk, snapshots: Arc::clone(&self.snapshots) }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let disk = self.store.disk();
        let rows = disk.run_bulk(|| read_checkpoint(snapshot.path()))?;
        let state = disk
            .run_bulk(|| ClusterState::load(rows.iter().map(|(key, row)| (key, row))))
            .map_err(|bad| StoreError::Malformed { key: bad.key })?;
        // Store the snapshot before replacing the rows: the log will be purged up to `meta`, and lagging
        // peers then need this snapshot. Any preceding log truncation must be durable first.
        self.store.sync()?;
        disk.run_bulk(|| lock(&self.snapshots).keep(meta, &snapshot))?;
        self.replace(meta, &rows)?;
        let revision = Revision(meta.last_log_id.map_or(0, |log_id| log_id.index));
        let view = View {
            state,
            feed: Feed::starting_after(revision),
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            ..View::default()
        };
        // Waiting for the readers must not block a thread of Raft.
        disk.run_bulk(|| *self.live.write() = view);
        self.live.announce(revision);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        // The lock is held while a snapshot is synced.
        let snapshots = self.store.disk().run_bulk(|| lock(&self.snapshots));
        let current = snapshots.current();
        Ok(current.map(|(meta, data)| Snapshot { meta: meta.clone(), snapshot: Arc::clone(data) }))
    }
}
