//! Runs the commands of a volume's handles on the session's thread.
//!
//! Other volumes may share that thread. Nothing here may block, and every task must end with its session.

use std::ops::Range;

use futures::{
    FutureExt as _, StreamExt as _,
    future::{LocalBoxFuture, Shared, join_all},
    stream::FuturesUnordered,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::spawn_local,
};
use tokio_util::sync::CancellationToken;

use super::request::{Command, IoResult, QueuedIo, Task};
use crate::{
    device::{Io, LocalBlockDevice as _},
    error::{BlockError, Kind},
    session::{LocalVolume, OpenError, SessionView},
};

/// Asks the session to detach an expiring attachment at once.
pub(super) struct Release {
    /// Cancelled when the attachment must be released.
    pub(super) now: CancellationToken,
    /// Changes on [`Cluster::release_expiring`](crate::Cluster::release_expiring), which waits for it to be dropped.
    pub(super) requests: watch::Receiver<()>,
}

impl Release {
    async fn forward_requests(mut self) {
        if self.requests.changed().await.is_ok() {
            self.now.cancel();
        }
        std::future::pending::<()>().await;
    }
}

/// The session's ends of the channels to its handles.
pub(super) struct Driver {
    pub(super) opened: oneshot::Sender<Result<SessionView, OpenError>>,
    pub(super) commands: mpsc::UnboundedReceiver<Command>,
    /// Tasks that bypass the queue, and also start while the volume is closing.
    pub(super) queries: mpsc::Receiver<Task>,
    pub(super) release: Option<Release>,
    /// Ends the session at once, without flushing or detaching.
    pub(super) aborted: CancellationToken,
    /// The driver cancels this token when it ends.
    pub(super) ended: CancellationToken,
}

impl Driver {
    /// Serves the volume that `open` returns, until it is closed.
    pub(super) async fn run(self, open: impl Future<Output = Result<LocalVolume, OpenError>>) {
        let Self { opened, commands, mut queries, release, aborted, ended } = self;
        let _ending = ended.clone().drop_guard();
        let released = release.as_ref().map(|release| release.now.clone()).unwrap_or_default();
        if let Some(release) = release {
            spawn_until(&ended, release.forward_requests());
        }
        let volume = Box::pin(open).await;
        if opened.send(volume.as_ref().map(SessionView::of).map_err(OpenError::clone)).is_err() {
            tracing::debug!("open was abandoned by its caller");
        }
        let Ok(volume) = volume else { return };
        let (queried, queries_ended) = (volume.clone(), ended.clone());
        spawn_until(&ended, async move {
            while let Some(query) = queries.recv().await {
                spawn_until(&queries_ended, query(queried.clone()));
            }
        });
        tokio::select! {
            biased;
            () = aborted.cancelled() => volume.abort().await,
            () = released.cancelled() => {
                if let Err(error) = volume.abandon().await {
                    tracing::debug!(%error, "cannot release the attachment, which will expire");
                }
            }
            () = serve(&volume, commands, &ended) => {}
        }
    }
}

fn spawn_until(ended: &CancellationToken, task: impl Future<Output = ()> + 'static) {
    spawn_local(ended.clone().run_until_cancelled_owned(task));
}

type Finished = Shared<LocalBoxFuture<'static, ()>>;

/// The writes that are still in flight although their callers have gone. Such a caller cannot wait for its write, which
/// could therefore overwrite a later one.
#[derive(Default)]
struct AbandonedWrites(Vec<(Range<u64>, Finished)>);

impl AbandonedWrites {
    fn add(
        &mut self,
        volume: &LocalVolume,
        range: Range<u64>,
        result: oneshot::Receiver<IoResult>,
    ) {
        let volume = volume.clone();
        let finish = async move {
            if matches!(result.await, Ok(Err(error)) if error.kind == Kind::Lost) {
                volume.loss_untold();
            }
        };
        let finished = finish.boxed_local().shared();
        // A write that has just finished must record its loss before the next command starts.
        if finished.clone().now_or_never().is_none() {
            // The task ends when the operation finishes or is dropped.
            spawn_local(finished.clone());
            self.0.push((range, finished));
        }
    }

    /// Returns the writes for which `io` must wait. A read waits too, because its data may be written back.
    fn before(&mut self, io: &Io) -> Vec<Finished> {
        self.0.retain(|(_, finished)| finished.peek().is_none());
        let (offset, len) = io.range().unwrap_or_default();
        let own = offset..offset.saturating_add(len);
        let overlapping = self.0.iter().filter(|(of, _)| of.start < own.end && own.start < of.end);
        overlapping.map(|(_, finished)| finished.clone()).collect()
    }
}

async fn serve(
    volume: &LocalVolume,
    mut commands: mpsc::UnboundedReceiver<Command>,
    ended: &CancellationToken,
) {
    let mut running = FuturesUnordered::new();
    let mut abandoned = AbandonedWrites::default();
    let mut closing = None;
    loop {
        tokio::select! {
            command = commands.recv() => match command {
                Some(Command::Io(asked)) => {
                    running.push(run(volume, abandoned.before(&asked.io), asked));
                }
                Some(Command::Abandoned { range, result }) => abandoned.add(volume, range, result),
                Some(Command::Task(task)) if closing.is_none() => {
                    spawn_until(ended, task(volume.clone()));
                }
                // The operations that are already in the channel still run.
                Some(Command::Close { reply }) if closing.is_none() => {
                    closing = Some(reply);
                    commands.close();
                }
                Some(Command::Task(_) | Command::Close { .. }) => {}
                None => break,
            },
            Some(()) = running.next() => {}
        }
    }
    volume.lift_limits();
    while running.next().await.is_some() {}
    join_all(abandoned.0.into_iter().map(|(_, finished)| finished)).await;
    let result = volume.close().await;
    if closing.is_none_or(|reply| reply.send(result).is_err()) {
        tracing::debug!("volume closed in the background");
    }
}

async fn run(volume: &LocalVolume, earlier: Vec<Finished>, asked: QueuedIo) {
    let QueuedIo { io, since, slot, reply } = asked;
    for finished in earlier {
        finished.await;
    }
    // Fail an operation that spent its timeout in the queue, instead of starting a second timeout.
    let result = if since.waited(volume.stats()) < volume.io_timeout() {
        match volume.submit(io).await {
            Err(error) => Err(Box::pin(volume.explain(error)).await),
            done => done,
        }
    } else {
        let (offset, len) = io.range().unwrap_or_default();
        Err(BlockError::refused(Kind::TimedOut, offset, len))
    };
    drop(slot);
    if let Err(Err(error)) = reply.send(result)
        && error.kind == Kind::Lost
    {
        volume.loss_untold();
    }
}
