//! Gathers the leader's health findings, for the `Health` service and the metrics.

mod meta_paths;
pub(crate) mod peers;
pub(crate) mod servers;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tidewater_proto::{
    ids::{MetaId, ServerId, VolumeId},
    rpc::{CpuShortage, Severity},
    tls,
};
use tokio::time::sleep;

use self::peers::Probed;
use crate::{
    consensus::Consensus,
    diagnosis::{
        Finding, Findings, Observations, Source, Warnings,
        backup_failures::BackupFailures,
        checks::{self, segments::SegmentCheck},
        observations::ClockEvidence,
        warnings::Raised,
    },
    fleet::{Liveness, Statuses},
    reports::{Clients, Fleet},
    schedule::roster,
    state::ClusterState,
    telemetry::Telemetry,
};

const TICK: Duration = Duration::from_secs(2);
/// A segment whose new epoch is not yet active is reported after one to two times this period.
const ACTIVATION_GRACE: Duration = Duration::from_millis(1_500);
/// Segments or findings handled each time the state is locked, so that a review does not delay Raft.
pub(crate) const BATCH: usize = 2_048;
/// The batch size for volumes, each of which may have hundreds of snapshots.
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
            if consensus.check_leads().is_ok() {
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
    let mut scanned = None;
    let mut found = Vec::new();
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
            found.extend(batch.iter().flat_map(|&id| checks::snapshots::incomplete(state, id)));
        }
        warnings.set(Finding::SnapshotIncomplete, found.clone());
    }
}

/// Combines the state, the reports and the loops' warnings into findings.
pub(crate) struct Reviewer {
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) warnings: Arc<Warnings>,
    pub(crate) backup_failures: Arc<BackupFailures>,
    pub(crate) probed: Arc<Probed>,
    pub(crate) prefers_redundancy: bool,
}

impl Reviewer {
    /// Copies the input of the checks. Each statement releases its lock before the next takes one.
    fn observe(&self) -> Observations {
        let now = self.consensus.now();
        let detector = self.fleet.overview().detector.clone();
        let servers = Statuses::of_all(&self.consensus.view().state, &detector, now);
        let clocks = self.clock_evidence();
        let refused_directories = self.fleet.registrations().refusals(now);
        let outdated_settings = {
            let view = self.consensus.view();
            let destinations = crate::health::settings::destinations(&view.state);
            self.clients.settings().judge(&destinations, now)
        };
        let client_credentials = self.clients.processes().reporters(now);
        let reporting_hosts = self.clients.processes().hosts().map(str::to_owned).collect();
        let client_shortages =
            self.clients.shortages(now).iter().map(|(&id, &(report, _))| (id, report)).collect();
        let expiring = tls::current().ok().flatten().map(|own| own.expiring()).unwrap_or_default();
        let links = &self.consensus.peers.links;
        let shortages =
            links.starved_peers().into_iter().chain([(self.consensus.id, links.own_shortage())]);
        let starved = shortages.filter(|(_, shortage)| *shortage == CpuShortage::Lasting);
        Observations {
            now,
            wall_ms: self.consensus.wall_ms(),
            leader: MetaId(self.consensus.id),
            leader_health: self.consensus.disk.health(),
            peers: self.probed.results(),
            state_hashes: self.probed.hashes(),
            meta_paths: self.probed.paths.faults(&self.consensus),
            starved_nodes: starved.map(|(node, _)| MetaId(node)).collect(),
            servers,
            detector,
            clocks,
            refused_directories,
            outdated_settings,
            client_credentials,
            reporting_hosts,
            expiring_certificates: expiring.into_iter().map(Into::into).collect(),
            client_shortages,
        }
    }

    fn clock_evidence(&self) -> ClockEvidence {
        let clients = self.clients.processes().clocks(self.consensus.now());
        let disputes = tls::current().ok().flatten().map(|own| own.date_disputes());
        let members = self.consensus.members();
        let nodes = members.membership().nodes();
        let meta_addresses =
            nodes.filter_map(|(&id, node)| Some((MetaId(id), node.addr.parse().ok()?))).collect();
        ClockEvidence { clients, disputes: disputes.unwrap_or_default(), meta_addresses }
    }

