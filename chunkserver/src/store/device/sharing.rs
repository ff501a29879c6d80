//! Gives all shards access to a device's [`Scheduler`], and wakes a shard when its turn has come.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use tidewater_proto::ids::VolumeId;
use tokio::sync::Notify;

use crate::sharing::{Applicant, Direction, Scheduler, Terms};

/// No volume has this id.
const NO_VOLUME: u64 = 0;

#[derive(Debug)]
pub(crate) struct SharedScheduler {
    state: Mutex<SchedulerAndWakers>,
    /// Mirrors [`Scheduler::sole_volume`], so that uncontended requests take no lock.
    sole_volume: AtomicU64,
}

#[derive(Debug)]
struct SchedulerAndWakers {
    scheduler: Scheduler,
    wakers: BTreeMap<usize, Arc<Notify>>,
}

impl SharedScheduler {
    pub(super) fn new(is_quick: bool) -> Self {
        let state =
            SchedulerAndWakers { scheduler: Scheduler::new(is_quick), wakers: BTreeMap::new() };
        Self { state: Mutex::new(state), sole_volume: AtomicU64::new(NO_VOLUME) }
    }

    fn lock(&self) -> MutexGuard<'_, SchedulerAndWakers> {
        self.state.lock().expect("lock is not poisoned")
    }

    /// `waker` must make the shard poll its store.
    pub(crate) fn register(&self, shard: usize, waker: Arc<Notify>) {
        self.lock().wakers.insert(shard, waker);
    }

    /// Whether no other volume uses the device. A stale answer is harmless: requests of `volume` can wait on this
    /// shard only after this shard has itself seen the contention.
    pub(crate) fn is_alone(&self, volume: VolumeId) -> bool {
        self.sole_volume.load(Relaxed) == volume.0
    }

    pub(crate) fn is_contended(&self) -> bool {
        self.lock().scheduler.is_contended()
    }

    pub(super) fn direct_terms(&self, applicant: Applicant) -> Terms {
        self.lock().scheduler.direct_terms(applicant)
    }

    /// Runs `change`, then wakes a shard that can start a request. The `caller` shard is not woken, and must check the
    /// queue itself.
    pub(crate) fn with<T>(
        &self,
        caller: Option<usize>,
        change: impl FnOnce(&mut Scheduler) -> T,
    ) -> T {
        let mut state = self.lock();
        let SchedulerAndWakers { scheduler, wakers } = &mut *state;
        let result = change(scheduler);
        self.sole_volume.store(scheduler.sole_volume().map_or(NO_VOLUME, |id| id.0), Relaxed);
        for direction in [Direction::Read, Direction::Write] {
            let ready = scheduler.queue(direction).ready_shard().filter(|&s| Some(s) != caller);
            if let Some(waker) = ready.and_then(|shard| wakers.get(&shard)) {
                waker.notify_one();
            }
        }
        result
    }
}
