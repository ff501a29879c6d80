//! Handlers for chunkserver registration, heartbeats and administration.

use std::time::Duration;

use futures::future::join3;
use tidewater_proto::{
    erasure::FragmentDescription,
    feature_level::{OLDEST, RELEASE_0_5, SUPPORTED},
    ids::{RunId, ServerId, VolumeId},
    record::{CopyReport, ServerAddress},
    rpc,
};

use super::{lineage, local_address, shares::ShareCache, wire};
use crate::{
    config::MetaConfig,
    consensus::{Consensus, Failure, Reply},
    fleet::{Heartbeat, latencies::Sample},
    leader::{
        health::servers::describe,
        jobs::{Admission, Jobs},
    },
    predictor::Predictor,
    reports::Fleet,
    schedule::{
        migration::{self, verification},
        roster,
    },
    state::{
        apply::{recovery, restore::is_awaited},
        command::{Command, RegisterServer, ReportCopies, UpdateServer},
        outcome::{Applied, Rejected, UPGRADE_REMEDY},
        rows::Device,
    },
    telemetry::Telemetry,
};

/// Maximum number of replicas per report.
const COPIES_MAX: usize = 4_096;
/// How long a heartbeat waits for its commits, which then continue without it. The server sends its next heartbeat only
/// after the reply.
const HEARTBEAT_COMMIT_WAIT: Duration = Duration::from_millis(150);

pub(super) async fn register_server(
    consensus: &Consensus,
    fleet: &Fleet,
    request: rpc::RegisterServerRequest,
) -> Reply<rpc::RegisterServerReply> {
    let term = consensus.linearized().await?;
    // `cluster init` elects a leader before it creates the cluster. A server that was waiting for it must keep waiting.
    let cluster = consensus.view().state.cluster().cloned();
    let cluster = cluster.ok_or(Failure::NotLeader { leader: None })?;
    if !request.cluster.is_empty() && request.cluster != cluster.uuid {
        let claimed = request.cluster;
        let actual = cluster.uuid;
        return Err(Failure::OtherCluster { claimed, actual });
    }
    lineage::check_not_superseded(consensus, request.known_revision)?;
    let is_older = request.supported_level < SUPPORTED;
    let _level = if is_older { Some(fleet.level_change.read().await) } else { None };
    check_level(consensus, request.supported_level)?;
    let address = ServerAddress::try_from(&rpc::ServerAddress {
        server: request.server,
        control: request.control,
        shards: request.shards,
    })?;
    let args = RegisterServer {
        server: (request.server != 0).then_some(ServerId(request.server)),
        store: request.store,
        run: RunId(request.run),
        topology: wire::topology(request.topology),
        control: address.control,
        shards: address.shards,
        devices: wire::devices(request.devices)?,
        // Servers also register before the feature level is raised, when log entries cannot carry this field yet.
        is_unverified: request.server != 0
            && request.recorded_runs.is_empty()
            && consensus.view().state.feature_level() >= OLDEST,
    };
    local_address::check(consensus, fleet, &args, &request.host_addresses).await?;
    let run = args.run;
    let devices = args.devices.clone();
    let _admitted = lineage::admit(consensus, fleet, term, &args, &request.recorded_runs).await?;
    let previous_run = consensus.view().state.servers.get(&ServerId(request.server)).map(|r| r.run);
    // A new server registers twice: first to get an id, and again when its store is open. Only the second
    // registration counts as a heartbeat.
    let is_new = request.server == 0;
    if is_new {
        let newest = consensus.view().state.servers.iter().next_back().map(|(&id, _)| id);
        let detector = &mut fleet.overview().detector;
        detector.lead(term, consensus.now());
        detector.heartbeats.expect_new_server(newest.unwrap_or(ServerId(0)));
    }
    let applied = consensus.propose(Command::RegisterServer(args)).await?;
    let Applied::Server(server) = applied else { return Err(Failure::Unexpected { applied }) };
    // Check again: a finalization of the upgrade releases its lock if its caller disconnects, but may still commit.
    check_level(consensus, request.supported_level)?;
    if !is_new {
        let older_level = older_level(request.supported_level);
        let mut overview = fleet.overview();
        let now = consensus.now();
        overview.detector.lead(term, now);
        if previous_run != Some(run) {
            overview.detector.heartbeats.restarted(server, now);
        }
        overview.detector.heard(
            server,
            now,
            Heartbeat { run, devices, older_level, ..Heartbeat::default() },
        );
    }
    let (cluster, segment_bytes) = (cluster.uuid, cluster.segment_bytes);
    let report_copies = is_awaited(&consensus.view().state, server, run);
    Ok(rpc::RegisterServerReply { cluster, server: server.0, segment_bytes, report_copies })
}

