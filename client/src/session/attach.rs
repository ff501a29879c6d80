//! The session: attaching, the parts that serve an attachment, and ending it.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tidewater_proto::{
    feature_level::OLDEST,
    meta_client::{MetaCode, MetaError},
    reason::Reason,
    record::Durability,
    rpc,
};
use tokio::{
    sync::Semaphore,
    task::{AbortHandle, spawn_local},
    time::{Instant, sleep, timeout},
};

use super::{
    dial::Dial,
    direct::{Direct, renew_leases},
    environment::{ATTACH, Control, Environment},
    heartbeat::Heartbeat,
    idle,
    lock::{Lock, detach},
    missing::Missing,
    ownership::{Exit, Release},
    roster::Registered,
    router::Router,
    self_copy::Signs,
    watchdog::Watchdog,
};
use crate::{
    device::DeviceInfo,
    error::BlockError,
    keys::{Access, Xts},
    open::{CopyGuard, Mode, Open},
    stats::VolumeStats,
    throttle::Throttle,
};

/// Reads may exceed the queue depth by 1/N.
pub(super) const READ_RESERVE_SHARE: usize = 8;

/// Interval between detach requests while cancelling an attach.
const CANCEL_INTERVAL: Duration = Duration::from_millis(200);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attach requests while a holder may turn out to be silent.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Why a volume could not be opened.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    /// The metadata cluster refused, or did not answer.
    #[error("attach volume {volume}: {source}")]
    Meta {
        /// Name of the volume.
        volume: String,
        /// The underlying error.
        #[source]
        source: MetaError,
    },
    /// The attach response lacks a required field.
    #[error("attach volume {volume}: the response is missing {what}")]
    Malformed {
        /// Name of the volume.
        volume: String,
        /// Description of the missing field.
        what: &'static str,
    },
    /// The thread for the session could not be started.
    #[error("cannot start the session thread")]
    Thread,
    /// The process is the child of a `fork`; see [`is_forked`](crate::is_forked).
    #[error("the library cannot be used in the child of a fork")]
    Forked,
}

