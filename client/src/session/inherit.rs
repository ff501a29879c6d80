//! What a session reads beyond its volume's live segments: an attached snapshot, or the parent of a clone.

use std::{cell::Cell, rc::Rc, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _, future::LocalBoxFuture, stream};
use tidewater_proto::{
    entry::Payload,
    geometry::CHUNK_BYTES,
    meta_client::{MetaClient, MetaCode},
    peer::{Action as Ask, Reply},
    rpc,
    snapshot::{LIVE, UNPLACED},
};
use tokio::time::{Instant, sleep};

use super::{
    LocalVolume, OpenError, ancestor::Ancestor, dial::Dial, environment::Environment,
    part::PartDone,
};
use crate::{
    device::{Io, IoDone, LocalBlockDevice as _, Run},
    error::{BlockError, Kind},
    open::Open,
    split::{Cut, Part},
};

/// Chunks copied at a time by a flatten.
const COPIES_MAX: usize = 8;
/// Pause while a primary has yet to learn that its volume was flattened.
const FLATTEN_PAUSE: Duration = Duration::from_millis(50);
/// Interval between checks for a flatten while a parent does not answer, as when it has been purged.
const FLATTEN_CHECK: Duration = Duration::from_secs(2);

/// The client of the meta nodes that a clone shares with its ancestors, and their configured addresses.
type Meta<'a> = (&'a Rc<MetaClient>, &'a [String]);

/// A clone's session for its parent snapshot.
pub(super) struct Parent<D: Dial> {
    volume: LocalVolume<D>,
    /// Cleared when the clone turns out to have been flattened, after which the parent may be deleted.
    is_needed: Cell<bool>,
    /// When a slow read last checked for a flatten.
    checked: Cell<Instant>,
}

/// The id under which `segment` knows `snapshot`, or the live volume for `None`.
fn id_at(snapshot: Option<&rpc::Snapshot>, segment: u32) -> u64 {
    let Some(snapshot) = snapshot else { return LIVE };
    let (ranges, _) = snapshot.segment_ranges.as_chunks::<2>();
    let at = ranges.partition_point(|[_, last]| *last < segment);
    if ranges.get(at).is_some_and(|[first, _]| *first <= segment) { snapshot.id } else { UNPLACED }
}

/// Combines two lists of runs that start at the same offset. The result is as long as `own`.
fn union(own: &[Run], inherited: &[Run]) -> Vec<Run> {
    let mut merged: Vec<Run> = Vec::new();
    let (mut others, mut other) = (inherited.iter().copied(), Run { len: 0, data: false });
    for run in own {
        let mut left = run.len;
        while left > 0 {
            if other.len == 0 {
                other = others.next().unwrap_or(Run { len: u64::MAX, data: false });
            }
            let (len, data) = (left.min(other.len), run.data || other.data);
            (left, other.len) = (left - len, other.len - len);
            match merged.last_mut() {
                Some(last) if last.data == data => last.len += len,
                _ => merged.push(Run { len, data }),
            }
        }
    }
    merged
}

impl LocalVolume {
    /// Opens the ancestors of a clone. Detaches the clone if that fails.
    pub(super) fn with_parent<'a>(
        self,
        meta: Meta<'a>,
        name: &'a str,
        options: &'a Open,
    ) -> LocalBoxFuture<'a, Result<Self, OpenError>> {
        Box::pin(async move {
            let Some(link) = self.session.parent.clone() else { return Ok(self) };
            match self.open_parent(meta, name, options, &link).await {
                Ok(volume) => {
                    let checked = Cell::new(Instant::now());
                    let parent = Parent { volume, is_needed: Cell::new(true), checked };
                    Ok(Self { parent: Some(Rc::new(parent)), ..self })
                }
                // The clone was flattened after it was attached.
                Err(OpenError::Meta { source, .. })
                    if source.code == MetaCode::NotFound && self.session.is_standalone().await =>
                {
                    Ok(self)
                }
                Err(error) => {
                    drop(self.detach().await);
                    Err(error)
                }
            }
        })
    }

    async fn open_parent(
        &self,
        (meta, endpoints): Meta<'_>,
        clone: &str,
        options: &Open,
        link: &rpc::Snapshot,
    ) -> Result<Self, OpenError> {
        let (name, options) = (&link.volume, options.for_parent(clone, &link.name));
        let environment = if self.session.covers_ancestors {
            let request =
                rpc::AncestorRequest { session: self.session.id.0, volume: link.volume_id };
            Environment::real(Rc::new(Ancestor { meta: Rc::clone(meta), request }), None)
        } else {
            Environment::real(Rc::<MetaClient>::clone(meta), Some(endpoints.to_vec()))
        };
        let volume = Self::open_in(environment, name, &options, Arc::default()).await?;
        let opened = volume.session.snapshot.as_ref().map(|opened| (opened.volume_id, opened.id));
        if opened != Some((link.volume_id, link.id)) {
            // The parent was renamed between the two attaches.
            drop(volume.detach().await);
            return Err(OpenError::Malformed {
                volume: clone.to_owned(),
                what: "the clone's parent",
            });
        }
        volume.with_parent((meta, endpoints), name, &options).await
    }
}

