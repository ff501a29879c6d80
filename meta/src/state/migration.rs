#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rows and commands of volume migrations.
//!
//! ```text
//! Planned -> Copying -> Verifying -> Switching -> Probation -> Retiring -> Done
//! any state before Retiring -> RollingBack -> RolledBack
//! ```
//!
//! A migration has one [`MigrationRow`], and one [`Intent`] for each segment that it moves. Progress is derived by
//! comparing intents with segment records, so a new leader resumes from these rows alone (INV-MIG).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    ids::{Epoch, ReplicaId, SegmentId, ServerId, VolumeId},
    record::{Member, SegmentRecord},
};

use super::{ClusterState, named::named, rows::Tier, table::tables};

tables! {
    /// At most one migration runs per volume.
    running: VolumeId => MigrationRow = 13,
    /// Finished migrations by id. Separate from the audit trail, which one failover can fill.
    history: u64 => MigrationRow = 14,
    intents: SegmentId => Intent = 15,
    /// Pinned volumes, whose replicas neither the planner nor the balancers move.
    homes: VolumeId => Home = 16,
}

named! {
    /// The state of a migration. The forward states are declared in order.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum Phase {
        Planned = "planned",
        Copying = "copying",
        Verifying = "verifying",
        Switching = "switching",
        Probation = "probation",
        Retiring = "retiring",
        Done = "done",
        RollingBack = "rolling-back",
        RolledBack = "rolled-back",
        /// Ended by a purge, a forced recovery or a metadata restore.
        Cancelled = "cancelled",
    }
}

impl Phase {
    /// The following state, or `None` for a final state.
    pub(crate) fn next(self) -> Option<Self> {
        match self {
            Self::Planned => Some(Self::Copying),
            Self::Copying => Some(Self::Verifying),
            Self::Verifying => Some(Self::Switching),
            Self::Switching => Some(Self::Probation),
            Self::Probation => Some(Self::Retiring),
            Self::Retiring => Some(Self::Done),
            Self::RollingBack => Some(Self::RolledBack),
            Self::Done | Self::RolledBack | Self::Cancelled => None,
        }
    }

    pub(crate) fn can_roll_back(self) -> bool {
        self < Self::Retiring
    }
}

named! {
    /// Why a migration was started.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum Reason {
        Manual = "manual",
        Predicted = "predicted",
        Reactive = "reactive",
        MakeRoom = "make-room",
        Rebalance = "rebalance",
        Proximity = "proximity",
    }
}

/// The preferred location for segments that are first written after a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Home {
    Servers(Vec<ServerId>),
    Tier(Tier),
    /// No preference: only some segments or only primaries moved.
    Anywhere,
}

/// The parameters of a migration, fixed at its start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Spec {
    pub(crate) volume: VolumeId,
    pub(crate) reason: Reason,
    /// The planner decision that started the migration.
    pub(crate) decision: Option<u64>,
    pub(crate) probation_ms: u64,
    /// The client's idempotency key; 0 for none.
    pub(crate) request: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MigrationRow {
    pub(crate) id: u64,
    pub(crate) spec: Spec,
    /// The volume's name when the migration started. It is stored here because the history outlives the volume.
    pub(crate) volume_name: String,
    pub(crate) home: Home,
    pub(crate) phase: Phase,
    pub(crate) paused: bool,
    /// Time without progress in this phase, as counted by successive leaders on their monotonic clocks.
    pub(crate) waited_ms: u64,
    /// Each phase entered, with its Unix time in milliseconds. Never empty.
    pub(crate) transitions: Vec<(Phase, u64)>,
    /// The cause of a rollback or cancellation.
    pub(crate) detail: String,
    pub(crate) sources: BTreeSet<ServerId>,
    pub(crate) destinations: BTreeSet<ServerId>,
    pub(crate) segments: u32,
    /// Estimated bytes to copy, over all new replicas.
    pub(crate) bytes: u64,
    pub(crate) verified_bytes: u64,
    /// The traffic of copying data to the verified replicas.
    #[serde(default)]
    pub(crate) traffic: Traffic,
}

/// Bytes sent to new replicas, and bytes saved by each method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Traffic {
    pub(crate) sent: u64,
    pub(crate) zero: u64,
    pub(crate) deduplicated: u64,
    pub(crate) compressed: u64,
}

impl Traffic {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            sent: self.sent.saturating_add(other.sent),
            zero: self.zero.saturating_add(other.zero),
            deduplicated: self.deduplicated.saturating_add(other.deduplicated),
            compressed: self.compressed.saturating_add(other.compressed),
        }
    }
}

impl MigrationRow {
    /// Unix time in milliseconds at which the migration entered `phase`.
    pub(crate) fn entered_ms(&self, phase: Phase) -> Option<u64> {
        self.transitions.iter().find(|(entered, _)| *entered == phase).map(|&(_, time)| time)
    }

