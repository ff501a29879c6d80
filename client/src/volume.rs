//! A thread-safe volume handle, backed by a session on one of the library's threads.

mod driver;
mod dropped;
mod request;

use std::{
    fmt,
    sync::{Arc, atomic::Ordering},
};

use tidewater_proto::{rpc::HandoverStage, tls};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch},
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::{
    driver::{Driver, Release},
    request::{Command, IoResult, Orphans, QueuedIo, ResultReceiver, Since, Task},
};
use crate::{
    device::{BlockDevice, DeviceInfo, Io},
    error::{BlockError, Kind},
    event_loop::EventLoop,
    fork::is_forked,
    open::Open,
    session::{ATTACH, CloseError, LocalVolume, OpenError, Primaries, SessionView},
    stats::VolumeStats,
};

/// The most unfinished operations of [`Volume::submit_now`] (INV-BOUND).
const BACKLOG_MAX: usize = 65_536;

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
/// of its blocks. Later writes that overlap it wait until it has finished. The library never uses a borrowed buffer
/// after the future is dropped.
#[derive(Clone)]
pub struct Volume(Arc<Shared>);

/// The state of all clones of a handle.
struct Shared {
    session: SessionView,
    stats: Arc<VolumeStats>,
    /// One permit for each place in the queue.
    slots: Arc<Semaphore>,
    /// Replaces `slots` for [`Volume::submit_now`]. The session applies the queue depth to those operations.
    backlog: Arc<Semaphore>,
    commands: mpsc::UnboundedSender<Command>,
    queries: mpsc::Sender<Task>,
    orphans: Arc<Orphans>,
    /// Releases an expiring attachment when the last handle is dropped.
    _release: Option<DropGuard>,
    _closing: dropped::Guard,
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Closing takes locks that another thread may have held during the fork.
        if is_forked() {
            std::mem::forget(Arc::clone(&self.0));
        }
    }
}

fn refuse_after_fork(offset: u64, len: u64) -> Result<(), BlockError> {
    if is_forked() { Err(BlockError::refused(Kind::Forked, offset, len)) } else { Ok(()) }
}

fn closed<E>(_: E) -> BlockError {
    BlockError::refused(Kind::Closed, 0, 0)
}

