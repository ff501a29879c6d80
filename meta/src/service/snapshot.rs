//! The `Snapshots` gRPC service.

use std::sync::Arc;

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc::{self, snapshots_server},
};

use super::{access, run_to_completion, unary_service, wire};
use crate::{
    consensus::failure::Failure,
    leader::snapshot,
    node::Node,
    state::{
        State,
        command::Command,
        outcome::{Applied, Rejected},
        snapshot::{Begin, Op, Schedule, SnapshotKey, TableReport},
    },
};

unary_service! {
    snapshots_server::Snapshots, snapshots_server::SnapshotsServer<Service>;
    create_snapshot(CreateSnapshotRequest) -> ListSnapshotsReply;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsReply;
    get_snapshot(SnapshotRequest) -> Snapshot;
    delete_snapshot(SnapshotRequest) -> Empty;
    clone_snapshot(CloneSnapshotRequest) -> Volume;
    finish_rollback(AttachmentRequest) -> Empty;
    finish_flatten(AttachmentRequest) -> Empty;
    set_snapshot_schedule(SnapshotSchedule) -> Empty;
    list_snapshot_schedules(Empty) -> ListSnapshotSchedulesReply;
    report_snapshots(ReportSnapshotsRequest) -> Empty;
}

fn describe(state: &State, key: SnapshotKey) -> Option<rpc::Snapshot> {
    let (program, snapshot) = (access::program(), describe_contents(state, key)?);
    let is_visible = |name: &String| program.as_ref().is_none_or(|program| program.may_use(name));
    let mut clones = state.clone_names(|parent| parent == key);
    clones.retain(is_visible);
    is_visible(&snapshot.volume).then_some(rpc::Snapshot { clones, ..snapshot })
}

/// Omits the clones, which an image may have by the thousand and which a reader does not need.
pub(super) fn describe_contents(state: &State, key: SnapshotKey) -> Option<rpc::Snapshot> {
    let row = state.snapshots.rows.get(&key)?;
    let phase = if state.snapshots.cuts.contains(&key.id) {
        rpc::SnapshotState::Creating
    } else if row.is_complete() {
        rpc::SnapshotState::Ready
    } else {
        rpc::SnapshotState::Incomplete
    };
    Some(rpc::Snapshot {
        id: key.id,
        volume: state.volumes.get(&key.volume)?.name.clone(),
        volume_id: key.volume.0,
        name: row.name.clone(),
        size_bytes: row.size_bytes,
        created_ms: row.created_ms,
        state: phase.into(),
        scheduled: row.scheduled,
        owner: row.owner.clone(),
        clones: Vec::new(),
        segment_ranges: row.segments.0.iter().flat_map(|&(first, last)| [first, last]).collect(),
    })
}

async fn run(node: &Node, op: Op) -> Result<rpc::Empty, Failure> {
    node.propose(Command::Snapshot(op)).await.map(|_| rpc::Empty {})
}

async fn create_snapshot(
    node: &Arc<Node>,
    request: rpc::CreateSnapshotRequest,
) -> Result<rpc::ListSnapshotsReply, Failure> {
    take(node, request, false).await
}

pub(super) async fn take(
    node: &Arc<Node>,
    request: rpc::CreateSnapshotRequest,
    temporary: bool,
) -> Result<rpc::ListSnapshotsReply, Failure> {
    let rpc::CreateSnapshotRequest { volumes, name, request } = request;
    let (owner, driver) = (access::owner(), Arc::clone(node));
    let args = Begin { volumes, name, request, temporary, owner, ..Begin::default() };
    // An abandoned cut would hold writes until it expires.
    let id = run_to_completion(async move { snapshot::create(&driver, args).await }).await?;
    let state = &node.live.read().state;
    let keys = state.snapshots.rows.iter().map(|(&key, _)| key).filter(|key| key.id == id);
    let snapshots = keys.filter_map(|key| describe(state, key)).collect();
    Ok(rpc::ListSnapshotsReply { snapshots, freeing_segments: 0 })
}

