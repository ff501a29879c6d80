//! Drives a session's [`Ownership`]: makes the calls to the meta leader, and publishes the state to other tasks and threads.

use std::{
    cell::Cell,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tidewater_proto::{
    ids::{SessionId, Token, VolumeId},
    meta_client::{CallTimeouts, MetaCode, MetaError},
    rpc::{self, HandoverStage as Stage, attachments_client::AttachmentsClient},
};
use tokio::{
    sync::{Mutex, Notify, watch},
    time::{Instant, sleep, sleep_until},
};

use super::{
    environment::Control,
    heartbeat::{self, Target},
    ownership::{Call, Exit, Input, Ownership, OwnershipState, Release},
    shared_meta::{self, SharedMeta},
};
use crate::{changes, error::Kind, retry::Event};

/// The leader may delay its answer to a claim by 3 s, and by 2 s more to take a snapshot. A call that times out is repeated.
const CALL: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(4), total: Duration::from_secs(6) };
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The time without requests after which a source's guest counts as stopped. The leader waits longer for a source.
const IDLE_TIME: Duration = Duration::from_secs(1);

/// Every session has a `Lock`, including readers and shared writers. It is distinct from the volume's exclusive lock.
pub(super) struct Lock {
    pub(super) session: SessionId,
    pub(super) volume: VolumeId,
    /// The volume's name at the time of the attach, for the log.
    pub(super) name: String,
    control: Rc<dyn Control>,
    /// The cluster to which heartbeats go.
    pub(super) target: Option<Target>,
    ownership: Cell<Ownership>,
    /// Shows other threads that the state is [`OwnershipState::Ended`], even after a clean close. The heartbeat thread
    /// also sets this flag for an expiring session.
    pub(super) fenced: Arc<AtomicBool>,
    /// Publishes [`Ownership::stage`] to other threads.
    pub(super) stage: watch::Sender<Stage>,
    /// Lets concurrent writes share one claim.
    claiming: Mutex<()>,
    /// Makes [`Self::await_claim`] ask the leader for the stage.
    pub(super) changed: Notify,
    /// When the last operation other than a flush finished, or else when the session began.
    pub(super) last_request: Cell<Instant>,
}

impl Lock {
    pub(super) fn new(
        volume: &rpc::Volume,
        own: &rpc::Attachment,
        control: Rc<dyn Control>,
        target: Option<Target>,
    ) -> Self {
        let session = SessionId(own.session);
        let ownership = Cell::new(Ownership::new(own));
        let stage = watch::Sender::new(own.handover());
        let last_request = Cell::new(Instant::now());
        let (fenced, claiming, changed) = Default::default();
        Self {
            session,
            volume: VolumeId(volume.id),
            name: volume.name.clone(),
            control,
            target,
            ownership,
            fenced,
            stage,
            claiming,
            changed,
            last_request,
        }
    }

    pub(super) fn ownership(&self) -> Ownership {
        self.ownership.get()
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.fenced.load(Ordering::Relaxed)
    }

    pub(super) fn step(&self, input: Input<'_>) -> OwnershipState {
        self.update(|ownership| ownership.step(input))
    }

    pub(super) fn end(&self, exit: Exit) -> Release {
        self.changed.notify_one();
        self.update(|ownership| ownership.end(exit))
    }

    fn update<T>(&self, change: impl FnOnce(&mut Ownership) -> T) -> T {
        let mut ownership = self.ownership();
        if self.is_fenced() {
            ownership.step(Input::Fenced);
        }
        let output = change(&mut ownership);
        self.fenced.fetch_or(ownership.state == OwnershipState::Ended, Ordering::Relaxed);
        let before = self.ownership.replace(ownership);
        if before.stage != ownership.stage {
            self.stage.send_replace(ownership.stage);
            // A late reply may have set an outdated handover stage, so ask the meta leader again after every change.
            self.changed.notify_one();
        }
        if (before.state, before.stage) != (ownership.state, ownership.stage) {
            changes::announce();
        }
        output
    }

    /// The destination's side of a handover: returns once this session may write.
    pub(super) async fn claim(&self) -> Result<(), Kind> {
        let request = rpc::AttachmentRequest { session: self.session.0 };
        let call =
            |channel| async move { AttachmentsClient::new(channel).claim_lock(request).await };
        let _turn = self.claiming.lock().await;
        // The leader answers after a bounded wait, even if some primary has yet to fence the source.
        while self.step(Input::Write) == OwnershipState::Claiming {
            let answer = async { self.meta()?.call_service(CALL, call).await }.await;
            if self.ownership().stage == Stage::Incoming
                && answer.as_ref().is_err_and(|error| error.code == MetaCode::Conflict)
            {
                return Err(Kind::SourceActive);
            }
            self.take_answer(Call::Claim, answer).await;
        }
        if self.is_fenced() { Err(Kind::Fenced) } else { Ok(()) }
    }

    /// The source's side: returns true when another host has claimed the lock, or false when this session has ended.
    ///
    /// With `has_requests`, which reports operations in flight, the session declines a claim unless it is idle.
    pub(super) async fn await_claim(&self, has_requests: Option<impl Fn() -> bool>) -> bool {
        loop {
            // Between handovers no call is open at the leader. The map's watch signals the next announcement.
            if self.ownership().stage == Stage::None {
                self.changed.notified().await;
            }
            if let Some(has_requests) = &has_requests
                && self.ownership().stage == Stage::Claimed
                && !Box::pin(self.may_yield(has_requests)).await
            {
                continue;
            }
            if let state @ (OwnershipState::Draining | OwnershipState::Ended) =
                self.step(Input::OfferDrain)
            {
                return state == OwnershipState::Draining;
            }
            let answer = Box::pin(self.watch(self.ownership().stage)).await;
            // The map's watch signals each handover only once, so a failed call must be repeated from here.
            if answer.as_ref().is_err_and(MetaError::is_transient) {
                self.changed.notify_one();
            }
            self.take_answer(Call::Watch, answer).await;
        }
    }