impl Volume {
    /// Attaches the volume. Its thread keeps the result of `background` until the session ends.
    pub(crate) async fn open<B: 'static>(
        endpoints: Vec<String>,
        tls: tls::Choice,
        name: String,
        mut options: Open,
        releases: &watch::Sender<()>,
        background: impl FnOnce() -> B + Send + 'static,
    ) -> Result<Self, OpenError> {
        if is_forked() {
            return Err(OpenError::Forked);
        }
        let credentials = tls
            .scope(tls::current)
            .map_err(|error| OpenError::Meta { volume: name.clone(), source: error.into() })?;
        options.io.shares_thread = options.may_share_thread();
        let event_loop = if options.io.shares_thread {
            EventLoop::shared(credentials)
        } else {
            EventLoop::dedicated(&format!("tw-{name:.12}"), credentials)
        };
        let event_loop = event_loop.map_err(|error| {
            tracing::warn!(%error, "cannot start the session's thread");
            OpenError::Thread
        })?;

        // Clones of the options share their token, and must not end each other.
        options.given_up = options.given_up.child_token();
        let now = options.given_up.clone();
        let guard = options.expiring.then(|| now.clone().drop_guard());
        let (commands, received_commands) = mpsc::unbounded_channel();
        let (queries, received_queries) = mpsc::channel(1);
        let (opened, result) = oneshot::channel();
        let driver = Driver {
            opened,
            commands: received_commands,
            queries: received_queries,
            release: options.expiring.then(|| Release { now, requests: releases.subscribe() }),
            aborted: options.aborted.clone(),
            ended: CancellationToken::new(),
        };
        let key = (endpoints.clone(), name.clone());
        let predecessors = options.awaits_own_close().then(|| dropped::closed(&key));
        let closing = dropped::Guard { key, ended: driver.ended.clone() };
        let slots = Arc::new(Semaphore::new(options.io.queue_depth));
        let stats = Arc::new(VolumeStats::default());
        let session_stats = Arc::clone(&stats);
        event_loop.run(async move || {
            let mut kept = None;
            let open = async {
                if let Some(closed) = predecessors {
                    let closed = timeout(options.io.timeout.min(ATTACH.total), closed);
                    // If the close is stuck, the attach reports the conflict.
                    options.given_up.run_until_cancelled(closed).await;
                }
                let volume = LocalVolume::open(&endpoints, &name, &options, session_stats).await?;
                kept = Some(background());
                Ok(volume)
            };
            driver.run(open).await;
        });
        let session = result.await.map_err(|_| OpenError::Thread)??;
        let unreported_loss = Arc::clone(&session.unreported_loss);
        Ok(Self(Arc::new(Shared {
            session,
            stats,
            slots,
            backlog: Arc::new(Semaphore::new(BACKLOG_MAX)),
            orphans: Arc::new(Orphans { commands: commands.downgrade(), unreported_loss }),
            commands,
            queries,
            _release: guard,
            _closing: closing,
        })))
    }

    /// Returns whether `primaries` accepted the session's token, in requests sent after this call began.
    pub(crate) async fn confirm_token(&self, primaries: Primaries) -> Result<bool, BlockError> {
        self.query(async move |volume: LocalVolume| volume.confirm_token(primaries).await).await
    }

    /// Waits until the volume is larger than `known_bytes`, and returns its size. The future is cancel safe.
    ///
    /// # Errors
    ///
    /// Fails with [`Kind::Closed`] or [`Kind::Fenced`] if the attachment ends first.
    pub async fn resized(&self, known_bytes: u64) -> Result<u64, BlockError> {
        self.query(async move |volume: LocalVolume| volume.resized(known_bytes).await).await
    }

    /// Returns the volume's id, which a rename does not change.
    pub fn id(&self) -> u64 {
        self.0.session.id.0
    }

    /// Returns the id of the attachment, as `tidewater attach list` shows it.
    pub fn session(&self) -> u64 {
        self.0.session.attachment.0
    }

    /// Follows this handle's part in a lock handover. The last stage outlasts the attachment.
    #[doc(hidden)]
    pub fn handover_stage(&self) -> watch::Receiver<HandoverStage> {
        self.0.session.stage.clone()
    }

    /// The sizes that the volume has had until it was opened, oldest first. Empty if they are not known.
    #[doc(hidden)]
    pub fn sizes(&self) -> &[u64] {
        &self.0.session.sizes
    }

    pub(crate) fn access(&self) -> crate::keys::Access {
        self.0.session.access.clone()
    }

    /// Asks the meta nodes whether the attachment has ended, which an idle handle would not notice. Returns false if
    /// they do not answer.
    pub async fn is_fenced(&self) -> bool {
        let fenced = Arc::clone(&self.0.session.fenced);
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
        &self.0.stats
    }

    /// Like [`Self::stats`], for a reader that must not keep the volume open.
    pub(crate) fn shared_stats(&self) -> Arc<VolumeStats> {
        Arc::clone(&self.0.stats)
    }

    /// Returns the runtime of the [I/O threads](Open::threads) while the volume uses them, so that a driver can copy its
    /// own data there too. The runtime lasts as long as any clone of this handle.
    #[doc(hidden)]
    pub fn io_threads(&self) -> Option<&Handle> {
        self.0.session.offload.threads().map(|threads| threads.runtime)
    }

    /// Queues an operation immediately and returns a future for its result.
    ///
    /// # Errors
    ///
    /// Returns [`Kind::Busy`] if the queue is full, where [`submit`](BlockDevice::submit) would wait.
    pub fn try_submit(
        &self,
        io: Io,
    ) -> Result<impl Future<Output = IoResult> + Send + use<>, BlockError> {
        let (offset, len) = io.range().unwrap_or_default();
        refuse_after_fork(offset, len)?;
        match Arc::clone(&self.0.slots).try_acquire_owned() {
            Ok(slot) => Ok(self.enqueue(io, Since::now(&self.0.stats), slot)),
            Err(_) => Err(BlockError::refused(Kind::Busy, offset, len)),
        }
    }

    /// Like [`try_submit`](Self::try_submit), but operations beyond the [queue depth](Open::queue_depth) wait in the
    /// library, so they progress even while nobody polls their futures.
    ///
    /// # Errors
    ///
    /// Fails if the operation is invalid, and with [`Kind::Busy`] while 65,536 such operations are unfinished.
    pub fn submit_now(
        &self,
        io: Io,
    ) -> Result<impl Future<Output = IoResult> + Send + use<>, BlockError> {
        let (offset, len) = io.range().unwrap_or_default();
        refuse_after_fork(offset, len)?;
        io.check(self.info())?;
        let slot = Arc::clone(&self.0.backlog).try_acquire_owned();
        let slot = slot.map_err(|_| BlockError::refused(Kind::Busy, offset, len))?;
        Ok(self.enqueue(io, Since::now(&self.0.stats), slot))
    }

    /// Waits for in-flight operations, flushes and detaches the volume. This closes every clone of the
    /// handle. Operations that wait for the volume's limits start at once.
    ///
    /// # Errors
    ///
    /// Returns [`CloseError::Flush`] if writes may not be durable, or [`CloseError::Detach`] if only
    /// detaching failed.
    pub async fn close(self) -> Result<(), CloseError> {
        refuse_after_fork(0, 0).map_err(CloseError::Flush)?;
        let (reply, result) = oneshot::channel();
        self.0
            .commands
            .send(Command::Close { reply })
            .map_err(closed)
            .map_err(CloseError::Flush)?;
        result.await.map_err(closed).map_err(CloseError::Flush)?
    }

    /// Runs `work` on the session's thread. It takes a place in the queue, like an operation. It must not block, and is
    /// cancelled when the session ends.
    pub(crate) async fn in_session<T, F>(
        &self,
        work: impl FnOnce(LocalVolume) -> F + Send + 'static,
    ) -> Result<T, BlockError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BlockError>> + 'static,
    {
        refuse_after_fork(0, 0)?;
        let slot = Arc::clone(&self.0.slots).acquire_owned().await.map_err(closed)?;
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
        self.0.commands.send(task).map_err(closed)?;
        result.await.map_err(closed)?
    }

    /// Like [`Self::in_session`], but bypasses the queue, and dropping the future cancels the work.
    async fn query<T, F>(
        &self,
        work: impl FnOnce(LocalVolume) -> F + Send + 'static,
    ) -> Result<T, BlockError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BlockError>> + 'static,
    {
        refuse_after_fork(0, 0)?;
        let (mut reply, result) = oneshot::channel();
        let task: Task = Box::new(move |volume| {
            Box::pin(async move {
                tokio::select! {
                    result = work(volume) => drop(reply.send(result)),
                    () = reply.closed() => {}
                }
            })
        });
        self.0.queries.send(task).await.map_err(closed)?;
        result.await.map_err(closed)?
    }

    /// Queues the operation now; the future only waits for its result.
    fn enqueue(
        &self,
        io: Io,
        since: Since,
        slot: OwnedSemaphorePermit,
    ) -> impl Future<Output = IoResult> + Send + use<> {
        let (offset, len) = io.range().unwrap_or_default();
        let (reply, answer) = ResultReceiver::new(&io, &self.0.orphans);
        let queued = self.0.commands.send(Command::Io(QueuedIo { io, since, slot, reply })).is_ok();
        async move {
            if !queued {
                return Err(BlockError::refused(Kind::Closed, offset, len));
            }
            let gone = BlockError::in_doubt(Kind::Closed, offset, len);
            answer.receive().await.unwrap_or(Err(gone))
        }
    }
}

impl fmt::Debug for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let info = self.0.session.info();
        f.debug_struct("Volume")
            .field("id", &self.id())
            .field("info", &info)
            .finish_non_exhaustive()
    }
}

impl BlockDevice for Volume {
    fn info(&self) -> DeviceInfo {
        self.0.session.info()
    }

    fn submit(&self, io: Io) -> impl Future<Output = IoResult> + Send + 'static {
        let volume = self.clone();
        async move {
            let (offset, len) = io.range().unwrap_or_default();
            refuse_after_fork(offset, len)?;
            let since = Since::now(&volume.0.stats);
            io.check(BlockDevice::info(&volume))?;
            let slot = Arc::clone(&volume.0.slots).acquire_owned().await;
            let slot = slot.map_err(|_| BlockError::refused(Kind::Closed, offset, len))?;
            volume.enqueue(io, since, slot).await
        }
    }
}
