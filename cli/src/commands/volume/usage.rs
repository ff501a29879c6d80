//! `tidewater volume du`: the space that a volume uses.

use serde::Serialize;
use tidewater_client::{BlockDeviceExt as _, Open, SnapshotUsage, gateway::GatewayError};
use tidewater_proto::rpc;

use super::get;
use crate::{
    commands::{Context, erasure},
    failure::Failure,
    output::{Item, Sizes},
};

pub(super) async fn show(context: &Context, name: &str) -> Result<(), Failure> {
    let used = used(context, name.to_owned()).await?;
    context.output.one(&used.with_coding(&erasure::reported_status(context, name).await?))
}

/// Sums the allocated chunks reported by the primaries. Attaches read-only, so other clients are unaffected.
async fn used(context: &Context, name: String) -> Result<UsedView, Failure> {
    let volume = get(context, &name).await?;
    let segments = context.cluster.placed_segments(volume.id).await?;
    if !volume.parent.is_empty() || segments.iter().any(|segment| segment.snapshots.is_some()) {
        return Ok(UsedView::of_snapshots(volume, context.cluster.snapshot_usage(&name).await?));
    }
    let reader = Open::read_only()
        .tool("tidewater", "du")
        .expiring()
        .needing_all_segments()
        .ciphertext()
        .ignoring_limits()
        .io_timeout(context.timeout);
    crate::interrupt::defer();
    let open = context.cluster.volume(&name).open(reader).await.map_err(GatewayError::Open)?;
    let add_up = async {
        let size_bytes = volume.size_bytes;
        let mut used = UsedView { name, size_bytes, ..UsedView::default() };
        for segment in segments {
            let start = u64::from(segment.index) * volume.segment_bytes;
            let range = start..(start + volume.segment_bytes).min(size_bytes);
            let runs = open.extents(range).await?;
            let data: u64 = runs.iter().filter(|run| run.data).map(|run| run.len).sum();
            used.data_bytes += data;
            used.stored_bytes += data * segment.members.len() as u64;
        }
        Ok::<_, Failure>(used)
    };
    let used = add_up.await;
    // Close even after an error: a leaked attachment would block deletion of the volume.
    let closed = open.close().await;
    let used = used?;
    closed.map_err(anyhow::Error::from)?;
    Ok(used)
}

/// Space used by a volume, counted in 1 MiB chunks.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct UsedView {
    name: String,
    size_bytes: u64,
    data_bytes: u64,
    /// Total across all replicas and fragments, including snapshots.
    stored_bytes: u64,
    /// Held only by snapshots, on each replica.
    snapshot_bytes: u64,
    /// Logical size of the erasure-coded chunks.
    coded_bytes: u64,
    /// Space saved by erasure coding, relative to replication.
    saved_bytes: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    snapshots: Vec<SnapshotUse>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SnapshotUse {
    name: String,
    /// Freed on each replica by deleting only this snapshot.
    exclusive_bytes: u64,
}

impl UsedView {
    /// Corrects the sizes, which count coded chunks as replicated.
    fn with_coding(self, coding: &rpc::CodingStatus) -> Self {
        let as_replicas = coding.coded_bytes * u64::from(coding.replicas);
        Self {
            stored_bytes: self.stored_bytes.saturating_sub(as_replicas) + coding.fragment_bytes,
            coded_bytes: coding.coded_bytes,
            saved_bytes: erasure::saved_bytes(coding),
            ..self
        }
    }

    fn of_snapshots(volume: rpc::Volume, usage: SnapshotUsage) -> Self {
        let each = |(snapshot, exclusive_bytes): (rpc::Snapshot, u64)| SnapshotUse {
            name: snapshot.name,
            exclusive_bytes,
        };
        Self {
            name: volume.name,
            size_bytes: volume.size_bytes,
            data_bytes: usage.live_bytes,
            stored_bytes: usage.stored_bytes,
            snapshot_bytes: usage.held_bytes,
            snapshots: usage.snapshots.into_iter().map(each).collect(),
            ..Self::default()
        }
    }
}

impl Item for UsedView {
    const KIND: &'static str = "VolumeUsage";
    const COLUMNS: &'static [&'static str] =
        &["NAME", "SIZE", "DATA", "STORED", "SNAPSHOTS", "CODED", "SAVED"];

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let bytes = [
            self.size_bytes,
            self.data_bytes,
            self.stored_bytes,
            self.snapshot_bytes,
            self.coded_bytes,
            self.saved_bytes,
        ];
        std::iter::once(self.name.clone()).chain(bytes.map(|b| sizes.show(b))).collect()
    }
}
