//! The `Jobs` gRPC service.

use std::sync::Arc;

use tidewater_proto::{
    ids::SessionId,
    rpc::{self, jobs_server},
};

use super::{access, live, run_to_completion, unary_service, volumes, wire::find_volume};
use crate::{
    consensus::{Consensus, Failure, Reply},
    leader::{
        jobs::Jobs,
        snapshot::{self, Snapshotter},
    },
    schedule::jobs::{Job, JobId, space::Demand},
    state::{
        ClusterState,
        apply::job::of_session,
        command::{Command, CreateVolume, UpdateServer},
        job::{JobSize, Op},
        migration,
        outcome::Rejected,
        snapshot::{Begin, SnapshotKey},
        tiering,
    },
};

unary_service! {
    jobs_server::Jobs, jobs_server::JobsServer<Service>;
    list_jobs(consensus, jobs; ListJobsRequest) -> ListJobsReply;
    cancel_job(consensus, jobs; CancelJobRequest) -> Empty;
    begin_job(consensus, jobs; BeginJobRequest) -> Empty;
    lock_rollback(consensus, snapshotter; AttachmentRequest) -> Empty;
    begin_import(consensus, jobs; BeginImportRequest) -> Volume;
    finish_import(consensus; AttachmentRequest) -> Volume;
    check_import_space(consensus, jobs; ImportSpaceRequest) -> Empty;
    report_job(consensus; JobProgress) -> Empty;
    begin_live_restore(consensus, jobs; BeginLiveRestoreRequest) -> Volume in live;
    claim_live_restore(consensus; ClaimLiveRestoreRequest) -> Empty in live;
    report_live_restore(consensus, jobs; LiveJobReport) -> LiveJobStatus in live;
    want_chunk(consensus, jobs; WantChunkRequest) -> WantChunkReply in live;
    take_demands(consensus, jobs; AttachmentRequest) -> Demands in live;
    answer_demand(consensus, jobs; DemandAnswer) -> Empty in live;
    list_live_sources(consensus; Empty) -> LiveSources in live;
}

async fn run(consensus: &Consensus, op: Op) -> Reply<rpc::Empty> {
    consensus.execute(Command::Job(op)).await
}

fn describe(state: &ClusterState, job: Job) -> rpc::Job {
    let locked = match job.id {
        JobId::Rollback(volume) => Some(volume).filter(|id| state.snapshots.rollbacks.contains(id)),
        _ => None,
    };
    let undo = locked.and_then(|volume| {
        state.snapshots.rows.get(&SnapshotKey { volume, id: state.jobs.undo(volume)? })
    });
    let group = locked.map(|volume| state.rollback_group(volume)).unwrap_or_default();
    rpc::Job {
        id: job.id.to_string(),
        kind: job.id.kind().to_owned(),
        subject: job.subject,
        state: job.status.name().to_owned(),
        done: job.total.saturating_sub(job.remaining),
        total: job.total,
        unit: job.unit.to_owned(),
        detail: job.detail,
        reserved_bytes: job.reserved.into_values().fold(0, u64::saturating_add),
        started_ms: job.started_ms,
        locks_volume: locked.is_some(),
        rollback_group: group.into_iter().map(|id| state.volume_name(id).to_owned()).collect(),
        undo_snapshot: undo.map(|row| row.name.clone()).unwrap_or_default(),
    }
}

async fn list_jobs(
    consensus: &Consensus,
    jobs: &Jobs,
    rpc::ListJobsRequest { volume: name }: rpc::ListJobsRequest,
) -> Reply<rpc::ListJobsReply> {
    consensus.linearized().await?;
    let mut all = jobs.list();
    let state = &consensus.view().state;
    if !name.is_empty() {
        let id = find_volume(state, &name)?.id;
        all.retain(|job| job.volume == Some(id));
    }
    if let Some(program) = access::program() {
        let volume = |job: &Job| state.volumes.get(&job.volume?);
        all.retain(|job| volume(job).is_some_and(|row| program.may_read(&row.name)));
    }
    Ok(rpc::ListJobsReply {
        jobs: all.into_iter().map(|job| describe(state, job)).collect(),
        tracks_client_jobs: true,
    })
}