/// Refuses a chunkserver that could lose data at the cluster's feature level.
///
/// A server below level 4 would drop the inherited map of a replica that it receives, and then serve zeroes. A server
/// below level 5 would ignore that a set is recovering, and acknowledge writes on one disk.
fn check_level(consensus: &Consensus, supported: u32) -> Reply<()> {
    let level = consensus.view().state.feature_level();
    if supported < level {
        return Err(Rejected::conflict(format!(
            "the chunkserver supports feature level {supported}, but the cluster is at level {level}: {UPGRADE_REMEDY}"
        ))
        .into());
    }
    Ok(())
}

fn older_level(supported_level: u32) -> Option<u32> {
    (supported_level < SUPPORTED).then_some(supported_level)
}

/// The device fields whose changes are committed to Raft. Usage is excluded because it changes constantly.
fn essentials(devices: &[Device]) -> Vec<(&str, u64, bool)> {
    devices.iter().map(|d| (d.name.as_str(), d.capacity_bytes, d.failed)).collect()
}

pub(super) async fn heartbeat(
    config: &MetaConfig,
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    predictor: &Predictor,
    shares: &ShareCache,
    request: rpc::HeartbeatRequest,
) -> Reply<rpc::HeartbeatReply> {
    let term = consensus.check_leads()?;
    check_level(consensus, request.supported_level)?;
    lineage::check_not_superseded(consensus, request.known_revision)?;
    let server = ServerId(request.server);
    let mut beat = Heartbeat {
        run: RunId(request.run),
        devices: wire::devices(request.devices)?,
        hears: request.hears.into_iter().map(ServerId).collect(),
        load: request.load,
        low: request.low_on_space,
        leaving: request.leaving,
        older_level: older_level(request.supported_level),
        latencies: Vec::new(),
        backpressure: request.backpressure.unwrap_or_default(),
        health: request.health.unwrap_or_default(),
    };
    let latencies = request.latencies.iter().map(|l| Sample {
        subject: ServerId(l.server),
        micros: l.micros.into(),
        deducted_us: l.deducted_us.into(),
    });
    let (changed, servers_hash, servers, probe) = {
        let view = consensus.view();
        beat.latencies = latencies.filter(|l| view.state.servers.contains(&l.subject)).collect();
        let row = view.state.servers.get(&server).filter(|row| row.run == beat.run);
        let row = row.filter(|_| !is_awaited(&view.state, server, beat.run));
        let Some(row) = row else {
            return Ok(rpc::HeartbeatReply { register: true, ..Default::default() });
        };
        let changed =
            !beat.devices.is_empty() && essentials(&row.devices) != essentials(&beat.devices);
        let hash = view.state.servers.hash();
        let is_known = hash == request.servers_hash;
        let servers = if is_known { Vec::new() } else { wire::addresses(&view.state) };
        // While a live server is marked slow, all servers probe their latency to provide a baseline for its
        // recovery.
        let overview = fleet.overview();
        let now = consensus.now();
        let lives = |server| !overview.detector.judge(server, now).is_dead();
        let probe = view.state.servers.iter().any(|(&id, row)| row.slow && lives(id));
        (changed.then(|| beat.devices.clone()), hash, servers, probe)
    };
    let probe_servers = {
        // The leader loop may not have observed this term yet.
        let mut overview = fleet.overview();
        let now = consensus.now();
        overview.detector.lead(term, now);
        overview.detector.heard(server, now, beat);
        let targets =
            request.paths.map(|report| overview.detector.paths.exchange(server, &report, now));
        targets.into_iter().flatten().map(|target| target.0).collect()
    };
    consensus.check_lease().await?;
    let may_leave = request.leaving
        && roster::can_do_without(
            &consensus.view().state,
            &fleet.overview(),
            consensus.now(),
            server,
        );
    let commits = join3(
        commit_devices(consensus, server, changed),
        commit_certificates(consensus, server, &request.verified),
        commit_log_reports(consensus, server, &request.logs),
    );
    tokio::time::timeout(HEARTBEAT_COMMIT_WAIT, commits).await.ok();
    let view = consensus.view();
    let state = &view.state;
    let feature_level = state.feature_level();
    let background = rpc::BackgroundOrder {
        urgent_migration: migration::is_urgent_on(state, server),
        ..predictor.troughs(server, consensus.now())
    };
    Ok(rpc::HeartbeatReply {
        background: (background.horizon_ms > 0 || background.urgent_migration)
            .then_some(background),
        register: false,
        servers,
        servers_hash,
        probe,
        probe_servers,
        pause_limit_ms: config.repair_delay_ms,
        may_leave,
        feature_level,
        revision: if feature_level >= RELEASE_0_5 { view.revision().0 } else { 0 },
        verify: verification::orders(state, server),
        shares: request.shares_version.and_then(|known| shares.newer_than(state, known)),
        keys_version: state.keys_version(),
        telemetry: telemetry.order(state, server),
    })
}

