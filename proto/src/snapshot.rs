//! The part of a segment record that describes snapshots and clones. See docs/internals/snapshots.md.

use std::{collections::BTreeMap, time::Duration};

use bytes::{Buf as _, BufMut as _};
use serde::{Deserialize, Serialize};

use crate::{geometry::BLOCK_BYTES, ids::VolumeId, rpc};

/// Stands for the live volume where a request names a snapshot.
pub const LIVE: u64 = 0;
/// Stands for a snapshot taken before the segment was placed. Real ids are Raft indices, which are higher.
pub const UNPLACED: u64 = 1;
/// Like [`USAGE`], but counts blocks instead of chunks.
pub const BLOCK_USAGE: u64 = u64::MAX - 3;
/// A pseudo-snapshot to compare with in a `MapSnapshot` request. The reply then marks the inherited blocks. Such a
/// request for the live volume also grants the [`INHERITED_LEASE`].
pub const INHERITED: u64 = u64::MAX - 2;
/// For this long after a `MapSnapshot` request against [`INHERITED`], no attachment with a newer token becomes ready.
pub const INHERITED_LEASE: Duration = Duration::from_millis(250);
/// Stands for a clone's parent as the snapshot to compare with in a `MapSnapshot` request. The reply then marks the
/// chunks that are no longer inherited.
pub const PARENT: u64 = u64::MAX - 1;
/// A pseudo-snapshot whose first block holds the segment's [`Usage`].
pub const USAGE: u64 = u64::MAX;

/// The snapshots that a segment's primary must preserve, create or free.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotSet {
    /// Snapshots that include the segment, in ascending order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub live: Vec<u64>,
    /// Deleted snapshots whose space the primary has not yet reported free. A primary drops no others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted: Vec<u64>,
    /// The snapshot being created. It enters `live` when the hold begins, so a segment placed later never lists it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<Cut>,
    /// Where chunks that were never written get their contents.
    #[serde(default)]
    pub origin: Origin,
    /// The metadata was rebuilt without `origin`, and the primary must report its version table.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_origin_unknown: bool,
}

/// A snapshot being created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cut {
    /// Snapshot id.
    pub id: u64,
    /// Number of the volume's segments that the snapshot includes. 0 for a segment placed during this phase.
    pub segments: u32,
    /// How long a primary holds writes, at most, after it learns of the cut. 0 while the cut is being prepared.
    pub hold_ms: u32,
}

impl Cut {
    /// Whether the primaries only add the snapshot to their version tables, and writes continue.
    pub fn is_preparing(self) -> bool {
        self.hold_ms == 0
    }
}

/// The chunks that one replica of a segment stores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// Chunks of the live volume.
    pub live: u32,
    /// Chunks that only snapshots see.
    pub held: u32,
    /// For each snapshot, the chunks that no other snapshot sees.
    pub exclusive: BTreeMap<u64, u32>,
}

impl Usage {
    /// Encodes the usage as one block, which has room for 340 snapshots.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(BLOCK_BYTES as usize);
        for word in [self.live, self.held, self.exclusive.len() as u32] {
            out.put_u32_le(word);
        }
        for (&id, &chunks) in &self.exclusive {
            out.put_u64_le(id);
            out.put_u32_le(chunks);
        }
        out.resize(BLOCK_BYTES as usize, 0);
        out
    }

    /// Decodes a block. Returns `None` if it is truncated.
    pub fn decode(mut block: &[u8]) -> Option<Self> {
        let mut word = || block.try_get_u32_le().ok();
        let live = word()?;
        let held = word()?;
        let count = word()?;
        let entry = |_| Some((block.try_get_u64_le().ok()?, block.try_get_u32_le().ok()?));
        Some(Self { live, held, exclusive: (0..count).map(entry).collect::<Option<_>>()? })
    }
}

