//! Reads the retention of a policy's backups from the cluster.

use std::{collections::BTreeSet, time::Duration};

use tidewater_backup::PolicyRetention;
use tidewater_client::{Cluster, rpc};

use super::Location;
use crate::failure::{Code, Failure};

/// Limits a preview's wait for an S3 server that this host may be unable to reach.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

pub(in crate::commands) async fn retention(
    cluster: &Cluster,
    policy: &rpc::ProtectionPolicy,
) -> Result<PolicyRetention, Failure> {
    let cluster_id = cluster.status(rpc::StatusRequest::default()).await?.cluster;
    let volumes = cluster.policy_volumes(policy).await?.iter().map(|volume| volume.id).collect();
    Ok(PolicyRetention::new(cluster_id, policy, volumes)?)
}

/// The retention of the policy called `name`, whose repository must be at `address`.
pub(super) async fn retention_at(
    cluster: &Cluster,
    name: &str,
    address: &str,
) -> Result<PolicyRetention, Failure> {
    let policy = &crate::commands::policy::get(cluster, name).await?;
    if repository_of(policy) != address {
        let message = format!("policy {name:?} does not back up to {address}");
        return Err(Failure::new(Code::Conflict, message)
            .hint("--backup removes a backup that no policy expires"));
    }
    retention(cluster, policy).await
}

/// The ids of the backups that the next prune would remove under the `proposed` rules, from the volumes that the policy
/// covers now. The id of a new policy is 0.
pub(in crate::commands) async fn preview(
    cluster: &Cluster,
    proposed: &rpc::ProtectionPolicy,
) -> Result<Vec<String>, Failure> {
    let address = repository_of(proposed);
    if address.is_empty() {
        return Ok(Vec::new());
    }
    let location = Location::at(address);
    let opened = tokio::time::timeout(OPEN_TIMEOUT, Box::pin(location.open(false))).await;
    let repository = opened
        .map_err(|_| Failure::new(Code::TimedOut, format!("{address} does not answer")))??;
    let catalog = repository.catalog().await?;
    let rules = if proposed.id == 0 {
        PolicyRetention::new(String::new(), proposed, BTreeSet::new())?
    } else {
        retention(cluster, proposed).await?
    };
    if let Some(warning) = rules.older_pruner(&catalog) {
        eprintln!("warning: {warning}");
    }
    Ok(rules.select(&catalog))
}

/// Empty if the policy takes only snapshots.
pub(in crate::commands) fn repository_of(policy: &rpc::ProtectionPolicy) -> &str {
    policy.settings.as_ref().map_or("", |settings| &settings.repository)
}
