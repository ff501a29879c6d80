//! The `Health` gRPC service.

use std::sync::Arc;

use tidewater_proto::{
    ids::VolumeId,
    rpc::{self, health_server},
};

use super::unary_service;
use crate::{
    consensus::failure::Failure,
    health::backups,
    leader::health::{VOLUME_BATCH, peers, review},
    node::Node,
    state::outcome::Rejected,
    telemetry,
};

unary_service! {
    health_server::Health, health_server::HealthServer<Service>;
    get_health(Empty) -> HealthReport;
    list_volume_health(ListVolumeHealthRequest) -> ListVolumeHealthReply;
}

/// Runs `work` on a blocking thread, because the review of a large outage would delay heartbeats.
pub(super) async fn blocking<T: Send + 'static>(
    node: &Arc<Node>,
    work: impl FnOnce(&Node) -> T + Send + 'static,
) -> Result<T, Failure> {
    let node = Arc::clone(node);
    tokio::task::spawn_blocking(move || work(&node)).await.map_err(|_| Failure::Stopping)
}

async fn get_health(node: &Arc<Node>, _: rpc::Empty) -> Result<rpc::HealthReport, Failure> {
    node.linearized().await?;
    peers::probe(node, peers::Wait::ForNodesLastUp).await;
    let groups = blocking(node, |node| review(node, None).into_groups()).await?;
    let view = node.live.read();
    let (volumes, segments) = (view.state.index.names.len(), view.state.segment_count());
    Ok(rpc::HealthReport { groups, volumes: volumes as u64, segments: segments as u64 })
}

async fn list_volume_health(
    node: &Arc<Node>,
    request: rpc::ListVolumeHealthRequest,
) -> Result<rpc::ListVolumeHealthReply, Failure> {
    node.linearized().await?;
    let mut only = None;
    if !request.volume.is_empty() {
        let id = node.live.read().state.volume_named(&request.volume).map(|row| row.id);
        let id = id.ok_or(Rejected::UnknownVolume { name: request.volume })?;
        if node.telemetry.is_on(&node.live.read().state) {
            telemetry::refresh_sizes(node, id).await;
        }
        only = Some(id);
    }
    let volumes = blocking(node, move |node| describe(node, only)).await?;
    Ok(rpc::ListVolumeHealthReply { volumes })
}

fn describe(node: &Node, only: Option<VolumeId>) -> Vec<rpc::VolumeHealth> {
    let findings = review(node, only);
    let all = || node.live.read().state.index.names.values().copied().collect::<Vec<_>>();
    let mut volumes = Vec::new();
    for batch in only.map_or_else(all, |id| vec![id]).chunks(VOLUME_BATCH) {
        let state = &node.live.read().state;
        volumes.extend(batch.iter().map(|&id| {
            let snapshots = || state.snapshots.of(id);
            let listed = only.into_iter().flat_map(|_| snapshots());
            rpc::VolumeHealth {
                id: id.0,
                severity: findings.severity_of(id).into(),
                used_bytes: node.telemetry.volume_bytes(state, id),
                snapshots: snapshots().count() as u32,
                backup: state.backups.rows.get(&id).map(|row| backups::status(row, node.wall_ms())),
                snapshot_names: listed.map(|(_, row)| row.name.clone()).collect(),
                groups: Vec::new(),
            }
        }));
    }
    if let (Some(_), [volume]) = (only, &mut volumes[..]) {
        volume.groups = findings.into_groups();
    }
    volumes
}
