//! A thread-safe volume handle, backed by a session on a dedicated thread.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    StreamExt as _,
    future::{BoxFuture, LocalBoxFuture},
    stream::FuturesUnordered,
};
use tidewater_proto::{rpc::HandoverStage, tls};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch},
    task::LocalSet,
    time::Instant,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    device::{BlockDevice, DeviceInfo, Io, IoDone, LocalBlockDevice as _},
    error::{BlockError, Kind},
    open::Open,
    session::{CloseError, LocalVolume, OpenError, Primaries, SessionView},
    stats::VolumeStats,
};

type IoResult = Result<IoDone, BlockError>;
type Confirmation = (Primaries, oneshot::Sender<Result<bool, BlockError>>);
type CloseResult = Result<(), CloseError>;

enum Command {
    Io(QueuedIo),
    /// Runs on the session's thread.
    Task(Box<dyn FnOnce(LocalVolume) -> LocalBoxFuture<'static, ()> + Send>),
    Close {
        reply: oneshot::Sender<CloseResult>,
    },
}

/// An operation on its way to the session.
struct QueuedIo {
    io: Io,
    since: Since,
    slot: OwnedSemaphorePermit,
    reply: oneshot::Sender<IoResult>,
}

/// When a caller began to wait for a place in the queue.
#[derive(Clone, Copy)]
struct Since {
    at: Instant,
    throttled: Duration,
}

impl Since {
    fn now(stats: &VolumeStats) -> Self {
        Self { at: Instant::now(), throttled: stats.throttled() }
    }

    /// The wait so far, without the time in which the volume's limits held up the queue.
    fn waited(self, stats: &VolumeStats) -> Duration {
        self.at.elapsed().saturating_sub(stats.throttled().saturating_sub(self.throttled))
    }
}

/// Receives an operation's result. If dropped with an unread `Lost` error, makes the next flush report it.
struct ResultReceiver {
    result: oneshot::Receiver<IoResult>,
    unreported_loss: Arc<AtomicBool>,
}

impl Drop for ResultReceiver {
    fn drop(&mut self) {
        self.result.close();
        if matches!(self.result.try_recv(), Ok(Err(error)) if error.kind == Kind::Lost) {
            self.unreported_loss.store(true, Ordering::Release);
        }
    }
}

/// A handle to an open volume, created by [`VolumeRef::open`](crate::VolumeRef::open).
///
/// Use the methods of [`BlockDeviceExt`](crate::BlockDeviceExt) for I/O. The handle is cheap to clone and
/// works from any thread or runtime; all clones share one attachment.
///
/// Dropping the last clone flushes and detaches the volume in the background. Call [`close`](Self::close) to
/// wait for that and observe errors. An [expiring](Open::expiring) attachment is released without a flush.
///
/// # Cancel safety
///
/// Once queued, an operation continues even if its future is dropped, so a dropped write may still modify any
/// of its blocks.
#[derive(Clone)]
pub struct Volume {
    session: Arc<SessionView>,
    pub(crate) stats: Arc<VolumeStats>,
    slots: Arc<Semaphore>,
    commands: mpsc::Sender<Command>,
    confirmations: mpsc::Sender<Confirmation>,
    /// Releases an expiring attachment when the last handle is dropped.
    _release: Option<Arc<DropGuard>>,
}

/// Asks the session's thread to detach an expiring attachment at once. The thread drops this value after detaching.
struct Release {
    /// Cancelled when the attachment must be released.
    now: CancellationToken,
    /// Changes on [`Cluster::release_expiring`](crate::Cluster::release_expiring), which waits for it to be dropped.
    requests: watch::Receiver<()>,
}

impl Release {
    async fn forward_requests(mut self) {
        if self.requests.changed().await.is_ok() {
            self.now.cancel();
        }
        std::future::pending::<()>().await;
    }
}

impl Volume {
    /// Attaches the volume on a new thread, which then also runs `background` until the session ends.
    pub(crate) async fn open(
        endpoints: Vec<String>,
        tls: tls::Choice,
        name: String,
        mut options: Open,
        releases: &watch::Sender<()>,
        background: BoxFuture<'static, ()>,
    ) -> Result<Self, OpenError> {
        // Clones of the options share their token, and must not end each other.
        options.given_up = options.given_up.child_token();
        let now = options.given_up.clone();
        let guard = options.expiring.then(|| Arc::new(now.clone().drop_guard()));
        let release = options.expiring.then(|| Release { now, requests: releases.subscribe() });
        let depth = options.io.queue_depth;
        let stats = Arc::new(VolumeStats::default());
        // The extra capacity is for `Close`, which holds no permit.
        let (commands, receiver) = mpsc::channel(depth + 1);
        let (confirmations, to_confirm) = mpsc::channel(1);
        let aborted = options.aborted.clone();
        let (opened, result) = oneshot::channel();
        let session_stats = Arc::clone(&stats);
        std::thread::Builder::new()
            .name(format!("tw-{name:.12}"))
            .spawn(move || {
                let open = async move {
                    let volume =
                        LocalVolume::open(&endpoints, &name, &options, session_stats).await?;
                    tokio::task::spawn_local(background);
                    Ok(volume)
                };
                // The session creates all its connections and meta clients on this thread.
                tls.scope(|| {
                    session_thread((receiver, to_confirm), (&aborted, release), opened, open);
                });
            })
            .map_err(|_| OpenError::Thread)?;
        let session = Arc::new(result.await.map_err(|_| OpenError::Thread)??);
        let slots = Arc::new(Semaphore::new(depth));
        Ok(Self { session, stats, slots, commands, confirmations, _release: guard })
    }

