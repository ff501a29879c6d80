//! The applied state, shared between the Raft state machine and its readers.

use std::{
    ops::{Deref, DerefMut},
    sync::{
        OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use tidewater_proto::ids::Revision;
use tokio::sync::watch;

use super::{
    LogId, StoredMembership,
    feed::Feed,
    hash_history::HashHistory,
    subscribers::{Subscribers, Topic},
};
use crate::{
    state::{ClusterState, Touched, table::Change},
    threads,
};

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
#[derive(Default)]
pub(crate) struct Live {
    // A lock, because the one writer (the state machine) and the request handlers are different
    // tasks and a state is too large to copy for each read. Never held across an await.
    view: RwLock<View>,
    /// Taken before `view` by the writer and by the threads that make passes. A waiting writer blocks new readers, so
    /// it waits out a long pass here, where it blocks no heartbeat.
    passes: RwLock<()>,
    moved: watch::Sender<Revision>,
    // Copies from the state, for Raft's threads and for callers that hold the lock.
    awaits_raise: AtomicBool,
    feature_level: AtomicU32,
    cluster_id: OnceLock<String>,
}

/// A lock on the view, and on [`Live::passes`].
pub(crate) struct Locked<V, P> {
    view: V,
    _passes: P,
}

pub(crate) type ViewGuard<'a> = Locked<RwLockReadGuard<'a, View>, Option<RwLockReadGuard<'a, ()>>>;

impl<V: Deref<Target = View>, P> Deref for Locked<V, P> {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

impl<V: DerefMut<Target = View>, P> DerefMut for Locked<V, P> {
    fn deref_mut(&mut self) -> &mut View {
        &mut self.view
    }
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
        let revision = view.revision();
        let live = Self { view: RwLock::new(view), ..Self::default() };
        live.announce(revision);
        live
    }

    pub(crate) fn read(&self) -> ViewGuard<'_> {
        let passes = threads::makes_passes()
            .then(|| self.passes.read().unwrap_or_else(PoisonError::into_inner));
        Locked { view: self.view.read().unwrap_or_else(PoisonError::into_inner), _passes: passes }
    }

    pub(crate) fn write(&self) -> Locked<RwLockWriteGuard<'_, View>, RwLockWriteGuard<'_, ()>> {
        let passes = self.passes.write().unwrap_or_else(PoisonError::into_inner);
        Locked { view: self.view.write().unwrap_or_else(PoisonError::into_inner), _passes: passes }
    }

    /// The last announced revision. Does not lock the state.
    pub(crate) fn revision(&self) -> Revision {
        *self.moved.borrow()
    }

    /// See [`ClusterState::feature_level`]. Takes no lock.
    pub(crate) fn feature_level(&self) -> u32 {
        self.feature_level.load(Ordering::Acquire)
    }

    /// `None` until this node has applied the creation of the cluster. Takes no lock.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.get().map(String::as_str)
    }

    /// See [`ClusterState::awaits_raise`]. Takes no lock.
    pub(crate) fn awaits_raise(&self) -> bool {
        self.awaits_raise.load(Ordering::Acquire)
    }

    /// Notifies watchers that the view has advanced to `revision`. The caller must have released the lock.
    pub(crate) fn announce(&self, revision: Revision) {
        let view = self.read();
        self.awaits_raise.store(view.state.awaits_raise(), Ordering::Release);
        self.feature_level.store(view.state.feature_level(), Ordering::Release);
        if let Some(cluster) = view.state.cluster() {
            self.cluster_id.get_or_init(|| cluster.uuid.clone());
        }
        drop(view);
        self.moved.send_replace(revision);
    }

    /// Subscribes to changes of the view.
    pub(crate) fn watch(&self) -> watch::Receiver<Revision> {
        self.moved.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::Duration};

    use super::*;

    #[test]
    fn a_writer_that_waits_for_a_pass_blocks_no_heartbeat() {
        let live = Live::new(View::default());
        thread::scope(|scope| {
            let pass = threads::as_pass(|| live.read());
            let writer = scope.spawn(|| drop(live.write()));
            while live.passes.try_read().is_ok() && live.view.try_read().is_ok() {
                thread::sleep(Duration::from_millis(1));
            }
            assert!(live.view.try_read().is_ok() && !writer.is_finished());
            drop(pass);
        });
    }
}
