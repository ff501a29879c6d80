//! Reads the retention of a policy's backups from the cluster.

use std::collections::BTreeSet;

use tidewater_backup::{
    PolicyRetention,
    records::{repository_of, retention},
    without_parent_steps,
};
use tidewater_client::{Cluster, rpc};

use super::Location;
use crate::failure::{Code, Failure};

/// The retention of the policy called `name`, whose repository must be at `address`.
pub(super) async fn retention_at(
    cluster: &Cluster,
    name: &str,
    address: &str,
) -> Result<PolicyRetention, Failure> {
    let policy = &crate::commands::policy::get(cluster, name).await?;
    if repository_of(policy) != without_parent_steps(address) {
        let message = format!("policy {name:?} does not back up to {address}");
        return Err(Failure::new(Code::Conflict, message)
            .hint("--backup removes a backup that no policy expires"));
    }
    Ok(retention(cluster, policy).await?)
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
    let repository = Location::at(address).open_promptly().await?;
    let catalog = repository.catalog().await?;
    let rules = if proposed.id == 0 {
        PolicyRetention::new(String::new(), proposed, BTreeSet::new())?
    } else {
        retention(cluster, proposed).await?
    };
    Ok(rules.select(&catalog))
}
