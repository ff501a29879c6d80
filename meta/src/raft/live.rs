//! The applied state, shared between the Raft state machine and its readers.

use std::sync::{
    PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
    atomic::{AtomicBool, Ordering},
};

use tidewater_proto::ids::Revision;
use tokio::sync::watch;

use super::{
    LogId, StoredMembership,
    feed::Feed,
    hash_history::HashHistory,
    subscribers::{Subscribers, Topic},
};
use crate::state::{ClusterState, Touched, table::Change};

/// State at one log index.
#[derive(Default)]
pub(crate) struct View {
    pub(crate) state: ClusterState,
    pub(crate) feed: Feed,
    pub(crate) hashes: HashHistory,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(crate) subscribers: Subscribers,
}

/// The current view, with a notification channel for changes.
pub(crate) struct Live {
    // A lock, because the one writer (the state machine) and the request handlers are different
    // tasks and a state is too large to copy for each read. Never held across an await.
    view: RwLock<View>,
    moved: watch::Sender<Revision>,
    /// A copy of [`ClusterState::awaits_raise`], for callers that hold the lock or must not wait for it.
    awaits_raise: AtomicBool,
}

impl View {
    /// Index of the last log entry in the state.
    pub(crate) fn revision(&self) -> Revision {
        Revision(self.applied.map_or(0, |log_id| log_id.index))
    }

    /// Records that `log_id` was applied. Returns the changed rows to persist.
    pub(crate) fn advance(&mut self, log_id: LogId) -> Vec<Change> {
        self.applied = Some(log_id);
        let touched = self.state.drain_touched();
        self.wake_watches(&touched);
        self.feed.push(Revision(log_id.index), touched);
        // The hash covers a change only after it has been drained.
        let changes = self.state.drain_changes();
        self.hashes.push(Revision(log_id.index), self.state.hash());
        changes
    }

    /// Must cover every row whose change a watch reports.
    fn wake_watches(&mut self, touched: &Touched) {
        let Self { state, subscribers, .. } = self;
        // All watches are silent until a restore ends.
        if state.recovery.restore.changed_keys().next().is_some() {
            *subscribers = Subscribers::default();
        }
        if !touched.is_empty() {
            subscribers.wake(Topic::Segments);
        }
        let rows = state.volumes.changed_keys().chain(state.policies.limits.rows.changed_keys());
        for &volume in rows.chain(touched.keys().map(|segment| &segment.volume)) {
            subscribers.wake(Topic::Volume(volume));
        }
    }
}

impl Live {
    pub(crate) fn new(view: View) -> Self {
        let moved = watch::Sender::new(view.revision());
        let awaits_raise = view.state.awaits_raise().into();
        Self { view: RwLock::new(view), moved, awaits_raise }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, View> {
        self.view.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, View> {
        self.view.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`ClusterState::awaits_raise`]. Takes no lock.
    pub(crate) fn awaits_raise(&self) -> bool {
        self.awaits_raise.load(Ordering::Acquire)
    }

    /// Notifies watchers that the view has advanced to `revision`. The caller must have released the lock.
    pub(crate) fn announce(&self, revision: Revision) {
        self.awaits_raise.store(self.read().state.awaits_raise(), Ordering::Release);
        self.moved.send_replace(revision);
    }

    /// Subscribes to changes of the view.
    pub(crate) fn watch(&self) -> watch::Receiver<Revision> {
        self.moved.subscribe()
    }
}
