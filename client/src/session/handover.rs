//! A session's part in moving the exclusive lock: a destination claims it before its first write, and a source drains
//! its requests and yields (INV-HANDOVER). See docs/internals/handover.md.

use std::{
    cell::Cell,
    rc::{Rc, Weak},
    sync::atomic::Ordering,
    time::Duration,
};

use tidewater_proto::{
    ids::Token,
    meta_client::{CallTimeouts, MetaClient, MetaCode, MetaError},
    rpc::{self, HandoverStage as Stage, attachments_client::AttachmentsClient},
};
use tokio::{
    sync::{Mutex, Notify, watch},
    task::spawn_local,
    time::{sleep, timeout},
};

use super::{LocalVolume, attach::Session, dial::Dial, shared_meta};
use crate::error::Kind;

/// The leader holds a call for up to 2.5 s.
const CALL: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(4), total: Duration::from_secs(6) };
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// What a session knows about its volume's exclusive lock.
pub(super) struct Lock {
    /// Keeps its last value when the attachment ends.
    stage: watch::Sender<Stage>,
    /// Whether `stage` is `Incoming`, which every request checks.
    is_incoming: Cell<bool>,
    /// Set from the start of a claim until its reply, before which the leader may still be taking its snapshot.
    awaits_reply: Cell<bool>,
    /// Lets concurrent writes share one claim.
    claiming: Mutex<()>,
    /// Makes the session ask the leader for the stage.
    pub(super) changed: Rc<Notify>,
    /// Set once a failed write may still take effect, so that the session must be fenced instead of yielding.
    pub(super) needs_fence: Cell<bool>,
}

impl Lock {
    pub(super) fn new(stage: Stage) -> Self {
        Self {
            stage: watch::Sender::new(stage),
            is_incoming: Cell::new(stage == Stage::Incoming),
            awaits_reply: Cell::new(false),
            claiming: Mutex::new(()),
            changed: Rc::default(),
            needs_fence: Cell::new(false),
        }
    }

    fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    pub(super) fn is_incoming(&self) -> bool {
        self.is_incoming.get()
    }

    /// Whether a write must wait for [`Session::claim_lock`].
    pub(super) fn needs_claim(&self) -> bool {
        self.is_incoming() || self.awaits_reply.get()
    }

    /// Whether a destination is waiting for this session's lock.
    pub(super) fn is_outgoing(&self) -> bool {
        matches!(self.stage(), Stage::Outgoing | Stage::Claimed)
    }

    /// Takes the stage from a reply. Replies may overtake each other, so each change is checked with the leader.
    pub(super) fn learn(&self, attachment: &rpc::Attachment) {
        let stage = attachment.handover();
        // A destination may write only once the source is fenced.
        if stage == Stage::Incoming || self.is_incoming() && !attachment.ready {
            return;
        }
        self.is_incoming.set(false);
        if self.stage.send_replace(stage) != stage {
            self.changed.notify_one();
        }
    }
}

impl<D: Dial> Session<D> {
    fn meta(&self) -> Result<Rc<MetaClient>, MetaError> {
        shared_meta::client(self.target.as_ref().map_or(&[], |(_, endpoints)| endpoints))
    }

    /// Takes the lock from the source, unless this session already has it.
    pub(super) async fn claim_lock(&self) -> Result<(), Kind> {
        let request = rpc::AttachmentRequest { session: self.id.0 };
        let call =
            |channel| async move { AttachmentsClient::new(channel).claim_lock(request).await };
        let claimed = async {
            let _turn = self.lock.claiming.lock().await;
            while self.lock.needs_claim() {
                if self.is_fenced() {
                    return Err(Kind::Fenced);
                }
                self.lock.awaits_reply.set(true);
                let reply = async { self.meta()?.call_service(CALL, call).await }.await;
                self.lock.awaits_reply.set(!reply.as_ref().is_ok_and(|own| own.ready));
                self.take_reply(reply).await;
            }
            Ok(())
        };
        timeout(self.io_timeout, claimed).await.unwrap_or(Err(Kind::TimedOut))
    }

    /// Detaches a session that is drained and flushed, so that its successor need not fence it.
    pub(super) async fn yield_lock(&self) -> Result<(), MetaError> {
        if self.stop() {
            return Ok(());
        }
        let request = rpc::AttachmentRequest { session: self.id.0 };
        let call =
            |channel| async move { AttachmentsClient::new(channel).yield_lock(request).await };
        if self.lock.needs_fence.get() || self.meta()?.call_service(CALL, call).await.is_err() {
            self.release(false).await?;
        }
        tracing::info!(volume = %self.volume, session = self.id.0, "handed the volume over");
        Ok(())
    }

    /// Returns the attachment once its stage is no longer `known`, or at once for [`Stage::None`].
    async fn watch_handover(&self, known: Stage) -> Result<rpc::Attachment, MetaError> {
        let request = rpc::WatchHandoverRequest { session: self.id.0, known: known.into() };
        let call =
            |channel| async move { AttachmentsClient::new(channel).watch_handover(request).await };
        self.meta()?.call_service(CALL, call).await
    }

    async fn take_reply(&self, reply: Result<rpc::Attachment, MetaError>) {
        match reply {
            Ok(attachment) => {
                self.token.set(self.token.get().max(Token(attachment.token)));
                self.lock.learn(&attachment);
            }
            Err(error) if error.code == MetaCode::NotFound => {
                self.fenced.store(true, Ordering::Relaxed);
            }
            Err(error) => {
                tracing::debug!(volume = %self.volume, %error, "cannot follow the handover");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Follows a session's handovers. Returns the session when its lock is claimed, or `None` when it has ended.
async fn claimed<D: Dial>(session: Weak<Session<D>>) -> Option<Rc<Session<D>>> {
    let changed = Rc::clone(&session.upgrade()?.lock.changed);
    loop {
        if session.upgrade()?.lock.stage() == Stage::None {
            changed.notified().await;
        }
        let session = session.upgrade().filter(|session| !session.is_fenced())?;
        let stage = session.lock.stage();
        if stage == Stage::Claimed {
            return Some(session);
        }
        let reply = Box::pin(session.watch_handover(stage)).await;
        // A watch reports each handover only once.
        if reply.as_ref().is_err_and(MetaError::is_transient) {
            changed.notify_one();
        }
        session.take_reply(reply).await;
    }
}

impl LocalVolume {
    /// The stage of the volume's handover, for any thread.
    pub(crate) fn handover(&self) -> watch::Receiver<Stage> {
        self.session.lock.stage.subscribe()
    }

    /// Brings that stage up to date. Fails without a leader, or if the attachment has ended.
    pub(crate) async fn confirm_handover(&self) -> Result<(), MetaError> {
        let attachment = Box::pin(self.session.watch_handover(Stage::None)).await?;
        self.session.lock.learn(&attachment);
        Ok(())
    }

    /// Starts the task that yields the lock when a destination claims it.
    pub(super) fn follow_handovers(&self, queue_depth: usize) {
        let (session, unflushed) = (Rc::downgrade(&self.session), Rc::clone(&self.unflushed));
        spawn_local(async move {
            let Some(session) = claimed(session).await else { return };
            let volume = Self { session, parent: None, unflushed, resume_file: None };
            // The queue is fair, so later requests wait, and then find the session fenced.
            let _drained = volume.session.slots.acquire_many(queue_depth as u32).await;
            if let Err(error) = Box::pin(volume.close()).await {
                tracing::warn!(volume = %volume.id(), %error, "cannot hand the volume over cleanly");
            }
        });
    }
}
