//! The `Standbys` gRPC service.

use std::{ops::Bound, sync::Arc, time::Duration};

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc::{self, standbys_server},
    template::former_name,
};

use super::{access, jobs::plan, run_to_completion, unary_service, volumes};
use crate::{
    consensus::{Consensus, Reply},
    diagnosis::checks::backups,
    health::standbys,
    leader::{
        jobs::Jobs,
        snapshot::{self, Snapshotter},
    },
    raft::live::View,
    schedule::jobs::JobId,
    state::{
        ClusterState,
        apply::standby::check_commit,
        command::Command,
        job::Task,
        outcome::Rejected,
        standby::{Backup, Commit, Op, Source},
    },
};

/// Rows in a reply. With the longest fields, they stay below gRPC's default limit of 4 MiB.
const PAGE_MAX: usize = 500;
/// How long an update waits for a snapshot of its standby before it aborts it.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(2);

unary_service! {
    standbys_server::Standbys, standbys_server::StandbysServer<Service>;
    list_standbys(consensus; ListStandbysRequest) -> ListStandbysReply;
    list_protection(consensus; ListProtectionRequest) -> ListProtectionReply;
    prepare_standby(consensus; PrepareStandbyRequest) -> Standby;
    expect_standby(consensus; ExpectStandbyRequest) -> Empty;
    begin_standby_update(consensus, jobs; BeginStandbyUpdateRequest) -> Empty;
    commit_standbys(consensus, snapshotter; CommitStandbysRequest) -> ListStandbysReply;
    promote_standbys(consensus; PromoteStandbysRequest) -> ListStandbysReply;
}

fn is_visible(name: &str) -> bool {
    access::program().is_none_or(|program| program.may_use(name))
}

/// Describes the caller's volumes under `prefix`. Also returns the name after which the next page starts, if any.
fn page<T>(
    state: &ClusterState,
    prefix: &str,
    after: &str,
    describe: impl Fn(&str, VolumeId) -> Option<T>,
) -> (Vec<T>, String) {
    let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
    let names = state.index.names.range::<str, _>((start, Bound::Unbounded));
    let names = names.take_while(|(name, _)| name.starts_with(prefix));
    let mut rows = Vec::new();
    for (name, &id) in names.filter(|(name, _)| is_visible(name)) {
        rows.extend(describe(name, id));
        if rows.len() == PAGE_MAX {
            return (rows, name.clone());
        }
    }
    (rows, String::new())
}

fn listing(
    state: &ClusterState,
    ids: impl IntoIterator<Item = VolumeId>,
    now_ms: u64,
) -> rpc::ListStandbysReply {
    let standbys = ids.into_iter().filter_map(|id| standbys::describe(state, id, now_ms)).collect();
    rpc::ListStandbysReply { standbys, next: String::new() }
}

async fn list_standbys(
    consensus: &Consensus,
    rpc::ListStandbysRequest { volume, prefix, after }: rpc::ListStandbysRequest,
) -> Reply<rpc::ListStandbysReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let now_ms = consensus.wall_ms();
    if !volume.is_empty() {
        let id = state.index.names.get(&volume).filter(|_| is_visible(&volume));
        return Ok(listing(state, id.copied(), now_ms));
    }
    let (standbys, next) =
        page(state, &prefix, &after, |_, id| standbys::describe(state, id, now_ms));
    Ok(rpc::ListStandbysReply { standbys, next })
}

async fn list_protection(
    consensus: &Consensus,
    rpc::ListProtectionRequest { prefix, after }: rpc::ListProtectionRequest,
) -> Reply<rpc::ListProtectionReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let now_ms = consensus.wall_ms();
    let (volumes, next) = page(state, &prefix, &after, |name, id| {
        let task = state.jobs.rows.get(&id).map(|row| &row.task);
        let is_listed = former_name(name, id).is_none()
            && !matches!(task, Some(Task::Import { .. }))
            && !state.is_iscsi_helper(name);
        is_listed.then(|| rpc::VolumeProtection {
            id: id.0,
            name: name.to_owned(),
            backup: backups::of(state, id, now_ms),
            standby: standbys::of(state, id, now_ms),
        })
    });
    Ok(rpc::ListProtectionReply { volumes, now_ms, next })
}

fn parse_source(message: Option<rpc::StandbySource>) -> Source {
    let rpc::StandbySource { cluster, volume_id, volume } = message.unwrap_or_default();
    Source { cluster, volume_id, volume }
}

