//! The session lifecycle: attaching, refreshing the fencing token and detaching.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rand::RngCore;
use tidewater_proto::{
    ids::{SessionId, Token, VolumeId},
    meta_client::{MetaCode, MetaError},
    record::Durability,
    rpc,
};
use tokio::{
    sync::{Notify, Semaphore},
    task::{AbortHandle, spawn_local},
    time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at},
};

use super::{
    attempts::{Attempts, TRY_TICKS},
    dial::Dial,
    environment::{ATTACH, Control, Environment},
    handover::Lock,
    heartbeat::{self, Heartbeat, Target},
    links::Links,
    map::Map,
    reports::Reports,
    reserve::Reserve,
    waits::Waits,
    watchdog::Watchdog,
    window::Window,
};
use crate::{
    device::DeviceInfo,
    error::BlockError,
    offload::Offload,
    open::{Mode, Open},
    retry::Event,
    stats::VolumeStats,
    throttle::Throttle,
};

/// Interval between checks for timed-out attempts.
const TICK: Duration = Duration::from_millis(50);
/// Interval between detach requests while cancelling an attach.
const CANCEL_INTERVAL: Duration = Duration::from_millis(200);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attach requests while a holder may turn out to be silent.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Time between checks for idle connections.
const IDLE_CHECK: Duration = Duration::from_mins(1);
/// Ticks without an attempt after which the ticker pauses, so that a process with many idle volumes uses no CPU.
const PAUSE_TICKS: u64 = 40;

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

/// What the volume's record said when it was attached.
pub(crate) struct Attached {
    pub(crate) sizes: Arc<[u64]>,
    pub(crate) tenure: u64,
}

/// State of one attachment.
pub(crate) struct Session<D: Dial> {
    pub(crate) id: SessionId,
    pub(crate) volume: VolumeId,
    read_only: bool,
    /// The attached snapshot, or `None` for the live volume.
    pub(super) snapshot: Option<rpc::Snapshot>,
    /// The snapshot from which a clone inherits.
    pub(super) parent: Option<rpc::Snapshot>,
    /// Whether the attachment also lets the session read the clone's ancestors.
    pub(super) covers_ancestors: bool,
    pub(super) is_expiring: bool,
    /// Taken on detach.
    heartbeat: Cell<Option<Heartbeat>>,
    /// The cluster to which heartbeats go.
    pub(super) target: Option<Target>,
    pub(super) attached: Attached,
    /// With [`Open::failing_after_loss`], whether writes have been lost.
    pub(super) loss: Option<Arc<AtomicBool>>,
    pub(crate) segment_bytes: u64,
    pub(crate) durability: Durability,
    pub(crate) io_timeout: Duration,
    pub(crate) token: Cell<Token>,
    /// Set once the attachment has ended. All further operations fail immediately.
    pub(crate) fenced: Arc<AtomicBool>,
    pub(super) lock: Lock,
    pub(super) reserve: Reserve,
    control: Rc<dyn Control>,
    /// Source of backoff jitter.
    pub(crate) random: RefCell<Box<dyn RngCore>>,
    pub(crate) map: Rc<Map>,
    pub(crate) links: Rc<Links<D>>,
    pub(crate) attempts: Rc<Attempts>,
    /// Operation numbers by segment. Servers deduplicate per segment, so a stalled segment blocks no other.
    pub(crate) windows: RefCell<BTreeMap<u32, Window>>,
    pub(crate) window_moved: Notify,
    pub(crate) slots: Arc<Semaphore>,
    pub(super) throttle: Rc<Throttle>,
    pub(crate) stats: Arc<VolumeStats>,
    /// Shared with the sessions of a clone's ancestors.
    pub(super) offload: Arc<Offload>,
    pub(super) waits: Rc<Waits>,
    pub(super) reports: Arc<Reports>,
    /// The timeout ticker, the map watch and the watchdog, all aborted on detach.
    background: [AbortHandle; 3],
}