/// Commits the server's devices if they have changed. Every heartbeat repeats them.
async fn commit_devices(consensus: &Consensus, server: ServerId, changed: Option<Vec<Device>>) {
    if changed.is_some() {
        let update = UpdateServer { devices: changed, ..UpdateServer::of(server) };
        consensus.attempt(Command::UpdateServer(update), "devices were not committed").await;
    }
}

/// Commits new verification results. The server repeats any result that fails to commit.
async fn commit_certificates(
    consensus: &Consensus,
    server: ServerId,
    results: &[rpc::VerifyResult],
) {
    let certify = |result| verification::certify(&consensus.view().state, server, result);
    let proposals: Vec<_> =
        results.iter().filter_map(certify).map(|c| consensus.propose(c)).collect();
    for error in futures::future::join_all(proposals).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, %server, "verification result was not committed");
    }
}

/// Commits the log positions that a comparison is waiting for. The server repeats them until its records show them.
async fn commit_log_reports(consensus: &Consensus, server: ServerId, logs: &[rpc::LogReport]) {
    let reports = recovery::news(&consensus.view().state, server, logs);
    if !reports.is_empty() {
        let command = Command::ReportLogs { server, reports };
        consensus.attempt(command, "log positions were not committed").await;
    }
}

/// Records a server's replica inventory during a restore.
pub(super) async fn report_copies(
    consensus: &Consensus,
    request: rpc::ReportCopiesRequest,
) -> Reply<rpc::Empty> {
    if request.copies.len().max(request.fragments.len()) > COPIES_MAX {
        return Err(Failure::Invalid { field: "copies", reason: "more than 4,096 at once" });
    }
    let copies = request.copies.iter().map(CopyReport::try_from).collect::<Result<_, _>>()?;
    let fragments = request.fragments.iter().map(FragmentDescription::try_from);
    let fragments = fragments.collect::<Result<_, _>>()?;
    // Every server reports the same slots, which need to enter the log only once.
    let mut keys = request.keys;
    keys.retain(|row| row.generation > consensus.view().state.key_generation(VolumeId(row.volume)));
    let args = ReportCopies {
        keys,
        keys_intact: request.keys_intact,
        server: ServerId(request.server),
        run: RunId(request.run),
        copies,
        fragments,
        servers: request.servers.into_iter().map(ServerId).collect(),
        last: request.last,
    };
    consensus.execute(Command::ReportCopies(args)).await
}

pub(super) async fn list_servers(
    consensus: &Consensus,
    fleet: &Fleet,
    _: rpc::Empty,
) -> Reply<rpc::ListServersReply> {
    consensus.linearized().await?;
    Ok(rpc::ListServersReply { servers: describe(consensus, fleet) })
}

pub(super) async fn set_server(
    consensus: &Consensus,
    jobs: &Jobs,
    request: rpc::SetServerRequest,
) -> Reply<rpc::Empty> {
    let server = ServerId(request.server);
    let rpc::SetServerRequest { cordoned, draining, .. } = request;
    if cordoned == Some(false) && consensus.view().state.maintenance_ms(server).is_some() {
        return Err(Rejected::conflict(format!(
            "the host of {server} is in maintenance; `tidewater host maintenance end` returns it to service"
        ))
        .into());
    }
    let update = UpdateServer { cordoned, draining, ..UpdateServer::of(server) };
    let _admission =
        if draining == Some(true) { Some(admit_drain(jobs, server).await?) } else { None };
    consensus.execute(Command::UpdateServer(update)).await
}

async fn admit_drain(jobs: &Jobs, server: ServerId) -> Reply<Admission<'_>> {
    let admission = jobs.admit().await?;
    admission.check_drain(server)?;
    Ok(admission)
}

pub(super) async fn remove_server(
    consensus: &Consensus,
    fleet: &Fleet,
    request: rpc::RemoveServerRequest,
) -> Reply<rpc::Empty> {
    let server = ServerId(request.server);
    let removed = consensus.propose(Command::RemoveServer { server }).await;
    if let Err(Failure::Rejected(Rejected::ServerHoldsCopies { .. })) = removed
        && let Some(migration) = consensus.view().state.migration_keeping(server)
    {
        return Err(Rejected::conflict(format!("cannot remove {server}: {migration}")).into());
    }
    removed?;
    fleet.overview().detector.forget(server);
    fleet.registrations().forget(server);
    Ok(rpc::Empty {})
}
