//! The leader's judgment of each chunkserver.

use std::{collections::BTreeMap, ops::Index, sync::LazyLock};

use tidewater_proto::{
    ids::{ReplicaId, ServerId},
    rpc::CpuShortage,
};

use super::{Detector, Liveness, Millis, probation::Standing, restarts::Presence};
use crate::state::{ClusterState, rows::ServerRow};

/// How long a reported shortage of CPU time explains that a server sends no heartbeats.
const SHORTAGE_TTL: Millis = 10_000;

/// The default is a sound server that has not sent a heartbeat in this term.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServerStatus {
    pub(crate) liveness: Liveness,
    pub(crate) presence: Presence,
    pub(crate) reach: Reachability,
    pub(crate) disks: Disks,
    pub(crate) speed: Speed,
    pub(crate) probation: Standing,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reachability {
    /// The server works with no server on another host.
    pub(crate) is_isolated: bool,
    /// The server is new or has returned, and its first probes are outstanding.
    pub(crate) is_unprobed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Disks {
    /// The server is low on space and rejects new data.
    pub(crate) is_low: bool,
    /// The server is alive, and has a disk that hangs or keeps failing.
    pub(crate) is_sick: bool,
    /// Since when each replica has been waiting for its device.
    pub(crate) paused: BTreeMap<ReplicaId, Millis>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Speed {
    /// If the server is marked as slow, the part of that time in which it has not been fast.
    pub(crate) slow_for: Option<Millis>,
    pub(crate) cpu_shortage: CpuShortage,
}

impl Speed {
    pub(crate) fn is_slow(self) -> bool {
        self.slow_for.is_some()
    }

    pub(crate) fn is_starved(self) -> bool {
        self.cpu_shortage != CpuShortage::None
    }
}

impl ServerStatus {
    /// Whether the server has sent a heartbeat in this term, and is not dead.
    pub(crate) fn is_up(&self) -> bool {
        self.presence.has_reported() && !self.liveness.is_dead()
    }

    /// Whether the server can take a new replica. A suspect server can, so that a brief overload fails no write.
    pub(crate) fn is_usable(&self) -> bool {
        self.is_up() && !self.reach.is_isolated
    }
}

/// Judges a server by the detector's evidence.
pub(crate) fn assess(row: &ServerRow, detector: &Detector, now: Millis) -> ServerStatus {
    let server = row.id;
    let liveness = detector.judge(server, now);
    let beat = detector.beat(server);
    let current = beat.filter(|_| !liveness.is_dead());
    let recent = beat.filter(|_| detector.heartbeats.last_heard(server, now).1 < SHORTAGE_TTL);
    let paused = detector.paused.range((server, ReplicaId(0))..=(server, ReplicaId(u64::MAX)));
    ServerStatus {
        liveness,
        presence: detector.heartbeats.presence(server),
        reach: Reachability {
            is_isolated: detector.paths.picture().is_isolated(server),
            is_unprobed: detector.paths.is_unprobed(server),
        },
        disks: Disks {
            is_low: beat.is_some_and(|beat| beat.low),
            is_sick: current.is_some_and(|beat| !beat.health.sick_disks.is_empty()),
            paused: paused.map(|(&(_, replica), &since)| (replica, since)).collect(),
        },
        speed: Speed {
            slow_for: row.slow.then(|| detector.slowness.slow_for(row)),
            cpu_shortage: recent.map_or(CpuShortage::None, |beat| beat.health.cpu_shortage()),
        },
        probation: detector.standings.get(&server).copied().unwrap_or_default(),
    }
}

/// The statuses of several servers at one instant. Any other server counts as removed, and so as dead.
#[derive(Clone, Debug, Default)]
pub(crate) struct Statuses(pub(crate) BTreeMap<ServerId, ServerStatus>);

impl Statuses {
    pub(crate) fn of_all(state: &ClusterState, detector: &Detector, now: Millis) -> Self {
        Self(state.servers.values().map(|row| (row.id, assess(row, detector, now))).collect())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ServerId, &ServerStatus)> {
        self.0.iter().map(|(&id, status)| (id, status))
    }

    /// The servers that are not dead.
    pub(crate) fn live(&self) -> impl Iterator<Item = ServerId> {
        self.iter().filter(|(_, status)| !status.liveness.is_dead()).map(|(id, _)| id)
    }
}

impl Index<ServerId> for Statuses {
    type Output = ServerStatus;

    fn index(&self, server: ServerId) -> &ServerStatus {
        static REMOVED: LazyLock<ServerStatus> = LazyLock::new(|| ServerStatus {
            liveness: Liveness::Dead { since: 0 },
            ..ServerStatus::default()
        });
        self.0.get(&server).unwrap_or(&REMOVED)
    }
}
