//! What a session reads beyond its volume's live segments: an attached snapshot, or the parent of a clone. A volume in a
//! live restore is a clone whose parent only the restore's job can read.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    pin::pin,
    rc::Rc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    future::{LocalBoxFuture, maybe_done},
    stream,
};
use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BYTES, SECTOR_BYTES},
    inherited::{BlockSet, copy_blocks},
    meta_client::MetaError,
    peer::{Action as Ask, Reply},
    rpc,
    snapshot::{BLOCK_USAGE, INHERITED, LIVE, PARENT, UNPLACED, Usage, id_at},
};
use tokio::time::{Instant, sleep};

use super::{
    attach::Session,
    dial::Dial,
    inherited_cache::InheritedCache,
    missing::Missing,
    ownership::Exit,
    router::{PartDone, Router},
};
use crate::{
    device::{Io, IoDone, Run, push_run},
    error::{BlockError, Kind, Outcome},
    retry::Class,
    split::{Cut, Part, parts},
};

/// Chunks copied at a time by a flatten.
const COPIES_MAX: usize = 8;
/// Pause while a primary has yet to learn that its volume was flattened.
const FLATTEN_PAUSE: Duration = Duration::from_millis(50);
/// Interval between checks for a flatten while a parent does not answer, as when it has been purged.
const FLATTEN_CHECK: Duration = Duration::from_secs(2);

/// Runs an operation on a parent, through the parent's own queue.
type Submit = Box<dyn Fn(Io) -> LocalBoxFuture<'static, Result<IoDone, BlockError>>>;

/// A session, and for a clone the layers below it.
#[derive(Clone)]
pub(crate) struct Layer<D: Dial> {
    pub(super) session: Rc<Session<D>>,
    pub(super) parent: Option<Rc<Parent<D>>>,
}

/// A clone's session for its parent snapshot.
pub(super) struct Parent<D: Dial> {
    layer: Layer<D>,
    submit: Submit,
    /// Cleared when the clone turns out to have been flattened, after which the parent may be deleted.
    is_needed: Cell<bool>,
    /// When a slow read last checked for a flatten.
    checked: Cell<Instant>,
    /// The blocks that are known to be inherited. Only a hint, unless `is_alone` is set.
    cache: RefCell<InheritedCache>,
    /// Whether no other session can change this session's data without first fencing this session.
    is_alone: bool,
}

/// Whether a server refused a request as invalid. A restarted 0.4.0 shard acts as feature level 0 until its first
/// heartbeat, and refuses the requests of higher levels meanwhile.
fn is_unsupported<T>(result: &Result<T, BlockError>) -> bool {
    result.as_ref().is_err_and(|error| error.kind == Kind::Refused)
}

fn has_data(runs: &[Run]) -> bool {
    runs.iter().any(|run| run.data)
}

/// The blocks that the marked runs touch, by chunk of the volume, given the offset of the first run.
fn marked_blocks(mut offset: u64, runs: &[Run]) -> BTreeMap<u64, BlockSet> {
    let mut chunks: BTreeMap<u64, BlockSet> = BTreeMap::new();
    for &Run { len, data } in runs {
        let start = offset;
        let end = offset + len;
        for chunk in (start / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES)).filter(|_| data) {
            let within = |at: u64| at.saturating_sub(chunk * CHUNK_BYTES).min(CHUNK_BYTES);
            let blocks =
                (within(start) / BLOCK_BYTES) as u32..within(end).div_ceil(BLOCK_BYTES) as u32;
            let marked = chunks.entry(chunk).or_default();
            *marked = *marked | BlockSet::within(0, blocks);
        }
        offset = end;
    }
    chunks
}

/// Combines two lists of runs that start at the same offset. The result is as long as `own`.
fn combine(own: &[Run], inherited: &[Run], has_data: fn(bool, bool) -> bool) -> Vec<Run> {
    let mut merged: Vec<Run> = Vec::new();
    let mut others = inherited.iter().copied();
    let mut other = Run { len: 0, data: false };
    for run in own {
        let mut left = run.len;
        while left > 0 {
            if other.len == 0 {
                other = others.next().unwrap_or(Run { len: u64::MAX, data: false });
            }
            let len = left.min(other.len);
            let data = has_data(run.data, other.data);
            left -= len;
            other.len -= len;
            push_run(&mut merged, Run { len, data });
        }
    }
    merged
}