    /// Returns whether `primaries` accepted the session's token, in requests sent after this call began.
    pub(crate) async fn confirm_token(&self, primaries: Primaries) -> Result<bool, BlockError> {
        let (reply, result) = oneshot::channel();
        let closed = || BlockError::refused(Kind::Closed, 0, 0);
        self.confirmations.send((primaries, reply)).await.map_err(|_| closed())?;
        result.await.map_err(|_| closed())?
    }

    /// Returns the volume's id, which a rename does not change.
    pub fn id(&self) -> u64 {
        self.session.id.0
    }

    /// Returns the id of the attachment, as `tidewater attach list` shows it.
    pub fn session(&self) -> u64 {
        self.session.attachment.0
    }

    /// Follows this handle's part in a lock handover. The last stage outlasts the attachment.
    #[doc(hidden)]
    pub fn handover_stage(&self) -> watch::Receiver<HandoverStage> {
        self.session.stage.clone()
    }

    /// The sizes that the volume has had until it was opened, oldest first. Empty if they are not known.
    #[doc(hidden)]
    pub fn sizes(&self) -> &[u64] {
        &self.session.sizes
    }

    pub(crate) fn access(&self) -> crate::keys::Access {
        self.session.access.clone()
    }

    /// Asks the meta nodes whether the attachment has ended, which an idle handle would not notice. Returns false if
    /// they do not answer.
    pub async fn is_fenced(&self) -> bool {
        let fenced = Arc::clone(&self.session.fenced);
        let check = |volume: LocalVolume| async move {
            volume.check_attachment().await;
            Ok(fenced.load(Ordering::Relaxed))
        };
        self.in_session(check).await.unwrap_or(false)
    }

    /// Keeps a file system's own writes from failing on a full cluster: they use the servers' reserve, and then wait.
    /// `is_metadata` receives the offset and data of each write that lacks space. Only the first call has an effect.
    #[doc(hidden)]
    pub async fn use_reserve_for(&self, is_metadata: impl Fn(u64, &[u8]) -> bool + Send + 'static) {
        let install = |volume: LocalVolume| async move {
            volume.use_reserve_for(Box::new(is_metadata));
            Ok(())
        };
        self.in_session(install).await.unwrap_or_default();
    }

