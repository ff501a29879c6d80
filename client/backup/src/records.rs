//! Reads and updates the cluster's records of backups.

use tidewater_client::{Cluster, MetaError, rpc};

use crate::{Backup, Error, PolicyRetention};

/// The id by which manifests name the cluster.
pub async fn cluster_id(cluster: &Cluster) -> Result<String, MetaError> {
    Ok(cluster.status(rpc::StatusRequest::default()).await?.cluster)
}

/// The rules of a policy, for the volumes that it covers now.
pub async fn retention(
    cluster: &Cluster,
    policy: &rpc::ProtectionPolicy,
) -> Result<PolicyRetention, Error> {
    let cluster_id = cluster_id(cluster).await?;
    let volumes = cluster.policy_volumes(policy).await?.iter().map(|volume| volume.id).collect();
    PolicyRetention::new(cluster_id, policy, volumes)
}

/// Empty if the policy takes only snapshots.
pub fn repository_of(policy: &rpc::ProtectionPolicy) -> &str {
    policy.settings.as_ref().map_or("", |settings| &settings.repository)
}

/// The volumes under `prefix` that the caller may use, and the time by the leader's clock.
pub(crate) async fn protection(
    cluster: &Cluster,
    prefix: &str,
) -> Result<(Vec<rpc::VolumeProtection>, u64), MetaError> {
    let mut volumes = Vec::new();
    let mut after = String::new();
    loop {
        let request = rpc::ListProtectionRequest { prefix: prefix.to_owned(), after };
        let page = cluster.list_protection(request).await?;
        volumes.extend(page.volumes);
        if page.next.is_empty() {
            return Ok((volumes, page.now_ms));
        }
        after = page.next;
    }
}

/// Reports a complete backup to the cluster. The backup is usable regardless, so a failure is only a warning.
pub(crate) async fn record(cluster: &Cluster, backup: &Backup, location: &str, repository: &str) {
    let source = &backup.manifest.source;
    let request = rpc::RecordBackupRequest {
        volume: source.volume_id,
        backup: backup.id.clone(),
        snapshot_id: source.snapshot_id,
        snapshot_ms: source.snapshot_ms,
        location: location.to_owned(),
        repository: repository.to_owned(),
    };
    if let Err(error) = cluster.record_backup(request).await {
        eprintln!("warning: the backup is complete, but the cluster has not recorded it: {error}");
    }
}