impl<D: Dial> Parent<D> {
    pub(super) fn new(layer: Layer<D>, submit: Submit, is_alone: bool) -> Self {
        let is_needed = Cell::new(true);
        let checked = Cell::new(Instant::now());
        Self { layer, submit, is_needed, checked, cache: RefCell::default(), is_alone }
    }
}

impl<D: Dial> Layer<D> {
    pub(super) fn router(&self) -> &Router<D> {
        &self.session.router
    }

    pub(super) fn snapshot(&self) -> Option<&rpc::Snapshot> {
        self.session.attached.snapshot.as_ref()
    }

    pub(super) fn parts(
        &self,
        offset: u64,
        len: u64,
        cut: Cut,
    ) -> impl Iterator<Item = Part> + use<D> {
        parts(offset, len, self.router().segment_bytes, cut)
    }

    /// Sends a request whose reply is a list of runs.
    pub(super) async fn runs(&self, part: Part, ask: Ask<Payload>) -> Result<Vec<Run>, BlockError> {
        match self.router().run_part(part.segment, Some(part.extent), ask).await? {
            PartDone::Hole => Ok(vec![Run { len: part.extent.len(), data: false }]),
            PartDone::Reply(Reply::Extents(runs)) => {
                let runs: Vec<_> =
                    runs.into_iter().map(|(len, data)| Run { len: u64::from(len), data }).collect();
                let covered: u64 = runs.iter().map(|r| r.len).sum();
                let whole = covered == part.extent.len();
                if whole { Ok(runs) } else { Err(self.unexpected_reply(part)) }
            }
            PartDone::Reply(_) => Err(self.unexpected_reply(part)),
        }
    }

    pub(super) fn unexpected_reply(&self, part: Part) -> BlockError {
        let offset = self.offset_of(part);
        let len = part.extent.len();
        BlockError { kind: Kind::Corrupt, outcome: Outcome::Unknown, offset, len, tries: 1 }
    }

    fn needed_parent(&self) -> Option<&Parent<D>> {
        self.parent.as_deref().filter(|parent| parent.is_needed.get())
    }

    /// Sends later requests, including the reads of ancestors, in the name of another program and instance.
    pub(crate) fn set_alias(&self, alias: Option<&(String, String)>) {
        self.router().links.set_alias(alias);
        if let Some(parent) = &self.parent {
            parent.layer.set_alias(alias);
        }
    }

    fn missing(&self) -> Option<&Missing> {
        self.session.attached.missing.as_ref()
    }

    /// Whether a live restore may have yet to copy data into `segment`.
    fn lacks_data(&self, segment: u32) -> bool {
        self.missing().is_some_and(|missing| missing.affects(segment))
    }

    /// Whether a live restore seems not to have placed `segment` yet. Asking the leader would take a lease on the
    /// segment's absence, for which the job would then have to wait.
    fn awaits_placement(&self, segment: u32) -> bool {
        self.lacks_data(segment) && self.router().map.route(segment).is_none()
    }

    /// Whether a primary may answer that blocks are inherited.
    pub(super) fn inherits(&self) -> bool {
        self.parent.is_some() || self.missing().is_some()
    }

    /// Whether the session reads a snapshot or a clone.
    pub(super) fn is_layered(&self) -> bool {
        self.inherits() || self.snapshot().is_some()
    }

    /// Ends the session and those of its ancestors.
    pub(super) async fn end(&self, exit: Exit) -> Result<(), MetaError> {
        let released = self.session.lock.release(self.session.stop(exit)).await;
        self.detach_ancestors().await;
        released
    }

    /// Ends the sessions of the ancestors. The clone's attachment covers them, so this makes no call to the leader.
    async fn detach_ancestors(&self) {
        let mut next = self.parent.as_deref();
        while let Some(Parent { layer: Self { session, parent }, .. }) = next {
            if let Err(error) = session.lock.release(session.stop(Exit::Unflushed)).await {
                tracing::warn!(%error, "cannot detach a clone's parent");
            }
            next = parent.as_deref();
        }
    }

    pub(super) fn offset_of(&self, part: Part) -> u64 {
        u64::from(part.segment) * self.router().segment_bytes + part.extent.offset()
    }