async fn cancel_job(
    consensus: &Consensus,
    jobs: &Jobs,
    rpc::CancelJobRequest { id, force }: rpc::CancelJobRequest,
) -> Reply<rpc::Empty> {
    let id: JobId = id.parse()?;
    consensus.linearized().await?;
    if jobs.list().iter().all(|job| job.id != id) {
        return Err(Rejected::not_found(format!("no job {id}; it may have finished")).into());
    }
    let actor = "operator".to_owned();
    let command = match id {
        JobId::Rollback(volume)
        | JobId::Flatten(volume)
        | JobId::Restore(volume)
        | JobId::Standby(volume) => Command::Job(Op::Cancel { volume, force }),
        JobId::Encode(volume) => Command::Job(Op::CancelEncode { volume }),
        JobId::Thaw(volume) => Command::Job(Op::CancelThaw { volume }),
        JobId::Migration(id) => {
            let cause = "cancelled by an operator".to_owned();
            Command::Migration(migration::Op::RollBack { id, actor, cause })
        }
        JobId::Drain(server) => Command::UpdateServer(UpdateServer {
            // A host in maintenance stays cordoned.
            cordoned: Some(consensus.view().state.maintenance_ms(server).is_some()),
            draining: Some(false),
            ..UpdateServer::of(server)
        }),
        JobId::DeviceDrain(server, device) => {
            Command::Tiering(tiering::Op::Drain { server, device, draining: false, actor })
        }
        JobId::Rebuild => {
            let why =
                "a rebuild cannot be cancelled; it ends when every segment has all its replicas";
            return Err(Rejected::conflict(why).into());
        }
    };
    consensus.execute(command).await
}

pub(super) fn plan(total_bytes: u64, demand: Demand) -> JobSize {
    let growth = demand.growth.into_iter().filter(|&(_, bytes)| bytes > 0).collect();
    JobSize { total_bytes, growth }
}

async fn begin_job(
    consensus: &Consensus,
    jobs: &Jobs,
    request: rpc::BeginJobRequest,
) -> Reply<rpc::Empty> {
    let rpc::BeginJobRequest { session, snapshot, no_undo, total_bytes, growth } = request;
    let session = SessionId(session);
    let admission = jobs.admit().await?;
    let attached = consensus.view().state.attachments.get(&session).map(|row| row.volume);
    let id = attached.ok_or(Rejected::UnknownSession { session })?;
    let own = if snapshot.is_empty() { JobId::Flatten(id) } else { JobId::Rollback(id) };
    let demand = admission.check(Some(&own), |sources, others| {
        let state = sources.state;
        let volume = state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
        let demand = sources.write_demand(volume, &growth, others);
        // An unfinished rollback locks the volume, so a new attempt is allowed even without enough space.
        if !state.snapshots.rollbacks.contains(&id) {
            sources.admit(own.kind(), &demand, others)?;
        }
        Ok(demand)
    })?;
    let plan = plan(total_bytes, demand);
    let op = if snapshot.is_empty() {
        Op::BeginFlatten { session, plan }
    } else {
        let is_repeated = consensus.view().state.jobs.unverified_rollback(id).is_some();
        if is_repeated {
            run(consensus, Op::Cancel { volume: id, force: false }).await?;
        }
        Op::BeginRollback { session, snapshot, wants_undo: !no_undo, plan }
    };
    run(consensus, op).await
}

async fn lock_rollback(
    consensus: &Arc<Consensus>,
    snapshotter: &Arc<Snapshotter>,
    request: rpc::AttachmentRequest,
) -> Reply<rpc::Empty> {
    let session = SessionId(request.session);
    lock(consensus, snapshotter, vec![session], Command::Job(Op::LockRollback { session })).await
}

