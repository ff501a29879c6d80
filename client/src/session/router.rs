//! Delivers each request to the primary of its segment, by driving the retry state machine.

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use rand::RngCore;
use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::Extent,
    ids::{Epoch, OpId, SegmentId, ServerId, Token},
    peer::{Action as Ask, Refusal, Reply, Request, USES_RESERVE},
    record::Route,
    rpc,
};
use tokio::{
    sync::Notify,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout_at},
};

use super::{
    attempts::{Attempt, AttemptResult, Attempts, TRY_TICKS},
    dial::{Dial, FrameSink as _},
    direct::Direct,
    environment::Environment,
    links::Links,
    lock::Lock,
    map::Map,
    ownership::Input,
    reports::Reports,
    unfenced::{LEASE_WAIT, Unfenced},
    waits::Waits,
    window::Window,
};
use crate::{
    error::{BlockError, Kind, Outcome},
    offload::{IoThreads, Offload},
    open::{Holder, Open},
    retry::{Action, Class, End, Event, Retry},
    stats::VolumeStats,
    throttle,
};

/// Interval between checks for timed-out attempts.
const TICK: Duration = Duration::from_millis(50);
const IDLE_CHECK: Duration = Duration::from_mins(1);
/// Delays the idle check of a session without connections. It can gain one without an attempt if a request is cancelled.
const UNCONNECTED_PAUSE: Duration = Duration::from_hours(1);
/// Ticks without an attempt after which the ticker pauses, so that a process with many idle volumes uses no CPU.
const PAUSE_TICKS: u64 = 40;

/// Decides from a write's offset in the volume and its data whether it must not fail on a full cluster.
pub(crate) type IsMetadata = Box<dyn Fn(u64, &[u8]) -> bool + Send>;

pub(super) struct Router<D: Dial> {
    pub(super) lock: Rc<Lock>,
    pub(super) segment_bytes: u64,
    pub(super) io_timeout: Duration,
    pub(super) map: Rc<Map>,
    pub(super) links: Rc<Links<D>>,
    pub(super) attempts: Rc<Attempts>,
    /// `None` if every read goes to a primary.
    pub(super) direct: Option<Direct>,
    /// Operation numbers by segment. Servers deduplicate per segment, so a stalled segment blocks no other.
    windows: RefCell<BTreeMap<u32, Window>>,
    window_moved: Notify,
    /// Source of backoff jitter.
    random: RefCell<Box<dyn RngCore>>,
    /// Selects the writes that use the servers' metadata reserve, and then wait for space.
    pub(super) is_metadata: OnceCell<IsMetadata>,
    pub(super) unfenced: Unfenced,
    pub(super) waits: Waits,
    pub(super) reports: Arc<Reports>,
    pub(super) stats: Arc<VolumeStats>,
    /// Shared with the sessions of a clone's ancestors.
    pub(super) offload: Arc<Offload>,
}

#[derive(Debug)]
pub(super) enum PartDone {
    /// The server's answer; never a refusal.
    Reply(Reply),
    /// There is no such segment.
    Hole,
}

/// A guard that keeps an operation number outstanding until dropped.
struct Number<'a, D: Dial> {
    router: &'a Router<D>,
    segment: u32,
    value: u64,
}

impl<D: Dial> Drop for Number<'_, D> {
    fn drop(&mut self) {
        let mut windows = self.router.windows.borrow_mut();
        if windows.get_mut(&self.segment).is_some_and(|window| window.close(self.value)) {
            self.router.window_moved.notify_waiters();
        }
    }
}

