#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rows, commands and indexes of erasure coding. Table tags 70 to 79 are reserved for them.
//!
//! ```text
//! Begin -> Building -> Built -> Ready -> Drain -> Draining -> Retire
//!          Building ------------------> Drain
//! ```

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    erasure::{
        Base, BaseId, BaseState, ChunkSet, Coding, CodingPolicy, Fragment, FragmentDescription,
        FragmentHash,
    },
    ids::{Epoch, ReplicaId, Revision, SegmentId, ServerId, VolumeId},
    record::SegmentRecord,
};

use super::{ClusterState, command::Command, table::tables};

tables! {
    /// Each segment record carries a copy of its volume's policy.
    policies: VolumeId => CodingPolicy = 70,
    /// Segments that the planner keeps thawed, each until a Unix time in milliseconds.
    holds: SegmentId => u64 = 71,
    /// Fragments reported during a restore.
    reported: ReplicaId => FragmentRow = 72,
}

/// A fragment reported during a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FragmentRow {
    pub(crate) server: ServerId,
    pub(crate) description: FragmentDescription,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// Replaces a volume's policy. Removing the policy also thaws the volume.
    SetPolicy { volume: String, policy: Option<CodingPolicy> },
    /// Orders every segment to code its data. A volume without a policy gets the default scheme.
    Encode { volume: String },
    /// Orders every segment to thaw.
    Thaw { volume: String },
    /// Changes the coding of one segment.
    Segment { segment: SegmentId, change: Change },
}

/// A change of one segment's coding. Each change includes the state that its proposer saw, and is rejected if that
/// state is stale.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Change {
    /// Starts a base with one fragment on each of `servers`.
    Begin { revision: Revision, servers: Vec<ServerId> },
    /// Marks a base as `Ready`, and records its chunks and the hashes of its fragments.
    Built { base: BaseId, epoch: Epoch, chunks: Box<ChunkSet>, hashes: Vec<FragmentHash> },
    /// Forbids new references to a base that is still in the state `from`.
    Drain { base: BaseId, from: BaseState, reason: String },
    /// Removes a draining base, in which the primary of `epoch` found no references.
    Retire { base: BaseId, epoch: Epoch },
    /// Marks the encode order with this id as finished.
    Encoded { id: u64 },
    /// Marks a fragment as damaged, or gives up a replacement.
    Damaged { base: BaseId, fragment: ReplicaId },
    /// Starts building a replacement for the fragment `old`.
    Replace { base: BaseId, column: usize, old: ReplicaId, to: ServerId, reason: String },
    /// Puts a finished replacement in the place of `old`.
    Swap { base: BaseId, old: ReplicaId, new: ReplicaId },
    /// Thaws the segment (converts its coded chunks back to replicas) ahead of a forecast load peak. No new base starts
    /// until this hold is released.
    Hold { until_ms: u64 },
    /// Ends the segment's `Hold` if it has this `until_ms`.
    Release { until_ms: u64 },
}

impl Change {
    pub(crate) fn of(self, segment: SegmentId) -> Command {
        Command::Erasure(Op::Segment { segment, change: self })
    }

    pub(crate) fn drain(base: &Base, reason: &str) -> Self {
        Self::Drain { base: base.id, from: base.state, reason: reason.to_owned() }
    }
}

impl Tables {
    /// The coding of a segment that has no bases or orders.
    pub(crate) fn for_new_segment(&self, volume: VolumeId) -> Coding {
        Coding { policy: self.policies.get(&volume).copied(), ..Coding::default() }
    }

    /// The segments of `volume` that the planner keeps thawed, each with the Unix time in milliseconds at which its hold ends.
    pub(crate) fn holds_of(&self, volume: VolumeId) -> impl Iterator<Item = (SegmentId, u64)> {
        let at = |index| SegmentId { volume, index };
        self.holds.range(at(0)..=at(u32::MAX)).map(|(&segment, &until_ms)| (segment, until_ms))
    }
}

/// How many fragments a server has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FragmentCount {
    /// All fragments that are not retired.
    pub(crate) all: u32,
    /// Fragments that are being built or rebuilt.
    pub(crate) writing: u32,
}