/// Takes the undo snapshots of the prepared rollbacks of `sessions`, and then locks their volumes with `command`.
pub(super) async fn lock(
    consensus: &Arc<Consensus>,
    snapshotter: &Arc<Snapshotter>,
    sessions: Vec<SessionId>,
    command: Command,
) -> Reply<rpc::Empty> {
    let consensus = Arc::clone(consensus);
    let snapshotter = Arc::clone(snapshotter);
    // An abandoned cut would hold writes until it expires.
    run_to_completion(async move {
        consensus.linearized().await?;
        let mut taken = Vec::new();
        let work = async {
            for session in sessions {
                taken.extend(take_undo(&consensus, &snapshotter, session).await?);
            }
            consensus.execute(command).await
        };
        let locked = work.await;
        if matches!(locked, Err(Failure::Rejected(_))) {
            // A job may have been cleaned up before its snapshot existed. A snapshot that a lock needs is not deleted.
            for (volume, name) in taken {
                let actor = "rollback".into();
                let delete = crate::state::snapshot::Op::Delete { volume, name, actor };
                drop(consensus.propose(Command::Snapshot(delete)).await);
            }
        }
        locked
    })
    .await
}

/// Returns the names of the volume and of its new undo snapshot, or `None` if the rollback needs none.
async fn take_undo(
    consensus: &Consensus,
    snapshotter: &Snapshotter,
    session: SessionId,
) -> Reply<Option<(String, String)>> {
    let undo = {
        let state = &consensus.view().state;
        let (id, _) = of_session(state, session)?;
        state.volumes.get(&id).map(|row| row.name.clone()).zip(state.jobs.pending_undo(id))
    };
    if let Some((volume, name)) = undo.clone() {
        let volumes = vec![volume];
        let owner = access::owner();
        let args = Begin { volumes, name, request: session.0, owner, ..Begin::default() };
        snapshot::create(consensus, snapshotter, args).await?;
    }
    Ok(undo)
}

async fn begin_import(
    consensus: &Consensus,
    jobs: &Jobs,
    request: rpc::BeginImportRequest,
) -> Reply<rpc::Volume> {
    let rpc::BeginImportRequest { volume, temporary_name, data_bytes, keys } = request;
    let keys = keys.map(super::keys::checked).transpose()?;
    let wanted = volumes::parse(consensus, volume.unwrap_or_default()).await?;
    let admission = jobs.admit().await?;
    let earlier = consensus.view().state.volume_named(&temporary_name).map(|row| row.id);
    let demand = admission.check(earlier.map(JobId::Restore).as_ref(), |sources, others| {
        let demand = sources.import_demand(data_bytes, wanted.replicas, others);
        sources.admit("new volume", &demand, others).map(|()| demand)
    })?;
    let name = wanted.name.clone();
    let plan = plan(data_bytes, demand);
    let volume = CreateVolume { name: temporary_name, keys, ..wanted };
    volumes::change(consensus, Command::Job(Op::BeginImport { volume, name, plan })).await
}

async fn check_import_space(
    consensus: &Consensus,
    jobs: &Jobs,
    rpc::ImportSpaceRequest { session, data_bytes }: rpc::ImportSpaceRequest,
) -> Reply<rpc::Empty> {
    let admission = jobs.admit().await?;
    let (id, _) = of_session(&consensus.view().state, SessionId(session))?;
    admission.check(Some(&JobId::Restore(id)), |sources, others| {
        let volume = sources.state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
        let demand = sources.import_demand(data_bytes, volume.replicas, others);
        sources.admit("next part of the image", &demand, others)
    })?;
    Ok(rpc::Empty {})
}

async fn finish_import(
    consensus: &Consensus,
    request: rpc::AttachmentRequest,
) -> Reply<rpc::Volume> {
    let session = SessionId(request.session);
    volumes::change(consensus, Command::Job(Op::FinishImport { session })).await
}

async fn report_job(
    consensus: &Consensus,
    rpc::JobProgress { session, done_bytes }: rpc::JobProgress,
) -> Reply<rpc::Empty> {
    let session = SessionId(session);
    consensus.authoritative().await?;
    let is_current = {
        let state = &consensus.view().state;
        let (_, row) = of_session(state, session)?;
        row.session.is_some() && row.done_bytes == done_bytes
    };
    if is_current {
        Ok(rpc::Empty {})
    } else {
        run(consensus, Op::Progress { session, done_bytes }).await
    }
}