    /// Makes an idle handle with a [lazy watch](Open::lazy_watch) learn the volume's size soon.
    pub async fn resume_watch(&self) {
        let resume = |volume: LocalVolume| async move {
            volume.resume_watch();
            Ok(())
        };
        self.in_session(resume).await.unwrap_or_default();
    }

    /// Returns the I/O statistics for this attachment.
    pub fn stats(&self) -> &VolumeStats {
        &self.stats
    }

    /// Returns the runtime of the [I/O threads](Open::threads) while the volume uses them, so that a driver can copy its
    /// own data there too. The runtime lasts as long as any clone of this handle.
    #[doc(hidden)]
    pub fn io_threads(&self) -> Option<&Handle> {
        self.session.offload.threads().map(|threads| threads.runtime)
    }

    /// Queues an operation immediately and returns a future for its result.
    ///
    /// # Errors
    ///
    /// Returns [`Kind::Busy`] if the queue is full, where [`submit`](BlockDevice::submit) would wait.
    pub fn try_submit(
        &self,
        io: Io,
    ) -> Result<impl Future<Output = IoResult> + Send + 'static, BlockError> {
        let (offset, len) = io.range().unwrap_or_default();
        match Arc::clone(&self.slots).try_acquire_owned() {
            Ok(slot) => Ok(self.enqueue(io, Since::now(&self.stats), slot)),
            Err(_) => Err(BlockError::refused(Kind::Busy, offset, len)),
        }
    }

    /// Waits for in-flight operations, flushes and detaches the volume. This closes every clone of the
    /// handle. Operations that wait for the volume's limits start at once.
    ///
    /// # Errors
    ///
    /// Returns [`CloseError::Flush`] if writes may not be durable, or [`CloseError::Detach`] if only
    /// detaching failed.
    pub async fn close(self) -> CloseResult {
        let (reply, result) = oneshot::channel();
        let closed = || CloseError::Flush(BlockError::refused(Kind::Closed, 0, 0));
        self.commands.send(Command::Close { reply }).await.map_err(|_| closed())?;
        result.await.map_err(|_| closed())?
    }

    /// Runs `work` on the session's thread. It takes a place in the queue, like an operation.
    pub(crate) async fn in_session<T, F>(
        &self,
        work: impl FnOnce(LocalVolume) -> F + Send + 'static,
    ) -> Result<T, BlockError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BlockError>> + 'static,
    {
        let closed = || BlockError::refused(Kind::Closed, 0, 0);
        let slot = Arc::clone(&self.slots).acquire_owned().await.map_err(|_| closed())?;
        let (reply, result) = oneshot::channel();
        let task = Command::Task(Box::new(move |volume| {
            Box::pin(async move {
                let result = match work(volume.clone()).await {
                    Err(error) => Err(volume.explain(error).await),
                    done => done,
                };
                drop(reply.send(result));
                drop(slot);
            })
        }));
        self.commands.try_send(task).map_err(|_| closed())?;
        result.await.map_err(|_| closed())?
    }

    /// Queues the operation now; the future only waits for its result.
    fn enqueue(
        &self,
        io: Io,
        since: Since,
        slot: OwnedSemaphorePermit,
    ) -> impl Future<Output = IoResult> + Send + 'static {
        let (offset, len) = io.range().unwrap_or_default();
        let (reply, result) = oneshot::channel();
        let mut answer =
            ResultReceiver { result, unreported_loss: Arc::clone(&self.session.unreported_loss) };
        // Holding a permit guarantees channel capacity, so failure means that the session is closed.
        let queued =
            self.commands.try_send(Command::Io(QueuedIo { io, since, slot, reply })).is_ok();
        async move {
            if !queued {
                return Err(BlockError::refused(Kind::Closed, offset, len));
            }
            let gone = BlockError::in_doubt(Kind::Closed, offset, len);
            (&mut answer.result).await.unwrap_or(Err(gone))
        }
    }
}