impl<D: Dial> LocalVolume<D> {
    fn needed_parent(&self) -> Option<&Parent<D>> {
        self.parent.as_deref().filter(|parent| parent.is_needed.get())
    }

    /// Whether the session reads a snapshot or a clone.
    pub(super) fn is_layered(&self) -> bool {
        self.parent.is_some() || self.session.snapshot.is_some()
    }

    /// Ends the ancestors' sessions. Below feature level 2 they have attachments, and a leftover one only delays
    /// the deletion of the parent volume.
    pub(super) async fn detach_ancestors(&self) {
        let mut next = self.parent.as_deref();
        while let Some(Parent { volume, .. }) = next {
            if let Err(error) = volume.session.detach().await {
                tracing::warn!(%error, "cannot detach a clone's parent");
            }
            next = volume.parent.as_deref();
        }
    }

    fn offset_of(&self, part: Part) -> u64 {
        u64::from(part.segment) * self.session.segment_bytes + part.extent.offset()
    }

    /// Runs `io` on the parent. Returns `None` if the volume has none, or has been flattened.
    async fn on_parent(&self, io: Io) -> Result<Option<IoDone>, BlockError> {
        let Some(parent) = self.needed_parent() else { return Ok(None) };
        let submitted: LocalBoxFuture<'_, _> = Box::pin(parent.volume.submit(io));
        tokio::select! {
            biased;
            result = submitted => match result {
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
        let size = self.parent.as_ref().map_or(0, |parent| parent.volume.info().size_bytes);
        len.min(size.saturating_sub(offset))
    }

    async fn read_parent(&self, offset: u64, len: u64) -> Result<Option<Bytes>, BlockError> {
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

    /// Pauses before asking again a primary that expects a parent which this session does not have.
    async fn await_flatten(&self, part: Part, since: Instant) -> Result<(), BlockError> {
        if since.elapsed() >= self.session.io_timeout {
            let (offset, len) = (self.offset_of(part), part.extent.len());
            return Err(BlockError::refused(Kind::TimedOut, offset, len));
        }
        sleep(FLATTEN_PAUSE).await;
        Ok(())
    }

    /// Reads one part of a snapshot or a clone.
    pub(super) async fn read_layered(&self, part: Part) -> Result<Bytes, BlockError> {
        let (Part { segment, extent, .. }, since) = (part, Instant::now());
        loop {
            let done = match id_at(self.session.snapshot.as_ref(), segment) {
                UNPLACED => PartDone::Hole,
                LIVE => self.session.run_part(segment, Some(extent), Ask::Read { extent }).await?,
                snapshot => {
                    let ask = Ask::ReadSnapshot { snapshot, extent };
                    match self.session.run_part(segment, Some(extent), ask).await? {
                        // A segment of a snapshot disappears only when the volume is purged.
                        PartDone::Hole => return Err(self.unexpected_reply(part)),
                        done @ PartDone::Reply(_) => done,
                    }
                }
            };
            let is_absent = match done {
                PartDone::Reply(Reply::Data(payload)) => return Ok(payload.data),
                PartDone::Reply(Reply::Inherited) => false,
                PartDone::Reply(_) => return Err(self.unexpected_reply(part)),
                PartDone::Hole if self.needed_parent().is_some() => true,
                PartDone::Hole => return Ok(BytesMut::zeroed(extent.len() as usize).freeze()),
            };
            match self.read_parent(self.offset_of(part), extent.len()).await? {
                Some(data) => return Ok(data),
                // The flatten may have placed the segment since, so ask again.
                None if is_absent => {}
                None => self.await_flatten(part, since).await?,
            }
        }
    }

    /// Sends a write, zero or compare. A clone first copies up the chunk if it is inherited.
    ///
    /// An `async fn` would keep another copy of the arguments in every request's future.
    pub(super) fn run_change(
        &self,
        part: Part,
        ask: Ask<Payload>,
    ) -> impl Future<Output = Result<PartDone, BlockError>> {
        if self.parent.is_some() {
            return futures::future::Either::Left(Box::pin(self.change_clone(part, ask)));
        }
        futures::future::Either::Right(self.session.run_part(part.segment, Some(part.extent), ask))
    }

    async fn change_clone(&self, part: Part, ask: Ask<Payload>) -> Result<PartDone, BlockError> {
        let since = Instant::now();
        loop {
            let done = self.session.run_part(part.segment, Some(part.extent), ask.clone()).await?;
            let is_inherited = match done {
                PartDone::Reply(Reply::Inherited) => true,
                PartDone::Hole => self.needed_parent().is_some(),
                PartDone::Reply(_) => false,
            };
            if !is_inherited {
                return Ok(done);
            }
            if !self.copy_up(self.offset_of(part) / CHUNK_BYTES).await? {
                self.await_flatten(part, since).await?;
            }
        }
    }

    /// Copies a chunk from the parent unless the clone already has it. Returns false if there is no parent.
    async fn copy_up(&self, chunk: u64) -> Result<bool, BlockError> {
        let offset = chunk * CHUNK_BYTES;
        let Some(data) = self.read_parent(offset, CHUNK_BYTES).await? else { return Ok(false) };
        let part = self.parts(offset, CHUNK_BYTES, Cut::Chunks).next().expect("a chunk is a part");
        let ask = Ask::CopyUp { extent: part.extent, data: Payload::new(part.extent, data) };
        // The primary answers only when the copy is durable, so no flush is owed.
        match self.session.run_part(part.segment, Some(part.extent), ask).await? {
            PartDone::Reply(Reply::Done(_)) => Ok(true),
            PartDone::Reply(_) | PartDone::Hole => Err(self.unexpected_reply(part)),
        }
    }

    /// Copies up every chunk of one segment that has data in the parent.
    pub(crate) async fn copy_up_segment(&self, segment: u32) -> Result<(), BlockError> {
        let Some(part) = self.whole_segment(segment) else { return Ok(()) };
        let (mut offset, mut chunks) = (self.offset_of(part), Vec::new());
        for run in self.parent_extents(part).await? {
            if run.data {
                chunks.extend(offset / CHUNK_BYTES..(offset + run.len).div_ceil(CHUNK_BYTES));
            }
            offset += run.len;
        }
        let copies = stream::iter(chunks).map(|chunk| self.copy_up(chunk));
        copies.buffer_unordered(COPIES_MAX).try_for_each(|_| async { Ok(()) }).await
    }

    fn whole_segment(&self, segment: u32) -> Option<Part> {
        let offset = u64::from(segment) * self.session.segment_bytes;
        let len = self.info().size_bytes.checked_sub(offset)?;
        self.parts(offset, len, Cut::Segments).next()
    }

    async fn parent_extents(&self, part: Part) -> Result<Vec<Run>, BlockError> {
        let offset = self.offset_of(part);
        let len = self.inherited_len(offset, part.extent.len());
        if len > 0
            && let Some(IoDone::Extents(runs)) = self.on_parent(Io::Extents { offset, len }).await?
        {
            return Ok(runs);
        }
        Ok(Vec::new())
    }

    /// The extents of a snapshot or a clone. A chunk that a clone has zeroed counts as data if the parent has it.
    pub(super) async fn layered_extents(&self, part: Part) -> Result<Vec<Run>, BlockError> {
        // Ask the parent first: if it is gone, the flatten has finished and the clone has every chunk.
        let inherited = self.parent_extents(part).await?;
        Ok(union(&self.map_part(part, self.session.snapshot.as_ref(), None).await?, &inherited))
    }

    async fn map_part(
        &self,
        part: Part,
        of: Option<&rpc::Snapshot>,
        since: Option<&rpc::Snapshot>,
    ) -> Result<Vec<Run>, BlockError> {
        let (snapshot, extent) = (id_at(of, part.segment), part.extent);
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

    /// Marks the chunks of one segment that differ between two snapshots, or without `since` those that `of` stores.
    /// `None` for `of` stands for the live volume. The runs end at the session's size.
    pub(crate) async fn map_segment(
        &self,
        segment: u32,
        of: Option<&rpc::Snapshot>,
        since: Option<&rpc::Snapshot>,
    ) -> Result<Vec<Run>, BlockError> {
        match self.whole_segment(segment) {
            Some(part) => self.map_part(part, of, since).await,
            None => Ok(Vec::new()),
        }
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
            prop_assert_eq!(flat(&union(&own, &other)), expected);
        }
    }
}
