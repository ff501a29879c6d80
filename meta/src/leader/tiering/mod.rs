//! The leader's side of tiering: it collects the chunkservers' reports, answers each with that server's rules, and
//! warns about policies that are not met. Reports are held in memory only, and a new leader has them within seconds.

mod orders;

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use tidewater_proto::{
    ids::{ServerId, VolumeId},
    rpc,
    tiering::sum_volumes,
};
use tokio::time::Instant;

use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings, checks},
    state::{ClusterState, command::Command, tiering::Op},
    sync::lock,
};

pub(crate) use orders::orders;

const PERIOD: Duration = Duration::from_secs(1);
/// A server's report is dropped after this time.
const REPORT_LIFETIME: Duration = Duration::from_secs(20);
/// Servers keep sending a heat map for this long after it was last requested.
const MAP_LIFETIME: Duration = Duration::from_secs(15);
/// Heat maps that servers send at a time. The least recently requested map is dropped first.
const MAPS_MAX: usize = 8;
/// Owners recorded per Raft command.
const OWNERS_PER_COMMAND: usize = 256;

/// Take this lock after the state's, and never hold it across an await.
pub(crate) type Tiering = Mutex<Reports>;

#[derive(Default)]
pub(crate) struct Reports {
    latest: BTreeMap<ServerId, (Instant, rpc::TierReport)>,
    /// The time of the last request for each heat map, by volume and cell size.
    maps: BTreeMap<(u64, u64), Instant>,
    /// For each volume with a quota, the chunks allowed per unit of demand.
    quota_ratios: BTreeMap<VolumeId, f64>,
}

impl Reports {
    pub(crate) fn record(&mut self, report: rpc::TierReport) {
        self.latest.insert(ServerId(report.server), (Instant::now(), report));
    }

    pub(crate) fn of(&self, server: ServerId) -> Option<&rpc::TierReport> {
        self.latest.get(&server).map(|(_, report)| report)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &rpc::TierReport> {
        self.latest.values().map(|(_, report)| report)
    }

    /// Each volume's heat, summed over servers.
    pub(crate) fn volumes(&self) -> BTreeMap<u64, rpc::VolumeHeat> {
        sum_volumes(self.all().flat_map(|report| &report.volumes))
    }

    pub(crate) fn request_map(&mut self, volume: u64, cell_chunks: u64) {
        self.maps.insert((volume, cell_chunks), Instant::now());
        if self.maps.len() > MAPS_MAX
            && let Some((&oldest, _)) = self.maps.iter().min_by_key(|(_, at)| **at)
        {
            self.maps.remove(&oldest);
        }
    }
}

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, warnings: &Warnings, tiering: &Tiering) {
    let mut blocked_for = BTreeMap::new();
    loop {
        tokio::time::sleep(PERIOD).await;
        review(consensus, warnings, tiering, &mut blocked_for);
        let owners = new_owners(&consensus.view().state);
        if consensus.led_term().is_some() && !owners.is_empty() {
            let command = Command::Tiering(Op::SetOwners(owners));
            consensus.attempt(command, "cannot record the programs of volumes").await;
        }
    }
}

/// The attached volumes whose program differs from the recorded one.
fn new_owners(state: &ClusterState) -> Vec<(VolumeId, String)> {
    // Recording an owner costs a log entry per attachment, so skip it unless some program has a tiering policy.
    if state.policies.tiering.programs.len() == 0 {
        return Vec::new();
    }
    let changed = state.attachments.iter().filter_map(|(_, attachment)| {
        let volume = attachment.volume;
        let program = state.tier_program(attachment.volume)?;
        let is_new = state.policies.tiering.owners.get(&volume) != Some(program);
        (is_new && state.policies.tiering.programs.contains(program))
            .then(|| (volume, program.clone()))
    });
    changed.take(OWNERS_PER_COMMAND).collect()
}

/// Expires reports, divides the quotas and updates the warnings.
fn review(
    consensus: &Consensus,
    warnings: &Warnings,
    tiering: &Tiering,
    blocked_for: &mut BTreeMap<VolumeId, u32>,
) {
    let view = consensus.view();
    let state = &view.state;
    let mut reports = lock(tiering);
    reports
        .latest
        .retain(|id, (at, _)| at.elapsed() < REPORT_LIFETIME && state.servers.contains(id));
    reports.maps.retain(|_, at| at.elapsed() < MAP_LIFETIME);
    let volumes = reports.volumes();
    reports.quota_ratios = orders::quota_ratios(state, &volumes);

    let blocked =
        volumes.values().filter(|heat| heat.blocked_chunks > 0).map(|h| VolumeId(h.volume));
    *blocked_for = blocked.map(|id| (id, blocked_for.get(&id).map_or(1, |n| n + 1))).collect();
    let unmet = checks::tiering::policy_unmet(state, &volumes, blocked_for);
    warnings.set(Finding::TierPolicyUnmet, unmet);
}