impl<D: Dial> Session<D> {
    /// Attaches the volume and starts the background tasks. Must run in a `LocalSet`.
    pub(crate) async fn open(
        mut environment: Environment<D>,
        volume: &str,
        options: &Open,
        stats: Arc<VolumeStats>,
    ) -> Result<Rc<Self>, OpenError> {
        let failed = |source| OpenError::Meta { volume: volume.to_owned(), source };
        let lacks = |what| OpenError::Malformed { volume: volume.to_owned(), what };
        let status = environment.control.status().await.map_err(failed)?;
        let target = environment.heartbeats_to.take().map(|to| (status.cluster.clone(), to));
        let request = options.adopt.clone().unwrap_or_else(|| environment.request_name());
        let asked = options.attach_request(volume, request.clone());
        let reply = match attach(&*environment.control, asked, options).await {
            Ok(reply) => reply,
            Err(error) => {
                if error.is_transient() && !options.resumes && !options.stays_attached {
                    // The attachment may exist despite the error. Detach it so that it is not orphaned.
                    let request = rpc::DetachRequest { request, ..rpc::DetachRequest::default() };
                    // A late detach must not end a promotion's attachment, which the leader manages.
                    let target = target.as_ref().filter(|_| options.adopt.is_none());
                    drop(detach(&*environment.control, target, request).await);
                }
                return Err(failed(error));
            }
        };
        let attachment = reply.attachment.ok_or_else(|| lacks("the attachment"))?;
        let record = reply.volume.ok_or_else(|| lacks("the volume"))?;
        if record.segment_bytes == 0 {
            return Err(lacks("the size of a segment"));
        }
        // An older meta node ignores the request for a snapshot and attaches the live volume.
        let wants_snapshot = !options.snapshot.is_empty() || attachment.snapshot != 0;
        let lacks_snapshot = wants_snapshot && reply.snapshot.is_none();
        let refusal = if lacks_snapshot || !record.parent.is_empty() && reply.parent.is_none() {
            Some(lacks("the snapshot"))
        } else {
            unwanted_writer(&attachment, &record, options).map(failed)
        };
        if let Some(refusal) = refusal {
            let request = rpc::DetachRequest { request, ..rpc::DetachRequest::default() };
            drop(environment.control.detach(request).await);
            return Err(refusal);
        }
        let session = SessionId(attachment.session);
        let Environment { dial, control, random, boot_time, offload, reports, .. } = environment;
        let fenced = Arc::<AtomicBool>::default();
        let loss = options.keeps_loss.then(Arc::default);
        let heartbeat = target.clone().map(|target| {
            // Only the primaries fence a user's attachment.
            let ended = options.expiring.then(|| Arc::clone(&fenced));
            let (meter, reports) = (Arc::clone(&stats.meter), Arc::clone(&reports));
            Heartbeat::start(target, session, ended, loss.clone(), meter, reports)
        });
        let throttle =
            Rc::new(Throttle::new(&record, options, Arc::clone(&fenced), Arc::clone(&stats.meter)));
        let volume = VolumeId(record.id);
        let attempts = Rc::new(Attempts::default());
        let whose = (volume, session);
        let map = Map::new(
            whose,
            Rc::clone(&control),
            boot_time,
            record.size_bytes,
            Rc::clone(&attempts),
        );
        map.take(&reply.segments, &reply.servers);
        let hello = hello(&attachment, &record, options);
        let links = Links::new(dial, status.cluster, hello, Rc::clone(&attempts));
        let (links, map) = (Rc::new(links), Rc::new(map));
        let ticks = tick(Rc::clone(&attempts), Rc::clone(&links), Arc::clone(&offload));
        let ticker = spawn_local(ticks).abort_handle();
        let lock = Lock::new(attachment.handover());
        let follower = spawn_local(Rc::clone(&map).follow(
            Rc::clone(&throttle),
            Rc::clone(&lock.changed),
            Arc::clone(&reports),
            options.lazy_watch,
        ))
        .abort_handle();
        let waits = Rc::<Waits>::default();
        let watchdog = Watchdog {
            volume,
            name: record.name.clone(),
            waits: Rc::clone(&waits),
            map: Rc::clone(&map),
            links: Rc::clone(&links),
            reports: Arc::clone(&reports),
        };
        Ok(Rc::new(Self {
            id: session,
            volume,
            read_only: options.mode == Mode::ReadOnly || reply.snapshot.is_some(),
            snapshot: reply.snapshot,
            parent: reply.parent,
            covers_ancestors: reply.covers_ancestors,
            is_expiring: options.expiring,
            heartbeat: Cell::new(heartbeat),
            target,
            attached: Attached { sizes: record.sizes.as_slice().into(), tenure: record.tenure },
            loss,
            segment_bytes: record.segment_bytes,
            durability: record.durability().into(),
            io_timeout: options.io_timeout,
            token: Cell::new(Token(attachment.token)),
            fenced,
            lock,
            reserve: Reserve::default(),
            control,
            random: RefCell::new(random),
            map,
            links,
            attempts,
            windows: RefCell::default(),
            window_moved: Notify::new(),
            slots: Arc::new(Semaphore::new(options.queue_depth)),
            throttle,
            stats,
            offload,
            waits,
            reports,
            background: [ticker, follower, spawn_local(watchdog.run()).abort_handle()],
        }))
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.fenced.load(Ordering::Relaxed)
    }

