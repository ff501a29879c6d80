//! The `Health` gRPC service.

use std::sync::Arc;

use tidewater_proto::{
    ids::VolumeId,
    rpc::{self, health_server},
};

use super::{unary_service, webhooks, wire::find_volume};
use crate::{
    consensus::{Consensus, Failure, Reply},
    diagnosis::checks::backups,
    health::standbys,
    leader::health::{
        Reviewer, VOLUME_BATCH,
        peers::{self, Probed},
    },
    state::{command::Command, inventory},
    telemetry::{self, Telemetry},
};

unary_service! {
    health_server::Health, health_server::HealthServer<Service>;
    get_health(consensus, probed, reviewer; Empty) -> HealthReport;
    list_volume_health(consensus, telemetry, reviewer; ListVolumeHealthRequest) -> ListVolumeHealthReply;
    set_webhook(consensus; SetWebhookRequest) -> Empty in webhooks;
    test_webhook(consensus; TestWebhookRequest) -> TestWebhookReply in webhooks;
    list_webhooks(consensus, deliveries; ListWebhooksRequest) -> ListWebhooksReply in webhooks;
    expose_metrics(consensus; Empty) -> Empty;
}

async fn expose_metrics(consensus: &Consensus, _: rpc::Empty) -> Reply<rpc::Empty> {
    consensus.execute(Command::Inventory(inventory::Op::ExposeMetrics)).await
}

/// Runs `work` on a blocking thread, because the review of a large outage would delay heartbeats.
pub(super) async fn blocking<H: Send + Sync + 'static, T: Send + 'static>(
    handle: &Arc<H>,
    work: impl FnOnce(&H) -> T + Send + 'static,
) -> Reply<T> {
    let handle = Arc::clone(handle);
    tokio::task::spawn_blocking(move || work(&handle)).await.map_err(|_| Failure::Stopping)
}

async fn get_health(
    consensus: &Consensus,
    probed: &Probed,
    reviewer: &Arc<Reviewer>,
    _: rpc::Empty,
) -> Reply<rpc::HealthReport> {
    consensus.linearized().await?;
    peers::probe(consensus, probed, peers::Wait::ForNodesLastUp).await;
    let groups = blocking(reviewer, |reviewer| reviewer.review(None).groups()).await?;
    let view = consensus.view();
    let volumes = view.state.index.names.len();
    let segments = view.state.segment_count();
    Ok(rpc::HealthReport { groups, volumes: volumes as u64, segments: segments as u64 })
}

async fn list_volume_health(
    consensus: &Arc<Consensus>,
    telemetry: &Arc<Telemetry>,
    reviewer: &Arc<Reviewer>,
    request: rpc::ListVolumeHealthRequest,
) -> Reply<rpc::ListVolumeHealthReply> {
    consensus.linearized().await?;
    let mut only = None;
    if !request.volume.is_empty() {
        let id = find_volume(&consensus.view().state, &request.volume)?.id;
        if telemetry.is_on() {
            telemetry::refresh_sizes(consensus, telemetry, id).await;
        }
        only = Some(id);
    }
    let consensus = Arc::clone(consensus);
    let telemetry = Arc::clone(telemetry);
    let volumes =
        blocking(reviewer, move |reviewer| describe(&consensus, &telemetry, reviewer, only))
            .await?;
    Ok(rpc::ListVolumeHealthReply { volumes })
}

fn describe(
    consensus: &Consensus,
    telemetry: &Telemetry,
    reviewer: &Reviewer,
    only: Option<VolumeId>,
) -> Vec<rpc::VolumeHealth> {
    let findings = reviewer.review(only);
    let all = || consensus.view().state.index.names.values().copied().collect::<Vec<_>>();
    let mut volumes = Vec::new();
    for batch in only.map_or_else(all, |id| vec![id]).chunks(VOLUME_BATCH) {
        let state = &consensus.view().state;
        volumes.extend(batch.iter().map(|&id| {
            let snapshots = || state.snapshots.of(id);
            let listed = only.into_iter().flat_map(|_| snapshots());
            rpc::VolumeHealth {
                id: id.0,
                severity: findings.severity_of(id).into(),
                used_bytes: telemetry.volume_bytes(state, id),
                snapshots: snapshots().count() as u32,
                backup: backups::of(state, id, consensus.wall_ms()),
                standby: standbys::of(state, id, consensus.wall_ms()),
                snapshot_names: listed.map(|(_, row)| row.name.clone()).collect(),
                groups: Vec::new(),
            }
        }));
    }
    if let (Some(_), [volume]) = (only, &mut volumes[..]) {
        volume.groups = findings.groups();
    }
    volumes
}
