#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rows and commands of snapshots and clones. See docs/internals/snapshots.md.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    ids::{Revision, SegmentId, SessionId, VolumeId},
    labels::Labels,
    reason::Reason,
    rpc,
    snapshot::{Cut, Origin, SnapshotSet},
    template::former_name,
};

use super::{
    ClusterState,
    command::Attach,
    outcome::Rejected,
    protection::Mark,
    rows::is_default,
    standby::SNAPSHOT_ALIAS,
    table::{Key, tables},
};

tables! {
    rows: SnapshotKey => SnapshotRow = 60,
    clones: VolumeId => CloneRow = 61,
    /// Volumes that are partly rolled back, and so cannot be attached.
    rollbacks: VolumeId => RollbackRow = 62,
    schedules: VolumeId => Schedule = 63,
    /// Snapshots being created, by id. A volume takes part in one cut at a time.
    cuts: u64 => CutRow = 64,
    /// The locked volumes that must be unlocked together have the same number here.
    rollback_groups: VolumeId => u64 = 69,
}

/// A snapshot of one volume. The id is the log index at which its cut began, so it rises even across a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SnapshotKey {
    pub(crate) volume: VolumeId,
    pub(crate) id: u64,
}

impl Key for SnapshotKey {
    fn encode(&self, out: &mut Vec<u8>) {
        self.volume.encode(out);
        self.id.encode(out);
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (volume, id) = bytes.split_at_checked(8)?;
        Some(Self { volume: VolumeId::decode(volume)?, id: u64::decode(id)? })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotRow {
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) created_ms: u64,
    /// The segments that have the snapshot. In all other segments, the snapshot reads as unwritten.
    pub(crate) segments: Ranges,
    /// Number of segments at the cut. The snapshot is incomplete while `segments` has fewer.
    pub(crate) expected: u32,
    pub(crate) scheduled: bool,
    /// The creating client's idempotency key, or 0.
    pub(crate) request: u64,
    /// The leader deletes the snapshot when it is no longer read.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) temporary: bool,
    /// The program whose certificate created the snapshot and may delete it. Empty for admins and schedules.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) owner: String,
    /// Only this policy expires the snapshot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) policy: Option<Box<Mark>>,
    /// The number of volumes in the cut. 0 for a single volume, and for a cut below feature level 6.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) cut_volumes: u32,
}

impl SnapshotRow {
    pub(crate) fn is_complete(&self) -> bool {
        let lengths = self.segments.0.iter().map(|&(first, last)| last - first + 1);
        lengths.sum::<u32>() == self.expected
    }
}

/// A set of segment indices, as ascending inclusive ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ranges(pub(crate) Vec<(u32, u32)>);

impl Ranges {
    pub(crate) fn of(ascending: impl IntoIterator<Item = u32>) -> Self {
        let mut ranges: Vec<(u32, u32)> = Vec::new();
        for index in ascending {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == index => *last = index,
                _ => ranges.push((index, index)),
            }
        }
        Self(ranges)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = u32> {
        self.0.iter().flat_map(|&(first, last)| first..=last)
    }

    pub(crate) fn contains(&self, index: u32) -> bool {
        let at = self.0.partition_point(|&(_, last)| last < index);
        self.0.get(at).is_some_and(|&(first, _)| first <= index)
    }

