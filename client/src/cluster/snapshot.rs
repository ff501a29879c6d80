//! Snapshots and clones. Comparisons run in the client, over the data plane.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES},
    inherited::BlockSet,
    meta_client::{CallTimeouts, MetaCode, MetaError},
    rpc,
    snapshot::Usage,
};

use super::{Cluster, jobs::call};
use crate::{BlockDevice as _, BlockError, CloseError, Open, OpenError, Volume};

/// Segments queried, or chunks restored, at a time.
pub(super) const PARALLEL: usize = 16;
/// Timeouts after which a snapshot that is still being created is given up.
pub(super) const CREATE_TIMEOUTS_MAX: u32 = 64;

super::service_calls! {
    snapshots_client::SnapshotsClient:
    /// Lists the snapshots of one volume, or of all volumes.
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsReply;
    /// Returns one snapshot.
    get_snapshot(SnapshotRequest) -> Snapshot;
    /// Lists the snapshots that were cut together with one, including itself. All must still be readable.
    list_snapshot_group(SnapshotRequest) -> ListSnapshotsReply;
    /// Clones several snapshots of one cut. Creates all of the clones, or none.
    clone_snapshot_group(CloneGroupRequest) -> Empty;
    /// Deletes a snapshot that has no clones. Its readers get errors, and its space is freed in the background.
    delete_snapshot(DeleteSnapshotRequest) -> Empty;
    /// Sets or removes a volume's snapshot schedule.
    set_snapshot_schedule(SnapshotSchedule) -> Empty;
    /// Lists the snapshot schedules.
    list_snapshot_schedules(Empty) -> ListSnapshotSchedulesReply;
}

/// Why an operation on the contents of a snapshot or clone failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The metadata cluster refused, or did not answer.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// The volume or snapshot could not be attached.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A request to a chunkserver failed.
    #[error(transparent)]
    Io(#[from] BlockError),
    /// The operation succeeded, but its attachment was not released.
    #[error(transparent)]
    Close(#[from] CloseError),
    /// The job was cancelled, another client took it over, or its attachment expired.
    #[error("the job was cancelled or taken over, or its attachment expired")]
    Cancelled,
    /// A rollback failed, and the volume has the contents that it had before.
    #[error("the rollback failed, and the volume is unchanged: {0}")]
    NotRolledBack(BlockError),
    /// A rollback, or its cancellation, stopped midway. The volume refuses attachments until one of them finishes.
    #[error("the rollback is unfinished, and the volume cannot be attached: {0}")]
    Unfinished(Box<SnapshotError>),
}

/// The space that a volume's snapshots hold on each replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotUsage {
    /// Bytes stored for the live volume, excluding those that a clone inherits.
    pub live_bytes: u64,
    /// Bytes that deleting all snapshots would free.
    pub held_bytes: u64,
    /// Each readable snapshot, oldest first, with the bytes of data that no other snapshot needs.
    pub snapshots: Vec<(rpc::Snapshot, u64)>,
    /// Live and held bytes, summed over the members of each segment.
    pub stored_bytes: u64,
}

/// Gives a request the id that makes its repetition harmless, unless it has one.
pub(super) fn identified(mut request: rpc::CreateSnapshotRequest) -> rpc::CreateSnapshotRequest {
    if request.request == 0 {
        request.request = rand::random::<u64>() | 1;
    }
    request
}

pub(super) fn conflict(message: String) -> SnapshotError {
    MetaError::new(MetaCode::Conflict, message).into()
}

/// Closes `volume`, even after an error: a leaked attachment would block the volume's deletion.
pub(super) async fn closing<T>(
    volume: &Volume,
    work: impl Future<Output = Result<T, SnapshotError>>,
) -> Result<T, SnapshotError> {
    let result = work.await;
    let closed = volume.clone().close().await;
    let value = result?;
    closed?;
    Ok(value)
}

/// The chunks that have [`marked_blocks`].
pub(super) async fn marked_chunks(
    volume: &Volume,
    segment: u32,
    of: Option<&rpc::Snapshot>,
    since: Option<&rpc::Snapshot>,
) -> Result<BTreeSet<u64>, BlockError> {
    Ok(marked_blocks(volume, segment, of, since).await?.into_keys().collect())
}

