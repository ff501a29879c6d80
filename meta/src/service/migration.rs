//! The `Migrations` gRPC service.

use std::time::Duration;

use tidewater_proto::{
    ids::{SegmentId, ServerId},
    rpc::{self, migrations_server},
    tiering::TIERS,
};

use super::unary_service;
use crate::{
    consensus::failure::Failure,
    leader::jobs::Admission,
    node::Node,
    schedule::migration::request::{self, Destination, Request},
    state::{
        State,
        apply::migration::{find, prepare},
        command::Command,
        migration::{Home, Intent, MigrationRow, Op, Phase, Reason, Spec, Start},
        outcome::{Applied, Rejected},
        rows::Tier,
        size,
    },
};

const PROBATION_DEFAULT_MS: u64 = 60_000;
const PROBATION_MAX_MS: u64 = 7 * 24 * 3_600_000;

unary_service! {
    migrations_server::Migrations, migrations_server::MigrationsServer<Service>;
    start_migration(StartMigrationRequest) -> Migration;
    list_migrations(Empty) -> ListMigrationsReply;
    get_migration(MigrationRequest) -> Migration;
    pause_migration(MigrationRequest) -> Migration;
    resume_migration(MigrationRequest) -> Migration;
    roll_back_migration(MigrationRequest) -> Migration;
    set_replicas(SetReplicasRequest) -> Empty;
}

/// Plans a migration against the leader's current view. Commit the result as [`Op::Start`].
pub(crate) fn plan(node: &Node, request: &Request) -> Result<Start, Rejected> {
    // A snapshot, because heartbeats wait for the detector and planning a large volume takes a while.
    let detector = node.detector().clone();
    let stored_bytes = |segment| node.telemetry.stored_bytes(segment);
    request::plan(&node.live.read().state, &detector, node.now(), request, &stored_bytes)
}

fn actor(given: &str) -> String {
    if given.is_empty() { "operator" } else { given }.to_owned()
}

