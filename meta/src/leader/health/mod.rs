//! Gathers the leader's health findings, for the `Health` service and the metrics.

mod meta_paths;
pub(crate) mod peers;
mod resources;
pub(crate) mod servers;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tidewater_proto::{
    health::{CODES, Findings, of_process},
    ids::{MetaId, ServerId, VolumeId},
    rpc::{self, Severity},
    tls,
};
use tokio::time::sleep;

use self::peers::Probed;
use crate::{
    consensus::Consensus,
    diagnosis::findings::{self, SegmentCheck},
    health::{
        backups,
        credentials::{self, Reporter},
        detector::{Detector, Liveness, Millis},
        paths, standbys,
        warnings::{Raised, Warnings, listed},
    },
    reports::{Clients, Fleet},
    schedule::fleet,
    state::State,
    telemetry::Telemetry,
};

const TICK: Duration = Duration::from_secs(2);
/// A segment whose new epoch is not yet active is reported after one to two times this period.
const ACTIVATION_GRACE: Duration = Duration::from_millis(1_500);
/// Segments or findings handled per hold of the state's lock, so that a review does not delay Raft.
pub(crate) const BATCH: usize = 2_048;
/// The same for volumes, each of which may have hundreds of snapshots.
pub(crate) const VOLUME_BATCH: usize = 64;

/// Runs on every meta node until it stops.
pub(crate) async fn run(
    consensus: &Consensus,
    fleet: &Fleet,
    warnings: &Warnings,
    probed: &Probed,
) {
    let probe = async {
        loop {
            sleep(TICK).await;
            if consensus.led_term().is_some() {
                peers::probe(consensus, probed, peers::Wait::ForAll).await;
            } else {
                probed.clear();
            }
        }
    };
    let age = async {
        loop {
            let revision = consensus.view().revision();
            sleep(ACTIVATION_GRACE).await;
            *fleet.aged() = revision;
        }
    };
    let paths = probed.paths.run(consensus);
    tokio::join!(probe, age, paths, report_incomplete_snapshots(consensus, warnings));
}

async fn report_incomplete_snapshots(consensus: &Consensus, warnings: &Warnings) {
    let (mut scanned, mut found) = (None, Vec::new());
    loop {
        sleep(TICK).await;
        if consensus.led_term().is_none() {
            continue;
        }
        let mut volumes = Vec::new();
        {
            let state = &consensus.view().state;
            let tables = &state.snapshots;
            let version = (tables.rows.hash(), tables.cuts.hash(), state.volumes.hash());
            if scanned.replace(version) != Some(version) {
                found.clear();
                volumes.extend(state.index.names.values().copied());
            }
        }
        for batch in volumes.chunks(VOLUME_BATCH) {
            tokio::task::yield_now().await;
            let state = &consensus.view().state;
            found.extend(batch.iter().flat_map(|&id| findings::incomplete_snapshots(state, id)));
        }
        warnings.set("SNAPSHOT_INCOMPLETE", found.clone());
    }
}

/// The reports in the heartbeats of the chunkservers that are up.
fn reports<'a>(
    now: Millis,
    state: &'a State,
    detector: &'a Detector,
) -> impl Iterator<Item = (ServerId, &'a rpc::ProcessHealth)> + use<'a> {
    let up = state.servers.iter().filter(move |(id, _)| !detector.judge(**id, now).is_dead());
    up.filter_map(move |(&id, _)| Some((id, &detector.beat(id)?.health)))
}

/// Combines the state, the reports and the loops' warnings into findings.
pub(crate) struct Reviewer {
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) warnings: Arc<Warnings>,
    pub(crate) probed: Arc<Probed>,
    pub(crate) prefers_redundancy: bool,
}

impl Reviewer {
    /// The first findings of each code that this node has raised.
    pub(crate) fn current_warnings(&self) -> Vec<rpc::Warning> {
        listed(&self.raised())
    }

    /// The findings about the certificates and revocation lists of every process that reports.
    fn check_credentials(&self) -> Raised {
        let mut servers = Vec::from_iter(
            of_process().tls.map(|tls| (MetaId(self.consensus.id).to_string(), tls)),
        );
        servers.extend(self.probed.credentials());
        let hosts = self.clients.processes().hosts().map(str::to_owned).collect();
        let (published_hash, unsubscribed) = {
            let (view, detector) = (self.consensus.view(), self.fleet.detector());
            let reports = reports(self.consensus.now(), &view.state, &detector);
            servers
                .extend(reports.filter_map(|(id, own)| Some((id.to_string(), own.tls.clone()?))));
            (view.state.security.revocations.hash(), credentials::unsubscribed(&view.state, &hosts))
        };
        let mut all: Vec<_> =
            servers.into_iter().map(|(name, tls)| Reporter::server(name, tls)).collect();
        all.extend(self.clients.processes().reporters(self.consensus.now()));
        let seen = tls::current().ok().flatten().map(|own| own.expiring()).unwrap_or_default();
        let seen: Vec<_> = seen.into_iter().map(Into::into).collect();
        let mut raised = credentials::check(&all, &seen, published_hash);
        if let Some(lacking) = raised.get_mut("REVOCATIONS_DIFFER") {
            *lacking = lacking.iter().cloned().chain(unsubscribed).collect();
        }
        raised
    }