    /// The findings that need no scan of the servers and segments.
    pub(crate) fn raised(&self) -> Raised {
        self.run_checks(&self.observe())
    }

    /// Runs the checks in the table of findings, and adds the latest results of the background tasks.
    fn run_checks(&self, observed: &Observations) -> Raised {
        let mut raised = self.warnings.all();
        for &finding in Finding::ALL {
            if let Source::Check(check) = finding.source() {
                // The state is locked for one check at a time, so that Raft can apply entries in between.
                raised.insert(finding, check(&self.consensus.view().state, observed).into());
            }
        }
        self.backup_failures.quote(&self.consensus.view().state, self.consensus.now(), &mut raised);
        raised
    }

    /// Runs every check, for the whole cluster or for one volume. It takes longer the more segments have problems.
    pub(crate) fn review(&self, only: Option<VolumeId>) -> Findings {
        let mut found = only.map_or_else(Findings::default, |volume| {
            let ancestors = ancestors_of(&self.consensus.view().state, volume).collect();
            Findings::for_volume(volume, ancestors)
        });
        let observed = self.observe();
        for (finding, problems) in self.run_checks(&observed) {
            for batch in problems.chunks(BATCH) {
                found.add_all(&self.consensus.view().state, finding, batch);
            }
        }
        for server in servers::describe(&self.consensus, &self.fleet) {
            let id = server.address.as_ref().filter(|_| server.low_on_space).map(|at| at.server);
            let volumes = id
                .map(|id| checks::servers::volumes_on(&self.consensus.view().state, ServerId(id)));
            checks::servers::check_server(&mut found, &server, &volumes.unwrap_or_default());
        }
        self.review_segments(only, &observed, &mut found);
        // Clones come last, because they inherit the findings that their ancestors have by now.
        let state = &self.consensus.view().state;
        let clones = || state.snapshots.clones.iter().map(|(&id, _)| id).collect();
        for clone in only.map_or_else(clones, |volume| vec![volume]) {
            ancestors_of(state, clone).for_each(|ancestor| found.inherit(clone, ancestor));
        }
        found
    }

    fn review_segments(
        &self,
        only: Option<VolumeId>,
        observed: &Observations,
        found: &mut Findings,
    ) {
        let (mut check, mut segments) = {
            let view = self.consensus.view();
            let now = self.consensus.now();
            let state = &view.state;
            if let Some(restore) = state.restoring() {
                let volumes: Vec<_> = state.index.names.values().copied().collect();
                return checks::segments::check_restore(
                    found,
                    restore.reported.len(),
                    restore.servers,
                    &volumes,
                );
            }
            let overview = self.fleet.overview();
            let servers = Statuses::of_all(state, &overview.detector, now);
            let down = servers.iter().filter(|(_, status)| status.liveness != Liveness::Alive);
            let down: BTreeSet<_> = down.map(|(id, _)| id).collect();
            let mut spares =
                roster::within_file_systems(roster::if_all_were_up(state, &overview), &overview);
            spares.retain(|spare| {
                !down.contains(&spare.server) && !servers[spare.server].reach.is_isolated
            });
            drop(overview);

            checks::segments::check_unreadable(found, state, observed);
            let segments = match only {
                Some(volume) => {
                    let volumes = ancestors_of(state, volume).chain([volume]);
                    volumes
                        .flat_map(|id| state.segments_of(id, 0))
                        .map(|record| record.segment)
                        .collect()
                }
                None => checks::segments::possibly_unhealthy(state, &down),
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
        let found = self.review(None);
        let all = Finding::ALL.iter();
        all.map(|&finding| (finding.code(), finding.severity(), found.total(finding))).collect()
    }
}

fn ancestors_of(state: &ClusterState, volume: VolumeId) -> impl Iterator<Item = VolumeId> {
    state.snapshots.ancestors(volume).map(|key| key.volume)
}
