//! The `Upgrades` gRPC service, which reports and raises the cluster's feature level.

use std::time::Duration;

use futures::future::join_all;
use tidewater_proto::{
    feature_level::SUPPORTED,
    ids::MetaId,
    meta_client::{CallTimeouts, MetaClient},
    rpc::{self, upgrades_server},
};

use super::{gates, unary_service};
use crate::{
    consensus::{Consensus, Reply},
    leader::{failover::Failover, jobs::await_heartbeats, upgrade::server_levels},
    reports::Fleet,
    state::{command::Command, outcome::Rejected},
};

const STATUS_TIMEOUT: Duration = Duration::from_millis(1_500);

unary_service! {
    upgrades_server::Upgrades, upgrades_server::UpgradesServer<Service>;
    get_upgrade_status(consensus, fleet, failover; Empty) -> UpgradeStatus;
    finalize_upgrade(consensus, fleet, failover; Empty) -> UpgradeStatus;
}

/// The highest level that the meta node at `address` supports, or `None` if it does not answer.
pub(super) async fn level_of(address: &str) -> Option<u32> {
    let client = MetaClient::new(&[address.to_owned()]).ok()?;
    let timeouts = CallTimeouts { per_try: STATUS_TIMEOUT, total: STATUS_TIMEOUT };
    let status =
        client.call(timeouts, |mut meta| async move { meta.status(rpc::StatusRequest {}).await });
    Some(status.await.ok()?.supported_level)
}

async fn get_upgrade_status(
    consensus: &Consensus,
    fleet: &Fleet,
    failover: &Failover,
    _: rpc::Empty,
) -> Reply<rpc::UpgradeStatus> {
    let term = consensus.linearized().await?;
    let membership = consensus.members();
    let mut queries = Vec::new();
    for (&id, member) in membership.membership().nodes() {
        queries.push(async move {
            let supported_level =
                if id == consensus.id { Some(SUPPORTED) } else { level_of(&member.addr).await };
            rpc::ProcessLevel { name: MetaId(id).to_string(), supported_level }
        });
    }
    let (mut processes, ()) = tokio::join!(join_all(queries), await_heartbeats(consensus, fleet));
    processes.extend(server_levels(consensus, fleet));
    let view = consensus.view();
    let outdated_relays = gates::outdated(&view.state, failover, term, consensus.now());
    let level = view.state.feature_level();
    Ok(rpc::UpgradeStatus { level, supported_level: SUPPORTED, processes, outdated_relays })
}

async fn finalize_upgrade(
    consensus: &Consensus,
    fleet: &Fleet,
    failover: &Failover,
    request: rpc::Empty,
) -> Reply<rpc::UpgradeStatus> {
    let _level = fleet.level_change.write().await;
    let status = get_upgrade_status(consensus, fleet, failover, request).await?;
    if status.level >= SUPPORTED {
        return Ok(status);
    }
    let blocker = |process: &rpc::ProcessLevel| match process.supported_level {
        Some(SUPPORTED..) => None,
        Some(_) => Some(format!("{} runs an older release", process.name)),
        None => Some(format!("{} does not answer", process.name)),
    };
    let blockers: Vec<_> = status.processes.iter().filter_map(blocker).collect();
    if !blockers.is_empty() {
        let blockers = blockers.join(", ");
        let message = format!("cannot finalize: {blockers}; upgrade or remove each server first");
        return Err(Rejected::conflict(message).into());
    }
    consensus.propose(Command::RaiseFeatureLevel { level: SUPPORTED }).await?;
    Ok(rpc::UpgradeStatus { level: SUPPORTED, ..status })
}
