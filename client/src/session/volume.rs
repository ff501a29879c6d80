//! A volume as a block device, on the thread of its session.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    ops::Deref,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use tidewater_proto::{
    entry::Payload,
    geometry::SECTOR_BYTES,
    ids::{Position, SessionId, Token},
    meta_client::MetaError,
    peer::{Action as Ask, Reply},
    record::Durability,
    rpc::HandoverStage,
};
use tokio::{
    sync::watch,
    task::spawn_local,
    time::{Instant, timeout},
};

use super::{
    attach::{CloseError, OpenError, Session},
    dial::Dial,
    encrypted,
    environment::Environment,
    inherit::Layer,
    ownership::{Call, Exit, Input},
    resume::ResumeFile,
    router::{IsMetadata, PartDone},
    self_copy::Prepared,
    sockets::Sockets,
    unflushed::Unflushed,
};
use crate::{
    changes,
    device::{DeviceInfo, Io, IoDone, LocalBlockDevice},
    error::{BlockError, Kind, Outcome},
    offload::Offload,
    open::{CopyGuard, IoOptions, Open},
    split::{Cut, Part},
    stats::{Op, VolumeStats},
};

/// Maximum number of concurrent requests per operation.
const PARTS_MAX: usize = 32;
/// How often a wait for a resize checks that the attachment still exists. Longer than the period of heartbeats.
const RESIZE_CHECK: Duration = Duration::from_secs(5);

/// An attached volume. Clones share the session.
///
/// Dropping a [`submit`](LocalBlockDevice::submit) future can leave a multi-part operation incomplete. The
/// only users, [`Volume`] and the gateway, drive these futures to completion.
///
/// [`Volume`]: crate::Volume
#[derive(Clone)]
pub(crate) struct LocalVolume<D: Dial = Sockets> {
    pub(super) layer: Layer<D>,
    /// Writes awaiting a flush. Always empty with durability `sync`.
    pub(super) unflushed: Rc<RefCell<Unflushed>>,
    /// Records the unflushed writes for a process that resumes this attachment.
    pub(super) resume_file: Option<Rc<RefCell<ResumeFile>>>,
}

/// A volume is its top layer, and the writes that it has yet to flush.
impl<D: Dial> Deref for LocalVolume<D> {
    type Target = Layer<D>;

    fn deref(&self) -> &Layer<D> {
        &self.layer
    }
}

impl<D: Dial> LocalVolume<D> {
    pub(super) async fn open_in(
        environment: Environment<D>,
        volume: &str,
        options: &Open,
        stats: Arc<VolumeStats>,
    ) -> Result<Self, OpenError> {
        let session = Session::open(environment, volume, options, stats).await?;
        let layer = Layer { session: Rc::new(session), parent: None };
        Ok(Self { layer, unflushed: Rc::default(), resume_file: None })
    }

    pub(crate) fn use_reserve_for(&self, is_metadata: IsMetadata) {
        // The router sees only ciphertext, so decrypt it for `is_metadata`. A clone's copy-up has no plaintext to check earlier.
        self.router().is_metadata.get_or_init(|| match self.session.cipher.clone() {
            None => is_metadata,
            Some(xts) => Box::new(move |at, stored| is_metadata(at, &xts.decrypt(at, stored))),
        });
    }

    /// Asks meta whether the attachment has ended, which an idle session would not notice.
    pub(crate) async fn check_attachment(&self) {
        self.session.lock.check_token(Token(u64::MAX)).await;
    }

    /// Returns a receiver through which any thread can watch the stage of the volume's handover.
    pub(crate) fn handover(&self) -> watch::Receiver<HandoverStage> {
        self.session.lock.stage.subscribe()
    }

    /// Fetches the handover stage from the leader. Fails without a leader, or if the attachment has ended.
    pub(crate) async fn confirm_handover(&self) -> Result<(), MetaError> {
        let own = Box::pin(self.session.lock.watch(HandoverStage::None)).await?;
        self.session.lock.step(Input::Answer(Call::Check(Token(u64::MAX)), &own));
        Ok(())
    }