    /// Runs `io` on the parent. Returns `None` if the volume has none, or has been flattened.
    async fn on_parent(&self, io: Io) -> Result<Option<IoDone>, BlockError> {
        let Some(parent) = self.needed_parent() else { return Ok(None) };
        // Skip the ancestors that would only pass the read on.
        let mut owner = parent;
        while let Io::Read { offset, len } = io
            && let Some(next) = owner.layer.parent_with(offset, len.into())
        {
            owner = next;
        }
        tokio::select! {
            biased;
            result = (owner.submit)(io) => match result {
                Ok(done) => return Ok(Some(done)),
                Err(error) if parent.is_needed.get() && !self.session.is_standalone().await => return Err(error),
                Err(_) => {}
            },
            () = self.flattened(parent) => {}
        }
        if parent.is_needed.replace(false) {
            self.detach_ancestors().await;
        }
        Ok(None)
    }

    /// Returns the parent if this layer is known to inherit the whole range from it. The range must lie within one chunk.
    fn parent_with(&self, offset: u64, len: u64) -> Option<&Parent<D>> {
        let parent = self.needed_parent().filter(|_| self.inherited_len(offset, len) == len)?;
        let part = self.part_at(offset, len);
        let is_inherited =
            id_at(self.snapshot(), part.segment) == UNPLACED || self.expects_inherited(part);
        is_inherited.then_some(parent)
    }

    /// The cache of inherited blocks. `None` if no parent is needed, or while the source of a handover may still write.
    fn cache(&self) -> Option<&RefCell<InheritedCache>> {
        let is_incoming = self.session.lock.ownership().stage == rpc::HandoverStage::Incoming;
        self.needed_parent().filter(|_| !is_incoming).map(|parent| &parent.cache)
    }

    fn expects_inherited(&self, Part { segment, extent, .. }: Part) -> bool {
        self.cache().is_some_and(|cache| cache.borrow().covers(segment, extent))
    }

    fn forget_inherited(&self, Part { segment, extent, .. }: Part) {
        if let Some(parent) = &self.parent {
            parent.cache.borrow_mut().forget(segment, extent);
        }
    }

    /// Whether a read may go straight to the parent. A snapshot never changes, but the live volume needs a lease.
    async fn may_skip_primary(&self, part: Part) -> Result<bool, BlockError> {
        // A write with an unknown outcome may still take effect.
        let is_sure = |parent: &&Parent<D>| {
            parent.is_alone
                && !self.session.lock.ownership().is_in_doubt
                && self.expects_inherited(part)
        };
        let Some(Parent { cache, .. }) = self.needed_parent().filter(is_sure) else {
            return Ok(false);
        };
        if self.snapshot().is_some() {
            return Ok(true);
        }
        if cache.borrow().needs_renewal(part.segment, self.router().map.now()) {
            Box::pin(self.ask_inherited(cache, part)).await?;
        }
        Ok(self.expects_inherited(part)
            && cache.borrow().is_leased(part.segment, self.router().map.now()))
    }

    /// Asks for a lease and the inherited blocks of `part`. Returns `None` if another read is doing so, or if the
    /// primary [refuses the request](is_unsupported).
    async fn ask_inherited(
        &self,
        cache: &RefCell<InheritedCache>,
        part: Part,
    ) -> Result<Option<Vec<Run>>, BlockError> {
        let asked = self.router().map.now();
        if !cache.borrow_mut().begin_asking(asked) {
            return Ok(None);
        }
        let snapshot = id_at(self.snapshot(), part.segment);
        let ask = Ask::MapSnapshot { snapshot, since: Some(INHERITED), extent: part.extent };
        let runs = self.runs(part, ask).await;
        if is_unsupported(&runs) {
            return Ok(None);
        }
        runs.inspect(|_| cache.borrow_mut().renew(part.segment, asked)).map(Some)
    }

    /// Fetches the map of a segment that has turned out to inherit data.
    async fn learn_inherited(&self, segment: u32) -> Result<(), BlockError> {
        let Some(cache) = self.cache().filter(|cache| !cache.borrow().is_known(segment)) else {
            return Ok(());
        };
        let bytes = self.router().segment_bytes;
        let whole = self.part_at(u64::from(segment) * bytes, bytes);
        if let Some(runs) = Box::pin(self.ask_inherited(cache, whole)).await? {
            cache.borrow_mut().learn(segment, &runs);
        }
        Ok(())
    }