/// Look-ups into the bases of all segment records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    /// Segments with a base that is being built, or a fragment that is damaged or being replaced.
    pub(crate) unsettled: BTreeSet<SegmentId>,
    /// Segments that have a base.
    pub(crate) coded: BTreeSet<SegmentId>,
    /// Segments with an order to encode or to thaw.
    pub(crate) ordered: BTreeSet<SegmentId>,
    /// Total number of bases.
    pub(crate) bases: u64,
    /// Total number of chunk-sized pieces in the fragments of built bases.
    pub(crate) pieces: u64,
    segments: BTreeSet<(ServerId, SegmentId)>,
    counts: BTreeMap<ServerId, FragmentCount>,
}

/// The number of chunk-sized pieces in all fragments of a base.
pub(crate) fn pieces(base: &Base) -> u64 {
    u64::from(base.stripes()) * base.scheme.width() as u64
}

/// Returns the server of each fragment and replacement, and whether it is still being written.
fn stored(coding: &Coding) -> impl Iterator<Item = (ServerId, bool)> {
    coding.bases.iter().flat_map(|base| {
        base.locations().map(move |at| {
            let is_replacement = base.fragments.iter().all(|fragment| fragment.id != at.id);
            (at.server, is_replacement || base.state == BaseState::Building)
        })
    })
}

impl Index {
    pub(crate) fn count(&self, server: ServerId) -> FragmentCount {
        self.counts.get(&server).copied().unwrap_or_default()
    }

    /// Servers that have a fragment.
    pub(crate) fn servers(&self) -> impl Iterator<Item = ServerId> {
        self.counts.keys().copied()
    }

    /// Segments with a fragment on `server`, starting at `first`.
    pub(crate) fn on_server(
        &self,
        server: ServerId,
        first: SegmentId,
    ) -> impl Iterator<Item = SegmentId> {
        let last = SegmentId { volume: VolumeId(u64::MAX), index: u32::MAX };
        self.segments.range((server, first)..=(server, last)).map(|&(_, segment)| segment)
    }

    /// Whether a segment of `volume` has a base.
    pub(crate) fn has_bases(&self, volume: VolumeId) -> bool {
        let at = |index| SegmentId { volume, index };
        self.coded.range(at(0)..=at(u32::MAX)).next().is_some()
    }

    pub(super) fn add(&mut self, record: &SegmentRecord) {
        let needs_repair = |fragment: &Fragment| fragment.damaged || fragment.replacement.is_some();
        if record.coding.order.is_some() {
            self.ordered.insert(record.segment);
        }
        for base in &record.coding.bases {
            self.coded.insert(record.segment);
            self.bases += 1;
            self.pieces += pieces(base);
            if base.state == BaseState::Building || base.fragments.iter().any(needs_repair) {
                self.unsettled.insert(record.segment);
            }
        }
        for (server, is_writing) in stored(&record.coding) {
            self.segments.insert((server, record.segment));
            let count = self.counts.entry(server).or_default();
            count.all += 1;
            count.writing += u32::from(is_writing);
        }
    }

    pub(super) fn subtract(&mut self, record: &SegmentRecord) {
        self.coded.remove(&record.segment);
        self.ordered.remove(&record.segment);
        self.unsettled.remove(&record.segment);
        for base in &record.coding.bases {
            self.bases -= 1;
            self.pieces -= pieces(base);
        }
        for (server, is_writing) in stored(&record.coding) {
            self.segments.remove(&(server, record.segment));
            let count = self.counts.entry(server).or_default();
            count.all -= 1;
            count.writing -= u32::from(is_writing);
            if count.all == 0 {
                self.counts.remove(&server);
            }
        }
    }
}

impl ClusterState {
    /// The records that have a fragment on `server`.
    pub(crate) fn coded_on(&self, server: ServerId) -> impl Iterator<Item = &SegmentRecord> {
        let segments = self.index.erasure.on_server(server, SegmentId::default());
        segments.filter_map(|segment| self.segment(segment)).map(AsRef::as_ref)
    }
}