impl<D: Dial> Router<D> {
    pub(super) fn new(
        Environment { dial, control, random, boot_time, offload, reports, .. }: Environment<D>,
        lock: &Rc<Lock>,
        cluster: String,
        record: &rpc::Volume,
        options: &Open,
        stats: Arc<VolumeStats>,
        direct: Option<Direct>,
    ) -> Self {
        let Holder { program, instance, host, topology, .. } = options.holder.clone();
        let session = lock.session.0;
        let volume = record.id;
        let topology = Some(topology);
        let hello = rpc::HelloClient {
            session,
            volume,
            program,
            instance,
            host,
            topology,
            block_maps: true,
            for_clone: options.io.for_clone.map_or(0, |clone| clone.0),
        };
        let attempts = Rc::<Attempts>::default();
        let map = Map::new(Rc::clone(lock), control, boot_time, record.size_bytes, &attempts);
        Self {
            lock: Rc::clone(lock),
            segment_bytes: record.segment_bytes,
            io_timeout: options.io.timeout,
            map: Rc::new(map),
            links: Rc::new(Links::new(dial, cluster, hello, Rc::clone(&attempts))),
            attempts,
            direct,
            windows: RefCell::default(),
            window_moved: Notify::new(),
            random: RefCell::new(random),
            is_metadata: OnceCell::new(),
            unfenced: Unfenced::default(),
            waits: Waits::default(),
            reports,
            stats,
            offload,
        }
    }