    /// Resolves once the clone is known to be flattened. Concurrent callers share their checks.
    async fn flattened(&self, parent: &Parent<D>) {
        while parent.is_needed.get() {
            sleep(FLATTEN_CHECK).await;
            if parent.checked.get().elapsed() >= FLATTEN_CHECK {
                parent.checked.set(Instant::now());
                if self.session.is_standalone().await {
                    return;
                }
            }
        }
    }

    /// How much of a range lies within the parent, which is smaller than a clone that has grown.
    fn inherited_len(&self, offset: u64, len: u64) -> u64 {
        let size = self.parent.as_ref().map_or(0, |parent| parent.layer.session.info().size_bytes);
        len.min(size.saturating_sub(offset))
    }

    /// Returns `None` if the volume has been flattened, or if a live restore must first copy the range.
    async fn read_parent(&self, offset: u64, len: u64) -> Result<Option<Bytes>, BlockError> {
        if let Some(missing) = self.missing() {
            let is_empty = !missing.has_data(self.part_at(offset, len).segment);
            return Ok(is_empty.then(|| BytesMut::zeroed(len as usize).freeze()));
        }
        let within = self.inherited_len(offset, len);
        if within == 0 {
            return Ok(self.parent.is_some().then(|| BytesMut::zeroed(len as usize).freeze()));
        }
        let read = self.on_parent(Io::Read { offset, len: within as u32 }).await?;
        let Some(IoDone::Data(data)) = read else { return Ok(None) };
        if within == len {
            return Ok(Some(data));
        }
        let mut padded = BytesMut::from(data);
        padded.resize(len as usize, 0);
        Ok(Some(padded.freeze()))
    }

    /// Waits before a retry, when the primary refers to a parent that this session cannot read: either a live restore
    /// must copy the chunk, or the primary has yet to learn of a flatten. Fails after the I/O timeout.
    async fn await_inherited(&self, part: Part, since: Instant) -> Result<(), BlockError> {
        let offset = self.offset_of(part);
        let refused = |kind| BlockError::refused(kind, offset, part.extent.len());
        if since.elapsed() >= self.router().io_timeout {
            return Err(refused(Kind::TimedOut));
        }
        if let Some(missing) = self.missing().filter(|missing| missing.affects(part.segment)) {
            let demand = missing.demand(&self.session.lock, offset / CHUNK_BYTES);
            return Box::pin(demand).await.map_err(refused);
        }
        sleep(FLATTEN_PAUSE).await;
        Ok(())
    }

    /// Reads one part of a snapshot or a clone.
    pub(super) async fn read_layered(&self, part: Part) -> Result<Bytes, BlockError> {
        let Part { segment, extent, .. } = part;
        let since = Instant::now();
        let offset = self.offset_of(part);
        if self.may_skip_primary(part).await?
            && let Some(data) = self.read_parent(offset, extent.len()).await?
        {
            return Ok(data);
        }
        if self.awaits_placement(segment) {
            self.await_inherited(part, since).await?;
        }
        loop {
            // A flatten that ends after the request may have placed the segment.
            let had_parent = self.needed_parent().is_some() || self.lacks_data(segment);
            let mut from_parent = pin!(maybe_done(self.read_parent(offset, extent.len())));
            let is_expected = self.expects_inherited(part);
            if is_expected {
                // One poll sends the request, so that it runs in parallel with the one to the clone's primary.
                from_parent.as_mut().now_or_never();
            }
            let done = match id_at(self.snapshot(), segment) {
                UNPLACED => PartDone::Hole,
                LIVE => self.router().run_part(segment, Some(extent), Ask::Read { extent }).await?,
                snapshot => {
                    let ask = Ask::ReadSnapshot { snapshot, extent };
                    match self.router().run_part(segment, Some(extent), ask).await? {
                        // A segment of a snapshot disappears only when the volume is purged.
                        PartDone::Hole => return Err(self.unexpected_reply(part)),
                        done @ PartDone::Reply(_) => done,
                    }
                }
            };
            let (is_absent, own) = match done {
                PartDone::Reply(Reply::Data(payload)) => {
                    if is_expected {
                        self.forget_inherited(part);
                    }
                    return Ok(payload.data);
                }
                PartDone::Reply(Reply::Inherited) => (false, None),
                PartDone::Reply(Reply::PartlyInherited(partial)) => (false, Some(partial)),
                PartDone::Reply(_) => return Err(self.unexpected_reply(part)),
                PartDone::Hole if had_parent => (true, None),
                PartDone::Hole => return Ok(BytesMut::zeroed(extent.len() as usize).freeze()),
            };
            if !is_absent {
                self.learn_inherited(segment).await?;
            }
            from_parent.as_mut().await;
            match from_parent.take_output().expect("the read has ended")? {
                Some(data) => {
                    let Some((inherited, own)) = own.map(|partial| *partial) else {
                        return Ok(data);
                    };
                    let mut merged = BytesMut::from(data);
                    copy_blocks(extent, BlockSet::ALL - inherited, &own.data, &mut merged);
                    return Ok(merged.freeze());
                }
                // The flatten may have placed the segment since, so ask again.
                None if is_absent && !self.lacks_data(segment) => {}
                None => self.await_inherited(part, since).await?,
            }
        }
    }

