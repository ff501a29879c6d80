//! Shares what one client learns about the meta nodes with the process's other clients, and saves it for later runs.

use std::{
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak},
    time::{Duration, Instant},
};

use super::{known::Known, store::Store};

/// Pause after a failure to save, as on a full disk.
const SAVE_RETRY: Duration = Duration::from_secs(10);
/// How long an exiting process waits for a stalled disk.
const EXIT_WAIT: Duration = Duration::from_secs(2);

static MEMORIES: Mutex<Vec<Weak<Memory>>> = Mutex::new(Vec::new());
/// The number of threads that are saving.
static SAVERS: Mutex<usize> = Mutex::new(0);
static SAVER_ENDED: Condvar = Condvar::new();

/// The learned meta nodes, shared by all clients of this process that have the same configured addresses.
pub(super) struct Memory {
    configured: Vec<String>,
    store: Store,
    state: Mutex<MembershipMemory>,
}

#[derive(Default)]
pub(super) struct MembershipMemory {
    pub(super) known: Known,
    /// Counts the changes of `known`.
    pub(super) version: u64,
    /// The node through which the leader last answered.
    pub(super) answered_by: Option<String>,
    saved_version: u64,
    is_saving: bool,
    failed_at: Option<Instant>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits briefly until the learned meta nodes are saved. A short command calls this before it exits.
pub fn finish_saving() {
    drop(SAVER_ENDED.wait_timeout_while(lock(&SAVERS), EXIT_WAIT, |savers| *savers > 0));
}

impl Memory {
    /// Returns the shared `Memory` for these configured addresses. Only the call that creates it reads the disk.
    pub(super) fn of(configured: &[String]) -> Arc<Self> {
        let mut memories = lock(&MEMORIES);
        memories.retain(|memory| memory.strong_count() > 0);
        let same = memories.iter().filter_map(Weak::upgrade).find(|m| m.configured == configured);
        same.unwrap_or_else(|| {
            let store = Store::of_process();
            let state = Mutex::new(MembershipMemory {
                known: store.load(configured),
                ..MembershipMemory::default()
            });
            let memory = Arc::new(Self { configured: configured.to_vec(), store, state });
            memories.push(Arc::downgrade(&memory));
            memory
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, MembershipMemory> {
        lock(&self.state)
    }

    /// Records that a node of `cluster` answered at `address`. The leader's answer also has the `members`.
    pub(super) fn answered(
        self: &Arc<Self>,
        address: &str,
        cluster: &str,
        members: Option<Vec<String>>,
    ) {
        let mut state = self.state();
        let Some(members) = members.filter(|_| !cluster.is_empty()) else {
            let is_configured = self.configured.iter().any(|configured| configured == address);
            if is_configured && state.known.configured_node_answered(cluster) {
                state.version += 1;
            }
            return;
        };
        if state.known.leader_answered(cluster, members) {
            state.version += 1;
        }
        state.answered_by = Some(address.to_owned());
        let is_due = state.failed_at.is_none_or(|at| at.elapsed() >= SAVE_RETRY);
        if state.saved_version != state.version && is_due && !state.is_saving {
            state.is_saving = self.start_saver();
        }
    }

    /// Saves on another thread, because a stalled disk must not delay heartbeats. Returns whether it has started.
    fn start_saver(self: &Arc<Self>) -> bool {
        let memory = Arc::clone(self);
        let save = move || {
            memory.save();
            *lock(&SAVERS) -= 1;
            SAVER_ENDED.notify_all();
        };
        let mut savers = lock(&SAVERS);
        let has_started = crate::thread::spawn("meta-nodes", save).is_ok();
        *savers += usize::from(has_started);
        has_started
    }

    fn save(&self) {
        let mut state = self.state();
        while state.saved_version != state.version {
            let version = state.version;
            let known = state.known.clone();
            drop(state);
            let saved = self.store.save(&self.configured, &known);
            state = self.state();
            if let Err(error) = saved {
                if state.failed_at.replace(Instant::now()).is_none() {
                    tracing::warn!(%error, "cannot save the addresses of the meta nodes; will retry");
                }
                break;
            }
            state.saved_version = version;
            state.failed_at = None;
        }
        state.is_saving = false;
    }
}
