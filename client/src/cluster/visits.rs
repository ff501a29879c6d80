//! Ranks a volume's chunks by their visits, so that a live restore can fetch the likely reads first.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_proto::{
    feature_level,
    geometry::CHUNK_BYTES,
    rpc,
    tiering::{RANKED_CHUNKS_MAX, rank_by_visits},
};
use tokio::time::timeout;

use super::{
    Cluster,
    snapshot::{PARALLEL, SnapshotError},
};
use crate::{BlockDevice as _, Volume};

/// The longest time by which unresponsive servers delay a backup.
const TIMEOUT: Duration = Duration::from_secs(10);

#[doc(hidden)]
impl Cluster {
    /// Returns the numbers of the most visited 1 MiB chunks of the volume that `volume` is a handle or a snapshot of,
    /// most visited first. The list is advisory: after an error, it covers the segments that have answered.
    pub async fn most_visited_chunks(&self, volume: &Volume) -> Vec<u32> {
        let mut visited = Vec::new();
        match timeout(TIMEOUT, self.collect_visits(volume, &mut visited)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "cannot read the visits of all chunks"),
            Err(_) => tracing::debug!("the visits of some chunks did not arrive in time"),
        }
        rank_by_visits(&mut visited);
        visited.into_iter().map(|(chunk, _)| chunk).collect()
    }

    async fn collect_visits(
        &self,
        volume: &Volume,
        visited: &mut Vec<(u32, u16)>,
    ) -> Result<(), SnapshotError> {
        let status = self.status(rpc::StatusRequest::default()).await?;
        if status.feature_level < feature_level::RELEASE_0_5 {
            return Ok(());
        }
        // The volume may have grown since the snapshot.
        let size_chunks = volume.info().size_bytes.div_ceil(CHUNK_BYTES);
        let ask = |rpc::Segment { index, .. }| {
            volume.in_session(move |session| async move { session.visits(index).await })
        };
        let segments = self.placed_segments(volume.id()).await?;
        let mut answers = stream::iter(segments).map(ask).buffer_unordered(PARALLEL);
        while let Some(counts) = answers.try_next().await? {
            visited.extend(counts.into_iter().filter(|&(chunk, _)| u64::from(chunk) < size_chunks));
            if visited.len() > 2 * RANKED_CHUNKS_MAX {
                rank_by_visits(visited);
            }
        }
        Ok(())
    }
}