    /// The findings that a client cannot derive from the lists of servers and segments.
    pub(crate) fn raised(&self) -> Raised {
        self.warnings
            .set("DIRECTORY_REFUSED", self.fleet.registrations().refusals(self.consensus.now()));
        let mut raised = self.warnings.all();
        raised.extend(self.check_credentials());

        let view = self.consensus.view();
        raised.insert(
            "BACKUP_OVERDUE",
            backups::overdue(&view.state, self.consensus.wall_ms()).into(),
        );
        raised.insert(
            "STANDBY_BEHIND",
            standbys::behind(&view.state, self.consensus.wall_ms()).into(),
        );
        for (code, found) in standbys::lasting_problems(&view.state, self.consensus.wall_ms()) {
            raised.insert(code, found.into_iter().collect());
        }
        let (detector, level) = (self.fleet.detector(), view.state.feature_level());
        let outdated = detector.below_level(level).map(|server| {
            let message = format!("does not support feature level {level}; upgrade or remove it");
            (server.to_string(), message)
        });
        raised.insert("SERVER_OUTDATED", outdated.collect());
        let sick =
            reports(self.consensus.now(), &view.state, &detector).flat_map(|(server, health)| {
                health
                    .sick_disks
                    .iter()
                    .chain(health.paused_devices.iter().filter(|paused| {
                        health.sick_disks.iter().all(|sick| sick.name != paused.name)
                    }))
                    .map(move |disk| (format!("{server}/{}", disk.name), disk.reason.clone()))
            });
        raised.insert("DEVICE_SICK", sick.collect());
        raised.insert(
            "REQUEST_STUCK",
            detector.clients.stuck(&view.state, self.consensus.now()).into(),
        );
        raised.insert("NODE_UNREACHABLE", detector.clients.unreachable(&view.state).into());
        let network = paths::findings::describe(&view.state, &detector, self.consensus.now());
        let to_meta = self.probed.paths.findings(&self.consensus);
        let of_clients = paths::findings::of_clients(&view.state, &detector);
        raised.insert(
            "NETWORK_FAULT",
            network.into_iter().chain(to_meta).chain(of_clients).collect(),
        );
        raised.insert("NODE_UNSTABLE", detector.unstable_findings().into());
        let late =
            reports(self.consensus.now(), &view.state, &detector).filter_map(|(server, health)| {
                Some((server.to_string(), findings::late_scrub(health.late_scrub.as_ref()?)))
            });
        raised.insert("SCRUB_OVERDUE", late.collect());
        let low =
            reports(self.consensus.now(), &view.state, &detector).flat_map(|(server, health)| {
                health
                    .low_file_systems
                    .iter()
                    .map(move |low| findings::low_file_system(server, low))
            });
        raised.insert("FILE_SYSTEM_LOW", low.collect());
        drop(detector);
        drop(view);
        resources::check(&self.consensus, &self.fleet, &self.clients, &self.probed, &mut raised);
        raised
    }

    /// Runs every check, for the whole cluster or for one volume. It takes longer the more segments have problems.
    pub(crate) fn review(&self, only: Option<VolumeId>) -> Findings {
        let ancestors =
            only.map(|volume| ancestors_of(&self.consensus.view().state, volume).collect());
        let mut found = Findings::new(only).with_ancestors(ancestors.unwrap_or_default());
        let mut raised = self.raised();
        raised.insert("META_NODE_DOWN", self.probed.down().into());
        for (code, all) in &raised {
            for batch in all.chunks(BATCH) {
                findings::add_raised(&mut found, &self.consensus.view().state, code, batch);
            }
        }
        for server in servers::describe(&self.consensus, &self.fleet) {
            let id = server.address.as_ref().filter(|_| server.low_on_space).map(|at| at.server);
            let volumes =
                id.map(|id| findings::volumes_on(&self.consensus.view().state, ServerId(id)));
            found.check_server(&server, &volumes.unwrap_or_default());
        }
        self.review_segments(only, &mut found);
        let state = &self.consensus.view().state;
        let clones = || state.snapshots.clones.iter().map(|(&id, _)| id).collect();
        for clone in only.map_or_else(clones, |volume| vec![volume]) {
            ancestors_of(state, clone).for_each(|ancestor| found.inherit(clone, ancestor));
        }
        found
    }

    fn review_segments(&self, only: Option<VolumeId>, found: &mut Findings) {
        let (mut check, mut segments) = {
            let (view, now) = (self.consensus.view(), self.consensus.now());
            let state = &view.state;
            if let Some(restore) = state.restoring() {
                let volumes: Vec<_> = state.index.names.values().copied().collect();
                return found.add_restore(restore.reported.len(), restore.servers, &volumes);
            }
            let detector = self.fleet.detector();
            let servers = state.servers.iter().map(|(&id, _)| id);
            let down: BTreeSet<_> =
                servers.filter(|&id| detector.judge(id, now) != Liveness::Alive).collect();
            let mut spares =
                fleet::within_file_systems(fleet::if_all_were_up(state, &detector), &detector);
            spares.retain(|spare| {
                !down.contains(&spare.server) && !detector.paths.picture().is_isolated(spare.server)
            });
            let reports = reports(self.consensus.now(), state, &detector);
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
            (SegmentCheck::new(down, *self.fleet.aged(), spares, self.prefers_redundancy), segments)
        };
        // The list consists of a few sorted runs, which a stable sort merges in linear time.
        segments.sort();
        segments.dedup();
        for batch in segments.chunks(BATCH) {
            check.check(found, &self.consensus.view().state, batch, &|id| {
                self.telemetry.stored_bytes(id)
            });
        }
        check.finish(found);
    }

    /// Every code with its severity and its number of findings.
    pub(crate) fn totals(&self) -> Vec<(&'static str, Severity, u64)> {
        let groups = self.review(None).into_groups();
        let total = |code| groups.iter().find(|group| group.code == code).map_or(0, |g| g.total);
        CODES.iter().map(|code| (code.name, code.severity, total(code.name))).collect()
    }
}

fn ancestors_of(state: &State, volume: VolumeId) -> impl Iterator<Item = VolumeId> {
    state.snapshots.ancestors(volume).map(|key| key.volume)
}