/// Why a volume was not closed cleanly.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CloseError {
    /// Acknowledged writes may not be durable (durability `flush` only), or the handle was already closed.
    #[error("volume was not flushed")]
    Flush(#[source] BlockError),
    /// Everything is durable, but the attachment stays. The process repeats the detach for as long as it runs.
    #[error("volume was not detached")]
    Detach(#[source] MetaError),
}

/// The facts that were fixed when the volume was attached.
pub(super) struct Attached {
    pub(super) read_only: bool,
    /// The attached snapshot, or `None` for the live volume.
    pub(super) snapshot: Option<rpc::Snapshot>,
    /// The snapshot from which a clone inherits.
    pub(super) parent: Option<rpc::Snapshot>,
    /// Set if the volume was in a live restore.
    pub(super) missing: Option<Missing>,
    pub(super) is_expiring: bool,
    pub(super) durability: Durability,
    pub(super) sizes: Arc<[u64]>,
    /// The lock generation. For the destination of a handover, it is the one that applies after the move.
    pub(super) tenure: u64,
    pub(super) access: Access,
    pub(super) announcement: Announcement,
}

/// What the destination of a handover knows about the client that it awaits.
#[derive(Clone, Debug, Default)]
pub(crate) struct Announcement {
    /// The time that the announcement had left at the attach.
    pub(crate) remaining: Duration,
    /// The program that holds the volume on the source.
    pub(crate) source_program: String,
}

impl Announcement {
    fn of(own: &rpc::Attachment, volume: &rpc::Volume) -> Self {
        let is_source = |held: &&rpc::Attachment| held.handover() == rpc::HandoverStage::Outgoing;
        let source = volume.attachments.iter().find(is_source);
        Self {
            remaining: Duration::from_millis(
                own.handover_expires_ms.saturating_sub(own.created_ms),
            ),
            source_program: source.map(|source| source.program.clone()).unwrap_or_default(),
        }
    }
}

/// One attachment. The lock decides whether a request may run, and the router delivers it.
pub(super) struct Session<D: Dial> {
    pub(super) attached: Attached,
    pub(super) lock: Rc<Lock>,
    pub(super) router: Rc<Router<D>>,
    /// One permit for each operation in flight.
    pub(super) slots: Semaphore,
    /// Further permits for reads, which must continue while writes that wait for space hold all `slots`.
    pub(super) read_reserve: Semaphore,
    pub(super) throttle: Rc<Throttle>,
    /// `None` for a plain volume, for the ancestors of a clone, and for a session that copies ciphertext.
    pub(super) cipher: Option<Arc<Xts>>,
    /// With [`Open::failing_after_loss`], whether writes have been lost.
    pub(super) loss: Option<Arc<AtomicBool>>,
    /// `None` without a [`CopyGuard`].
    pub(super) copy_signs: Option<RefCell<Signs>>,
    heartbeat: Cell<Option<Heartbeat>>,
    /// The timeout ticker, the map watch, the watchdog and the leases for direct reads.
    background: [AbortHandle; 4],
    /// The task that closes idle connections early.
    idle_closer: Option<AbortHandle>,
}

impl<D: Dial> Session<D> {
    /// Attaches the volume and starts the background tasks. Must run in a `LocalSet`.
    pub(super) async fn open(
        mut environment: Environment<D>,
        volume: &str,
        options: &Open,
        stats: Arc<VolumeStats>,
    ) -> Result<Self, OpenError> {
        let failed = |source| OpenError::Meta { volume: volume.to_owned(), source };
        let lacks = |what| OpenError::Malformed { volume: volume.to_owned(), what };
        let status = environment.control.status().await.map_err(failed)?;
        check_release(&status).map_err(failed)?;
        let target = environment.heartbeats_to.take().map(|to| (status.cluster.clone(), to));
        let control = Rc::clone(&environment.control);
        let intent = &options.intent;
        // The id makes the attach idempotent, and names the attachment even if no reply arrives.
        let request = intent.request().cloned().unwrap_or_else(|| environment.request_name());
        let undo = rpc::DetachRequest { request: request.clone(), ..Default::default() };
        let asked = options.attach_request(volume, request);
        let reply = match attach(&*control, asked, options).await {
            Ok(reply) => reply,
            Err(error) => {
                // Without an answer the attachment may exist, and would block the volume. It must stay if it has
                // replaced an attachment on which a client still relies.
                if error.is_transient() && !intent.resumes() && !intent.protects_clients() {
                    // Do not retry the detach in the background if the caller chose the request id, as for a promotion. A late
                    // retry could end a later attachment with the same id.
                    let target = target.as_ref().filter(|_| intent.request().is_none());
                    drop(detach(&*control, target, undo).await);
                }
                return Err(failed(error));
            }
        };
        let attachment = reply.attachment.ok_or_else(|| lacks("the attachment"))?;
        let record = reply.volume.ok_or_else(|| lacks("the volume"))?;
        if record.segment_bytes == 0 {
            return Err(lacks("the size of a segment"));
        }
        // Without its snapshot or its parent, the session would return the wrong data.
        let wants_snapshot = !options.snapshot.is_empty() || attachment.snapshot != 0;
        let lacks_snapshot = wants_snapshot && reply.snapshot.is_none();
        if lacks_snapshot || !record.parent.is_empty() && reply.parent.is_none() {
            drop(control.detach(undo).await);
            return Err(lacks("the snapshot"));
        }
        // The reply shows whether this session has the lock, or is the destination of a handover.
        let lock = Rc::new(Lock::new(&record, &attachment, control, target));
        let loss = options.io.keeps_loss.then(Arc::default);
        let heartbeat = lock.target.clone().map(|target| {
            // A heartbeat ends only an expiring session. Other sessions detect their end at the next call to the leader.
            let ended = options.expiring.then(|| Arc::clone(&lock.fenced));
            let session = Registered {
                session: lock.session,
                ended,
                loss: loss.clone(),
                meter: Arc::clone(&stats.meter),
                reports: Arc::clone(&environment.reports),
            };
            Heartbeat::start(target, session)
        });
        let fenced = Arc::clone(&lock.fenced);
        let meter = Arc::clone(&stats.meter);
        let throttle = Rc::new(Throttle::new(&record, options, fenced, meter));
        let is_alone = reply.snapshot.is_some() || options.mode == Mode::Exclusive;
        let disks = environment.disks.take().filter(|_| is_alone);
        let direct = disks.map(|disks| Direct::new(disks, reply.snapshot.clone()));
        let router = Rc::new(Router::new(
            environment,
            &lock,
            status.cluster,
            &record,
            options,
            stats,
            direct,
        ));
        router.map.take(&reply.segments, &reply.servers);
        router.unfenced.learn(&record.name, &attachment, &reply.segments);
        let map = Rc::clone(&router.map);
        let is_lazy = options.io.lazy_watch;
        let watch = map.follow(Rc::clone(&throttle), Arc::clone(&router.reports), is_lazy);
        let watchdog = Watchdog { name: record.name.clone(), router: Rc::clone(&router) };
        let background = [
            spawn_local(Rc::clone(&router).tick()).abort_handle(),
            spawn_local(watch).abort_handle(),
            spawn_local(watchdog.run()).abort_handle(),
            spawn_local(renew_leases(Rc::clone(&router))).abort_handle(),
        ];
        let close_idle = || spawn_local(idle::close_connections(Rc::clone(&router))).abort_handle();
        let idle_closer = options.io.shares_thread.then(close_idle);
        let attached = Attached {
            announcement: Announcement::of(&attachment, &record),
            read_only: options.mode == Mode::ReadOnly || reply.snapshot.is_some(),
            snapshot: reply.snapshot,
            parent: reply.parent,
            missing: record.restore.clone().map(Missing::new),
            is_expiring: options.expiring,
            durability: record.durability().into(),
            sizes: record.sizes.into(),
            tenure: record.tenure,
            access: options.access.clone(),
        };
        let slots = Semaphore::new(options.io.queue_depth);
        let heartbeat = Cell::new(heartbeat);
        let cipher = options.access.cipher().map(Arc::new);
        let copy_signs = (options.io.copy_guard != CopyGuard::Off).then(RefCell::default);
        Ok(Self {
            attached,
            lock,
            router,
            slots,
            read_reserve: Semaphore::new(options.io.queue_depth / READ_RESERVE_SHARE),
            throttle,
            cipher,
            loss,
            copy_signs,
            heartbeat,
            background,
            idle_closer,
        })
    }

    /// Returns the device properties with the latest known volume size.
    pub(super) fn info(&self) -> DeviceInfo {
        let Attached { read_only, snapshot, parent, missing, .. } = &self.attached;
        let live = || self.router.map.size_bytes.load(Ordering::Relaxed);
        let size_bytes = snapshot.as_ref().map_or_else(live, |snapshot| snapshot.size_bytes);
        DeviceInfo {
            size_bytes,
            read_only: *read_only,
            fast_zero: parent.is_none() && missing.is_none(),
        }
    }

    /// Whether the metadata cluster confirms that the volume is no longer a clone.
    pub(super) async fn is_standalone(&self) -> bool {
        self.lock.attachment().await.is_ok_and(|attachment| attachment.standalone)
    }

    /// Ends all activity, and returns the call that the caller must pass to [`Lock::release`].
    pub(super) fn stop(&self, exit: Exit) -> Release {
        self.router.links.end();
        self.router.direct.iter().for_each(Direct::close);
        self.background.iter().chain(&self.idle_closer).for_each(AbortHandle::abort);
        self.heartbeat.take();
        self.lock.end(exit)
    }
}

/// Refuses a cluster that is too old for this client. Its meta nodes would ignore parts of a request, such as the key.
fn check_release(status: &rpc::StatusReply) -> Result<(), MetaError> {
    let level = status.feature_level;
    let is_initialised = !status.cluster.is_empty();
    // Meta nodes after release 0.4.0 raise the level by themselves, and make the attach wait until then.
    let raises_itself = status.supported_level > OLDEST;
    if level >= OLDEST || raises_itself || !is_initialised {
        return Ok(());
    }
    let message = format!(
        "the cluster is at feature level {level}, but this client needs level {OLDEST} (release 0.4.0); upgrade the \
         cluster to this release, with all its processes stopped"
    );
    Err(MetaError::new(MetaCode::Unsupported, message))
}

/// Requests an attachment. If `given_up` fires, detaches repeatedly until the attach call returns, because
/// that call could still create the attachment after a detach.
async fn attach(
    control: &dyn Control,
    mut asked: rpc::AttachRequest,
    Open { given_up, intent, .. }: &Open,
) -> Result<rpc::AttachReply, MetaError> {
    let end = rpc::DetachRequest { request: asked.request.clone(), ..Default::default() };
    let timed_out = |why: &str| MetaError::new(MetaCode::TimedOut, why);
    let mut attached = Box::pin(async {
        let mut waiting_since = None;
        // Send no attach request after the caller has cancelled, because the request could fence the volume's holder.
        while !given_up.is_cancelled() {
            match control.attach(asked.clone()).await {
                // A holder with this session's names ran on this machine. Only a probe from here shows if it has exited.
                Ok(reply) if !reply.predecessors.is_empty() => {
                    super::process::probe(&mut asked, reply.predecessors).await;
                }
                // The holder may be dead. Waiting here instead of at the leader leaves no request behind on cancellation.
                Ok(reply) if reply.undecided => {
                    let since = *waiting_since.get_or_insert_with(|| {
                        tracing::info!(
                            volume = asked.volume,
                            "waiting for the holder's heartbeat, or its silence"
                        );
                        Instant::now()
                    });
                    if since.elapsed() >= ATTACH.total {
                        return Err(timed_out("cannot tell whether the holder is still running"));
                    }
                    sleep(WATCH_INTERVAL).await;
                    asked.waited_ms = Some(since.elapsed().as_millis() as u64);
                }
                Err(error) if asked.take_over_exited && error.reason == Reason::Attached => {
                    let message = format!("{}; {}", error.message, super::process::remedy(&asked));
                    return Err(MetaError::new(error.code, message).because(error.reason));
                }
                answer => return answer,
            }
        }
        Err(timed_out("attach was cancelled"))
    });
    tokio::select! {
        biased;
        attached = &mut attached => return attached,
        () = given_up.cancelled() => {}
    }
    let ended = async {
        loop {
            drop(control.detach(end.clone()).await);
            if timeout(CANCEL_INTERVAL, &mut attached).await.is_ok() {
                return;
            }
        }
    };
    if !intent.protects_clients() {
        drop(timeout(CANCEL_TIMEOUT, ended).await);
    }
    Err(timed_out("attach was cancelled"))
}