    /// Sends a write, zero or compare. A clone first copies up the blocks or the chunk that its primary asks for.
    ///
    /// An `async fn` would keep another copy of the arguments in every request's future.
    pub(super) fn run_change(
        &self,
        part: Part,
        ask: Ask<Payload>,
    ) -> impl Future<Output = Result<PartDone, BlockError>> {
        if self.inherits() {
            return futures::future::Either::Left(Box::pin(self.change_clone(part, ask)));
        }
        futures::future::Either::Right(self.router().run_part(part.segment, Some(part.extent), ask))
    }

    async fn change_clone(&self, part: Part, ask: Ask<Payload>) -> Result<PartDone, BlockError> {
        let since = Instant::now();
        loop {
            let has_parent = match self.send_change(part, ask.clone()).await? {
                PartDone::Reply(Reply::Inherited) => Box::pin(self.copy_up_chunk(part)).await?,
                PartDone::Reply(Reply::InheritedEdges) => {
                    Box::pin(self.copy_up_edges(part)).await?
                }
                done => return Ok(done),
            };
            if !has_parent {
                self.await_inherited(part, since).await?;
            }
        }
    }

    /// Sends one change to a clone. Zeroing places a missing segment only if the parent has data in the range.
    pub(super) async fn send_change(
        &self,
        part: Part,
        ask: Ask<Payload>,
    ) -> Result<PartDone, BlockError> {
        let Part { segment, extent, .. } = part;
        self.forget_inherited(part);
        let may_skip =
            matches!(ask, Ask::Zero { .. }) && self.router().map.route(segment).is_none();
        // If the parent turns out to be gone, the flatten has placed every segment that has data.
        if may_skip && !has_data(&self.parent_extents(part).await?.unwrap_or_default()) {
            return self.router().run_part(segment, Some(extent), ask).await;
        }
        self.router().run_part_as(Class::Write, segment, Some(extent), ask).await
    }

    pub(super) fn part_at(&self, offset: u64, len: u64) -> Part {
        self.parts(offset, len, Cut::Segments).next().expect("a range has a part")
    }

    /// Splits a part into its whole chunks, which a clone zeroes without copying, and the pieces around them.
    pub(super) fn split_at_whole_chunks(&self, part: Part) -> impl Iterator<Item = Part> {
        let start = self.offset_of(part);
        let end = self.offset_of(part) + part.extent.len();
        let first = start.next_multiple_of(CHUNK_BYTES).min(end);
        let last = (end - end % CHUNK_BYTES).max(first);
        let ranges = [start..first, first..last, last..end].into_iter();
        ranges.filter(|r| !r.is_empty()).map(move |r| self.part_at(r.start, r.end - r.start))
    }

    /// Copies up the chunk of `part`. A hole in the parent is not transferred. Returns false if there is no parent.
    async fn copy_up_chunk(&self, part: Part) -> Result<bool, BlockError> {
        let offset = self.offset_of(part) / CHUNK_BYTES * CHUNK_BYTES;
        let inherited = self.parent_extents(self.part_at(offset, CHUNK_BYTES)).await?;
        if inherited.is_some_and(|runs| !has_data(&runs)) {
            let sent = self.fill_chunk(offset / CHUNK_BYTES, None).await;
            if !is_unsupported(&sent) {
                return sent.map(|()| true);
            }
        }
        self.copy_up(offset, CHUNK_BYTES).await
    }

