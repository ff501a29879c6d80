//! Rolls a volume back by writing the blocks in which it differs from a snapshot. See docs/internals/jobs.md.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Mutex, PoisonError},
};

use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BYTES},
    inherited::BlockSet,
    meta_client::MetaError,
    rpc,
};

use super::{
    Cluster,
    jobs::{Reporter, call, or_cancelled, refused_finish, session_of},
    snapshot::{CREATE_TIMEOUTS_MAX, PARALLEL, SnapshotError, closing, conflict, marked_blocks},
};
use crate::{BlockDevice as _, BlockDeviceExt as _, BlockError, Kind, Open, Volume, open::Intent};

/// How a rollback protects the volume's current contents.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    /// Takes an undo snapshot.
    WithUndo,
    /// Reads all the data first, so that a damaged snapshot changes nothing.
    Verified,
    /// An earlier attempt has locked the volume.
    Resumed,
}

/// The blocks of a volume, by chunk.
type Blocks = BTreeMap<u64, BlockSet>;

/// The blocks to restore, and the space that doing so takes.
#[derive(Default)]
struct RollbackPlan {
    blocks: Blocks,
    growth: Vec<rpc::SegmentGrowth>,
}

/// The number of new chunks needed to write the `changed` blocks. `unshared` blocks are overwritten in place. The other blocks
/// are first preserved for the snapshots, unless their chunk is not `stored`.
fn growth(changed: &Blocks, stored: &Blocks, unshared: &Blocks, is_coded: bool) -> u32 {
    let mut chunks = 0;
    let mut blocks = 0;
    for (chunk, &changed) in changed {
        let shared = changed - unshared.get(chunk).copied().unwrap_or_default();
        // A write that continues a write to the previous chunk may cause this entire chunk to be preserved.
        if !stored.contains_key(chunk) || shared.contains(0) {
            chunks += 1;
        } else {
            blocks += shared.len();
        }
    }
    // Single blocks also need their index, which takes less than 1 % of their size.
    chunks += blocks.div_ceil(BlockSet::ALL.len()) + blocks.div_ceil(128 * BlockSet::ALL.len());
    // Any write thaws its entire chunk. The leader allows for one thaw per new chunk.
    if is_coded { chunks.max((chunks + changed.len() as u32).div_ceil(2)) } else { chunks }
}

/// Each run of consecutive blocks, with its chunk.
fn runs(blocks: &Blocks) -> Box<dyn Iterator<Item = (u64, Range<u32>)> + Send + '_> {
    Box::new(blocks.iter().flat_map(|(&chunk, blocks)| blocks.runs().map(move |run| (chunk, run))))
}

/// Reads a range of the snapshot, which ends earlier than the volume if that has grown since.
async fn read_range(
    snapshot: &Volume,
    Range { start, end }: Range<u64>,
) -> Result<Vec<u8>, BlockError> {
    let mut data = vec![0; (end - start) as usize];
    let within = snapshot.info().size_bytes.clamp(start, end) - start;
    if within > 0 {
        snapshot.read_into(start, &mut data[..within as usize]).await?;
    }
    Ok(data)
}

/// Reads the blocks from `snapshot`, and writes them to `volume` if there is one.
async fn copy(
    blocks: &Blocks,
    (snapshot, size_bytes): (&Volume, u64),
    volume: Option<&Volume>,
    mut progress: impl FnMut(u64),
) -> Result<(), SnapshotError> {
    let restore = |(chunk, run): (u64, Range<u32>)| async move {
        let offset = |block| (chunk * CHUNK_BYTES + u64::from(block) * BLOCK_BYTES).min(size_bytes);
        let range = offset(run.start)..offset(run.end);
        let data = read_range(snapshot, range.clone()).await?;
        match volume {
            None => {}
            Some(volume) if data.iter().all(|&byte| byte == 0) => volume.discard(range).await?,
            Some(volume) => volume.write_at(range.start, data).await?,
        }
        Ok::<_, BlockError>(run.len() as u64 * BLOCK_BYTES)
    };
    let mut copies = stream::iter(runs(blocks)).map(restore).buffer_unordered(PARALLEL);
    let mut done = 0;
    while let Some(bytes) = copies.try_next().await? {
        done += bytes;
        progress(done);
    }
    if let Some(volume) = volume {
        volume.flush().await?;
    }
    Ok(())
}