/// The blocks of a segment that may differ between `since` and `of`, keyed by chunk of the volume. Without `since`, the blocks of
/// the chunks that `of` stores. See `LocalVolume::map_segment`.
pub(super) async fn marked_blocks(
    volume: &Volume,
    segment: u32,
    of: Option<&rpc::Snapshot>,
    since: Option<&rpc::Snapshot>,
) -> Result<BTreeMap<u64, BlockSet>, BlockError> {
    let of = of.cloned();
    let since = since.cloned();
    volume
        .in_session(move |local| async move {
            local.map_segment(segment, of.as_ref(), since.as_ref()).await
        })
        .await
}

/// Measures one segment in blocks. That takes one request if its primary agrees on the list of `snapshots`.
async fn segment_usage(
    volume: &Volume,
    segment: u32,
    snapshots: &Arc<[rpc::Snapshot]>,
) -> Result<Usage, BlockError> {
    if !snapshots.is_empty() {
        let all = Arc::clone(snapshots);
        let asked =
            volume.in_session(move |local| async move { local.segment_usage(segment, &all).await });
        if let Some(usage) = asked.await? {
            return Ok(usage);
        }
    }
    let mut usage = Usage::default();
    let mut changed_before = None;
    for (i, snapshot) in snapshots.iter().enumerate() {
        let stored = marked_chunks(volume, segment, Some(snapshot), None).await?;
        let changed = marked_chunks(volume, segment, snapshots.get(i + 1), Some(snapshot)).await?;
        // Each version of a chunk is counted at the last snapshot that contains it.
        let ending: Vec<_> = stored.intersection(&changed).collect();
        let is_new = |chunk: &u64| {
            changed_before.as_ref().is_none_or(|set: &BTreeSet<u64>| set.contains(chunk))
        };
        usage.held += (ending.len() * CHUNK_BLOCKS) as u32;
        let exclusive = ending.iter().filter(|chunk| is_new(chunk)).count();
        usage.exclusive.insert(snapshot.id, (exclusive * CHUNK_BLOCKS) as u32);
        changed_before = Some(changed);
    }
    usage.live = (marked_chunks(volume, segment, None, None).await?.len() * CHUNK_BLOCKS) as u32;
    Ok(usage)
}

#[doc(hidden)]
impl Cluster {
    /// Takes one crash-consistent snapshot of the named volumes, and returns it for each of them. Writes are held
    /// briefly meanwhile. The call outlasts its timeout for as long as the leader reports that it is still creating
    /// the snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the name is taken or invalid, or a segment is unavailable. An unanswered request may still
    /// have taken effect.
    pub async fn create_snapshot(
        &self,
        request: rpc::CreateSnapshotRequest,
    ) -> Result<rpc::ListSnapshotsReply, MetaError> {
        let request = identified(request);
        let call = || call!(self, snapshots_client::SnapshotsClient, create_snapshot, &request);
        self.until_created(&request, call).await
    }

    /// Repeats a call that has timed out, while the leader is still creating its snapshot.
    pub(super) async fn until_created<
        F: Future<Output = Result<rpc::ListSnapshotsReply, MetaError>>,
    >(
        &self,
        request: &rpc::CreateSnapshotRequest,
        call: impl Fn() -> F,
    ) -> Result<rpc::ListSnapshotsReply, MetaError> {
        for _ in 1..CREATE_TIMEOUTS_MAX {
            match call().await {
                Err(error) if error.is_transient() && self.has_begun(request).await => {}
                result => return result,
            }
        }
        call().await
    }

    /// Whether the leader lists the requested snapshot, in any state.
    async fn has_begun(&self, request: &rpc::CreateSnapshotRequest) -> bool {
        let Some(volume) = request.volumes.first() else { return false };
        let call = |channel| {
            let mut client = rpc::snapshots_client::SnapshotsClient::new(channel);
            let asked = rpc::SnapshotRequest { volume: volume.clone(), name: request.name.clone() };
            async move { client.get_snapshot(asked).await }
        };
        let timeouts = CallTimeouts { total: self.timeouts.per_try, ..self.timeouts };
        self.meta.call_service(timeouts, call).await.is_ok()
    }

    /// Implements [`VolumeRef::changed_ranges`](crate::VolumeRef::changed_ranges), with the errors of a job.
    pub async fn snapshot_diff(
        &self,
        volume: &str,
        from: &str,
        to: Option<&str>,
    ) -> Result<Vec<Range<u64>>, SnapshotError> {
        let from = self.readable(volume, from).await?;
        let to = match to {
            Some(to) => Some(self.readable(volume, to).await?),
            None => None,
        };
        // The newer side has the larger size.
        let newer = to.as_ref().map(|to| if to.id > from.id { to } else { &from });
        let options = self.tool("diff");
        let options = newer.map_or_else(|| options.clone(), |s| options.clone().snapshot(&s.name));
        let opened = self.volume(volume).open(options).await?;
        closing(&opened, self.changed_ranges(&opened, to.as_ref(), Some(&from))).await
    }

