//! An operation between a handle and its session, and its result if the caller has gone.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::LocalBoxFuture;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, oneshot},
    time::Instant,
};

use crate::{
    device::{Io, IoDone},
    error::{BlockError, Kind},
    fork::is_forked,
    session::{CloseError, LocalVolume},
    stats::VolumeStats,
};

pub(super) type IoResult = Result<IoDone, BlockError>;
/// Work that runs on the session's thread.
pub(super) type Task = Box<dyn FnOnce(LocalVolume) -> LocalBoxFuture<'static, ()> + Send>;

/// A message to the session. Permits bound their number: an operation causes at most two, and a task one.
pub(super) enum Command {
    Io(QueuedIo),
    /// The caller of a write to `range` has gone before the write has finished.
    Abandoned {
        range: Range<u64>,
        result: oneshot::Receiver<IoResult>,
    },
    Task(Task),
    Close {
        reply: oneshot::Sender<Result<(), CloseError>>,
    },
}

/// An operation on its way to the session.
pub(super) struct QueuedIo {
    pub(super) io: Io,
    pub(super) since: Since,
    pub(super) slot: OwnedSemaphorePermit,
    pub(super) reply: oneshot::Sender<IoResult>,
}

/// When a caller began to wait for a place in the queue.
#[derive(Clone, Copy)]
pub(super) struct Since {
    at: Instant,
    throttled: Duration,
}

impl Since {
    pub(super) fn now(stats: &VolumeStats) -> Self {
        Self { at: Instant::now(), throttled: stats.throttled() }
    }

    /// The wait so far, without the time in which the volume's limits held up the queue.
    pub(super) fn waited(self, stats: &VolumeStats) -> Duration {
        self.at.elapsed().saturating_sub(stats.throttled().saturating_sub(self.throttled))
    }
}

/// The bytes that `io` changes, or an empty range.
fn changed_range(io: &Io) -> Range<u64> {
    let (offset, len) = io.range().filter(|_| io.changes_data()).unwrap_or_default();
    offset..offset.saturating_add(len)
}

/// Takes over the results for which no caller waits any more.
pub(super) struct Orphans {
    /// Weak, because the volume closes when its last handle is dropped.
    pub(super) commands: mpsc::WeakUnboundedSender<Command>,
    pub(super) unreported_loss: Arc<AtomicBool>,
}

impl Orphans {
    /// Makes later writes to `range` wait for `result`, and the next flush report an unread `Lost` error.
    fn adopt(&self, range: Range<u64>, mut result: oneshot::Receiver<IoResult>) {
        if !range.is_empty()
            && result.is_empty()
            && let Some(commands) = self.commands.upgrade()
        {
            drop(commands.send(Command::Abandoned { range, result }));
            return;
        }
        result.close();
        if matches!(result.try_recv(), Ok(Err(error)) if error.kind == Kind::Lost) {
            self.unreported_loss.store(true, Ordering::Release);
        }
    }
}

/// Receives an operation's result. Dropping it earlier abandons the operation.
pub(super) struct ResultReceiver {
    /// `None` once the result has been read.
    result: Option<oneshot::Receiver<IoResult>>,
    changed: Range<u64>,
    orphans: Arc<Orphans>,
}

impl ResultReceiver {
    pub(super) fn new(io: &Io, orphans: &Arc<Orphans>) -> (oneshot::Sender<IoResult>, Self) {
        let (reply, result) = oneshot::channel();
        let receiver =
            Self { result: Some(result), changed: changed_range(io), orphans: Arc::clone(orphans) };
        (reply, receiver)
    }

    /// Returns `None` if the session has dropped the operation.
    pub(super) async fn receive(mut self) -> Option<IoResult> {
        let result = self.result.as_mut()?.await.ok();
        self.result = None;
        result
    }
}

impl Drop for ResultReceiver {
    fn drop(&mut self) {
        match self.result.take() {
            // A lock in the channel may have been held during the fork.
            Some(result) if is_forked() => std::mem::forget(result),
            Some(result) => self.orphans.adopt(self.changed.clone(), result),
            None => {}
        }
    }
}