    /// Returns the device properties with the latest known volume size.
    pub(crate) fn info(&self) -> DeviceInfo {
        let live = || self.map.size_bytes().load(Ordering::Relaxed);
        let size_bytes = self.snapshot.as_ref().map_or_else(live, |snapshot| snapshot.size_bytes);
        DeviceInfo { size_bytes, read_only: self.read_only, fast_zero: self.parent.is_none() }
    }

    /// Whether the metadata cluster confirms that the volume is no longer a clone.
    pub(super) async fn is_standalone(&self) -> bool {
        let request = rpc::AttachmentRequest { session: self.id.0 };
        self.control.attachment(request).await.is_ok_and(|attachment| attachment.standalone)
    }

    /// Handles a server's demand for a newer token. Either this session was detached, or it was issued the
    /// new token when another session was forcibly detached.
    pub(crate) async fn check_token(&self, wanted: Token) -> Event {
        if self.is_fenced() {
            return Event::Detached;
        }
        if self.token.get() >= wanted {
            return Event::TokenRaised;
        }
        let request = rpc::AttachmentRequest { session: self.id.0 };
        match self.control.attachment(request).await.inspect(|found| self.lock.learn(found)) {
            Ok(attachment) if Token(attachment.token) >= wanted => {
                self.token.set(self.token.get().max(Token(attachment.token)));
                Event::TokenRaised
            }
            Err(error) if error.code == MetaCode::NotFound => {
                tracing::warn!(volume = %self.volume, session = self.id.0, "attachment fenced; further I/O will fail");
                self.fenced.store(true, Ordering::Relaxed);
                Event::Detached
            }
            // The server that refused is ahead of the node that answered, or none answered.
            Ok(_) | Err(_) => Event::MapUnavailable,
        }
    }

    /// Closes all connections and releases the attachment.
    pub(crate) async fn detach(&self) -> Result<(), MetaError> {
        if self.stop() { Ok(()) } else { self.release(false).await }
    }

    /// Like [`Self::detach`], but fences the writes that are still in flight, and completes an interrupted detach.
    pub(super) async fn abandon(&self) -> Result<(), MetaError> {
        self.stop();
        self.release(!self.read_only).await
    }

    /// Ends all activity. Returns whether the session had already ended.
    pub(super) fn stop(&self) -> bool {
        self.links.close_all();
        self.background.iter().for_each(AbortHandle::abort);
        self.heartbeat.take();
        self.lock.changed.notify_one();
        self.fenced.swap(true, Ordering::Relaxed)
    }