    /// Opens a snapshot of `volume` for reading, with that handle's key.
    pub async fn open_snapshot_of(
        &self,
        volume: &Volume,
        snapshot: &rpc::Snapshot,
    ) -> Result<Volume, OpenError> {
        let reader = Open { access: volume.access(), ..self.tool("rollback") };
        self.volume(&snapshot.volume).open(reader.snapshot(&snapshot.name)).await
    }

    /// Measures the space that a volume and its snapshots use.
    ///
    /// # Errors
    ///
    /// Fails if a segment is unavailable, or a snapshot is deleted meanwhile.
    pub async fn snapshot_usage(&self, volume: &str) -> Result<SnapshotUsage, SnapshotError> {
        let request = rpc::ListSnapshotsRequest { volume: volume.to_owned() };
        let mut all = self.list_snapshots(request).await?.snapshots;
        all.retain(|snapshot| snapshot.state() == rpc::SnapshotState::Ready);
        let opened = self.volume(volume).open(self.tool("du")).await?;
        let opened = &opened;
        let all = &Arc::<[rpc::Snapshot]>::from(all);
        let measure = |segment: rpc::Segment| async move {
            let usage = segment_usage(opened, segment.index, all).await?;
            Ok::<_, BlockError>((segment.members.len() as u64, usage))
        };
        let add_up = async {
            let snapshots = all.iter().map(|snapshot| (snapshot.clone(), 0)).collect();
            let mut usage = SnapshotUsage { snapshots, ..SnapshotUsage::default() };
            let segments = self.placed_segments(opened.id()).await?;
            let mut measured = stream::iter(segments).map(measure).buffer_unordered(PARALLEL);
            let bytes = |blocks: u32| u64::from(blocks) * BLOCK_BYTES;
            while let Some((members, segment)) = measured.try_next().await? {
                usage.live_bytes += bytes(segment.live);
                usage.held_bytes += bytes(segment.held);
                usage.stored_bytes += (bytes(segment.live) + bytes(segment.held)) * members;
                for (snapshot, total) in &mut usage.snapshots {
                    *total += segment.exclusive.get(&snapshot.id).copied().map_or(0, bytes);
                }
            }
            Ok(usage)
        };
        closing(opened, add_up).await
    }

    pub(super) fn tool(&self, name: &str) -> Open {
        self.tls
            .scope(|| Open::read_only().tool("tidewater", name))
            .expiring()
            .needing_all_segments()
            .ciphertext()
            .ignoring_limits()
            .io_timeout(self.timeouts.total)
    }

    pub(super) async fn readable(
        &self,
        volume: &str,
        name: &str,
    ) -> Result<rpc::Snapshot, SnapshotError> {
        let request = rpc::SnapshotRequest { volume: volume.to_owned(), name: name.to_owned() };
        let snapshot = self.get_snapshot(request).await?;
        if snapshot.state() == rpc::SnapshotState::Ready {
            Ok(snapshot)
        } else {
            Err(conflict(format!("snapshot {name:?} is incomplete or still being created")))
        }
    }

    /// Lists all placed segments of the volume that has this id.
    pub async fn placed_segments(&self, volume: u64) -> Result<Vec<rpc::Segment>, MetaError> {
        let mut all: Vec<rpc::Segment> = Vec::new();
        loop {
            let first = all.last().map_or(0, |last| last.index + 1);
            let request =
                rpc::ListSegmentsRequest { volume, first, limit: 1_024, linearizable: true };
            let page = self.list_segments(request).await?.segments;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// The [`marked_chunks`] of all segments, as byte ranges.
    pub(super) async fn changed_ranges(
        &self,
        volume: &Volume,
        of: Option<&rpc::Snapshot>,
        since: Option<&rpc::Snapshot>,
    ) -> Result<Vec<Range<u64>>, SnapshotError> {
        let segments = self.placed_segments(volume.id()).await?;
        let maps = stream::iter(segments).map(|s| marked_chunks(volume, s.index, of, since));
        let mut maps = maps.buffered(PARALLEL);
        let mut chunks = Vec::new();
        while let Some(more) = maps.try_next().await? {
            chunks.extend(more);
        }
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for start in chunks.into_iter().map(|chunk| chunk * CHUNK_BYTES) {
            let end = (start + CHUNK_BYTES).min(volume.info().size_bytes);
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
        Ok(ranges)
    }
}
