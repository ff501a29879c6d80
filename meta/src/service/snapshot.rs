//! The `Snapshots` gRPC service.

use std::{collections::BTreeSet, sync::Arc};

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc::{self, snapshots_server},
};

use super::{access, jobs, run_to_completion, unary_service, wire::find_volume};
use crate::{
    consensus::{Consensus, Reply},
    leader::snapshot::{self, Snapshotter},
    schedule::protection::limit,
    state::{
        ClusterState,
        apply::snapshot::{GROUP_MAX, group},
        command::Command,
        outcome::Rejected,
        precondition::Precondition,
        snapshot::{Begin, Op, Schedule, SnapshotKey, TableReport},
    },
};

unary_service! {
    snapshots_server::Snapshots, snapshots_server::SnapshotsServer<Service>;
    create_snapshot(consensus, snapshotter; CreateSnapshotRequest) -> ListSnapshotsReply;
    list_snapshots(consensus; ListSnapshotsRequest) -> ListSnapshotsReply;
    get_snapshot(consensus; SnapshotRequest) -> Snapshot;
    list_snapshot_group(consensus; SnapshotRequest) -> ListSnapshotsReply;
    clone_snapshot_group(consensus; CloneGroupRequest) -> Empty;
    lock_group_rollback(consensus, snapshotter; GroupRollbackRequest) -> Empty;
    finish_group_rollback(consensus; GroupRollbackRequest) -> Empty;
    delete_snapshot(consensus; DeleteSnapshotRequest) -> Empty;
    finish_rollback(consensus; AttachmentRequest) -> Empty;
    finish_flatten(consensus; AttachmentRequest) -> Empty;
    set_snapshot_schedule(consensus; SnapshotSchedule) -> Empty;
    list_snapshot_schedules(consensus; Empty) -> ListSnapshotSchedulesReply;
    report_snapshots(consensus, snapshotter; ReportSnapshotsRequest) -> Empty;
}

fn describe(state: &ClusterState, key: SnapshotKey) -> Option<rpc::Snapshot> {
    let program = access::program();
    let snapshot = describe_contents(state, key)?;
    let is_visible = |name: &String| program.as_ref().is_none_or(|program| program.may_read(name));
    let mut clones = state.clone_names(|parent| parent == key);
    clones.retain(is_visible);
    is_visible(&snapshot.volume).then_some(rpc::Snapshot { clones, ..snapshot })
}

/// Omits the clones, which an image may have by the thousand and which a reader does not need.
pub(super) fn describe_contents(state: &ClusterState, key: SnapshotKey) -> Option<rpc::Snapshot> {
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
        policy: row.policy.as_ref().map(|mark| mark.name.clone()).unwrap_or_default(),
        policy_id: row.policy_id(),
        clones: Vec::new(),
        segment_ranges: row.segments.0.iter().flat_map(|&(first, last)| [first, last]).collect(),
    })
}

async fn run(consensus: &Consensus, op: Op) -> Reply<rpc::Empty> {
    consensus.execute(Command::Snapshot(op)).await
}

async fn create_snapshot(
    consensus: &Arc<Consensus>,
    snapshotter: &Arc<Snapshotter>,
    request: rpc::CreateSnapshotRequest,
) -> Reply<rpc::ListSnapshotsReply> {
    take(consensus, snapshotter, request, false).await
}

pub(super) async fn take(
    consensus: &Arc<Consensus>,
    snapshotter: &Arc<Snapshotter>,
    request: rpc::CreateSnapshotRequest,
    temporary: bool,
) -> Reply<rpc::ListSnapshotsReply> {
    let rpc::CreateSnapshotRequest { volumes, name, request } = request;
    for volume in &volumes {
        super::iscsi::refuse_helper(consensus, volume, "have snapshots")?;
    }
    let owner = access::owner();
    let args = Begin { volumes, name, request, temporary, owner, ..Begin::default() };
    let driver = Arc::clone(consensus);
    let snapshotter = Arc::clone(snapshotter);
    // An abandoned cut would hold writes until it expires.
    let id = run_to_completion(async move { snapshot::create(&driver, &snapshotter, args).await })
        .await?;
    let state = &consensus.view().state;
    let keys = state.snapshots.rows.iter().map(|(&key, _)| key).filter(|key| key.id == id);
    let snapshots = keys.filter_map(|key| describe(state, key)).collect();
    Ok(rpc::ListSnapshotsReply { snapshots, freeing_segments: 0 })
}

async fn list_snapshots(
    consensus: &Consensus,
    rpc::ListSnapshotsRequest { volume: name }: rpc::ListSnapshotsRequest,
) -> Reply<rpc::ListSnapshotsReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let (volumes, freeing_segments): (Vec<VolumeId>, _) = if name.is_empty() {
        (state.index.names.values().copied().collect(), 0)
    } else {
        let id = find_volume(state, &name)?.id;
        let freeing = state.segments_of(id, 0).filter(|r| !r.snapshots.deleted.is_empty());
        (vec![id], freeing.count() as u32)
    };
    let keys = volumes.into_iter().flat_map(|volume| state.snapshots.of(volume));
    let snapshots = keys.filter_map(|(key, _)| describe(state, key)).collect();
    Ok(rpc::ListSnapshotsReply { snapshots, freeing_segments })
}

async fn get_snapshot(
    consensus: &Consensus,
    request: rpc::SnapshotRequest,
) -> Reply<rpc::Snapshot> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let (key, _) = state.snapshot_named(&request.volume, &request.name)?;
    Ok(describe(state, key).ok_or(Rejected::UnknownVolumeId { id: key.volume })?)
}

