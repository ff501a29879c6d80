//! Gathers the leader's health findings, for the `Health` service and the metrics.

pub(crate) mod peers;
pub(crate) mod resources;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tidewater_proto::{
    health::{CODES, Findings, of_process},
    ids::{MetaId, ServerId, VolumeId},
    rpc::{self, Severity},
    tls,
};
use tokio::time::sleep;

use crate::{
    consensus::group::Group as _,
    diagnosis::findings::{self, SegmentCheck},
    health::{
        backups,
        credentials::{self, Reporter},
        detector::{Detector, Liveness},
        warnings::Raised,
    },
    node::Node,
    schedule::fleet,
    service,
    state::State,
};

const TICK: Duration = Duration::from_secs(2);
/// Segments or findings handled per hold of the state's lock, so that a review does not delay Raft.
pub(crate) const BATCH: usize = 2_048;
/// The same for volumes, each of which may have hundreds of snapshots.
pub(crate) const VOLUME_BATCH: usize = 64;

/// Runs on every meta node until it stops.
pub(super) async fn run(node: Arc<Node>) {
    let probe = async {
        loop {
            sleep(TICK).await;
            if node.raft.led_term().is_some() {
                peers::probe(&node, peers::Wait::ForAll).await;
            } else {
                node.probed.clear();
            }
        }
    };
    let both = async { tokio::join!(probe, report_incomplete_snapshots(&node)) };
    node.closing.run_until_cancelled(both).await;
}

async fn report_incomplete_snapshots(node: &Node) {
    let (mut scanned, mut found) = (None, Vec::new());
    loop {
        sleep(TICK).await;
        if node.raft.led_term().is_none() {
            continue;
        }
        let mut volumes = Vec::new();
        {
            let state = &node.live.read().state;
            let tables = &state.snapshots;
            let version = (tables.rows.hash(), tables.cuts.hash(), state.volumes.hash());
            if scanned.replace(version) != Some(version) {
                found.clear();
                volumes.extend(state.index.names.values().copied());
            }
        }
        for batch in volumes.chunks(VOLUME_BATCH) {
            tokio::task::yield_now().await;
            let state = &node.live.read().state;
            found.extend(batch.iter().flat_map(|&id| findings::incomplete_snapshots(state, id)));
        }
        node.warnings.set("SNAPSHOT_INCOMPLETE", found.clone());
    }
}

