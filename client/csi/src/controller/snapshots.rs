//! Creates, finds and deletes snapshots. A snapshot keeps its id after its volume has been deleted.

use tidewater_client::rpc;
use tonic::Status;

use super::{Backend, names};
use crate::{
    spec,
    status::{found, of_meta},
};

pub(super) fn describe(backend: &Backend, snapshot: &rpc::Snapshot) -> spec::Snapshot {
    let seconds = snapshot.created_ms / 1_000;
    let millis = snapshot.created_ms % 1_000;
    spec::Snapshot {
        size_bytes: snapshot.size_bytes.cast_signed(),
        snapshot_id: backend.names.snapshot_id(snapshot),
        source_volume_id: backend.names.id_of(&snapshot.volume).to_owned(),
        creation_time: Some(prost_types::Timestamp {
            seconds: seconds.cast_signed(),
            nanos: (millis * 1_000_000).cast_signed() as i32,
        }),
        ready_to_use: snapshot.state() == rpc::SnapshotState::Ready,
    }
}

pub(super) async fn find(backend: &Backend, id: &str) -> Result<Option<rpc::Snapshot>, Status> {
    let Some((volume, _)) = names::split(id).filter(|(_, name)| !names::is_internal(name)) else {
        return Ok(None);
    };
    // The second round searches all volumes, because a deleted one has another name.
    for scope in [volume, ""] {
        let mut snapshots = backend.snapshots(scope).await?.into_iter();
        if let Some(found) = snapshots.find(|snapshot| backend.names.snapshot_id(snapshot) == id) {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

pub(super) async fn create(
    backend: &Backend,
    volume: &str,
    name: &str,
) -> Result<spec::Snapshot, Status> {
    let name = names::snapshot(name);
    let all = backend.snapshots("").await?;
    // An orchestrator's names are unique among all its volumes.
    let is_namesake = |other: &&rpc::Snapshot| {
        let source = backend.names.id_of(&other.volume);
        other.name == name && (source == volume || backend.names.is_listed(source))
    };
    if let Some(existing) = all.iter().find(is_namesake) {
        let described = describe(backend, existing);
        let id = &described.snapshot_id;
        return if described.source_volume_id != volume {
            Err(Status::already_exists(format!("the name is taken by the snapshot {id:?}")))
        } else if existing.state() == rpc::SnapshotState::Creating {
            Err(Status::aborted(format!("snapshot {id:?} is being created; repeat the call")))
        } else {
            Ok(described)
        };
    }
    let request = rpc::CreateSnapshotRequest { volumes: vec![volume.to_owned()], name, request: 0 };
    let snapshot = only(volume, backend.cluster.create_snapshot(request).await)?;
    tracing::info!(volume, snapshot = snapshot.name, "created a snapshot");
    Ok(describe(backend, &snapshot))
}

/// Takes a snapshot that the cluster deletes once it has no clone, even if none is ever created.
pub(super) async fn take_for_clone(
    backend: &Backend,
    volume: &str,
) -> Result<rpc::Snapshot, Status> {
    let name = format!(".clone-{:016x}", rand::random::<u64>());
    let request = rpc::CreateSnapshotRequest { volumes: vec![volume.to_owned()], name, request: 0 };
    only(volume, backend.cluster.create_temporary_snapshot(request).await)
}

fn only(
    volume: &str,
    reply: Result<rpc::ListSnapshotsReply, tidewater_client::MetaError>,
) -> Result<rpc::Snapshot, Status> {
    let mut reply = reply.map_err(|error| of_meta(&format!("snapshot {volume:?}"), &error))?;
    let deleted = || Status::aborted(format!("the snapshot of {volume:?} was deleted at once"));
    reply.snapshots.pop().ok_or_else(deleted)
}

pub(super) async fn delete(backend: &Backend, id: &str) -> Result<(), Status> {
    let Some(snapshot) = find(backend, id).await? else { return Ok(()) };
    let request = rpc::SnapshotRequest { volume: snapshot.volume, name: snapshot.name };
    let released = found(backend.cluster.release_snapshot(request).await)
        .map_err(|error| of_meta(&format!("delete snapshot {id:?}"), &error))?;
    if released.is_none() {
        // The volume may have been hidden since the search, in which case the snapshot still exists.
        return Err(Status::aborted(format!("snapshot {id:?} has just changed; repeat the call")));
    }
    tracing::info!(snapshot = id, "deleted a snapshot");
    backend.deleted.notify_one();
    Ok(())
}