async fn list_snapshot_group(
    consensus: &Consensus,
    request: rpc::SnapshotRequest,
) -> Reply<rpc::ListSnapshotsReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let (key, _) = state.snapshot_named(&request.volume, &request.name)?;
    let described = group::members(state, key)?.into_iter().map(|key| describe(state, key));
    let snapshots = described.collect::<Option<_>>().ok_or_else(|| {
        Rejected::conflict("the certificate must grant every volume of the snapshot's group")
    })?;
    Ok(rpc::ListSnapshotsReply { snapshots, freeing_segments: 0 })
}

fn check_group_size(volumes: usize) -> Result<(), Rejected> {
    let invalid = || Rejected::invalid(format!("a group has 1 to {GROUP_MAX} volumes"));
    (1..=GROUP_MAX).contains(&volumes).then_some(()).ok_or_else(invalid)
}

async fn clone_snapshot_group(
    consensus: &Consensus,
    rpc::CloneGroupRequest { snapshot_id: id, names, labels }: rpc::CloneGroupRequest,
) -> Reply<rpc::Empty> {
    check_group_size(names.len())?;
    let keyed = |(volume, name)| (SnapshotKey { volume: VolumeId(volume), id }, name);
    let mut clones: Vec<_> = names.into_iter().map(keyed).collect();
    clones.sort();
    run(consensus, Op::CloneGroup { clones, labels: super::labels::checked(labels)? }).await
}

fn sessions_of(request: rpc::GroupRollbackRequest) -> Result<Vec<SessionId>, Rejected> {
    let sessions: BTreeSet<_> = request.sessions.into_iter().map(SessionId).collect();
    check_group_size(sessions.len())?;
    Ok(sessions.into_iter().collect())
}

async fn lock_group_rollback(
    consensus: &Arc<Consensus>,
    snapshotter: &Arc<Snapshotter>,
    request: rpc::GroupRollbackRequest,
) -> Reply<rpc::Empty> {
    let sessions = sessions_of(request)?;
    let command = Command::Snapshot(Op::LockGroupRollback(sessions.clone()));
    jobs::lock(consensus, snapshotter, sessions, command).await
}

async fn finish_group_rollback(
    consensus: &Consensus,
    request: rpc::GroupRollbackRequest,
) -> Reply<rpc::Empty> {
    run(consensus, Op::FinishGroupRollback(sessions_of(request)?)).await
}

async fn delete_snapshot(
    consensus: &Consensus,
    request: rpc::DeleteSnapshotRequest,
) -> Reply<rpc::Empty> {
    let rpc::DeleteSnapshotRequest { volume, name, volume_id, snapshot_id } = request;
    let preconditions = [
        Precondition::volume(&volume, volume_id),
        Precondition::snapshot(&volume, &name, snapshot_id),
    ];
    let op = match access::program() {
        Some(program) => Op::DeleteOwn { volume, name, owner: program.name.clone() },
        None => Op::Delete { volume, name, actor: "operator".to_owned() },
    };
    consensus.execute(consensus.guard(preconditions, Command::Snapshot(op)).await?).await
}

async fn finish_rollback(
    consensus: &Consensus,
    request: rpc::AttachmentRequest,
) -> Reply<rpc::Empty> {
    run(consensus, Op::FinishRollback { session: SessionId(request.session) }).await
}

async fn finish_flatten(
    consensus: &Consensus,
    request: rpc::AttachmentRequest,
) -> Reply<rpc::Empty> {
    run(consensus, Op::FinishFlatten { session: SessionId(request.session) }).await
}

async fn set_snapshot_schedule(
    consensus: &Consensus,
    rpc::SnapshotSchedule { volume, every_ms, keep, volume_id }: rpc::SnapshotSchedule,
) -> Reply<rpc::Empty> {
    let schedule = (every_ms != 0).then_some(Schedule { every_ms, keep });
    if schedule.is_some() {
        consensus.linearized().await?;
        super::iscsi::refuse_helper(consensus, &volume, "have snapshots")?;
        let state = &consensus.view().state;
        limit::check(state, find_volume(state, &volume)?.id, None, keep.into())?;
    }
    let preconditions = [Precondition::volume(&volume, volume_id)];
    let command = Command::Snapshot(Op::SetSchedule { volume, schedule });
    consensus.execute(consensus.guard(preconditions, command).await?).await
}

async fn list_snapshot_schedules(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::ListSnapshotSchedulesReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let schedules =
        state.snapshots.schedules.iter().filter_map(|(id, &Schedule { every_ms, keep })| {
            let volume = state.volumes.get(id).filter(|row| row.trashed.is_none())?;
            Some(rpc::SnapshotSchedule {
                volume: volume.name.clone(),
                every_ms,
                keep,
                volume_id: id.0,
            })
        });
    Ok(rpc::ListSnapshotSchedulesReply { schedules: schedules.collect() })
}

async fn report_snapshots(
    consensus: &Consensus,
    snapshotter: &Snapshotter,
    request: rpc::ReportSnapshotsRequest,
) -> Reply<rpc::Empty> {
    consensus.check_leads()?;
    let tables: Vec<_> = {
        let state = &consensus.view().state;
        snapshotter.report(state, &request.reports);
        request.reports.iter().filter_map(|report| TableReport::current(state, report)).collect()
    };
    if tables.is_empty() { Ok(rpc::Empty {}) } else { run(consensus, Op::Reconcile(tables)).await }
}