impl fmt::Debug for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let info = self.session.info();
        f.debug_struct("Volume")
            .field("id", &self.id())
            .field("info", &info)
            .finish_non_exhaustive()
    }
}

impl BlockDevice for Volume {
    fn info(&self) -> DeviceInfo {
        self.session.info()
    }

    fn submit(&self, io: Io) -> impl Future<Output = IoResult> + Send + 'static {
        let volume = self.clone();
        async move {
            let (offset, len) = io.range().unwrap_or_default();
            let since = Since::now(&volume.stats);
            io.check(BlockDevice::info(&volume))?;
            let slot = Arc::clone(&volume.slots).acquire_owned().await;
            let slot = slot.map_err(|_| BlockError::refused(Kind::Closed, offset, len))?;
            volume.enqueue(io, since, slot).await
        }
    }
}

fn session_thread(
    (commands, to_confirm): (mpsc::Receiver<Command>, mpsc::Receiver<Confirmation>),
    (aborted, release): (&CancellationToken, Option<Release>),
    opened: oneshot::Sender<Result<SessionView, OpenError>>,
    open: impl Future<Output = Result<LocalVolume, OpenError>>,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            // The opener sees its channel close, which is `OpenError::Thread`.
            tracing::warn!(%error, "cannot create the session runtime");
            return;
        }
    };
    LocalSet::new().block_on(&runtime, async move {
        let released = release.as_ref().map(|release| release.now.clone()).unwrap_or_default();
        if let Some(release) = release {
            tokio::task::spawn_local(release.forward_requests());
        }
        let volume = open.await;
        if opened.send(volume.as_ref().map(SessionView::of).map_err(OpenError::clone)).is_err() {
            tracing::debug!("open was abandoned by its caller");
        }
        let Ok(volume) = volume else { return };
        tokio::task::spawn_local(confirm_tokens(volume.clone(), to_confirm));
        tokio::select! {
            biased;
            () = aborted.cancelled() => {}
            () = released.cancelled() => {
                if let Err(error) = volume.abandon().await {
                    tracing::debug!(%error, "cannot release the attachment, which will expire");
                }
            }
            () = serve(volume.clone(), commands) => {}
        }
    });
}

/// Runs the requests concurrently, so that an unreachable primary does not delay the renewal of a gate's lease.
async fn confirm_tokens(volume: LocalVolume, mut requests: mpsc::Receiver<Confirmation>) {
    while let Some((primaries, mut reply)) = requests.recv().await {
        let volume = volume.clone();
        tokio::task::spawn_local(async move {
            tokio::select! {
                result = volume.confirm_token(primaries) => drop(reply.send(result)),
                () = reply.closed() => {}
            }
        });
    }
}

async fn serve(volume: LocalVolume, mut commands: mpsc::Receiver<Command>) {
    let mut running = FuturesUnordered::new();
    let closing = loop {
        tokio::select! {
            command = commands.recv() => match command {
                Some(Command::Io(asked)) => running.push(run(&volume, asked)),
                Some(Command::Task(task)) => drop(tokio::task::spawn_local(task(volume.clone()))),
                Some(Command::Close { reply }) => break Some(reply),
                None => break None,
            },
            Some(()) = running.next() => {}
        }
    };
    commands.close();
    volume.lift_limits();
    while let Some(command) = commands.recv().await {
        match command {
            Command::Io(asked) => running.push(run(&volume, asked)),
            Command::Close { reply } => drop(reply),
            Command::Task(task) => drop(task),
        }
    }
    while running.next().await.is_some() {}
    let result = volume.close().await;
    let answer = match closing {
        Some(reply) => reply.send(result).is_ok(),
        None => false,
    };
    if !answer {
        tracing::debug!("volume closed in the background");
    }
}

async fn run(volume: &LocalVolume, asked: QueuedIo) {
    let QueuedIo { io, since, slot, reply } = asked;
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
