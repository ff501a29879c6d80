//! What chunkservers and clients have reported to this node, shared between the request handlers and the leader's
//! loops. Nothing here is replicated. Take the view's lock first, and never hold these locks across an await.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use tidewater_proto::{
    ids::{Revision, SessionId},
    rpc::ProcessResources,
};

use crate::{
    diagnosis::checks::resources::has_shortage,
    fleet::Millis,
    health::{
        holders::Holders, lineage::Registrations, lost::LostReplicas, mounts::MountReports,
        processes::Processes, settings::SettingsCopies,
    },
    schedule::Overview,
    state::ClusterState,
    sync::lock,
};

/// Clients send a heartbeat every 2 s.
const FORGET_AFTER: Millis = 10_000;
const CLIENTS_MAX: usize = 1_000;

/// The overview of the chunkservers, their registrations and their lost replicas.
pub(crate) struct Fleet {
    overview: Mutex<Overview>,
    registrations: Mutex<Registrations>,
    lost: Mutex<LostReplicas>,
    /// The revision of a few seconds ago. Primaries have had time to report on the records up to it.
    aged: Mutex<Revision>,
    /// Keeps an older chunkserver from registering between the check of the servers' levels and the commit of a higher
    /// level. Unlike the other locks, it is taken first and held across awaits.
    pub(crate) level_change: tokio::sync::RwLock<()>,
}

impl Fleet {
    pub(crate) fn new(dead_after: Millis, now: Millis) -> Self {
        let overview = Mutex::new(Overview::new(dead_after, now));
        Self {
            overview,
            registrations: Mutex::default(),
            lost: Mutex::default(),
            aged: Mutex::default(),
            level_change: tokio::sync::RwLock::default(),
        }
    }

    pub(crate) fn overview(&self) -> MutexGuard<'_, Overview> {
        lock(&self.overview)
    }

    pub(crate) fn registrations(&self) -> MutexGuard<'_, Registrations> {
        lock(&self.registrations)
    }

    pub(crate) fn lost(&self) -> MutexGuard<'_, LostReplicas> {
        lock(&self.lost)
    }

    pub(crate) fn aged(&self) -> MutexGuard<'_, Revision> {
        lock(&self.aged)
    }
}

type Shortages = BTreeMap<SessionId, (ProcessResources, Millis)>;

/// The clients' heartbeats, mounts, credentials and resources.
#[derive(Default)]
pub(crate) struct Clients {
    holders: Mutex<Holders>,
    mounts: Mutex<MountReports>,
    processes: Mutex<Processes>,
    shortages: Mutex<Shortages>,
    settings: Mutex<SettingsCopies>,
}

impl Clients {
    pub(crate) fn holders(&self) -> MutexGuard<'_, Holders> {
        lock(&self.holders)
    }

    pub(crate) fn mounts(&self) -> MutexGuard<'_, MountReports> {
        lock(&self.mounts)
    }

    pub(crate) fn processes(&self) -> MutexGuard<'_, Processes> {
        lock(&self.processes)
    }

    pub(crate) fn settings(&self) -> MutexGuard<'_, SettingsCopies> {
        lock(&self.settings)
    }

    /// The client processes that are short of a resource, each under its oldest session.
    pub(crate) fn shortages(&self, now: Millis) -> MutexGuard<'_, Shortages> {
        let mut reports = lock(&self.shortages);
        reports.retain(|_, (_, at)| now.saturating_sub(*at) < FORGET_AFTER);
        reports
    }

    /// Records the report of the process that holds `sessions`.
    pub(crate) fn record_resources(
        &self,
        state: &ClusterState,
        sessions: &[u64],
        report: Option<ProcessResources>,
        now: Millis,
    ) {
        let held =
            sessions.iter().copied().map(SessionId).filter(|id| state.attachments.contains(id));
        let Some((session, report)) = held.min().zip(report) else { return };
        let mut reports = self.shortages(now);
        reports.remove(&session);
        if has_shortage(&report) && reports.len() < CLIENTS_MAX {
            reports.insert(session, (report, now));
        }
    }
}