    /// Times out attempts and closes idle connections, until the future is dropped.
    pub(super) async fn tick(self: Rc<Self>) {
        let mut ticks = interval(TICK);
        let mut idle_check = Instant::now();
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if self.attempts.idle_ticks() >= PAUSE_TICKS {
                let limit = if self.links.are_all_down() {
                    idle_check + UNCONNECTED_PAUSE
                } else {
                    idle_check
                };
                ticks.reset_at(pause(&self.attempts, limit).await);
            }
            ticks.tick().await;
            for late in self.attempts.tick(TRY_TICKS) {
                self.links.suspect(late);
            }
            self.offload.observe(self.attempts.take_peak());
            if Instant::now() >= idle_check {
                self.links.close_idle();
                idle_check = Instant::now() + IDLE_CHECK;
            }
        }
    }

    async fn open_number(&self, segment: u32) -> Number<'_, D> {
        loop {
            let opened = self.windows.borrow_mut().entry(segment).or_default().open();
            if let Some(value) = opened {
                return Number { router: self, segment, value };
            }
            self.window_moved.notified().await;
        }
    }

    /// Sends `ask` to the segment's primary, retrying until it succeeds or fails permanently.
    pub(super) fn run_part(
        &self,
        segment: u32,
        extent: Option<Extent>,
        ask: Ask<Payload>,
    ) -> impl Future<Output = Result<PartDone, BlockError>> {
        self.run_part_as(class(&ask), segment, extent, ask)
    }

    /// Like [`run_part`](Self::run_part), but `class` decides whether a missing segment is placed.
    ///
    /// Rare branches are boxed to keep the future small and cheap to move.
    pub(super) async fn run_part_as(
        &self,
        class: Class,
        segment: u32,
        extent: Option<Extent>,
        ask: Ask<Payload>,
    ) -> Result<PartDone, BlockError> {
        if self.unfenced.contains(segment) && !matches!(ask, Ask::Extents { .. }) {
            Box::pin(self.fence(segment, extent)).await?;
        }
        let located = self.direct.as_ref().and_then(|direct| direct.locate(self, segment, &ask));
        if let Some(read) = located.map(|located| Box::pin(located.read(self)))
            && let Some(data) = read.await
        {
            return Ok(PartDone::Reply(Reply::Data(data)));
        }
        let mut change = self.direct.as_ref().and_then(|direct| direct.begin_change(segment, &ask));
        let began = Instant::now();
        let mut wait = None;
        let number = if class.is_numbered() { Some(self.open_number(segment).await) } else { None };
        let read = extent.filter(|_| matches!(ask, Ask::Read { .. } | Ask::ReadSnapshot { .. }));
        let (mut retry, mut action) = Retry::new(class, self.map.route(segment));
        let mut frame = self.frame(segment, number.as_ref().map_or(0, |number| number.value), ask);
        let mut sent = None;
        let mut answer = None;
        // The target of the last attempt, and the resends to it that were left out.
        let mut target = None;
        let mut skipped = 0;
        let mut busy_replies = 0;
        loop {
            let event = match &action {
                Action::Send { server, epoch } => {
                    // Ignore the epoch: the server accepts or redirects a queued request that has an older one.
                    let is_resend = target.replace(*server) == Some(*server);
                    if is_resend && sent.as_ref().is_some_and(|sent| self.links.is_queued(sent)) {
                        skipped += 1;
                    } else {
                        sent =
                            self.send(*server, *epoch, &mut frame, retry.waits_for_space()).await;
                    }
                    self.await_reply(&mut sent, read, &mut answer).await
                }
                Action::Wait => self.await_reply(&mut sent, read, &mut answer).await,
                Action::RefreshMap { fresh } => {
                    Box::pin(self.look_up(segment, *fresh, &mut sent, read, &mut answer)).await
                }
                Action::Place => Box::pin(self.map.place(segment)).await,
                Action::CheckToken(token) => Box::pin(self.lock.check_token(*token)).await,
                Action::Pause { ms } => {
                    Box::pin(sleep(Duration::from_millis(*ms))).await;
                    Event::Paused
                }
                Action::Finish(end) => {
                    if let Some(change) = &mut change
                        && !matches!(end, End::Failed { outcome: Outcome::Unknown, .. })
                    {
                        change.settle();
                    }
                    let tries = retry.tries() - skipped;
                    self.stats.retried(tries.saturating_sub(1));
                    return self.part_end(*end, answer, segment, extent, tries);
                }
            };
            let event = self.locate_damage(event, target, &frame);
            self.waits.note(&mut wait, segment, began, &event);
            let jitter =
                if event == Event::Answered { 0 } else { self.random.borrow_mut().next_u64() };
            if self.needs_reserve(&event, &frame) {
                retry.wait_for_space();
            }
            if event == Event::Refused(Refusal::Busy) {
                busy_replies += 1;
                // No attempt can still take effect. The writes of a dead client would otherwise keep its successor out
                // for as long as a server waits for space.
                if busy_replies == retry.tries() - skipped && throttle::is_abandoned() {
                    action = Action::Finish(End::Failed {
                        kind: Kind::Closed,
                        outcome: Outcome::NotApplied,
                    });
                    continue;
                }
            }
            action = retry.step(event, jitter);
            let over = !matches!(action, Action::Finish(_)) && began.elapsed() >= self.io_timeout;
            if over {
                action = retry.step(Event::Expired, 0);
            }
        }
    }

    /// Waits until no earlier holder can read or change `segment` (INV-FENCE). An error refers to `extent`.
    ///
    /// A primary answers a read of the whole segment only once it refuses older tokens, and their writes have committed. It
    /// grants them no further lease from then on.
    async fn fence(&self, segment: u32, extent: Option<Extent>) -> Result<(), BlockError> {
        let whole =
            Extent::new(0, self.segment_bytes, self.segment_bytes).expect("a segment is an extent");
        let confirmed =
            self.run_part_as(Class::Read, segment, None, Ask::Extents { extent: whole });
        if let Err(error) = Box::pin(confirmed).await {
            let offset = error.offset + extent.map_or(0, Extent::offset);
            return Err(BlockError { offset, len: extent.map_or(0, Extent::len), ..error });
        }
        sleep(LEASE_WAIT).await;
        self.unfenced.remove(segment);
        Ok(())
    }

    /// Has the path to `target` probed if `event` reports a checksum mismatch. If the request's own buffer no longer matches
    /// its checksums, the path is not at fault and no retry can succeed, so the returned event fails the request.
    fn locate_damage(&self, event: Event, target: Option<ServerId>, frame: &Frame) -> Event {
        if let Event::Damaged | Event::Refused(Refusal::BadSum) = event
            && let Frame::Request { request, .. } = frame
        {
            if !is_intact(&request.action) {
                tracing::error!(segment = %request.segment, "a write's buffer changed while the write was in flight");
                return Event::Refused(Refusal::Corrupt);
            }
            let shard = target.and_then(|server| self.map.shard(server, request.segment));
            self.links.doubted.borrow_mut().extend(shard.map(|(key, _)| key));
        }
        event
    }

    /// The segment's route, if its primary is connected and may grant direct reads.
    pub(super) fn local_primary(&self, segment: u32) -> Option<Rc<Route>> {
        let route = self.map.route(segment)?;
        let (key, _) = self.map.shard(route.primary, route.segment)?;
        self.links.locates(key).then_some(route)
    }

    /// Sends a request to such a primary once. A retry could make the primary count the reported reads twice.
    pub(super) async fn ask_local_primary(&self, segment: u32, ask: Ask<Payload>) -> Option<Reply> {
        let route = self.local_primary(segment)?;
        let mut frame = self.frame(segment, 0, ask);
        match self.send(route.primary, route.epoch, &mut frame, false).await?.await {
            AttemptResult::Reply(reply) => Some(reply),
            AttemptResult::Lost | AttemptResult::TimedOut => None,
        }
    }

    /// Whether `event` reports a lack of space for a metadata write.
    fn needs_reserve(&self, event: &Event, frame: &Frame) -> bool {
        if let Event::Refused(Refusal::NoSpace) | Event::Unplaceable = event
            && let (Some(is_metadata), Frame::Request { request, .. }) =
                (self.is_metadata.get(), frame)
            && let Ask::Write { extent, data } | Ask::CopyUp { extent, data } = &request.action
        {
            let start = u64::from(request.segment.index) * self.segment_bytes;
            return is_metadata(start + extent.offset(), &data.data);
        }
        false
    }

    /// Builds the request frame. Each attempt fills in its id, epoch, token and lowest open number.
    fn frame(&self, segment: u32, number: u64, action: Ask<Payload>) -> Frame {
        let request = Request {
            segment: SegmentId { volume: self.lock.volume, index: segment },
            epoch: Epoch(0),
            token: Token(0),
            op: OpId { session: self.lock.session, number },
            lowest_open: 0,
            action,
        };
        Frame::Request { id: 0, request }
    }

    /// Sends the request; none if there is no connection to the server.
    async fn send(
        &self,
        server: ServerId,
        epoch: Epoch,
        frame: &mut Frame,
        uses_reserve: bool,
    ) -> Option<Attempt> {
        let Frame::Request { id, request } = frame else {
            unreachable!("only request frames are sent");
        };
        let (key, address) = self.map.shard(server, request.segment)?;
        let up = match self.links.up(key) {
            Some(up) => Some(up),
            None => Box::pin(self.links.get(key, address)).await,
        };
        let (link, sender) = up?;
        let sent = self.attempts.start(link, request.segment.index);
        *id = sent.id() | if uses_reserve { USES_RESERVE } else { 0 };
        request.epoch = epoch;
        request.token = self.lock.ownership().token;
        let windows = self.windows.borrow();
        request.lowest_open = windows.get(&request.segment.index).map_or(0, Window::lowest_open);
        drop(windows);
        sender.send(frame);
        Some(sent)
    }

    /// Refreshes the segment's route while still accepting a late reply to the outstanding attempt.
    async fn look_up(
        &self,
        segment: u32,
        fresh: bool,
        sent: &mut Option<Attempt>,
        read: Option<Extent>,
        answer: &mut Option<Reply>,
    ) -> Event {
        let mut found = pin!(self.map.refresh(segment, fresh));
        while sent.is_some() {
            tokio::select! {
                biased;
                event = self.await_reply(sent, read, answer) => match event {
                    Event::TryTimedOut | Event::ConnectionLost { .. } => {}
                    event => return event,
                },
                event = &mut found => return event,
            }
        }
        found.await
    }

    /// Waits for the result of the last attempt. For reads, `read` is the extent to verify.
    async fn await_reply(
        &self,
        sent: &mut Option<Attempt>,
        read: Option<Extent>,
        answer: &mut Option<Reply>,
    ) -> Event {
        let Some(waiting) = sent else { return Event::ConnectionLost { sent: false } };
        // The block keeps the reply out of the future's state.
        let judged = {
            let end = waiting.await;
            if !matches!(end, AttemptResult::TimedOut) {
                *sent = None;
            }
            match end {
                AttemptResult::Reply(Reply::Refused(refusal)) => return self.refused(refusal),
                AttemptResult::Reply(Reply::Data(payload))
                    if let Some(threads) = self.offload.checksum_threads(payload.data.len()) =>
                {
                    Box::pin(judge_on(threads, payload, read, answer))
                }
                AttemptResult::Reply(reply) => return judge(answer.insert(reply), read),
                AttemptResult::Lost => return Event::ConnectionLost { sent: true },
                AttemptResult::TimedOut => return Event::TryTimedOut,
            }
        };
        judged.await
    }

    fn refused(&self, refusal: Refusal) -> Event {
        if let Refusal::WrongEpoch(route) = &refusal {
            self.map.learn(&Rc::new(route.clone()));
        }
        Event::Refused(refusal)
    }

    fn part_end(
        &self,
        end: End,
        answer: Option<Reply>,
        segment: u32,
        extent: Option<Extent>,
        tries: u32,
    ) -> Result<PartDone, BlockError> {
        let (kind, outcome) = match (end, answer) {
            (End::Answered, Some(reply)) => return Ok(PartDone::Reply(reply)),
            (End::Hole, _) => return Ok(PartDone::Hole),
            (End::Failed { kind, outcome }, _) => (kind, outcome),
            (End::Answered, None) => unreachable!("an answered request has an answer"),
        };
        if kind == Kind::Fenced {
            self.lock.step(Input::Fenced);
        }
        let start = u64::from(segment) * self.segment_bytes;
        let offset = start + extent.map_or(0, Extent::offset);
        Err(BlockError { kind, outcome, offset, len: extent.map_or(0, Extent::len), tries })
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

pub(super) fn class(ask: &Ask<Payload>) -> Class {
    match ask {
        Ask::Read { .. }
        | Ask::Extents { .. }
        | Ask::ReadSnapshot { .. }
        | Ask::Locate(_)
        | Ask::Visits
        | Ask::MapSnapshot { .. } => Class::Read,
        Ask::Write { .. } | Ask::Compare { .. } | Ask::CopyUp { .. } | Ask::Copy { .. } => {
            Class::Write
        }
        Ask::Zero { .. } => Class::Zero,
        Ask::Flush { .. } => Class::Flush,
    }
}

/// Whether the payloads of a request still match their checksums.
fn is_intact(ask: &Ask<Payload>) -> bool {
    match ask {
        Ask::Write { extent, data } | Ask::CopyUp { extent, data } => data.verify(*extent).is_ok(),
        Ask::Compare { extent, expect, data } => {
            expect.verify(*extent).is_ok() && data.verify(*extent).is_ok()
        }
        _ => true,
    }
}

/// Runs [`judge`] on an I/O thread. Cancelling this drops the data, and the read is sent again.
async fn judge_on(
    threads: IoThreads<'_>,
    payload: Payload,
    read: Option<Extent>,
    answer: &mut Option<Reply>,
) -> Event {
    let copy = payload.clone();
    let is_sound =
        threads.compute(move || judge(&Reply::Data(copy), read) == Event::Answered).await;
    *answer = Some(Reply::Data(payload));
    if is_sound { Event::Answered } else { Event::Damaged }
}

/// Accepts read data only if its length and checksums match (INV-SUM).
fn judge(reply: &Reply, read: Option<Extent>) -> Event {
    let payload = match reply {
        Reply::Data(payload) => Some(payload),
        Reply::PartlyInherited(partial) => Some(&partial.1),
        Reply::Inherited => return Event::Answered,
        _ => None,
    };
    match (payload, read) {
        (Some(payload), Some(extent)) => {
            let whole = payload.data.len() as u64 == extent.len();
            if whole && payload.verify(extent).is_ok() { Event::Answered } else { Event::Damaged }
        }
        (None, None) => Event::Answered,
        (Some(_), None) | (None, Some(_)) => Event::Damaged,
    }
}