    pub(crate) fn set(&mut self, index: u32, is_member: bool) {
        let before = self.iter().take_while(|&other| other < index);
        let after = self.iter().skip_while(|&other| other <= index);
        let changed = Self::of(before.chain(is_member.then_some(index)).chain(after));
        *self = changed;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CloneRow {
    pub(crate) parent: SnapshotKey,
    /// The row comes from a metadata backup, so the clone may have been flattened since.
    pub(crate) restored: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RollbackRow {
    pub(crate) snapshot: u64,
    /// The only session that may finish the rollback.
    pub(crate) session: SessionId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Schedule {
    pub(crate) every_ms: u64,
    pub(crate) keep: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CutRow {
    pub(crate) volumes: BTreeSet<VolumeId>,
    /// The longest time for which the primaries hold writes, or 0 while the cut is being prepared.
    pub(crate) hold_ms: u32,
}

/// A change to snapshots or clones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// Starts a cut that holds writes at once. Used below feature level 2.
    Begin(Begin),
    /// Starts a cut in which the primaries write their version tables while writes continue.
    Prepare(Begin),
    /// Holds writes for a prepared cut. The snapshot includes the segments that are placed now.
    Hold {
        id: u64,
        hold_ms: u32,
    },
    /// Retries a snapshot: aborts its cut and prepares a new one atomically. With separate commands, the primaries
    /// could free their version tables in between, and would have to allocate them again.
    Restart {
        id: u64,
    },
    /// Completes the snapshot and releases the holds. Every primary has reported while all were holding writes.
    Finish {
        id: u64,
    },
    Abort {
        id: u64,
    },
    Delete {
        volume: String,
        name: String,
        actor: String,
    },
    /// Deletes a snapshot only if `owner` created it. The name may have been reused since the request was authorised.
    DeleteOwn {
        volume: String,
        name: String,
        owner: String,
    },
    /// Deletes a snapshot. If the snapshot has clones, only frees its name and marks it temporary.
    Release {
        volume: String,
        name: String,
    },
    Clone {
        volume: String,
        snapshot: String,
        name: String,
    },
    SizedClone {
        volume: String,
        snapshot: String,
        name: String,
        size_bytes: u64,
    },
    LabelledClone {
        volume: String,
        snapshot: String,
        name: String,
        size_bytes: Option<u64>,
        labels: Labels,
    },
    /// Creates a clone of each snapshot under the given name, or none.
    CloneGroup {
        clones: Vec<(SnapshotKey, String)>,
        labels: Labels,
    },
    /// An attach by a client that can read snapshots and clones.
    Attach {
        attach: Box<Attach>,
        snapshot: String,
        roll_back_to: String,
    },
    FinishRollback {
        session: SessionId,
    },
    LockGroupRollback(Vec<SessionId>),
    FinishGroupRollback(Vec<SessionId>),
    FinishFlatten {
        session: SessionId,
    },
    SetSchedule {
        volume: String,
        schedule: Option<Schedule>,
    },
    Reconcile(Vec<TableReport>),
}

/// Starts a cut.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Begin {
    pub(crate) volumes: Vec<String>,
    pub(crate) name: String,
    pub(crate) hold_ms: u32,
    pub(crate) scheduled: bool,
    pub(crate) request: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) temporary: bool,
    /// See [`SnapshotRow::owner`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) owner: String,
    /// The sessions that are committing these volumes as standbys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) followers: Vec<SessionId>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) policy: Option<Box<Mark>>,
}

/// The committed version table of a primary that has finished acting on the record at `revision`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableReport {
    pub(crate) segment: SegmentId,
    pub(crate) revision: Revision,
    /// Snapshot ids, each with the number of segments that the snapshot includes.
    pub(crate) snapshots: Vec<(u64, u32)>,
    pub(crate) origin: Origin,
    /// `origin` settles the unknown origin of all segments of the volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) proves_origin: bool,
}

impl TableReport {
    /// Returns `None` unless `report` describes a table, and the segment's record is unchanged and not provisional.
    pub(crate) fn current(state: &ClusterState, report: &rpc::SnapshotReport) -> Option<Self> {
        let segment = SegmentId { volume: VolumeId(report.volume), index: report.index };
        let revision = state.segment(segment).filter(|record| !record.is_provisional())?.revision;
        (report.cut == 0 && revision.0 == report.revision).then(|| Self {
            segment,
            revision,
            snapshots: report.snapshots.iter().map(|cut| (cut.id, cut.segments)).collect(),
            origin: report.origin.unwrap_or_default().into(),
            proves_origin: report.proves_origin,
        })
    }
}

impl Tables {
    /// The snapshots of `volume`, oldest first.
    pub(crate) fn of(&self, volume: VolumeId) -> impl Iterator<Item = (SnapshotKey, &SnapshotRow)> {
        let range = SnapshotKey { volume, id: 0 }..=SnapshotKey { volume, id: u64::MAX };
        self.rows.range(range).map(|(&key, row)| (key, row))
    }

    pub(crate) fn named(
        &self,
        volume: VolumeId,
        name: &str,
    ) -> Option<(SnapshotKey, &SnapshotRow)> {
        self.of(volume).find(|(_, row)| row.name == name)
    }

    /// The cut in which `volume` takes part.
    pub(crate) fn cut_of(&self, volume: VolumeId) -> Option<(u64, &CutRow)> {
        self.cuts.iter().find(|(_, cut)| cut.volumes.contains(&volume)).map(|(&id, cut)| (id, cut))
    }