fn parse_commit(message: rpc::StandbyCommit) -> Result<Commit, Rejected> {
    let rpc::StandbyBackup { id, snapshot_id, snapshot_ms, group, lineage, keys } =
        message.backup.unwrap_or_default();
    Ok(Commit {
        volume: VolumeId(message.volume_id),
        session: SessionId(message.session),
        source: parse_source(message.source),
        backup: Backup { id, snapshot_id, snapshot_ms, group, lineage },
        keys: keys.map(super::keys::checked).transpose()?,
    })
}

async fn prepare_standby(
    consensus: &Consensus,
    request: rpc::PrepareStandbyRequest,
) -> Reply<rpc::Standby> {
    let mut volume = volumes::parse(consensus, request.volume.unwrap_or_default()).await?;
    volume.keys = request.keys.map(super::keys::checked).transpose()?;
    let op = Op::Prepare {
        volume,
        source: parse_source(request.source),
        may_create: access::program().is_none(),
    };
    let id = VolumeId(volumes::change(consensus, Command::Standby(op)).await?.id);
    let standby = standbys::describe(&consensus.view().state, id, consensus.wall_ms());
    Ok(standby.ok_or(Rejected::UnknownVolumeId { id })?)
}

async fn expect_standby(
    consensus: &Consensus,
    rpc::ExpectStandbyRequest { volume, every_ms }: rpc::ExpectStandbyRequest,
) -> Reply<rpc::Empty> {
    let every_ms = (every_ms != 0).then_some(every_ms);
    consensus.execute(Command::Standby(Op::Expect { volume, every_ms })).await
}

async fn begin_standby_update(
    consensus: &Consensus,
    jobs: &Jobs,
    rpc::BeginStandbyUpdateRequest { session, data_bytes }: rpc::BeginStandbyUpdateRequest,
) -> Reply<rpc::Empty> {
    let session = SessionId(session);
    consensus.authoritative().await?;
    let attached = consensus.view().state.attachments.get(&session).map(|row| row.volume);
    let id = attached.ok_or(Rejected::UnknownSession { session })?;
    let is_idle = |view: &View| view.state.snapshots.cut_of(id).is_none().then_some(());
    drop(consensus.wait_until(SNAPSHOT_WAIT, "a snapshot of the standby", is_idle).await);
    let admission = jobs.admit().await?;
    let demand = admission.check(Some(&JobId::Standby(id)), |sources, others| {
        let volume = sources.state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
        let demand = sources.update_demand(volume, data_bytes.min(volume.size_bytes), others);
        sources.admit("standby's update", &demand, others).map(|()| demand)
    })?;
    let op = Op::BeginUpdate { session, plan: plan(data_bytes, demand) };
    consensus.execute(Command::Standby(op)).await
}

async fn commit_standbys(
    consensus: &Arc<Consensus>,
    snapshotter: &Arc<Snapshotter>,
    request: rpc::CommitStandbysRequest,
) -> Reply<rpc::ListStandbysReply> {
    let commits: Vec<_> =
        request.commits.into_iter().map(parse_commit).collect::<Result<_, _>>()?;
    let ids: Vec<_> = commits.iter().map(|commit| commit.volume).collect();
    consensus.linearized().await?;
    let cut = check_commit(&consensus.view().state, &commits)?;
    if let Some(cut) = cut {
        let consensus = Arc::clone(consensus);
        let snapshotter = Arc::clone(snapshotter);
        run_to_completion(async move {
            let snapshot = snapshot::create(&consensus, &snapshotter, cut).await?;
            consensus.propose(Command::Standby(Op::Commit { commits, snapshot })).await
        })
        .await?;
    }
    Ok(listing(&consensus.view().state, ids, consensus.wall_ms()))
}

async fn promote_standbys(
    consensus: &Consensus,
    rpc::PromoteStandbysRequest { volumes, force }: rpc::PromoteStandbysRequest,
) -> Reply<rpc::ListStandbysReply> {
    consensus.propose(Command::Standby(Op::Promote { volumes: volumes.clone(), force })).await?;
    let state = &consensus.view().state;
    let named = volumes.iter().filter_map(|name| state.index.names.get(name).copied());
    let mut reply = listing(state, state.with_standby_groups(named.collect()), consensus.wall_ms());
    reply.standbys.sort_by(|a, b| a.volume.cmp(&b.volume));
    Ok(reply)
}