/// The source of a segment's unwritten chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Origin {
    /// They read as zeroes.
    #[default]
    Empty,
    /// They are inherited from a snapshot of another volume.
    Clone {
        /// The parent volume.
        volume: VolumeId,
        /// The parent snapshot.
        snapshot: u64,
    },
    /// They are inherited from a backup or an image, from which the job of a live restore copies them.
    Restore {
        /// The [`source_fingerprint`].
        source: u64,
    },
    /// The volume was a clone. All inherited data has been copied, so they read as zeroes.
    Flattened,
}

/// The snapshot id to use in a request to `segment`: [`LIVE`] for `None`, and [`UNPLACED`] if the snapshot lacks the segment.
pub fn id_at(snapshot: Option<&rpc::Snapshot>, segment: u32) -> u64 {
    let Some(snapshot) = snapshot else { return LIVE };
    if has_segment(&snapshot.segment_ranges, segment) { snapshot.id } else { UNPLACED }
}

/// Whether `segment` lies in one of the ascending ranges, each given by its first and last index.
pub fn has_segment(segment_ranges: &[u32], segment: u32) -> bool {
    let (ranges, _) = segment_ranges.as_chunks::<2>();
    let at = ranges.partition_point(|[_, last]| *last < segment);
    ranges.get(at).is_some_and(|[first, _]| *first <= segment)
}

/// Identifies the source of a live restore where its id does not fit, as in a version table.
pub fn source_fingerprint(id: &str) -> u64 {
    crate::checksum::sum(id.as_bytes())
}

impl Origin {
    /// Whether unwritten chunks are inherited. To a chunkserver, a live restore is a clone like any other.
    pub fn is_clone(self) -> bool {
        matches!(self, Self::Clone { .. } | Self::Restore { .. })
    }
}

impl SnapshotSet {
    /// Whether the segment has nothing to do with snapshots or clones.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl From<Origin> for rpc::SegmentOrigin {
    fn from(origin: Origin) -> Self {
        match origin {
            Origin::Empty => Self::default(),
            Origin::Clone { volume, snapshot } => {
                Self { volume: volume.0, snapshot, ..Self::default() }
            }
            Origin::Restore { source } => Self { restore: Some(source), ..Self::default() },
            Origin::Flattened => Self { flattened: true, ..Self::default() },
        }
    }
}

impl From<rpc::SegmentOrigin> for Origin {
    fn from(origin: rpc::SegmentOrigin) -> Self {
        match origin {
            rpc::SegmentOrigin { flattened: true, .. } => Self::Flattened,
            rpc::SegmentOrigin { restore: Some(source), .. } => Self::Restore { source },
            rpc::SegmentOrigin { snapshot: 0, .. } => Self::Empty,
            rpc::SegmentOrigin { volume, snapshot, .. } => {
                Self::Clone { volume: VolumeId(volume), snapshot }
            }
        }
    }
}

impl From<&SnapshotSet> for rpc::SegmentSnapshots {
    fn from(set: &SnapshotSet) -> Self {
        let cut = |Cut { id, segments, hold_ms }| rpc::SnapshotCut { id, segments, hold_ms };
        Self {
            live: set.live.clone(),
            deleted: set.deleted.clone(),
            cut: set.cut.map(cut),
            origin: Some(set.origin.into()),
            is_origin_unknown: set.is_origin_unknown,
        }
    }
}

impl From<&rpc::SegmentSnapshots> for SnapshotSet {
    fn from(set: &rpc::SegmentSnapshots) -> Self {
        let cut = |rpc::SnapshotCut { id, segments, hold_ms }| Cut { id, segments, hold_ms };
        Self {
            live: set.live.clone(),
            deleted: set.deleted.clone(),
            cut: set.cut.map(cut),
            origin: set.origin.unwrap_or_default().into(),
            is_origin_unknown: set.is_origin_unknown,
        }
    }
}

impl From<&rpc::Snapshot> for rpc::DeleteSnapshotRequest {
    /// Builds a request that deletes exactly this snapshot, even if its name passes to another snapshot.
    fn from(snapshot: &rpc::Snapshot) -> Self {
        Self {
            volume: snapshot.volume.clone(),
            name: snapshot.name.clone(),
            volume_id: snapshot.volume_id,
            snapshot_id: snapshot.id,
        }
    }
}