    pub(crate) fn ended_ms(&self) -> Option<u64> {
        self.entered_ms(self.phase).filter(|_| self.phase.next().is_none())
    }
}

/// The planned move of one segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Intent {
    /// Servers at the start, with the primary first.
    pub(crate) source: Vec<ServerId>,
    /// Servers at the end, with the primary first. May overlap `source`.
    pub(crate) target: Vec<ServerId>,
    /// Space reserved on each incoming server until its replica is a member.
    pub(crate) bytes: u64,
    /// The new replicas that passed verification. A replica is removed from here when it leaves the replica set.
    pub(crate) certified: BTreeSet<ReplicaId>,
    /// Replicas that failed verification.
    pub(crate) mismatched: BTreeSet<ReplicaId>,
    /// The migration is finished with this segment, and repair alone manages it again.
    pub(crate) released: bool,
}

impl Intent {
    /// Whether the migration creates a replica on `server`.
    pub(crate) fn is_incoming(&self, server: ServerId) -> bool {
        self.target.contains(&server) && !self.source.contains(&server)
    }

    pub(crate) fn incoming(&self) -> impl Iterator<Item = ServerId> {
        self.target.iter().copied().filter(|&server| self.is_incoming(server))
    }

    /// Whether `member` holds either the original data or a verified copy.
    pub(crate) fn trusts(&self, member: &Member) -> bool {
        !self.is_incoming(member.server) || self.certified.contains(&member.replica)
    }

    pub(crate) fn is_copied(&self, record: &SegmentRecord) -> bool {
        self.target.iter().all(|&server| member_on(record, server).is_some())
    }

    pub(crate) fn is_verified(&self, record: &SegmentRecord) -> bool {
        self.is_copied(record) && record.members.iter().all(|member| self.trusts(member))
    }

    pub(crate) fn is_switched(&self, record: &SegmentRecord) -> bool {
        self.is_verified(record)
            && record.is_served()
            && record.primary_member().server == self.target[0]
    }

    /// Whether this segment allows the migration to leave `phase`.
    pub(crate) fn has_finished(&self, phase: Phase, record: &SegmentRecord) -> bool {
        match phase {
            Phase::Planned => true,
            Phase::Copying => self.is_copied(record),
            Phase::Verifying => self.is_verified(record),
            Phase::Switching | Phase::Probation => self.is_switched(record),
            _ => self.released,
        }
    }

    /// Completed and total steps: a copy and a verification per new replica, the handover and the release.
    fn steps(&self, record: &SegmentRecord) -> (usize, usize) {
        let total = 2 * self.incoming().count() + 2;
        if self.released {
            return (total, total);
        }
        let copied = self.incoming().filter_map(|server| member_on(record, server)).count();
        (copied + self.certified.len() + usize::from(self.is_switched(record)), total)
    }
}

/// Whether `server` has a replica both before and after a move, and the move does not promote that replica to primary.
pub(crate) fn is_kept(source: &[ServerId], target: &[ServerId], server: ServerId) -> bool {
    let gains_primary = target.first() == Some(&server) && source.first() != Some(&server);
    source.contains(&server) && target.contains(&server) && !gains_primary
}

pub(crate) fn member_on(record: &SegmentRecord, server: ServerId) -> Option<&Member> {
    record.members.iter().find(|member| member.server == server)
}

/// The servers of a segment's members, with the primary first.
pub(crate) fn placement_of(record: &SegmentRecord) -> Vec<ServerId> {
    let mut members = record.members.clone();
    members.sort_by_key(|member| member.replica != record.primary);
    members.iter().map(|member| member.server).collect()
}

/// A Raft command that concerns a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Start(Start),
    /// Leaves the phase `from`, if every segment has finished it.
    Advance {
        id: u64,
        from: Phase,
    },
    /// Records time spent without progress, so that the next leader continues the count.
    Age {
        id: u64,
        phase: Phase,
        waited_ms: u64,
    },
    SetPaused {
        id: u64,
        paused: bool,
        actor: String,
    },
    RollBack {
        id: u64,
        actor: String,
        cause: String,
    },
    Certify(Certificate),
    Release(Release),
    /// Unpins a volume, so that the planner and the balancers may move its replicas again.
    Unpin {
        volume: String,
        actor: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) spec: Spec,
    pub(crate) actor: String,
    pub(crate) home: Home,
    /// In ascending order of segment index.
    pub(crate) moves: Vec<Move>,
    /// Usable free bytes on each destination and source as the proposer saw them, before reservations.
    pub(crate) free_bytes: Vec<(ServerId, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) index: u32,
    /// The segment's servers after the move, with the primary first.
    pub(crate) target: Vec<ServerId>,
    /// Estimated size of one replica.
    pub(crate) bytes: u64,
}