    /// Copies up the partly covered blocks at the edges of `part`. If there are none, copies up its first block, for a compare.
    async fn copy_up_edges(&self, part: Part) -> Result<bool, BlockError> {
        let mut blocks: Vec<u32> = part.extent.edge_blocks().collect();
        if blocks.is_empty() {
            blocks.push(part.extent.blocks().start);
        }
        let start = self.offset_of(part) - part.extent.offset();
        let copy = |block: u32| self.copy_up(start + u64::from(block) * BLOCK_BYTES, BLOCK_BYTES);
        let copied = futures::future::try_join_all(blocks.into_iter().map(copy)).await?;
        Ok(!copied.contains(&false))
    }

    /// Copies those blocks of a range from the parent that the clone lacks. Returns false if there is no parent.
    async fn copy_up(&self, offset: u64, len: u64) -> Result<bool, BlockError> {
        let Some(data) = self.read_parent(offset, len).await? else { return Ok(false) };
        self.send_copy(offset, data).await.map(|()| true)
    }

    /// Gives the inherited blocks of a chunk their contents. `None` stands for a hole.
    pub(crate) async fn fill_chunk(
        &self,
        chunk: u64,
        data: Option<Bytes>,
    ) -> Result<(), BlockError> {
        let hole = || BytesMut::zeroed(SECTOR_BYTES as usize).freeze();
        self.send_copy(chunk * CHUNK_BYTES, data.unwrap_or_else(hole)).await
    }

    /// Copies up whole blocks of one chunk.
    pub(crate) async fn send_copy(&self, offset: u64, data: Bytes) -> Result<(), BlockError> {
        let part = self.part_at(offset, data.len() as u64);
        let ask = Ask::CopyUp { extent: part.extent, data: Payload::new(part.extent, data) };
        // The primary answers only when the copy is durable, so no flush is owed.
        match self.router().run_part(part.segment, Some(part.extent), ask).await? {
            PartDone::Reply(Reply::Done(_)) => Ok(()),
            PartDone::Reply(_) | PartDone::Hole => Err(self.unexpected_reply(part)),
        }
    }

    /// Copies up every chunk of one segment that inherits data.
    pub(crate) async fn copy_up_segment(&self, segment: u32) -> Result<(), BlockError> {
        let chunks = self.inherited_chunks(segment).await?;
        let copy = |chunk: u64| self.copy_up(chunk * CHUNK_BYTES, CHUNK_BYTES);
        let copies = stream::iter(chunks.into_keys()).map(copy);
        copies.buffer_unordered(COPIES_MAX).try_for_each(|_| async { Ok(()) }).await
    }

    /// The chunks of one segment that may inherit data.
    pub(crate) async fn inherited_chunks(
        &self,
        segment: u32,
    ) -> Result<BTreeMap<u64, BlockSet>, BlockError> {
        let Some(part) = self.whole_segment(segment) else { return Ok(BTreeMap::new()) };
        Ok(marked_blocks(self.offset_of(part), &self.inherited_extents(part).await?))
    }

    fn whole_segment(&self, segment: u32) -> Option<Part> {
        let offset = u64::from(segment) * self.router().segment_bytes;
        let len = self.session.info().size_bytes.checked_sub(offset)?;
        self.parts(offset, len, Cut::Segments).next()
    }

    /// The parent's extents, which end with the parent. Returns `None` if there is no parent.
    async fn parent_extents(&self, part: Part) -> Result<Option<Vec<Run>>, BlockError> {
        if let Some(missing) = self.missing() {
            // A segment that stays unplaced would otherwise count as data for the rest of the session.
            if self.awaits_placement(part.segment) {
                Box::pin(missing.check_finished(&self.session.lock)).await;
            }
            // Only the job knows the source's holes, so all missing data counts as data.
            let data = missing.has_data(part.segment);
            let is_known = !data || missing.affects(part.segment);
            return Ok(is_known.then(|| vec![Run { len: part.extent.len(), data }]));
        }
        let offset = self.offset_of(part);
        let len = self.inherited_len(offset, part.extent.len());
        if len == 0 {
            return Ok(self.needed_parent().map(|_| Vec::new()));
        }
        Ok(match self.on_parent(Io::Extents { offset, len }).await? {
            Some(IoDone::Extents(runs)) => Some(runs),
            Some(_) | None => None,
        })
    }