    /// The source's side of a handover: starts the task that closes the volume when a destination claims its lock.
    pub(super) fn follow_handovers(&self, options: IoOptions) {
        let queue_depth = options.queue_depth;
        let may_decline = options.copy_guard == CopyGuard::BothSides;
        // The task must not keep the heartbeats of a dropped session going.
        let session = Rc::downgrade(&self.session);
        let lock = Rc::clone(&self.session.lock);
        let unflushed = Rc::clone(&self.unflushed);
        spawn_local(async move {
            let has_requests =
                || session.upgrade().is_some_and(|own| own.slots.available_permits() < queue_depth);
            let must_drain = lock.await_claim(may_decline.then_some(has_requests)).await;
            let Some(session) = session.upgrade().filter(|_| must_drain) else { return };
            let layer = Layer { session, parent: None };
            let volume = Self { layer, unflushed, resume_file: None };
            // The queue is fair, so earlier requests finish first. Later ones wait, and then find the session ended.
            let _drained = volume.session.slots.acquire_many(queue_depth as u32).await;
            let reserve = queue_depth / super::attach::READ_RESERVE_SHARE;
            let _reads = volume.session.read_reserve.acquire_many(reserve as u32).await;
            if let Err(error) = Box::pin(volume.close()).await {
                tracing::warn!(volume = lock.name, %error, "cannot hand the volume over cleanly");
            }
        });
    }

    /// Restarts a watch that has been stopped because the session is idle.
    pub(crate) fn resume_watch(&self) {
        self.router().attempts.wake();
    }

    /// Waits until the volume is larger than `known_bytes`, and returns its size.
    pub(crate) async fn resized(&self, known_bytes: u64) -> Result<u64, BlockError> {
        let mut grown = self.router().map.grown.subscribe();
        self.resume_watch();
        loop {
            let size_bytes = self.session.info().size_bytes;
            if size_bytes > known_bytes {
                return Ok(size_bytes);
            }
            if self.session.lock.is_fenced() {
                return Err(BlockError::refused(Kind::Fenced, 0, 0));
            }
            let is_quiet = timeout(RESIZE_CHECK, grown.changed()).await.is_err();
            if is_quiet && !self.router().reports.take_confirmation() {
                self.check_attachment().await;
            }
        }
    }

    pub(crate) fn session_id(&self) -> SessionId {
        self.session.lock.session
    }

    /// Time for one operation with all its retries.
    pub(crate) fn io_timeout(&self) -> Duration {
        self.router().io_timeout
    }

    pub(crate) fn stats(&self) -> &VolumeStats {
        &self.router().stats
    }

    pub(crate) fn offload(&self) -> &Arc<Offload> {
        &self.router().offload
    }

    /// Stops enforcing the volume's limits, so that a session that is closing does not wait for its backlog.
    pub(crate) fn lift_limits(&self) {
        self.session.throttle.lift();
    }

    /// Flushes and detaches the volume. The caller must first wait for its in-flight operations.
    pub(crate) async fn close(&self) -> Result<(), CloseError> {
        let flushed = if !self.session.lock.is_fenced() {
            self.flush().await
        } else if self.unflushed.borrow().is_empty() {
            Ok(())
        } else {
            Err(BlockError::refused(Kind::Fenced, 0, 0))
        };
        // Only a flushed session may yield, which passes the lock on without fencing.
        let exit = if flushed.is_ok() { Exit::Flushed } else { Exit::Unflushed };
        let detached = self.end(exit).await;
        flushed.map_err(CloseError::Flush)?;
        detached.map_err(CloseError::Detach)
    }

    /// Flushes the volume and ends the session, but leaves its attachment for a successor.
    pub(crate) async fn leave(&self) -> Result<(), CloseError> {
        let flushed = self.flush().await;
        self.abort().await;
        flushed.map_err(CloseError::Flush)
    }

    /// Ends the session at once, without flushing or detaching.
    pub(crate) async fn abort(&self) {
        drop(self.end(Exit::Leave).await);
    }

    /// Detaches without flushing or waiting for in-flight operations.
    pub(crate) async fn detach(&self) -> Result<(), MetaError> {
        self.end(Exit::Unflushed).await
    }

    /// Detaches at once, and fences the writes that are in flight.
    pub(crate) async fn abandon(&self) -> Result<(), MetaError> {
        self.end(Exit::Abandon { is_writer: !self.session.attached.read_only }).await
    }