    /// The snapshots from which `volume` inherits, nearest first.
    pub(crate) fn ancestors(&self, volume: VolumeId) -> impl Iterator<Item = SnapshotKey> {
        let parent = move |volume: VolumeId| self.clones.get(&volume).map(|row| row.parent);
        // A clone is newer than its parent, so the chain has no cycle.
        std::iter::successors(parent(volume), move |key| parent(key.volume))
    }
}

impl ClusterState {
    fn origin(&self, volume: VolumeId) -> Origin {
        if let Some(restore) = self.jobs.live.get(&volume) {
            return restore.origin();
        }
        let parent = self.snapshots.clones.get(&volume).map(|row| row.parent);
        parent.map_or(Origin::Empty, |key| Origin::Clone { volume: key.volume, snapshot: key.id })
    }

    /// The snapshot set of a newly placed segment. During a cut, the new segment must hold writes like the others.
    /// Otherwise the snapshot could contain a write that depends on a write to this segment, which the snapshot lacks
    /// (INV-SNAP).
    pub(crate) fn snapshots_for_new_segment(&self, volume: VolumeId) -> SnapshotSet {
        let cut = self.snapshots.cut_of(volume).map(|(id, cut)| Cut {
            id,
            segments: 0,
            hold_ms: cut.hold_ms,
        });
        SnapshotSet { cut, origin: self.origin(volume), ..SnapshotSet::default() }
    }

    /// The snapshot set of a segment after a metadata restore. The primary later reports any difference from its version table.
    pub(crate) fn snapshots_for_restored_segment(
        &self,
        segment: SegmentId,
        deleted: &[u64],
    ) -> SnapshotSet {
        let included = self
            .snapshots
            .of(segment.volume)
            .filter(|(_, row)| row.segments.contains(segment.index));
        let live: Vec<u64> = included.map(|(key, _)| key.id).collect();
        let deleted = deleted.iter().copied().filter(|id| !live.contains(id)).collect();
        SnapshotSet { live, deleted, origin: self.origin(segment.volume), ..SnapshotSet::default() }
    }

    /// Whether rebuilt metadata still waits for a primary to report if `volume` is a clone.
    pub(crate) fn is_origin_unknown(&self, volume: VolumeId) -> bool {
        self.segments_of(volume, 0).any(|record| record.snapshots.is_origin_unknown)
    }

    /// The volumes outside the trash that are rolled back together with `volume`. Empty if it is rolled back alone.
    pub(crate) fn rollback_group(&self, volume: VolumeId) -> Vec<VolumeId> {
        let groups = &self.snapshots.rollback_groups;
        let own = groups.get(&volume);
        let members = groups.iter().filter(|&(_, group)| Some(group) == own).map(|(&id, _)| id);
        members.filter(|id| !self.index.trashed.contains(id)).collect()
    }

    /// Looks up a snapshot in any state.
    pub(crate) fn snapshot_named(
        &self,
        volume: &str,
        name: &str,
    ) -> Result<(SnapshotKey, &SnapshotRow), Rejected> {
        let unknown = || Rejected::UnknownVolume { name: volume.to_owned() };
        let id = self.volume_named(volume).ok_or_else(unknown)?.id;
        let found = self.snapshots.named(id, name).or_else(|| {
            let key = self.held_snapshot(id).filter(|_| name == SNAPSHOT_ALIAS)?;
            Some((key, self.snapshots.rows.get(&key)?))
        });
        found.ok_or_else(|| {
            Rejected::not_found(format!("no snapshot {name:?} of volume {volume:?}"))
                .because(Reason::UnknownSnapshot)
        })
    }

    /// Formats a snapshot as `VOLUME@NAME`, with ids in place of unknown names.
    pub(crate) fn snapshot_label(&self, key: SnapshotKey) -> String {
        let volume = self.volumes.get(&key.volume).map(|row| row.name.clone());
        let name = self.snapshots.rows.get(&key).map(|row| row.name.clone());
        let volume = volume.unwrap_or_else(|| key.volume.to_string());
        format!("{volume}@{}", name.unwrap_or_else(|| key.id.to_string()))
    }

    /// Whether the volume is a retired template that may be in the trash together with its retired parent and clones.
    pub(crate) fn is_chained_template(&self, id: VolumeId) -> bool {
        super::apply::old_logs::chains_templates(self)
            && former_name(self.volume_name(id), id).is_some()
    }

    /// Names of the clones whose parent satisfies `is_parent`, including those in the trash.
    pub(crate) fn clone_names(&self, is_parent: impl Fn(SnapshotKey) -> bool) -> Vec<String> {
        let clones = self.snapshots.clones.iter().filter(|(_, row)| is_parent(row.parent));
        clones.filter_map(|(id, _)| Some(self.volumes.get(id)?.name.clone())).collect()
    }
}