    /// Marks the chunks that inherit data.
    async fn inherited_extents(&self, part: Part) -> Result<Vec<Run>, BlockError> {
        let parent = self.parent_extents(part).await?.unwrap_or_default();
        let snapshot = id_at(self.snapshot(), part.segment);
        if snapshot == UNPLACED || !has_data(&parent) || self.awaits_placement(part.segment) {
            return Ok(parent);
        }
        let ask = Ask::MapSnapshot { snapshot, since: Some(PARENT), extent: part.extent };
        let own = self.runs(part, ask).await?;
        Ok(combine(&own, &parent, |is_own, has_data| has_data && !is_own))
    }

    pub(super) async fn layered_extents(&self, part: Part) -> Result<Vec<Run>, BlockError> {
        // Ask for the stored chunks last, so that a chunk that is copied up meanwhile appears in one of the lists.
        let inherited = self.inherited_extents(part).await?;
        let stored = self.map_part(part, self.snapshot(), None).await?;
        Ok(combine(&stored, &inherited, |stored, inherited| stored || inherited))
    }

    async fn map_part(
        &self,
        part: Part,
        of: Option<&rpc::Snapshot>,
        since: Option<&rpc::Snapshot>,
    ) -> Result<Vec<Run>, BlockError> {
        let snapshot = id_at(of, part.segment);
        let extent = part.extent;
        let since = since.map(|since| id_at(Some(since), part.segment));
        let ask = match (snapshot, since) {
            (UNPLACED, None | Some(UNPLACED)) => {
                return Ok(vec![Run { len: extent.len(), data: false }]);
            }
            (LIVE, None) => Ask::Extents { extent },
            _ => Ask::MapSnapshot { snapshot, since, extent },
        };
        self.runs(part, ask).await
    }

    /// Returns, by chunk, the blocks of one segment that may differ between the snapshots `since` and `of`. Without
    /// `since`, returns the blocks of the chunks that `of` stores. If `of` is `None`, the live volume is used. Blocks
    /// beyond the session's size are omitted.
    pub(crate) async fn map_segment(
        &self,
        segment: u32,
        of: Option<&rpc::Snapshot>,
        since: Option<&rpc::Snapshot>,
    ) -> Result<BTreeMap<u64, BlockSet>, BlockError> {
        let Some(part) = self.whole_segment(segment) else { return Ok(BTreeMap::new()) };
        Ok(marked_blocks(self.offset_of(part), &self.map_part(part, of, since).await?))
    }

    /// Asks a segment's primary for its usage, in blocks. Returns `None` if its snapshots are not exactly those
    /// among `snapshots` that include the segment.
    pub(crate) async fn segment_usage(
        &self,
        segment: u32,
        snapshots: &[rpc::Snapshot],
    ) -> Result<Option<Usage>, BlockError> {
        let part = self.part_at(u64::from(segment) * self.router().segment_bytes, BLOCK_BYTES);
        let ask = Ask::ReadSnapshot { snapshot: BLOCK_USAGE, extent: part.extent };
        let done = self.router().run_part(segment, Some(part.extent), ask).await?;
        let PartDone::Reply(Reply::Data(block)) = done else { return Ok(None) };
        let usage = Usage::decode(&block.data).ok_or_else(|| self.unexpected_reply(part))?;
        let ids = snapshots.iter().map(|snapshot| id_at(Some(snapshot), segment));
        let is_same = ids.filter(|&id| id != UNPLACED).eq(usage.exclusive.keys().copied());
        Ok(is_same.then_some(usage))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_union_has_data_wherever_either_side_has(
            own in vec((1..9_u64, any::<bool>()), 0..9), other in vec((1..9_u64, any::<bool>()), 0..9),
        ) {
            let runs = |all: &[(u64, bool)]| all.iter().map(|&(len, data)| Run { len, data }).collect::<Vec<_>>();
            let flat = |all: &[Run]| all.iter().flat_map(|run| vec![run.data; run.len as usize]).collect::<Vec<_>>();
            let (own, other) = (runs(&own), runs(&other));
            let padded = flat(&other).into_iter().chain(std::iter::repeat(false));
            let expected: Vec<_> = flat(&own).into_iter().zip(padded).map(|(a, b)| a || b).collect();
            prop_assert_eq!(flat(&combine(&own, &other, |a, b| a || b)), expected);
        }
    }
}
