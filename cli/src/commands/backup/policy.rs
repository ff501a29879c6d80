//! Reads the retention of a policy's backups from the cluster.

use std::{
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
    time::Duration,
};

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
    if repository_of(policy) != without_parent_steps(address) {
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
    Ok(rules.select(&catalog))
}

/// Empty if the policy takes only snapshots.
pub(in crate::commands) fn repository_of(policy: &rpc::ProtectionPolicy) -> &str {
    policy.settings.as_ref().map_or("", |settings| &settings.repository)
}

/// Resolves each `..` in a directory's address, so that a policy and a schedule can compare theirs. Other symbolic links
/// stay, because they may differ between hosts.
pub(in crate::commands) fn without_parent_steps(address: &str) -> String {
    if !address.starts_with('/') {
        return address.to_owned();
    }
    let mut path = PathBuf::new();
    for component in Path::new(address).components() {
        if component != Component::ParentDir {
            path.push(component);
            continue;
        }
        // The parent of a link is that of its target.
        if path.is_symlink() {
            path = path.canonicalize().unwrap_or(path);
        }
        path.pop();
    }
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_steps_are_resolved_as_the_kernel_would() {
        assert_eq!(without_parent_steps("/none/a/../../../repo"), "/repo");
        assert_eq!(without_parent_steps("s3://bucket/a/../b"), "s3://bucket/a/../b");
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("disk/mount")).unwrap();
        std::os::unix::fs::symlink("disk/mount", root.join("link")).unwrap();
        let resolved = without_parent_steps(&format!("{}/link/../repo", root.display()));
        assert_eq!(Path::new(&resolved), root.join("disk/repo"));
    }
}