async fn list_snapshots(
    node: &Node,
    rpc::ListSnapshotsRequest { volume: name }: rpc::ListSnapshotsRequest,
) -> Result<rpc::ListSnapshotsReply, Failure> {
    node.linearized().await?;
    let state = &node.live.read().state;
    let (volumes, freeing_segments): (Vec<VolumeId>, _) = if name.is_empty() {
        (state.index.names.values().copied().collect(), 0)
    } else {
        let id = state.volume_named(&name).map(|volume| volume.id);
        let id = id.ok_or(Rejected::UnknownVolume { name })?;
        let freeing = state.segments_of(id, 0).filter(|r| !r.snapshots.deleted.is_empty());
        (vec![id], freeing.count() as u32)
    };
    let keys = volumes.into_iter().flat_map(|volume| state.snapshots.of(volume));
    let snapshots = keys.filter_map(|(key, _)| describe(state, key)).collect();
    Ok(rpc::ListSnapshotsReply { snapshots, freeing_segments })
}

async fn get_snapshot(
    node: &Node,
    request: rpc::SnapshotRequest,
) -> Result<rpc::Snapshot, Failure> {
    node.linearized().await?;
    let state = &node.live.read().state;
    let (key, _) = state.snapshot_named(&request.volume, &request.name)?;
    Ok(describe(state, key).ok_or(Rejected::UnknownVolumeId { id: key.volume })?)
}

async fn delete_snapshot(
    node: &Node,
    request: rpc::SnapshotRequest,
) -> Result<rpc::Empty, Failure> {
    let rpc::SnapshotRequest { volume, name } = request;
    let op = match access::program() {
        Some(program) => Op::DeleteOwn { volume, name, owner: program.name.clone() },
        None => Op::Delete { volume, name, actor: "operator".to_owned() },
    };
    run(node, op).await
}

async fn clone_snapshot(
    node: &Node,
    request: rpc::CloneSnapshotRequest,
) -> Result<rpc::Volume, Failure> {
    let rpc::CloneSnapshotRequest { volume, snapshot, name } = request;
    let applied = node.propose(Command::Snapshot(Op::Clone { volume, snapshot, name })).await?;
    let Applied::Volume(id) = applied else { return Err(Failure::Unexpected { applied }) };
    let state = &node.live.read().state;
    Ok(wire::volume(state, state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?))
}

async fn finish_rollback(
    node: &Node,
    request: rpc::AttachmentRequest,
) -> Result<rpc::Empty, Failure> {
    run(node, Op::FinishRollback { session: SessionId(request.session) }).await
}

async fn finish_flatten(
    node: &Node,
    request: rpc::AttachmentRequest,
) -> Result<rpc::Empty, Failure> {
    run(node, Op::FinishFlatten { session: SessionId(request.session) }).await
}

async fn set_snapshot_schedule(
    node: &Node,
    rpc::SnapshotSchedule { volume, every_ms, keep }: rpc::SnapshotSchedule,
) -> Result<rpc::Empty, Failure> {
    let schedule = (every_ms != 0).then_some(Schedule { every_ms, keep });
    run(node, Op::SetSchedule { volume, schedule }).await
}

async fn list_snapshot_schedules(
    node: &Node,
    _: rpc::Empty,
) -> Result<rpc::ListSnapshotSchedulesReply, Failure> {
    node.linearized().await?;
    let state = &node.live.read().state;
    let schedules =
        state.snapshots.schedules.iter().filter_map(|(id, &Schedule { every_ms, keep })| {
            let volume = state.volumes.get(id).filter(|row| row.trashed.is_none())?;
            Some(rpc::SnapshotSchedule { volume: volume.name.clone(), every_ms, keep })
        });
    Ok(rpc::ListSnapshotSchedulesReply { schedules: schedules.collect() })
}

async fn report_snapshots(
    node: &Node,
    request: rpc::ReportSnapshotsRequest,
) -> Result<rpc::Empty, Failure> {
    node.check_leads()?;
    let tables: Vec<_> = {
        let state = &node.live.read().state;
        node.snapshotter.report(state, &request.reports);
        request.reports.iter().filter_map(|report| TableReport::current(state, report)).collect()
    };
    if tables.is_empty() { Ok(rpc::Empty {}) } else { run(node, Op::Reconcile(tables)).await }
}
