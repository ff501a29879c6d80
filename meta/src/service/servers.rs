//! Handlers for chunkserver registration, heartbeats and administration.

use tidewater_proto::{
    erasure::FragmentDescription,
    feature_level::{DATA_SERVICES, SUPPORTED},
    ids::{RunId, ServerId},
    record::{CopyReport, ServerAddress},
    rpc,
};

use super::{lineage, wire};
use crate::{
    consensus::failure::Failure,
    health::{
        detector::{Heartbeat, Liveness},
        latencies::Sample,
    },
    leader::jobs::Admission,
    node::Node,
    schedule::{
        fleet,
        jobs::JobId,
        migration::{self, verification},
    },
    state::{
        apply::restore::is_awaited,
        command::{Command, RegisterServer, ReportCopies, UpdateServer},
        outcome::{Applied, Rejected},
        rows::Device,
    },
};

/// Maximum number of replicas per report.
const COPIES_MAX: usize = 4_096;

pub(super) async fn register(
    node: &Node,
    request: rpc::RegisterServerRequest,
) -> Result<rpc::RegisterServerReply, Failure> {
    let term = node.linearized().await?;
    // `cluster init` elects a leader before it creates the cluster. A server that was waiting for it must keep waiting.
    let cluster = node.live.read().state.cluster().cloned();
    let cluster = cluster.ok_or(Failure::NotLeader { leader: None })?;
    if !request.cluster.is_empty() && request.cluster != cluster.uuid {
        let (claimed, actual) = (request.cluster, cluster.uuid);
        return Err(Failure::OtherCluster { claimed, actual });
    }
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
    };
    let (run, devices) = (args.run, args.devices.clone());
    let _admitted = lineage::admit(node, term, &args, &request.recorded_runs).await?;
    let previous_run = node.live.read().state.servers.get(&ServerId(request.server)).map(|r| r.run);
    let applied = node.propose(Command::RegisterServer(args)).await?;
    let Applied::Server(server) = applied else { return Err(Failure::Unexpected { applied }) };
    // A new server must first create its data directory. It registers again once it is serving.
    if request.server == 0 {
        node.detector().joining(server);
    } else {
        let older_level = older_level(request.supported_level);
        let (mut detector, now) = (node.detector(), node.now());
        detector.lead(term, now);
        if previous_run != Some(run) {
            detector.restarted(server, now);
        }
        detector.heard(
            server,
            now,
            Heartbeat { run, devices, older_level, ..Heartbeat::default() },
        );
    }
    let (cluster, segment_bytes) = (cluster.uuid, cluster.segment_bytes);
    let report_copies = is_awaited(&node.live.read().state, server, run);
    Ok(rpc::RegisterServerReply { cluster, server: server.0, segment_bytes, report_copies })
}

fn older_level(supported_level: u32) -> Option<u32> {
    (supported_level < SUPPORTED).then_some(supported_level)
}

/// The device fields whose changes are committed to Raft. Usage is excluded because it changes constantly.
fn essentials(devices: &[Device]) -> Vec<(&str, u64, bool)> {
    devices.iter().map(|d| (d.name.as_str(), d.capacity_bytes, d.failed)).collect()
}

pub(super) async fn heartbeat(
    node: &Node,
    request: rpc::HeartbeatRequest,
) -> Result<rpc::HeartbeatReply, Failure> {
    let term = node.check_leads()?;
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
        let view = node.live.read();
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
        let (detector, now) = (node.detector(), node.now());
        let lives = |server| !detector.judge(server, now).is_dead();
        let probe = view.state.servers.iter().any(|(&id, row)| row.slow && lives(id));
        (changed.then(|| beat.devices.clone()), hash, servers, probe)
    };
    node.heard(term, server, beat);
    node.check_lease().await?;
    let may_leave = request.leaving
        && fleet::can_do_without(&node.live.read().state, &node.detector(), node.now(), server);
    if changed.is_some() {
        let update = UpdateServer { devices: changed, ..UpdateServer::of(server) };
        node.propose(Command::UpdateServer(update)).await?;
    }
    commit_certificates(node, server, &request.verified).await;
    let state = &node.live.read().state;
    let feature_level = node.detector().common_level(state.feature_level());
    let verify = if feature_level >= DATA_SERVICES {
        verification::orders(state, server)
    } else {
        Vec::new()
    };
    let background = rpc::BackgroundOrder {
        urgent_migration: migration::is_urgent_on(state, server),
        ..node.predictor.troughs(server, node.now())
    };
    Ok(rpc::HeartbeatReply {
        background: (background.horizon_ms > 0 || background.urgent_migration)
            .then_some(background),
        register: false,
        servers,
        servers_hash,
        probe,
        may_leave,
        feature_level,
        verify,
        shares: request.shares_version.and_then(|known| node.shares.newer_than(state, known)),
        telemetry: node.telemetry.order(state, server),
    })
}

