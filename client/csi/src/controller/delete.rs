//! Deletes volumes. A volume that snapshots or clones depend on is hidden instead, until they are gone.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    time::{Duration, SystemTime},
};

use tidewater_client::rpc;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{Backend, names};
use crate::status::{found, of_meta};

/// The longest time between sweeps. Dependants also go when the trash expires, or when an admin flattens them.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest time between sweeps, each of which lists all volumes.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);
/// The age at which an incomplete volume is taken to be abandoned. It has never held any data of its own.
const ABANDONED_AFTER: Duration = Duration::from_hours(24);
/// Holders send a heartbeat every 2 s.
const HOLDER_SILENCE_MS: u64 = 12_000;
/// Extra time for a silent holder to send a heartbeat, because an outage of the meta nodes may have caused its silence.
const HOLDER_GRACE: Duration = Duration::from_secs(6);

/// Whether the snapshot's volume must be kept. Snapshots that admins or schedules took are deleted with their volume.
fn is_needed(snapshot: &rpc::Snapshot) -> bool {
    names::is_requested(&snapshot.name) || !snapshot.clones.is_empty()
}

pub(super) async fn delete(backend: &Backend, id: &str) -> Result<(), Status> {
    if let Some(name) = backend.names.creating(id) {
        discard(backend, &name).await?;
    }
    let Some(volume) = backend.find_volume(id).await? else { return Ok(()) };
    if !silent_holders(&volume)?.is_empty() {
        sleep(HOLDER_GRACE).await;
        let Some(current) = backend.find_volume(id).await? else { return Ok(()) };
        for holder in silent_holders(&current)? {
            let session = holder.session;
            let force = holder.mode() != rpc::AttachMode::ReadOnly;
            let request = rpc::DetachRequest { session, force, request: String::new() };
            found(backend.cluster.detach(request).await)
                .map_err(|error| of_meta(&format!("detach the dead holder of {id:?}"), &error))?;
            tracing::warn!(volume = id, host = holder.host, session, "detached a dead holder");
        }
    }
    if backend.snapshots(id).await?.iter().any(is_needed) {
        hide(backend, &volume).await?;
    } else {
        trash(backend, id, backend.keep_deleted).await?;
    }
    tracing::info!(volume = id, "deleted a volume");
    backend.deleted.notify_one();
    Ok(())
}

/// Returns the volume's holders, or an error if one may be alive. That includes a holder that never sends heartbeats.
fn silent_holders(volume: &rpc::Volume) -> Result<Vec<&rpc::Attachment>, Status> {
    let holders: Vec<_> = volume.attachments.iter().filter(|holder| holder.snapshot == 0).collect();
    match holders
        .iter()
        .find(|holder| holder.heartbeat_age_ms.is_none_or(|age| age < HOLDER_SILENCE_MS))
    {
        None => Ok(holders),
        Some(holder) => Err(Status::failed_precondition(format!(
            "volume {:?} is in use by program {:?} on host {:?}; if that host is lost, run `tidewater attach \
             detach {}`",
            volume.name, holder.program, holder.host, holder.session
        ))),
    }
}

async fn hide(backend: &Backend, volume: &rpc::Volume) -> Result<(), Status> {
    let name = &volume.name;
    if backend.names.is_deleted(name) {
        return Ok(());
    }
    let none = rpc::SnapshotSchedule { volume: name.clone(), ..Default::default() };
    let removed = backend.cluster.set_snapshot_schedule(none).await;
    removed.map_err(|error| of_meta(&format!("end the snapshot schedule of {name:?}"), &error))?;
    let none = rpc::AssignPolicyRequest { volume: name.clone(), policy: String::new() };
    let removed = backend.cluster.assign_policy(none).await;
    removed.map_err(|error| of_meta(&format!("remove {name:?} from its policy"), &error))?;
    backend.rename(name, &backend.names.deleted(volume)).await.map(drop)
}

/// Purges an incomplete volume, if it exists.
pub(super) async fn discard(backend: &Backend, name: &str) -> Result<(), Status> {
    trash(backend, name, Duration::ZERO).await
}

async fn trash(backend: &Backend, name: &str, keep: Duration) -> Result<(), Status> {
    let failed = |error| of_meta(&format!("delete volume {name:?}"), &error);
    // 0 would select the default. With 1 s, the cluster purges the volume even if this process dies first.
    let keep_seconds = keep.as_secs().max(1);
    let request = rpc::DeleteVolumeRequest { name: name.to_owned(), keep_seconds, volume_id: 0 };
    let deleted = found(backend.cluster.delete_volume(request).await).map_err(failed)?;
    if let Some(volume) = deleted.filter(|_| keep.is_zero()) {
        let request = rpc::PurgeVolumeRequest { id: volume.id };
        found(backend.cluster.purge_volume(request).await).map_err(failed)?;
    }
    Ok(())
}

/// Deletes the hidden volumes that are no longer needed. Several controllers may do so at once.
pub(super) async fn sweep_forever(backend: &Backend) -> Infallible {
    loop {
        if let Err(status) = sweep(backend).await {
            tracing::warn!(error = status.message(), "cannot look for unused hidden volumes");
        }
        sleep(SWEEP_PAUSE).await;
        drop(timeout(SWEEP_INTERVAL, backend.deleted.notified()).await);
    }
}

async fn sweep(backend: &Backend) -> Result<(), Status> {
    let volumes = backend.volumes().await?;
    let names = &backend.names;
    let mut needed = BTreeSet::new();
    if volumes.iter().any(|volume| names.is_deleted(&volume.name)) {
        let snapshots = backend.snapshots("").await?;
        needed.extend(snapshots.iter().filter(|s| is_needed(s)).map(|s| s.volume_id));
    }
    for volume in &volumes {
        let keep = if names.is_deleted(&volume.name) && !needed.contains(&volume.id) {
            backend.keep_deleted
        } else if names.is_creating(&volume.name) && is_abandoned(volume) {
            Duration::ZERO
        } else {
            continue;
        };
        match trash(backend, &volume.name, keep).await {
            Ok(()) => {
                tracing::info!(volume = volume.name, "deleted a hidden volume");
                // The volume may have been the last clone of another hidden volume.
                backend.deleted.notify_one();
            }
            Err(status) => tracing::warn!(error = status.message(), "a hidden volume remains"),
        }
    }
    Ok(())
}

fn is_abandoned(volume: &rpc::Volume) -> bool {
    let created = SystemTime::UNIX_EPOCH + Duration::from_millis(volume.created_ms);
    volume.attachments.is_empty() && created.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)
}