/// One volume of a rollback whose job has begun.
struct Member<'a> {
    volume: &'a Volume,
    source: &'a Volume,
    start: Start,
    session: u64,
    blocks: Blocks,
    total_bytes: u64,
    job: Reporter<'a>,
}

impl Member<'_> {
    /// Reads the snapshot's data, if no undo snapshot will protect the volume from damage in it.
    async fn verify(&self) -> Result<(), SnapshotError> {
        if self.start == Start::Verified {
            let source = (self.source, self.volume.info().size_bytes);
            self.job.run(copy(&self.blocks, source, None, |done| self.job.set(done))).await?;
            self.job.set(0);
        }
        Ok(())
    }

    /// `advance` receives the size of each write.
    async fn write(&self, advance: &impl Fn(u64)) -> Result<(), SnapshotError> {
        let source = (self.source, self.volume.info().size_bytes);
        let mut reported = 0;
        let report = |done| {
            self.job.set(done);
            advance(done - std::mem::replace(&mut reported, done));
        };
        self.job.run(copy(&self.blocks, source, Some(self.volume), report)).await
    }
}

fn sessions_of(members: &[Member<'_>]) -> rpc::GroupRollbackRequest {
    rpc::GroupRollbackRequest { sessions: members.iter().map(|member| member.session).collect() }
}

/// Fails unless `targets` include every volume of the unfinished rollback `job`.
fn check_covers(targets: &[rpc::Snapshot], job: &rpc::Job) -> Result<(), SnapshotError> {
    let is_missing = |volume: &&String| targets.iter().all(|target| target.volume != **volume);
    job.rollback_group.iter().find(is_missing).map_or(Ok(()), |volume| {
        Err(conflict(format!(
            "volume {volume:?} is part of the same unfinished rollback; repeat it with --group, or undo it with \
             `tidewater job cancel {}`",
            job.id
        )))
    })
}

#[doc(hidden)]
impl Cluster {
    /// Rolls volumes back to exactly these snapshots, as [`VolumeRef::roll_back`](crate::VolumeRef::roll_back) describes.
    /// `progress` receives the bytes restored so far and the total.
    ///
    /// All volumes are locked before any is written, and are unlocked in one step. Cancelling one job undoes them all.
    /// Without an undo snapshot, a rollback needs less space and works if the live volume is corrupt, but cannot be
    /// cancelled once it writes. It reads all the data before that.
    ///
    /// # Errors
    ///
    /// Also fails if the name of a snapshot or of its volume has passed to another, or if `targets` omit a volume of an
    /// unfinished rollback's group.
    pub async fn roll_back_together(
        &self,
        targets: &[rpc::Snapshot],
        wants_undo: bool,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<(), SnapshotError> {
        let Some(first) = targets.first() else { return Ok(()) };
        let mut members = Vec::new();
        for target in targets {
            let start = match self.locking_job(&target.volume).await? {
                Some(job) => check_covers(targets, &job).map(|()| Start::Resumed)?,
                None if wants_undo => Start::WithUndo,
                None => Start::Verified,
            };
            members.push((target.clone(), start));
        }
        let Err(error) = self.attempt(&members, &mut progress).await else {
            return Ok(());
        };
        let error = or_cancelled(error);
        let Ok(job) = self.locking_job(&first.volume).await else {
            return Err(error);
        };
        match (error, job) {
            (SnapshotError::Io(cause), None) => Err(SnapshotError::NotRolledBack(cause)),
            (error @ SnapshotError::Cancelled, _) | (error, None) => Err(error),
            // Undo after corruption or lack of space, because a retry would fail again. After an outage, the undo would fail too.
            (SnapshotError::Io(cause), Some(job))
                if matches!(cause.kind, Kind::Corrupt | Kind::NoSpace)
                    && !job.undo_snapshot.is_empty() =>
            {
                match self.undo_rollback(&job, progress).await {
                    Ok(()) => Err(SnapshotError::NotRolledBack(cause)),
                    Err(refusal @ SnapshotError::Meta(_)) => {
                        Err(SnapshotError::Unfinished(Box::new(refusal)))
                    }
                    failed => failed,
                }
            }
            (error, Some(_)) => Err(SnapshotError::Unfinished(Box::new(error))),
        }
    }

    /// Takes over a rollback, and rolls each volume of its group back to its undo snapshot.
    pub(super) async fn undo_rollback(
        &self,
        job: &rpc::Job,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<(), SnapshotError> {
        let mut members =
            vec![(self.readable(&job.subject, &job.undo_snapshot).await?, Start::Resumed)];
        for volume in job.rollback_group.iter().filter(|&volume| *volume != job.subject) {
            let undo = self.locking_job(volume).await?.map(|job| job.undo_snapshot);
            let Some(undo) = undo.filter(|name| !name.is_empty()) else {
                return Err(conflict(format!(
                    "volume {volume:?} is part of the same rollback and has no undo snapshot; finish the rollback \
                     with `tidewater snapshot rollback --group`"
                )));
            };
            members.push((self.readable(volume, &undo).await?, Start::Resumed));
        }
        match self.attempt(&members, &mut progress).await {
            Err(error @ SnapshotError::Io(_)) => Err(SnapshotError::Unfinished(Box::new(error))),
            result => result,
        }
    }

    async fn attempt(
        &self,
        targets: &[(rpc::Snapshot, Start)],
        progress: &mut impl FnMut(u64, u64),
    ) -> Result<(), SnapshotError> {
        let mut sources = Vec::new();
        let mut volumes = Vec::new();
        let work = async {
            for (target, start) in targets {
                let rpc::Snapshot { volume, name: snapshot, .. } = target;
                // Bind both attachments to the target's volume id and snapshot id. Every later step goes through their sessions.
                let bound = |options| Open {
                    volume_id: target.volume_id,
                    snapshot_id: target.id,
                    ..options
                };
                let reader = self.tool("rollback").take_over_own().snapshot(snapshot);
                sources.push(self.volume(volume).open(bound(reader)).await?);
                let writer = self.job_writer("rollback");
                let writer = match start {
                    Start::WithUndo | Start::Verified => writer.take_over_own(),
                    Start::Resumed => writer.intending(Intent::RollBack(snapshot.clone())),
                };
                volumes.push(self.volume(volume).open(bound(writer)).await?);
            }
            let mut members = Vec::new();
            for (index, (target, start)) in targets.iter().enumerate() {
                members.push(self.prepare(&volumes[index], &sources[index], target, *start).await?);
            }
            self.overwrite(&members, progress).await
        };
        let mut result = work.await;
        for volume in &volumes {
            result = closing(volume, std::future::ready(result)).await;
        }
        // Finishing an undo deletes the snapshots, which ends these attachments.
        for source in sources {
            drop(source.close().await);
        }
        result
    }

    /// Plans one volume's rollback, and reserves its space.
    async fn prepare<'a>(
        &'a self,
        volume: &'a Volume,
        source: &'a Volume,
        target: &rpc::Snapshot,
        start: Start,
    ) -> Result<Member<'a>, SnapshotError> {
        let session = session_of(volume).await?;
        let RollbackPlan { blocks, growth } = self.plan(volume, target, start).await?;
        let total_bytes = blocks.values().map(|set| u64::from(set.len()) * BLOCK_BYTES).sum();
        let snapshot = target.name.clone();
        let no_undo = start != Start::WithUndo;
        let request = rpc::BeginJobRequest { session, snapshot, no_undo, total_bytes, growth };
        call!(self, begin_job, request).await?;
        let job = Reporter::new(self, session);
        Ok(Member { volume, source, start, session, blocks, total_bytes, job })
    }

    async fn overwrite(
        &self,
        members: &[Member<'_>],
        progress: &mut impl FnMut(u64, u64),
    ) -> Result<(), SnapshotError> {
        let mut checks = Vec::new();
        for member in members {
            checks.push(member.verify());
        }
        try_join_all(checks).await?;
        self.lock(members).await?;

        let total_bytes = members.iter().map(|member| member.total_bytes).sum();
        let shared = Mutex::new((0, progress));
        let advance = |bytes| {
            let (done, progress) = &mut *shared.lock().unwrap_or_else(PoisonError::into_inner);
            *done += bytes;
            progress(*done, total_bytes);
        };
        let mut copies = Vec::new();
        for member in members {
            copies.push(member.write(&advance));
        }
        try_join_all(copies).await?;

        let finished = if let [Member { session, .. }] = *members {
            let request = rpc::AttachmentRequest { session };
            call!(self, snapshots_client::SnapshotsClient, finish_rollback, request).await
        } else {
            let request = sessions_of(members);
            call!(self, snapshots_client::SnapshotsClient, finish_group_rollback, request).await
        };
        finished.map(drop).map_err(refused_finish)
    }

    /// The undo snapshot of a large volume can outlast a call's timeout, so this waits while the leader answers.
    async fn lock(&self, members: &[Member<'_>]) -> Result<(), MetaError> {
        let mut timeouts = 1;
        loop {
            let locked = match *members {
                [Member { start: Start::Resumed, .. }] => return Ok(()),
                [Member { session, .. }] => {
                    call!(self, lock_rollback, rpc::AttachmentRequest { session }).await
                }
                _ => {
                    let request = sessions_of(members);
                    call!(self, snapshots_client::SnapshotsClient, lock_group_rollback, request)
                        .await
                }
            };
            match locked {
                Err(error)
                    if error.is_transient()
                        && timeouts < CREATE_TIMEOUTS_MAX
                        && members[0].job.send().await.is_ok() =>
                {
                    timeouts += 1;
                }
                result => return result.map(drop),
            }
        }
    }

    async fn plan(
        &self,
        volume: &Volume,
        target: &rpc::Snapshot,
        start: Start,
    ) -> Result<RollbackPlan, SnapshotError> {
        let newest = if start == Start::WithUndo {
            None
        } else {
            let request = rpc::ListSnapshotsRequest { volume: target.volume.clone() };
            let mut all = self.list_snapshots(request).await?.snapshots;
            all.retain(|snapshot| snapshot.state() == rpc::SnapshotState::Ready);
            all.pop()
        };
        let newest = newest.as_ref();
        let of_segment = |rpc::Segment { index, coding, .. }| async move {
            let is_coded = coding.is_some_and(|coding| !coding.bases.is_empty());
            let changed = marked_blocks(volume, index, None, Some(target)).await?;
            let (mut stored, mut unshared) = Default::default();
            if !changed.is_empty() {
                stored = marked_blocks(volume, index, None, None).await?;
                if newest.is_some() {
                    unshared = marked_blocks(volume, index, None, newest).await?;
                }
            }
            let chunks = growth(&changed, &stored, &unshared, is_coded);
            Ok::<_, BlockError>((changed, rpc::SegmentGrowth { index, chunks }))
        };
        let segments = self.placed_segments(volume.id()).await?;
        let mut planned = stream::iter(segments).map(of_segment).buffered(PARALLEL);
        let mut plan = RollbackPlan::default();
        while let Some((blocks, growth)) = planned.try_next().await? {
            plan.blocks.extend(blocks);
            plan.growth.extend(Some(growth).filter(|growth| growth.chunks > 0));
        }
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_blocks_of_a_coded_segment_reserve_their_thaws() {
        let changed: Blocks = (0..48).map(|chunk| (chunk, BlockSet::from_iter([5]))).collect();
        let chunks = |is_coded| growth(&changed, &changed, &Blocks::new(), is_coded);
        assert_eq!(chunks(false), 2, "a pack and the index");
        assert_eq!(2 * chunks(true), 2 + 48, "the leader doubles the figure");
    }
}