    pub(super) async fn release(&self, force: bool) -> Result<(), MetaError> {
        let request = rpc::DetachRequest { session: self.id.0, force, request: String::new() };
        match detach(&*self.control, self.target.as_ref(), request).await {
            Err(error) if error.code != MetaCode::NotFound => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// The error for a reader that excludes writers and has found one. From feature level 3, the leader refuses instead.
fn unwanted_writer(
    own: &rpc::Attachment,
    record: &rpc::Volume,
    options: &Open,
) -> Option<MetaError> {
    let writes = |attachment: &&rpc::Attachment| attachment.mode() != rpc::AttachMode::ReadOnly;
    let excludes =
        options.excludes_writers && !options.resumes && !writes(&own) && own.snapshot == 0;
    let rpc::Attachment { program, host, .. } =
        record.attachments.iter().find(writes).filter(|_| excludes)?;
    let message = format!("program {program:?} on host {host:?} is writing to the volume");
    Some(MetaError { code: MetaCode::Conflict, message })
}

/// Requests a detach. Without an answer, it is repeated in the background if there is a `target`.
async fn detach(
    control: &dyn Control,
    target: Option<&Target>,
    request: rpc::DetachRequest,
) -> Result<rpc::Empty, MetaError> {
    let answer = control.detach(request.clone()).await;
    if let Some(target) = target.filter(|_| answer.as_ref().is_err_and(MetaError::is_transient)) {
        heartbeat::detach_later(target, request);
    }
    answer
}

/// Requests an attachment. If `given_up` fires, detaches repeatedly until the attach call returns, because
/// that call could still create the attachment after a detach.
async fn attach(
    control: &dyn Control,
    mut asked: rpc::AttachRequest,
    Open { given_up, stays_attached, .. }: &Open,
) -> Result<rpc::AttachReply, MetaError> {
    let end = rpc::DetachRequest { request: asked.request.clone(), ..Default::default() };
    let timed_out = |why: &str| MetaError { code: MetaCode::TimedOut, message: why.to_owned() };
    let mut attached = Box::pin(async {
        let mut waiting_since = None;
        // A further request could fence the holder.
        while !given_up.is_cancelled() {
            match control.attach(asked.clone()).await {
                Ok(reply) if !reply.predecessors.is_empty() => {
                    super::process::probe(&mut asked, reply.predecessors).await;
                }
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
                answer => return answer,
            }
        }
        Err(timed_out("attach was cancelled"))
    });
    tokio::select! {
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
    if !stays_attached {
        drop(timeout(CANCEL_TIMEOUT, ended).await);
    }
    Err(timed_out("attach was cancelled"))
}

/// Builds the client identity for the data-plane handshake.
fn hello(attachment: &rpc::Attachment, record: &rpc::Volume, options: &Open) -> rpc::HelloClient {
    rpc::HelloClient {
        session: attachment.session,
        volume: record.id,
        program: options.program.clone(),
        instance: options.instance.clone(),
        host: options.host.clone(),
        topology: Some(options.topology.clone()),
        block_maps: true,
    }
}

async fn tick<D: Dial>(attempts: Rc<Attempts>, links: Rc<Links<D>>, offload: Arc<Offload>) {
    let (mut ticks, mut idle_check) = (interval(TICK), Instant::now());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        if attempts.idle_ticks() >= PAUSE_TICKS {
            ticks.reset_at(pause(&attempts, idle_check).await);
        }
        ticks.tick().await;
        for late in attempts.tick(TRY_TICKS) {
            links.suspect(late);
        }
        offload.observe(attempts.take_peak());
        if Instant::now() >= idle_check {
            links.close_idle();
            idle_check = Instant::now() + IDLE_CHECK;
        }
    }
}

/// Waits for the next attempt or for `limit`, and returns the time of the next tick.
async fn pause(attempts: &Attempts, limit: Instant) -> Instant {
    let began = Instant::now();
    if timeout_at(limit, attempts.started()).await.is_err() {
        return limit;
    }
    // The ticks keep their phase, so an attempt times out when it would have without the pause.
    let phase = began.elapsed().as_nanos() % TICK.as_nanos();
    Instant::now() + TICK.saturating_sub(Duration::from_nanos(phase as u64))
}
