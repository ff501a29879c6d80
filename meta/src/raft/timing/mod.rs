//! Adapts elections and timeouts to the speed of the group. The leader lease stays fixed, because every node must agree
//! on it.

mod commits;
mod hold;

use std::{sync::Mutex, time::Duration};

use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};
use tidewater_proto::rpc::CpuShortage;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use uuid::Uuid;

use self::{
    commits::CommitTimer,
    hold::{Hold, excused_silence},
};
use super::{Metrics, Raft};
use crate::sync::lock;

/// The durations of this node's votes and commits.
pub(crate) struct Timing {
    started: Instant,
    hold: Mutex<Hold>,
    commits: Mutex<CommitTimer>,
    shortage: Mutex<CpuShortage>,
    /// Notified when a vote or a shortage changes the hold.
    hold_changed: Notify,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            hold: Mutex::default(),
            commits: Mutex::default(),
            shortage: Mutex::default(),
            hold_changed: Notify::new(),
        }
    }
}

impl Timing {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Runs `save`, which stores and syncs a vote in `term`.
    pub(super) fn time_vote<T>(&self, term: u64, save: impl FnOnce() -> T) -> T {
        lock(&self.hold).begin_vote(term);
        self.hold_changed.notify_one();
        let began = Instant::now();
        let saved = save();
        let jitter = Uuid::new_v4().as_bytes()[0];
        lock(&self.hold).end_vote(began.elapsed(), jitter, self.now());
        self.hold_changed.notify_one();
        saved
    }

    /// Records whether this process lacks CPU time.
    pub(crate) fn set_shortage(&self, shortage: CpuShortage) {
        if std::mem::replace(&mut *lock(&self.shortage), shortage) != shortage {
            self.hold_changed.notify_one();
        }
    }

    /// Whether the election in which this node has voted may still succeed.
    pub(super) fn awaits_election(&self) -> bool {
        !lock(&self.hold).remaining(self.now()).is_zero()
    }

    /// The time to add to a timeout that covers a commit. It is zero unless a leader is committing slowly.
    pub(crate) fn commit_allowance(&self) -> Duration {
        lock(&self.commits).allowance(self.now())
    }

    /// Follows the commits, and pauses openraft's election timer during each hold. Returns when the Raft core stops.
    pub(crate) async fn run(&self, raft: &Raft) {
        let lease = Duration::from_millis(raft.config().election_timeout_max);
        let mut metrics = raft.metrics();
        loop {
            self.observe(&metrics.borrow_watched(), lease);
            let silence = silence(&metrics.borrow_watched());
            let excused = excused_silence(*lock(&self.shortage), lease).saturating_sub(silence);
            let hold = lock(&self.hold).remaining(self.now()).max(excused);
            if raft.runtime_config().is_elect_enabled() != hold.is_zero() {
                raft.runtime_config().elect(hold.is_zero());
            }
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() {
                    return;
                },
                () = self.hold_changed.notified() => {}
                () = sleep(hold), if !hold.is_zero() => {}
            }
        }
    }

    fn observe(&self, metrics: &Metrics, lease: Duration) {
        if let Some(committed) = &metrics.local_committed {
            lock(&self.hold).observe_commit(committed.committed_leader_id().term);
        }
        let logged = metrics.last_log_index.unwrap_or_default();
        let applied = metrics.last_applied.map_or(0, |entry| entry.index);
        // After two leases of silence, the followers have started an election.
        let led_for = (2 * lease).saturating_sub(silence(metrics));
        lock(&self.commits).observe(logged, applied, led_for, self.now());
    }
}

/// The time since a leader has heard from a quorum, or since a follower has heard from the leader.
fn silence(metrics: &Metrics) -> Duration {
    let contact = if !metrics.state.is_leader() {
        &metrics.last_leader_contact
    } else if metrics.membership_config.membership().voter_ids().count() > 1 {
        &metrics.last_quorum_acked
    } else {
        return Duration::ZERO;
    };
    contact.as_ref().map_or(Duration::MAX, |at| at.elapsed())
}