/// A primary's comparison of new replicas with its own data, made within one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Certificate {
    pub(crate) segment: SegmentId,
    pub(crate) epoch: Epoch,
    pub(crate) primary: ServerId,
    pub(crate) matched: Vec<ReplicaId>,
    pub(crate) mismatched: Vec<ReplicaId>,
    /// BLAKE3 over the compared chunk hashes, in hex.
    pub(crate) digest: String,
    /// Bytes compared per replica.
    pub(crate) bytes: u64,
    /// The traffic of copying data to the matched replicas.
    #[serde(default)]
    pub(crate) traffic: Traffic,
    /// Describes the first mismatch.
    pub(crate) detail: String,
}

/// Removes replicas from a migrating segment in one epoch change. Repair deletes them after the last release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Release {
    pub(crate) segment: SegmentId,
    pub(crate) expected_epoch: Epoch,
    pub(crate) remove: Vec<ReplicaId>,
    /// This is the segment's last release, after which repair manages the segment again.
    pub(crate) last: bool,
}

impl Tables {
    /// All finished migrations, then all running ones.
    pub(crate) fn all(&self) -> impl Iterator<Item = &MigrationRow> {
        self.history.values().chain(self.running.values())
    }

    pub(crate) fn get(&self, id: u64) -> Option<&MigrationRow> {
        let running = || self.running.values().find(|row| row.id == id);
        self.history.get(&id).or_else(running)
    }

    /// The intent of `segment`, while a migration controls its replica set.
    pub(crate) fn intent(&self, segment: SegmentId) -> Option<&Intent> {
        self.intents.get(&segment).filter(|intent| !intent.released)
    }

    /// Where new segments of `volume` belong: the destination of a running migration, or else of the last one.
    pub(crate) fn home(&self, volume: VolumeId) -> Option<&Home> {
        let running = self.running.get(&volume).filter(|row| row.phase != Phase::RollingBack);
        let destination = running.map(|row| &row.home).filter(|home| **home != Home::Anywhere);
        destination.or_else(|| self.homes.get(&volume))
    }

    /// Whether balancing must leave `volume` where it is.
    pub(crate) fn pins(&self, volume: VolumeId) -> bool {
        self.running.contains(&volume) || self.homes.contains(&volume)
    }

    /// Drops the certificates of replicas that have left the set, because catch-up will rewrite their data. A
    /// returnable replica comes back unchanged.
    pub(super) fn void_certificates(&mut self, record: &SegmentRecord) {
        let is_valid = |replica: &ReplicaId| {
            record.member(*replica).is_some() || record.recovery.returnable.contains(replica)
        };
        let stale = self.intent(record.segment).is_some_and(|i| !i.certified.iter().all(is_valid));
        if stale && let Some(intent) = self.intents.get_mut(&record.segment) {
            intent.certified.retain(is_valid);
        }
    }
}

impl Home {
    /// Whether a replica of the pinned volume belongs on this server.
    pub(crate) fn includes(&self, row: &super::rows::ServerRow) -> bool {
        match self {
            Self::Servers(servers) => servers.contains(&row.id),
            Self::Tier(tier) => row.tier() == Some(*tier),
            Self::Anywhere => false,
        }
    }
}

impl ClusterState {
    /// The segments that the running migration of `volume` moves, including released ones.
    pub(crate) fn moves_of(
        &self,
        volume: VolumeId,
    ) -> impl Iterator<Item = (&SegmentRecord, &Intent)> {
        let range = SegmentId { volume, index: 0 }..=SegmentId { volume, index: u32::MAX };
        let intents = self.migrations.intents.range(range);
        intents.filter_map(|(&segment, intent)| Some((self.segment(segment)?.as_ref(), intent)))
    }

    /// Completed and total steps of the running migration of `volume`.
    pub(crate) fn migration_steps(&self, volume: VolumeId) -> (usize, usize) {
        let steps = self.moves_of(volume).map(|(record, intent)| intent.steps(record));
        steps.fold((0, 0), |sum, steps| (sum.0 + steps.0, sum.1 + steps.1))
    }

    /// Space on each server that running migrations have reserved and not yet filled.
    pub(crate) fn reserved_bytes(&self) -> BTreeMap<ServerId, u64> {
        let mut reserved = BTreeMap::<ServerId, u64>::new();
        let forward = self.migrations.running.iter().filter(|(_, row)| row.phase.can_roll_back());
        for (record, intent) in forward.flat_map(|(&volume, _)| self.moves_of(volume)) {
            for server in intent.incoming().filter(|&server| member_on(record, server).is_none()) {
                *reserved.entry(server).or_default() += intent.bytes;
            }
        }
        reserved
    }
}