    /// Blames an expiring session's error on the end of its attachment, if it has ended. The snapshot or volume may
    /// have been deleted since, which would otherwise appear as damage.
    pub(crate) async fn explain(&self, error: BlockError) -> BlockError {
        if !self.session.attached.is_expiring {
            return error;
        }
        self.check_attachment().await;
        let kind = if self.session.lock.is_fenced() { Kind::Fenced } else { error.kind };
        BlockError { kind, ..error }
    }

    #[allow(clippy::manual_async_fn, reason = "an async fn would store its arguments twice")]
    fn run(self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> {
        async move {
            io.check(self.session.info())?;
            let op = Op::of(&io);
            let (offset, len) = io.range().unwrap_or_default();
            // Wait for the throttle first, so that no timeout, latency or stall detector counts the wait.
            if let Some(bytes) = self.session.throttle.check(&io)
                && !Box::pin(self.session.throttle.wait(bytes)).await
            {
                return Err(BlockError::refused(Kind::Closed, offset, len));
            }
            let started = Instant::now();
            let _listed = self.router().waits.operation(started);
            // The destination of a handover reads at once, but must take the lock from the source before it writes.
            if self.session.lock.ownership().needs_claim()
                && !matches!(io, Io::Read { .. } | Io::Extents { .. } | Io::Flush)
            {
                match Box::pin(self.prepare_write(&io)).await {
                    Ok(Prepared::HasLock) => {}
                    Ok(Prepared::Unchanged) => {
                        self.stats().record(op, len, started.elapsed(), true);
                        return Ok(IoDone::Done);
                    }
                    Err(kind) => {
                        self.stats().record(op, len, started.elapsed(), false);
                        return Err(BlockError::refused(kind, offset, len));
                    }
                }
            }
            let _slot = if let Ok(slot) = self.session.slots.try_acquire() {
                slot
            } else {
                // Bound the queue wait, or the timeouts of stalled operations ahead would add up.
                let is_read = matches!(io, Io::Read { .. } | Io::Extents { .. });
                let queued = Box::pin(async {
                    tokio::select! {
                        biased;
                        slot = self.session.slots.acquire() => slot,
                        slot = self.session.read_reserve.acquire(), if is_read => slot,
                    }
                });
                let slot = timeout(self.io_timeout(), queued).await;
                let Ok(slot) = slot else {
                    self.stats().record(op, len, started.elapsed(), false);
                    return Err(BlockError::refused(Kind::TimedOut, offset, len));
                };
                slot.map_err(|_| BlockError::refused(Kind::Closed, offset, len))?
            };
            // Check only after getting a queue slot, because a source hands its lock over while it holds all the slots.
            if self.session.lock.is_fenced() {
                self.stats().record(op, len, started.elapsed(), false);
                return Err(BlockError::refused(Kind::Fenced, offset, len));
            }
            let _in_flight = self.stats().in_flight.enter();
            let result = match &self.session.cipher {
                None => self.start(io).await,
                Some(xts) => {
                    Box::pin(encrypted::run(xts, self.offload(), io, |io| self.start(io))).await
                }
            };
            if result.as_ref().is_err_and(|error| error.outcome == Outcome::Unknown) {
                self.session.lock.step(Input::WriteInDoubt);
            }
            let finished = Instant::now();
            // QEMU flushes once more after it has stopped its guest.
            if op != Op::Flush {
                self.session.lock.last_request.set(finished);
            }
            let is_dropped = result.as_ref().is_err_and(|error| error.kind == Kind::Closed)
                && crate::throttle::is_abandoned();
            if !is_dropped {
                self.stats().record(op, len, finished - started, result.is_ok());
            }
            result
        }
    }

    /// Dispatches an operation. Uncommon paths are boxed to keep the future small for single-part reads and
    /// writes.
    async fn start(&self, io: Io) -> Result<IoDone, BlockError> {
        match io {
            Io::Read { offset, len } => match self.only_part(offset, u64::from(len)) {
                Some(part) => self.read_part(part).await.map(IoDone::Data),
                None => Box::pin(self.read_parts(offset, len)).await,
            },
            Io::Write { offset, data, fua } => match self.only_small_part(offset, data.len()) {
                Some(part) => self.write_part(part, data, fua).await.map(|()| IoDone::Done),
                None => Box::pin(self.write_parts(offset, data, fua)).await,
            },
            Io::WriteZeroes { offset, len, discard, fua } => {
                Box::pin(self.zero(offset, len, discard, fua)).await
            }
            Io::Flush if self.unflushed.borrow().is_empty() => Ok(IoDone::Done),
            Io::Flush => Box::pin(self.flush()).await.map(|()| IoDone::Done),
            Io::CompareWrite { offset, expect, data } => {
                Box::pin(self.compare(offset, expect, data)).await
            }
            Io::Extents { offset, len } => Box::pin(self.extents(offset, len)).await,
        }
    }

    /// Returns the range as a single part, or `None` if it must be split.
    fn only_part(&self, offset: u64, len: u64) -> Option<Part> {
        let first = self.parts(offset, len, Cut::Chunks).next().expect("a range has a part");
        (first.extent.len() == len).then_some(first)
    }

    /// Like [`Self::only_part`], but also returns `None` if the write is so large that an I/O thread computes its checksums.
    fn only_small_part(&self, offset: u64, len: usize) -> Option<Part> {
        let is_small = self.router().offload.checksum_threads(len).is_none();
        self.only_part(offset, len as u64).filter(|_| is_small)
    }

    async fn read_parts(&self, offset: u64, len: u32) -> Result<IoDone, BlockError> {
        let parts = self.parts(offset, u64::from(len), Cut::Chunks);
        let mut out = BytesMut::with_capacity(len as usize);
        let mut pieces = stream::iter(parts).map(|part| self.read_part(part)).buffered(PARTS_MAX);
        while let Some(piece) = pieces.try_next().await? {
            out.extend_from_slice(&piece);
        }
        Ok(IoDone::Data(out.freeze()))
    }

    async fn read_part(&self, part: Part) -> Result<Bytes, BlockError> {
        if self.is_layered() {
            return Box::pin(self.read_layered(part)).await;
        }
        let ask = Ask::Read { extent: part.extent };
        match self.router().run_part(part.segment, Some(part.extent), ask).await? {
            PartDone::Reply(Reply::Data(payload)) => Ok(payload.data),
            PartDone::Hole => Ok(BytesMut::zeroed(part.extent.len() as usize).freeze()),
            PartDone::Reply(_) => Err(self.unexpected_reply(part)),
        }
    }

    async fn write_parts(&self, offset: u64, data: Bytes, fua: bool) -> Result<IoDone, BlockError> {
        let parts = self.parts(offset, data.len() as u64, Cut::Chunks);
        let slice =
            |part: Part| data.slice(part.at as usize..(part.at + part.extent.len()) as usize);
        self.all(parts.map(|part| self.write_large_part(part, slice(part), fua))).await
    }

    /// Runs every part to completion, even if some fail. Partial success has the outcome `Unknown`.
    async fn all(
        &self,
        parts: impl Iterator<Item = impl Future<Output = Result<(), BlockError>>>,
    ) -> Result<IoDone, BlockError> {
        let mut results = stream::iter(parts).buffer_unordered(PARTS_MAX);
        let mut done = 0;
        let mut failed = None::<BlockError>;
        while let Some(result) = results.next().await {
            match result {
                Ok(()) => done += 1,
                Err(error) => failed = Some(worse(failed, error)),
            }
        }
        match failed {
            None => Ok(IoDone::Done),
            Some(error) if done > 0 => Err(BlockError { outcome: Outcome::Unknown, ..error }),
            Some(error) => Err(error),
        }
    }

    fn write_part(
        &self,
        part: Part,
        data: Bytes,
        fua: bool,
    ) -> impl Future<Output = Result<(), BlockError>> {
        let ask = Ask::Write { extent: part.extent, data: Payload::new(part.extent, data) };
        self.change(part, ask, fua)
    }

    /// Like [`Self::write_part`], but an I/O thread may compute the checksums.
    async fn write_large_part(&self, part: Part, data: Bytes, fua: bool) -> Result<(), BlockError> {
        let Some(threads) = self.router().offload.checksum_threads(data.len()) else {
            return self.write_part(part, data, fua).await;
        };
        let extent = part.extent;
        let data = threads.compute(move || Payload::new(extent, data)).await;
        self.change(part, Ask::Write { extent, data }, fua).await
    }

    async fn zero(
        &self,
        offset: u64,
        len: u64,
        discard: bool,
        fua: bool,
    ) -> Result<IoDone, BlockError> {
        let parts = self.parts(offset, len, Cut::Segments);
        if self.inherits() {
            let parts = parts.flat_map(|part| self.split_at_whole_chunks(part));
            return self.all(parts.map(|part| self.zero_clone(part, discard, fua))).await;
        }
        self.all(
            parts.map(|part| self.change(part, Ask::Zero { extent: part.extent, discard }, fua)),
        )
        .await
    }

    /// Zeroes either whole chunks of one segment, or a piece of one chunk.
    async fn zero_clone(&self, part: Part, discard: bool, fua: bool) -> Result<(), BlockError> {
        let zero = |part: Part| Ask::Zero { extent: part.extent, discard };
        if part.extent.chunks().len() > 1 {
            match self.send_change(part, zero(part)).await? {
                PartDone::Reply(Reply::Done(at)) => return self.acknowledged(part, at, fua).await,
                PartDone::Hole => return Ok(()),
                // A restarted 0.4.0 shard needs each chunk copied up first, until its first heartbeat.
                PartDone::Reply(Reply::Inherited) => {}
                PartDone::Reply(_) => return Err(self.unexpected_reply(part)),
            }
        }
        let chunks = self.parts(self.offset_of(part), part.extent.len(), Cut::Chunks);
        self.all(chunks.map(|chunk| self.change(chunk, zero(chunk), fua))).await.map(drop)
    }

    async fn change(&self, part: Part, ask: Ask<Payload>, fua: bool) -> Result<(), BlockError> {
        match self.run_change(part, ask).await? {
            PartDone::Reply(Reply::Done(at)) => self.acknowledged(part, at, fua).await,
            PartDone::Hole => Ok(()),
            PartDone::Reply(_) => Err(self.unexpected_reply(part)),
        }
    }

    /// With durability `sync` an acknowledged write is durable; with `flush` it must be remembered,
    /// or flushed now.
    async fn acknowledged(&self, part: Part, at: Position, fua: bool) -> Result<(), BlockError> {
        if self.session.attached.durability == Durability::Sync {
            return Ok(());
        }
        // A write that cannot be recorded for a successor is flushed instead.
        let is_unrecorded = |file: &Rc<RefCell<ResumeFile>>| {
            file.borrow_mut().acknowledged(part.segment, at).is_err()
        };
        if fua || self.resume_file.as_ref().is_some_and(is_unrecorded) {
            let flushed = Box::pin(self.flush_segment(part.segment, at)).await;
            return flushed.map_err(|error| BlockError { outcome: Outcome::Unknown, ..error });
        }
        self.unflushed.borrow_mut().acknowledged(part.segment, at);
        Ok(())
    }

    async fn flush(&self) -> Result<(), BlockError> {
        let (owed, unreported_loss) = {
            let unflushed = self.unflushed.borrow();
            (unflushed.owed(), unflushed.unreported_loss.load(Ordering::Acquire))
        };
        let mut results = stream::iter(owed)
            .map(|(segment, acked)| async move {
                (segment, acked, self.flush_segment(segment, acked).await)
            })
            .buffer_unordered(PARTS_MAX);
        let mut failed = None;
        let mut lost = Vec::new();
        while let Some((segment, acked, result)) = results.next().await {
            match result {
                Ok(()) => {
                    self.unflushed.borrow_mut().settled(segment, acked);
                    // A loss stays on record, because this process may die before its caller learns of it.
                    if let Some(file) = &self.resume_file {
                        file.borrow_mut().flushed(segment, acked);
                    }
                }
                Err(error) if error.kind == Kind::Lost => lost.push((segment, acked)),
                Err(error) => failed = Some(error),
            }
        }
        // A loss is permanent, so by default it is reported once. Settle lost writes only now, so that concurrent
        // flushes also see them: this flush's caller may have gone away.
        let mut unflushed = self.unflushed.borrow_mut();
        let unreported_loss =
            unflushed.unreported_loss.swap(false, Ordering::AcqRel) || unreported_loss;
        for (segment, acked) in &lost {
            unflushed.settled(*segment, *acked);
        }
        if unreported_loss || !lost.is_empty() {
            if let Some(loss) = &self.session.loss {
                loss.store(true, Ordering::Relaxed);
                changes::announce();
                unflushed.unreported_loss.store(true, Ordering::Release);
            }
            // Data loss takes precedence over other errors.
            failed = Some(BlockError::in_doubt(Kind::Lost, 0, 0));
        }
        failed.map_or(Ok(()), Err)
    }

    async fn flush_segment(&self, segment: u32, acked: Position) -> Result<(), BlockError> {
        self.router().run_part(segment, None, Ask::Flush { acked }).await.map(|_| ())
    }

    async fn compare(&self, offset: u64, expect: Bytes, data: Bytes) -> Result<IoDone, BlockError> {
        let part =
            self.parts(offset, data.len() as u64, Cut::Chunks).next().expect("a block is one part");
        let extent = part.extent;
        let expect = Payload::new(extent, expect);
        let data = Payload::new(extent, data);
        let ask = Ask::Compare { extent, expect, data };
        match self.run_change(part, ask).await? {
            PartDone::Reply(Reply::Done(at)) => {
                self.acknowledged(part, at, false).await.map(|()| IoDone::Done)
            }
            PartDone::Reply(Reply::Differs) => Ok(IoDone::Differs),
            PartDone::Reply(_) | PartDone::Hole => Err(self.unexpected_reply(part)),
        }
    }

    /// Returns the extents for the part of the range in its first segment.
    async fn extents(&self, offset: u64, len: u64) -> Result<IoDone, BlockError> {
        let part = self.part_at(offset, len);
        if self.is_layered() {
            return self.layered_extents(part).await.map(IoDone::Extents);
        }
        self.runs(part, Ask::Extents { extent: part.extent }).await.map(IoDone::Extents)
    }

    /// Asks `primaries` to accept the session's token, bypassing the I/O queue. Returns false if the first
    /// segment is not placed, and so has no primary.
    pub(crate) async fn confirm_token(&self, primaries: Primaries) -> Result<bool, BlockError> {
        if self.session.lock.is_fenced() {
            return Err(BlockError::refused(Kind::Fenced, 0, 0));
        }
        let mut segments = BTreeSet::from([0]);
        if primaries == Primaries::All {
            segments.extend(self.router().map.primaries().values().map(|segment| segment.index));
        }
        let confirm = |segment: u32| async move {
            let part = self.part_at(u64::from(segment) * self.router().segment_bytes, SECTOR_BYTES);
            let ask = Ask::Extents { extent: part.extent };
            let done = self.router().run_part(segment, Some(part.extent), ask).await?;
            Ok::<_, BlockError>(matches!(done, PartDone::Reply(Reply::Extents(_))))
        };
        let answers = try_join_all(segments.into_iter().map(confirm)).await?;
        Ok(answers.into_iter().all(|is_confirmed| is_confirmed))
    }
}

/// The primaries that [`LocalVolume::confirm_token`] asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Primaries {
    /// That of the first segment.
    First,
    /// One request goes to each shard that leads a segment.
    All,
}

/// Combines two errors, preferring one whose outcome is unknown.
fn worse(known: Option<BlockError>, new: BlockError) -> BlockError {
    match known {
        Some(known) if known.outcome == Outcome::Unknown => known,
        Some(_) | None => new,
    }
}

impl<D: Dial> LocalBlockDevice for LocalVolume<D> {
    fn info(&self) -> DeviceInfo {
        self.session.info()
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static {
        self.clone().run(io)
    }

    async fn prepare_trim(&self) -> Result<(), BlockError> {
        if !self.session.lock.ownership().needs_claim() {
            return Ok(());
        }
        Box::pin(self.take_lock(false)).await.map_err(|kind| BlockError::refused(kind, 0, 0))
    }

    fn loss_untold(&self) {
        self.unflushed.borrow().unreported_loss.store(true, Ordering::Release);
    }
}