/// The reports in the heartbeats of the chunkservers that are up.
fn reports<'a>(
    node: &Node,
    state: &'a State,
    detector: &'a Detector,
) -> impl Iterator<Item = (ServerId, &'a rpc::ProcessHealth)> + use<'a> {
    let now = node.now();
    let up = state.servers.iter().filter(move |(id, _)| !detector.judge(**id, now).is_dead());
    up.filter_map(move |(&id, _)| Some((id, &detector.beat(id)?.health)))
}

/// The findings about the certificates and revocation lists of every process that reports.
fn check_credentials(node: &Node) -> Raised {
    let mut servers =
        Vec::from_iter(of_process().tls.map(|tls| (MetaId(node.id).to_string(), tls)));
    servers.extend(node.probed.credentials());
    let hosts = node.processes().hosts().map(str::to_owned).collect();
    let (published_hash, unsubscribed) = {
        let (view, detector) = (node.live.read(), node.detector());
        let reports = reports(node, &view.state, &detector);
        servers.extend(reports.filter_map(|(id, own)| Some((id.to_string(), own.tls.clone()?))));
        (view.state.revocations.hash(), credentials::unsubscribed(&view.state, &hosts))
    };
    let mut all: Vec<_> =
        servers.into_iter().map(|(name, tls)| Reporter::server(name, tls)).collect();
    all.extend(node.processes().reporters(node.now()));
    let seen = tls::current().ok().flatten().map(|own| own.expiring()).unwrap_or_default();
    let seen: Vec<_> = seen.into_iter().map(Into::into).collect();
    let mut raised = credentials::check(&all, &seen, published_hash);
    if let Some(lacking) = raised.get_mut("REVOCATIONS_DIFFER") {
        *lacking = lacking.iter().cloned().chain(unsubscribed).collect();
    }
    raised
}

/// The findings that a client cannot derive from the lists of servers and segments.
pub(crate) fn raised(node: &Node) -> Raised {
    node.warnings.set("DIRECTORY_REFUSED", node.registrations().refusals(node.now()));
    let mut raised = node.warnings.all();
    raised.extend(check_credentials(node));

    let view = node.live.read();
    raised.insert("BACKUP_OVERDUE", backups::overdue(&view.state, node.wall_ms()).into());
    let (detector, level) = (node.detector(), view.state.feature_level());
    let outdated = detector.below_level(level).map(|server| {
        let message = format!("does not support feature level {level}; upgrade or remove it");
        (server.to_string(), message)
    });
    raised.insert("SERVER_OUTDATED", outdated.collect());
    let sick = reports(node, &view.state, &detector).flat_map(|(server, health)| {
        health
            .sick_disks
            .iter()
            .map(move |disk| (format!("{server}/{}", disk.name), disk.reason.clone()))
    });
    raised.insert("DEVICE_SICK", sick.collect());
    raised.insert("REQUEST_STUCK", detector.clients.stuck(&view.state, node.now()).into());
    raised.insert("NODE_UNREACHABLE", detector.clients.unreachable(&view.state).into());
    let late = reports(node, &view.state, &detector).filter_map(|(server, health)| {
        Some((server.to_string(), findings::late_scrub(health.late_scrub.as_ref()?)))
    });
    raised.insert("SCRUB_OVERDUE", late.collect());
    let low = reports(node, &view.state, &detector).flat_map(|(server, health)| {
        health.low_file_systems.iter().map(move |low| findings::low_file_system(server, low))
    });
    raised.insert("FILE_SYSTEM_LOW", low.collect());
    drop(detector);
    drop(view);
    resources::check(node, &mut raised);
    raised
}

/// Runs every check, for the whole cluster or for one volume. It takes longer the more segments have problems.
pub(crate) fn review(node: &Node, only: Option<VolumeId>) -> Findings {
    let ancestors = only.map(|volume| ancestors_of(&node.live.read().state, volume).collect());
    let mut found = Findings::new(only).with_ancestors(ancestors.unwrap_or_default());
    let mut raised = raised(node);
    raised.insert("META_NODE_DOWN", node.probed.down().into());
    for (code, all) in &raised {
        for batch in all.chunks(BATCH) {
            findings::add_raised(&mut found, &node.live.read().state, code, batch);
        }
    }
    for server in service::servers::describe(node) {
        let id = server.address.as_ref().filter(|_| server.low_on_space).map(|at| at.server);
        let volumes = id.map(|id| findings::volumes_on(&node.live.read().state, ServerId(id)));
        found.check_server(&server, &volumes.unwrap_or_default());
    }
    review_segments(node, only, &mut found);
    let state = &node.live.read().state;
    let clones = || state.snapshots.clones.iter().map(|(&id, _)| id).collect();
    for clone in only.map_or_else(clones, |volume| vec![volume]) {
        ancestors_of(state, clone).for_each(|ancestor| found.inherit(clone, ancestor));
    }
    found
}

fn ancestors_of(state: &State, volume: VolumeId) -> impl Iterator<Item = VolumeId> {
    state.snapshots.ancestors(volume).map(|key| key.volume)
}

fn review_segments(node: &Node, only: Option<VolumeId>, found: &mut Findings) {
    let (mut check, mut segments) = {
        let (view, now) = (node.live.read(), node.now());
        let state = &view.state;
        if let Some(restore) = state.restoring() {
            let volumes: Vec<_> = state.index.names.values().copied().collect();
            return found.add_restore(restore.reported.len(), restore.servers, &volumes);
        }
        let detector = node.detector();
        let servers = state.servers.iter().map(|(&id, _)| id);
        let down: BTreeSet<_> =
            servers.filter(|&id| detector.judge(id, now) != Liveness::Alive).collect();
        let mut spares = fleet::if_all_were_up(state, &detector);
        spares.retain(|spare| !down.contains(&spare.server));
        let reports = reports(node, state, &detector);
        let unreadable: Vec<_> =
            reports.flat_map(|(_, health)| &health.unreadable).copied().collect();
        drop(detector);

        findings::add_unreadable(found, state, &unreadable);
        let segments = match only {
            Some(volume) => {
                let volumes = ancestors_of(state, volume).chain([volume]);
                volumes
                    .flat_map(|id| state.segments_of(id, 0))
                    .map(|record| record.segment)
                    .collect()
            }
            None => findings::suspects(state, &down),
        };
        (SegmentCheck::new(down, spares, node.config.prefer_redundancy), segments)
    };
    // The list consists of a few sorted runs, which a stable sort merges in linear time.
    segments.sort();
    segments.dedup();
    for batch in segments.chunks(BATCH) {
        check.check(found, &node.live.read().state, batch, &|id| node.telemetry.stored_bytes(id));
    }
    check.finish(found);
}

/// Every code with its severity and its number of findings.
pub(super) fn totals(node: &Node) -> Vec<(&'static str, Severity, u64)> {
    let groups = review(node, None).into_groups();
    let total = |code| groups.iter().find(|group| group.code == code).map_or(0, |g| g.total);
    CODES.iter().map(|code| (code.name, code.severity, total(code.name))).collect()
}