    /// Waits until the session has been idle for [`IDLE_TIME`], and declines the claim if it has a request meanwhile.
    /// Returns false if the claim no longer stands, or if the leader has not confirmed it.
    async fn may_yield(&self, has_requests: impl Fn() -> bool) -> bool {
        let last_request = self.last_request.get();
        sleep_until(last_request + IDLE_TIME).await;
        if self.last_request.get() != last_request || has_requests() {
            return !self.decline().await;
        }
        // Confirm the claim: the destination may have left meanwhile, or a stale answer may have shown a declined claim.
        let answer = self.watch(Stage::None).await;
        let is_confirmed = answer.as_ref().is_ok_and(|own| own.handover() == Stage::Claimed);
        self.take_answer(Call::Watch, answer).await;
        is_confirmed || self.is_fenced()
    }

    /// Returns whether the session keeps its lock. Below feature level 6, the leader moves the lock in any case.
    async fn decline(&self) -> bool {
        let request = rpc::AttachmentRequest { session: self.session.0 };
        let call =
            |channel| async move { AttachmentsClient::new(channel).decline_claim(request).await };
        while !self.is_fenced() {
            match async { self.meta()?.call_service(CALL, call).await }.await {
                Ok(own) => {
                    tracing::warn!(
                        volume = self.name,
                        "another host has tried to write while this host's client is running; keeping the volume until that client disconnects"
                    );
                    self.step(Input::Answer(Call::Watch, &own));
                    return true;
                }
                Err(error) if error.is_transient() => sleep(RETRY_PAUSE).await,
                Err(_) => break,
            }
        }
        false
    }

    /// Returns the attachment once its stage is no longer `known`, or at once for [`Stage::None`].
    pub(super) async fn watch(&self, known: Stage) -> Result<rpc::Attachment, MetaError> {
        let request = rpc::WatchHandoverRequest { session: self.session.0, known: known.into() };
        let call =
            |channel| async move { AttachmentsClient::new(channel).watch_handover(request).await };
        self.meta()?.call_service(CALL, call).await
    }

    async fn take_answer(&self, call: Call, answer: Result<rpc::Attachment, MetaError>) {
        match answer {
            Ok(own) => _ = self.step(Input::Answer(call, &own)),
            Err(error) if error.code == MetaCode::NotFound => _ = self.step(Input::Fenced),
            Err(error) => {
                tracing::debug!(volume = self.name, %error, "cannot follow the handover");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    pub(super) async fn attachment(&self) -> Result<rpc::Attachment, MetaError> {
        self.control.attachment(rpc::AttachmentRequest { session: self.session.0 }).await
    }

    /// Handles a server's demand for a newer token. Either this session was detached, or it was issued the
    /// new token when another session was forcibly detached.
    pub(super) async fn check_token(&self, wanted: Token) -> Event {
        if self.is_fenced() {
            return Event::Detached;
        }
        // Another request has already fetched the token.
        if self.ownership().token >= wanted {
            return Event::TokenRaised;
        }
        match self.attachment().await {
            Ok(own) => {
                self.step(Input::Answer(Call::Check(wanted), &own));
                // If the token is still too old, the meta node that answered lags behind the server that refused the request.
                if Token(own.token) >= wanted { Event::TokenRaised } else { Event::MapUnavailable }
            }
            Err(error) if error.code == MetaCode::NotFound => {
                tracing::warn!(
                    volume = self.name,
                    session = self.session.0,
                    "attachment fenced; further I/O will fail"
                );
                self.step(Input::Fenced);
                Event::Detached
            }
            Err(_) => Event::MapUnavailable,
        }
    }

    pub(super) async fn release(&self, release: Release) -> Result<(), MetaError> {
        match release {
            Release::Nothing => Ok(()),
            Release::Detach { force } => self.detach(force).await,
            Release::HandOver { needs_fence } => Box::pin(self.hand_over(needs_fence)).await,
        }
    }

    async fn hand_over(&self, needs_fence: bool) -> Result<(), MetaError> {
        let request = rpc::AttachmentRequest { session: self.session.0 };
        let call =
            |channel| async move { AttachmentsClient::new(channel).yield_lock(request).await };
        // A detach moves the lock too, but the destination must then wait until every primary has a new token.
        if needs_fence || self.meta()?.call_service(CALL, call).await.is_err() {
            self.detach(false).await?;
        }
        tracing::info!(volume = self.name, session = self.session.0, "handed the volume over");
        Ok(())
    }

    async fn detach(&self, force: bool) -> Result<(), MetaError> {
        let request = rpc::DetachRequest { session: self.session.0, force, request: String::new() };
        match detach(&*self.control, self.target.as_ref(), request).await {
            Err(error) if error.code != MetaCode::NotFound => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    pub(super) fn meta(&self) -> Result<Rc<SharedMeta>, MetaError> {
        shared_meta::client(self.target.as_ref().map_or(&[], |(_, endpoints)| endpoints))
    }
}

/// Requests a detach. Without an answer, it is repeated in the background if there is a `target`.
pub(super) async fn detach(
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