fn parse(state: &State, request: &rpc::StartMigrationRequest) -> Result<Request, Rejected> {
    state.check_upgraded()?;
    let volume = state.volume_named(&request.volume);
    let volume = volume.ok_or_else(|| Rejected::UnknownVolume { name: request.volume.clone() })?;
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

/// Waits until every chunkserver has either reported to this leader or been declared dead.
pub(crate) async fn await_heartbeats(node: &Node) {
    let is_pending = || {
        let (view, now) = (node.live.read(), node.now());
        let detector = node.detector();
        let mut servers = view.state.servers.iter();
        servers.any(|(&id, _)| detector.beat(id).is_none() && !detector.judge(id, now).is_dead())
    };
    while node.check_leads().is_ok() && is_pending() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn start_migration(
    node: &Node,
    request: rpc::StartMigrationRequest,
) -> Result<rpc::Migration, Failure> {
    node.linearized().await?;
    node.check_decides()?;
    let started = start_once(node, &request).await;
    // An earlier attempt of this request may have committed while this one was being planned.
    started.or_else(|failure| earlier_attempt(node, &request).ok_or(failure))
}

fn earlier_attempt(node: &Node, request: &rpc::StartMigrationRequest) -> Option<rpc::Migration> {
    let state = &node.live.read().state;
    let is_same = |row: &&MigrationRow| request.request != 0 && row.spec.request == request.request;
    state.migrations.all().find(is_same).map(|row| summary(state, row))
}

async fn start_once(
    node: &Node,
    request: &rpc::StartMigrationRequest,
) -> Result<rpc::Migration, Failure> {
    if let Some(migration) = earlier_attempt(node, request) {
        return Ok(migration);
    }
    let parsed = parse(&node.live.read().state, request)?;
    await_heartbeats(node).await;
    crate::telemetry::refresh_sizes(node, parsed.spec.volume).await;
    let _admission = Admission::acquire(node).await?;
    let start = plan(node, &parsed)?;
    {
        // Refuses an impossible request before it reaches the log.
        let state = &node.live.read().state;
        let (row, intents) = prepare(state, &start)?;
        if request.dry_run {
            let segments = intents.iter().map(|(id, intent)| segment(*id, intent)).collect();
            let started_ms = node.wall_ms();
            return Ok(rpc::Migration { started_ms, segments, ..summary(state, &row) });
        }
    }
    match node.propose(Command::Migration(Op::Start(start))).await? {
        Applied::Id(id) => show(node, id),
        applied => Err(Failure::Unexpected { applied }),
    }
}

async fn list_migrations(node: &Node, _: rpc::Empty) -> Result<rpc::ListMigrationsReply, Failure> {
    node.linearized().await?;
    let state = &node.live.read().state;
    let mut migrations: Vec<_> = state.migrations.all().map(|row| summary(state, row)).collect();
    migrations.sort_by_key(|migration| migration.id);
    Ok(rpc::ListMigrationsReply { migrations })
}

type Shown = Result<rpc::Migration, Failure>;

async fn get_migration(node: &Node, request: rpc::MigrationRequest) -> Shown {
    node.linearized().await?;
    show(node, request.id)
}

async fn pause_migration(node: &Node, request: rpc::MigrationRequest) -> Shown {
    let (id, actor) = (request.id, actor(&request.actor));
    change(node, id, Op::SetPaused { id, paused: true, actor }).await
}

async fn resume_migration(node: &Node, request: rpc::MigrationRequest) -> Shown {
    let (id, actor) = (request.id, actor(&request.actor));
    change(node, id, Op::SetPaused { id, paused: false, actor }).await
}

async fn roll_back_migration(node: &Node, request: rpc::MigrationRequest) -> Shown {
    let (id, actor) = (request.id, actor(&request.actor));
    change(node, id, Op::RollBack { id, actor, cause: "requested by an operator".to_owned() }).await
}

async fn set_replicas(
    node: &Node,
    request: rpc::SetReplicasRequest,
) -> Result<rpc::Empty, Failure> {
    let replicas = u8::try_from(request.replicas).unwrap_or(u8::MAX);
    let admission = Admission::acquire(node).await?;
    let row = node.live.read().state.volume_named(&request.volume).cloned();
    if let Some(row) = row.filter(|row| row.replicas < replicas) {
        crate::telemetry::refresh_sizes(node, row.id).await;
        admission.check(None, |sources, others| {
            let records = sources.state.segments_of(row.id, 0);
            let bytes = records.map(|record| size::at_least(sources.sizes, record)).sum();
            let demand = sources.spread(others, None, bytes, replicas - row.replicas);
            sources.admit("change of replicas", &demand, others)
        })?;
    }
    node.propose(Command::SetReplicas { name: request.volume, replicas }).await?;
    Ok(rpc::Empty {})
}

pub(super) async fn unpin_volume(
    node: &Node,
    request: rpc::UnpinVolumeRequest,
) -> Result<rpc::Empty, Failure> {
    let op = Op::Unpin { volume: request.volume, actor: actor(&request.actor) };
    node.propose(Command::Migration(op)).await?;
    Ok(rpc::Empty {})
}

pub(super) fn pin(home: &Home) -> rpc::VolumePin {
    let (servers, tier) = match home {
        Home::Servers(servers) => (ids(servers), rpc::Tier::Unspecified),
        Home::Tier(tier) => (Vec::new(), TIERS[*tier as usize]),
        Home::Anywhere => (Vec::new(), rpc::Tier::Unspecified),
    };
    rpc::VolumePin { servers, tier: tier.into() }
}

async fn change(node: &Node, id: u64, op: Op) -> Shown {
    node.propose(Command::Migration(op)).await?;
    show(node, id)
}

fn show(node: &Node, id: u64) -> Shown {
    let state = &node.live.read().state;
    let row = find(state, id)?;
    let mut migration = summary(state, row);
    if migration.ended_ms.is_none() {
        let moves = state.moves_of(row.spec.volume);
        migration.segments =
            moves.map(|(record, intent)| segment(record.segment, intent)).collect();
    }
    Ok(migration)
}

fn ids<'a>(servers: impl IntoIterator<Item = &'a ServerId>) -> Vec<u64> {
    servers.into_iter().map(|server| server.0).collect()
}

fn segment(id: SegmentId, intent: &Intent) -> rpc::MigrationSegment {
    let (source, target) = (ids(&intent.source), ids(&intent.target));
    rpc::MigrationSegment { index: id.index, source, target }
}

/// A migration without its segments.
fn summary(state: &State, row: &MigrationRow) -> rpc::Migration {
    let (volume, ended_ms) = (row.spec.volume, row.ended_ms());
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
