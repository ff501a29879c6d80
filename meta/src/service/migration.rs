//! Handlers for migrations, replication factors and pins.

use tidewater_proto::{
    ids::{SegmentId, ServerId},
    rpc,
    tiering::TIERS,
};

use super::wire::{actor, find_volume, ids};
use crate::{
    consensus::{Consensus, Failure, Reply},
    leader::{
        jobs::{Jobs, await_heartbeats},
        placement::plan_migration,
    },
    reports::Fleet,
    schedule::migration::request::{Destination, Request},
    state::{
        ClusterState,
        apply::migration::{find, prepare},
        command::Command,
        migration::{Home, Intent, MigrationRow, Op, Phase, Reason, Spec},
        outcome::{Applied, Rejected},
        rows::Tier,
    },
    telemetry::Telemetry,
};

const PROBATION_DEFAULT_MS: u64 = 60_000;
const PROBATION_MAX_MS: u64 = 7 * 24 * 3_600_000;

fn parse(state: &ClusterState, request: &rpc::StartMigrationRequest) -> Result<Request, Rejected> {
    let volume = find_volume(state, &request.volume)?;
    let destination = match (request.tier(), request.servers.as_slice()) {
        (rpc::Tier::Nvme, []) => Destination::Tier(Tier::Nvme),
        (rpc::Tier::Ssd, []) => Destination::Tier(Tier::Ssd),
        (rpc::Tier::Hdd, []) => Destination::Tier(Tier::Hdd),
        (rpc::Tier::Unspecified, servers @ [_, ..]) => {
            Destination::Servers(servers.iter().copied().map(ServerId).collect())
        }
        _ => return Err(Rejected::invalid("name either destination servers or a tier")),
    };
    let segments = request.first_segment.unwrap_or(0)..=request.last_segment.unwrap_or(u32::MAX);
    if segments.is_empty() {
        return Err(Rejected::invalid("the segment range ends before it starts"));
    }
    let probation_ms = request.probation_ms.unwrap_or(PROBATION_DEFAULT_MS);
    if probation_ms > PROBATION_MAX_MS {
        return Err(Rejected::invalid("probation may last at most 7 days"));
    }
    let spec = Spec {
        volume: volume.id,
        reason: Reason::Manual,
        decision: None,
        probation_ms,
        request: request.request,
    };
    let actor = actor(&request.actor);
    Ok(Request { spec, actor, destination, segments: Some(segments), primary: None })
}

pub(super) async fn start_migration(
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    jobs: &Jobs,
    request: rpc::StartMigrationRequest,
) -> Reply<rpc::Migration> {
    consensus.authoritative().await?;
    let started = start_once(consensus, fleet, telemetry, jobs, &request).await;
    // An earlier attempt of this request may have committed while this one was being planned.
    started.or_else(|failure| earlier_attempt(consensus, &request).ok_or(failure))
}

fn earlier_attempt(
    consensus: &Consensus,
    request: &rpc::StartMigrationRequest,
) -> Option<rpc::Migration> {
    let state = &consensus.view().state;
    let is_same = |row: &&MigrationRow| request.request != 0 && row.spec.request == request.request;
    state.migrations.all().find(is_same).map(|row| summary(state, row))
}

async fn start_once(
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    jobs: &Jobs,
    request: &rpc::StartMigrationRequest,
) -> Reply<rpc::Migration> {
    if let Some(migration) = earlier_attempt(consensus, request) {
        return Ok(migration);
    }
    let parsed = parse(&consensus.view().state, request)?;
    await_heartbeats(consensus, fleet).await;
    crate::telemetry::refresh_sizes(consensus, telemetry, parsed.spec.volume).await;
    let _admission = jobs.admit().await?;
    let start = plan_migration(consensus, fleet, telemetry, &parsed)?;
    {
        // Refuses an impossible request before it reaches the log.
        let state = &consensus.view().state;
        let (row, intents) = prepare(state, &start)?;
        if request.dry_run {
            let segments = intents.iter().map(|(id, intent)| segment(*id, intent)).collect();
            let started_ms = consensus.wall_ms();
            return Ok(rpc::Migration { started_ms, segments, ..summary(state, &row) });
        }
    }
    match consensus.propose(Command::Migration(Op::Start(start))).await? {
        Applied::Id(id) => show(consensus, id),
        applied => Err(Failure::Unexpected { applied }),
    }
}

pub(super) async fn list_migrations(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::ListMigrationsReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let mut migrations: Vec<_> = state.migrations.all().map(|row| summary(state, row)).collect();
    migrations.sort_by_key(|migration| migration.id);
    Ok(rpc::ListMigrationsReply { migrations })
}

type Shown = Reply<rpc::Migration>;

pub(super) async fn get_migration(consensus: &Consensus, request: rpc::MigrationRequest) -> Shown {
    consensus.linearized().await?;
    show(consensus, request.id)
}