/// Commits new verification results. The server repeats any result that fails to commit.
async fn commit_certificates(node: &Node, server: ServerId, results: &[rpc::VerifyResult]) {
    let certify = |result| verification::certify(&node.live.read().state, server, result);
    let proposals: Vec<_> = results.iter().filter_map(certify).map(|c| node.propose(c)).collect();
    for error in futures::future::join_all(proposals).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, %server, "verification result was not committed");
    }
}

/// Records a server's replica inventory during a restore.
pub(super) async fn report_copies(
    node: &Node,
    request: rpc::ReportCopiesRequest,
) -> Result<rpc::Empty, Failure> {
    if request.copies.len().max(request.fragments.len()) > COPIES_MAX {
        return Err(Failure::Invalid { field: "copies", reason: "more than 4,096 at once" });
    }
    let copies = request.copies.iter().map(CopyReport::try_from).collect::<Result<_, _>>()?;
    let fragments = request.fragments.iter().map(FragmentDescription::try_from);
    let fragments = fragments.collect::<Result<_, _>>()?;
    let args = ReportCopies {
        server: ServerId(request.server),
        run: RunId(request.run),
        copies,
        fragments,
        servers: request.servers.into_iter().map(ServerId).collect(),
        last: request.last,
    };
    node.propose(Command::ReportCopies(args)).await?;
    Ok(rpc::Empty {})
}

pub(super) async fn list(node: &Node) -> Result<rpc::ListServersReply, Failure> {
    node.linearized().await?;
    Ok(rpc::ListServersReply { servers: describe(node) })
}

pub(crate) fn describe(node: &Node) -> Vec<rpc::Server> {
    let now = node.now();
    let view = node.live.read();
    let detector = node.detector();
    let servers = view.state.servers.iter().map(|(&id, row)| {
        let load = view.state.index.load(id);
        rpc::Server {
            address: Some((&row.address).into()),
            topology: Some((&row.topology).into()),
            devices: fleet::devices(row, &detector).iter().map(wire::device).collect(),
            run: row.run.0,
            alive: detector.judge(id, now) == Liveness::Alive,
            cordoned: row.cordoned,
            draining: row.draining,
            slow: row.slow,
            low_on_space: detector.beat(id).is_some_and(|beat| beat.low),
            segments: load.copies,
            primaries: load.primaries,
            fragments: view.state.index.erasure.count(id).all,
        }
    });
    servers.collect()
}

pub(super) async fn set(
    node: &Node,
    request: rpc::SetServerRequest,
) -> Result<rpc::Empty, Failure> {
    let server = ServerId(request.server);
    let rpc::SetServerRequest { cordoned, draining, .. } = request;
    let update = UpdateServer { cordoned, draining, ..UpdateServer::of(server) };
    let _admission =
        if draining == Some(true) { Some(admit_drain(node, server).await?) } else { None };
    node.propose(Command::UpdateServer(update)).await?;
    Ok(rpc::Empty {})
}

async fn admit_drain(node: &Node, server: ServerId) -> Result<Admission<'_>, Failure> {
    let admission = Admission::acquire(node).await?;
    admission.check(Some(&JobId::Drain(server)), |sources, others| {
        let row = sources.state.servers.get(&server).ok_or(Rejected::UnknownServer { server })?;
        // Repair moves the replicas of a server that is down in any case.
        let is_down = sources.detector.judge(server, sources.now).is_dead();
        let bytes = if is_down { 0 } else { sources.used_bytes(row) };
        sources.admit("drain", &sources.spread(others, Some(server), bytes, 1), others)
    })?;
    Ok(admission)
}

pub(super) async fn remove(
    node: &Node,
    request: rpc::RemoveServerRequest,
) -> Result<rpc::Empty, Failure> {
    let server = ServerId(request.server);
    node.propose(Command::RemoveServer { server }).await?;
    node.detector().forget(server);
    node.registrations().forget(server);
    Ok(rpc::Empty {})
}
