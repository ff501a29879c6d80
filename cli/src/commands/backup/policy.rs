//! Reads the retention of a policy's backups from the cluster.

use tidewater_backup::PolicyRetention;
use tidewater_client::{Cluster, rpc};

use crate::failure::{Code, Failure};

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
    let policies = cluster.list_policies(rpc::ListPoliciesRequest::default()).await?.policies;
    let hint = "`tidewater policy list` shows the policies; --backup removes a backup that none of them expires";
    let Some(policy) = policies.iter().find(|policy| policy.name == name) else {
        return Err(Failure::new(Code::NotFound, format!("there is no policy {name:?}")).hint(hint));
    };
    if repository_of(policy) != address {
        let message = format!("policy {name:?} does not back up to {address}");
        return Err(Failure::new(Code::Conflict, message).hint(hint));
    }
    retention(cluster, policy).await
}

/// Empty if the policy takes only snapshots.
pub(in crate::commands) fn repository_of(policy: &rpc::ProtectionPolicy) -> &str {
    policy.settings.as_ref().map_or("", |settings| &settings.repository)
}
