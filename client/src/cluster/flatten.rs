//! Flattens a clone by copying up the chunks that it inherits.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_proto::{geometry::CHUNK_BYTES, rpc};

use super::{
    Cluster,
    jobs::{Reporter, call, or_cancelled, refused_finish, session_of},
    snapshot::{PARALLEL, SnapshotError, closing, conflict, marked_chunks},
};
use crate::{BlockDevice as _, BlockDeviceExt as _, BlockError, Volume};

/// The number of chunks with data that one segment of a clone inherits.
async fn inherited_chunks(
    volume: &Volume,
    segment_bytes: u64,
    index: u32,
) -> Result<rpc::SegmentGrowth, BlockError> {
    let mut offset = u64::from(index) * segment_bytes;
    let runs =
        volume.extents(offset..(offset + segment_bytes).min(volume.info().size_bytes)).await?;
    let mut chunks = 0;
    if runs.iter().any(|run| run.data) {
        let own = marked_chunks(volume, index, None, None).await?;
        for run in runs {
            let covered = offset / CHUNK_BYTES..(offset + run.len).div_ceil(CHUNK_BYTES);
            chunks += covered.filter(|chunk| run.data && !own.contains(chunk)).count() as u32;
            offset += run.len;
        }
    }
    Ok(rpc::SegmentGrowth { index, chunks })
}

#[doc(hidden)]
impl Cluster {
    /// Implements [`VolumeRef::flatten`](crate::VolumeRef::flatten). `progress` receives the bytes of the volume processed
    /// so far and the total.
    pub async fn flatten_volume(
        &self,
        volume: &str,
        progress: impl FnMut(u64, u64),
    ) -> Result<(), SnapshotError> {
        let row = self.get_volume(rpc::GetVolumeRequest { name: volume.to_owned() }).await?;
        if row.restore.is_some() {
            return Err(conflict(format!(
                "volume {volume:?} is in a live restore, which only its own job can finish; see `tidewater job list`"
            )));
        }
        if row.parent.is_empty() {
            return Err(conflict(format!("volume {volume:?} is not a clone")));
        }
        let request = rpc::ListSnapshotsRequest { volume: volume.to_owned() };
        if !self.list_snapshots(request).await?.snapshots.is_empty() {
            return Err(conflict(format!(
                "delete the snapshots of {volume:?} before flattening it; to keep them and give up the parent \
                 {:?}, run `tidewater volume retire` on the parent's volume",
                row.parent
            )));
        }
        let mut reader = self.job_writer("flatten").take_over_own();
        reader.mode = crate::Mode::ReadOnly;
        let opened = self.volume(volume).open(reader).await?;
        let work = self.flatten(&opened, row.segment_bytes, progress);
        closing(&opened, work).await.map_err(or_cancelled)
    }

    async fn flatten(
        &self,
        volume: &Volume,
        segment_bytes: u64,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<(), SnapshotError> {
        let session = session_of(volume).await?;
        let size = volume.info().size_bytes;
        let segments = stream::iter(0..size.div_ceil(segment_bytes) as u32);
        let counts = segments.map(|index| inherited_chunks(volume, segment_bytes, index));
        let segments: Vec<_> = counts.buffered(PARALLEL).try_collect().await?;
        let growth: Vec<_> = segments.iter().copied().filter(|s| s.chunks > 0).collect();
        let total_bytes = growth.iter().map(|s| u64::from(s.chunks) * CHUNK_BYTES).sum();
        let request = rpc::BeginJobRequest { session, total_bytes, growth, ..Default::default() };
        call!(self, begin_job, request).await?;
        let job = Reporter::new(self, session);
        let copy = async {
            let mut done = 0;
            for rpc::SegmentGrowth { index, chunks } in segments {
                volume
                    .in_session(move |local| async move { local.copy_up_segment(index).await })
                    .await?;
                done += u64::from(chunks) * CHUNK_BYTES;
                job.set(done);
                progress(((u64::from(index) + 1) * segment_bytes).min(size), size);
            }
            Ok::<_, SnapshotError>(())
        };
        job.run(copy).await?;
        let request = rpc::AttachmentRequest { session };
        call!(self, snapshots_client::SnapshotsClient, finish_flatten, request)
            .await
            .map_err(refused_finish)?;
        Ok(())
    }
}