pub(super) async fn pause_migration(
    consensus: &Consensus,
    request: rpc::MigrationRequest,
) -> Shown {
    let id = request.id;
    let actor = actor(&request.actor);
    change(consensus, id, Op::SetPaused { id, paused: true, actor }).await
}

pub(super) async fn resume_migration(
    consensus: &Consensus,
    request: rpc::MigrationRequest,
) -> Shown {
    let id = request.id;
    let actor = actor(&request.actor);
    change(consensus, id, Op::SetPaused { id, paused: false, actor }).await
}

pub(super) async fn roll_back_migration(
    consensus: &Consensus,
    request: rpc::MigrationRequest,
) -> Shown {
    let id = request.id;
    let actor = actor(&request.actor);
    change(consensus, id, Op::RollBack { id, actor, cause: "requested by an operator".to_owned() })
        .await
}

pub(super) async fn set_replicas(
    consensus: &Consensus,
    telemetry: &Telemetry,
    jobs: &Jobs,
    request: rpc::SetReplicasRequest,
) -> Reply<rpc::Empty> {
    let replicas = u8::try_from(request.replicas).unwrap_or(u8::MAX);
    let admission = jobs.admit().await?;
    let row = consensus.view().state.volume_named(&request.volume).cloned();
    if let Some(row) = row.filter(|row| row.replicas < replicas) {
        crate::telemetry::refresh_sizes(consensus, telemetry, row.id).await;
        admission.check(None, |sources, others| {
            let demand = sources.replicas_demand(&row, replicas, others);
            sources.admit("change of replicas", &demand, others)
        })?;
    }
    consensus.execute(Command::SetReplicas { name: request.volume, replicas }).await
}

pub(super) async fn unpin_volume(
    consensus: &Consensus,
    request: rpc::UnpinVolumeRequest,
) -> Reply<rpc::Empty> {
    let op = Op::Unpin { volume: request.volume, actor: actor(&request.actor) };
    consensus.execute(Command::Migration(op)).await
}

pub(super) fn pin(home: &Home) -> rpc::VolumePin {
    let (servers, tier) = match home {
        Home::Servers(servers) => (ids(servers), rpc::Tier::Unspecified),
        Home::Tier(tier) => (Vec::new(), TIERS[*tier as usize]),
        Home::Anywhere => (Vec::new(), rpc::Tier::Unspecified),
    };
    rpc::VolumePin { servers, tier: tier.into() }
}

async fn change(consensus: &Consensus, id: u64, op: Op) -> Shown {
    consensus.propose(Command::Migration(op)).await?;
    show(consensus, id)
}

fn show(consensus: &Consensus, id: u64) -> Shown {
    let state = &consensus.view().state;
    let row = find(state, id)?;
    let mut migration = summary(state, row);
    if migration.ended_ms.is_none() {
        let moves = state.moves_of(row.spec.volume);
        migration.segments =
            moves.map(|(record, intent)| segment(record.segment, intent)).collect();
    }
    Ok(migration)
}

fn segment(id: SegmentId, intent: &Intent) -> rpc::MigrationSegment {
    let source = ids(&intent.source);
    let target = ids(&intent.target);
    rpc::MigrationSegment { index: id.index, source, target }
}

/// A migration without its segments.
fn summary(state: &ClusterState, row: &MigrationRow) -> rpc::Migration {
    let volume = row.spec.volume;
    let ended_ms = row.ended_ms();
    let (steps_done, steps) =
        if ended_ms.is_some() { (0, 0) } else { state.migration_steps(volume) };
    let transition = |&(phase, time_ms): &(Phase, u64)| rpc::MigrationTransition {
        state: phase.name().to_owned(),
        time_ms,
    };
    rpc::Migration {
        id: row.id,
        volume: state.volumes.get(&volume).map_or(&row.volume_name, |v| &v.name).clone(),
        volume_id: volume.0,
        state: row.phase.name().to_owned(),
        reason: row.spec.reason.name().to_owned(),
        decision: row.spec.decision,
        paused: row.paused,
        started_ms: row.entered_ms(Phase::Planned).unwrap_or_default(),
        ended_ms,
        probation_ms: row.spec.probation_ms,
        detail: row.detail.clone(),
        sources: ids(&row.sources),
        destinations: ids(&row.destinations),
        segment_count: row.segments,
        bytes: row.bytes,
        verified_bytes: row.verified_bytes,
        traffic: Some(rpc::StreamTotals {
            sent_bytes: row.traffic.sent,
            zero_bytes: row.traffic.zero,
            deduplicated_bytes: row.traffic.deduplicated,
            compressed_bytes: row.traffic.compressed,
        }),
        steps_done: steps_done as u32,
        steps: steps as u32,
        transitions: row.transitions.iter().map(transition).collect(),
        segments: Vec::new(),
    }
}
