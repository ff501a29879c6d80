//! The part of a segment record that describes erasure-coded data, and the reports that change it.
//!
//! A *base* is an immutable set of a segment's chunks, stored as Reed-Solomon stripes. A *fragment* is one column
//! of all its stripes, on one server. The segment's log, not the record, says which chunks still refer to a base.

mod chunk_set;
mod wire;

use std::{fmt, str::FromStr};

pub use chunk_set::ChunkSet;
use serde::{Deserialize, Serialize};

pub use crate::ids::BaseId;
use crate::ids::{Epoch, ReplicaId, Revision, SegmentId, ServerId};

/// A new base is started only while the segment has fewer bases than this. A record can list more after a
/// metadata restore, but chunks refer to at most this many.
pub const BASES_MAX: usize = 2;

/// A Reed-Solomon code: any `data` of the `data + parity` fragments recover a stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Scheme {
    /// Data chunks per stripe, K.
    pub data: u8,
    /// Parity chunks per stripe, M.
    pub parity: u8,
}

/// A scheme is malformed or out of range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid erasure scheme {0:?}: expected K+M, such as 4+2, with 2 to 12 data fragments and 1 to 4 parity fragments"
)]
pub struct BadScheme(String);

impl Scheme {
    /// Most data fragments of a scheme.
    pub const DATA_MAX: u8 = 12;
    /// Most parity fragments of a scheme.
    pub const PARITY_MAX: u8 = 4;

    /// Checks that both counts are in range.
    pub fn new(data: u32, parity: u32) -> Result<Self, BadScheme> {
        let fits = (2..=u32::from(Self::DATA_MAX)).contains(&data)
            && (1..=u32::from(Self::PARITY_MAX)).contains(&parity);
        let scheme = Self { data: data as u8, parity: parity as u8 };
        if fits { Ok(scheme) } else { Err(BadScheme(format!("{data}+{parity}"))) }
    }

    /// Number of fragments, K+M.
    pub fn width(self) -> usize {
        usize::from(self.data) + usize::from(self.parity)
    }

    /// Number of stripes that hold `chunks` chunks. The last stripe is padded with zeroes.
    pub fn stripes(self, chunks: u32) -> u32 {
        chunks.div_ceil(self.data.into())
    }

    /// Returns the stripe and the column of the chunk with this rank in its base.
    pub fn locate(self, rank: u32) -> (u32, usize) {
        (rank / u32::from(self.data), (rank % u32::from(self.data)) as usize)
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for Scheme {
    type Err = BadScheme;

    /// Parses `K+M`. A colon or a comma may replace the plus sign.
    fn from_str(text: &str) -> Result<Self, BadScheme> {
        let bad = || BadScheme(text.to_owned());
        let (data, parity) = text.split_once(['+', ':', ',']).ok_or_else(bad)?;
        let count = |part: &str| part.trim().parse().map_err(|_| bad());
        Self::new(count(data)?, count(parity)?)
    }
}

/// How and when a volume's data is coded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CodingPolicy {
    /// The scheme of new bases.
    pub scheme: Scheme,
    /// Time without a write after which a chunk is coded. With `None`, data is coded only on request.
    pub cold_after_ms: Option<u64>,
}

/// A request from an operator or the planner, which stays in the record until it is finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Order {
    /// Code all data chunks once, and then report `id` in [`Usage::encoded`].
    Encode {
        /// Distinguishes successive orders. Never 0.
        id: u64,
    },
    /// Every base is draining, and no new base is started.
    Thaw,
}

/// BLAKE3 hash of a fragment's contents.
pub type FragmentHash = [u8; 32];

/// The id and server of a stored fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Location {
    /// Taken from the replica id space, and never reused.
    pub id: ReplicaId,
    /// The server that stores the fragment.
    pub server: ServerId,
}

/// One column of a base.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fragment {
    /// Taken from the replica id space, and never reused.
    pub id: ReplicaId,
    /// The server that stores the fragment.
    pub server: ServerId,
    /// Set once the base has been built.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<FragmentHash>,
    /// The location of a new fragment that is being built to replace this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replacement: Option<Location>,
    /// The server reported the fragment damaged or missing, or was removed. Intact pieces may still be read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub damaged: bool,
}

impl Fragment {
    /// Stands for a column that no server reported during a metadata restore.
    pub const ABSENT: Self = Self { damaged: true, ..Self::new(ReplicaId(0), ServerId(0)) };

    /// A fragment that has yet to be written.
    pub const fn new(id: ReplicaId, server: ServerId) -> Self {
        Self { id, server, hash: None, replacement: None, damaged: false }
    }

    /// The fragment's id and server.
    pub fn location(&self) -> Location {
        Location { id: self.id, server: self.server }
    }
}

/// The stage of a base's life. A retired base leaves the record, and its fragments are then listed among the
/// record's retired replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BaseState {
    /// The primary is writing the fragments.
    Building,
    /// All fragments were durable and verified. The primary that built the base may now replace chunks with references to it.
    Ready,
    /// No new references are allowed, and the primary thaws the chunks that still refer to the base: it stores them as
    /// replicas again.
    Draining,
}

/// An immutable set of coded chunks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Base {
    /// Never reused, and higher for a later base.
    pub id: BaseId,
    /// The stage of the base's life.
    pub state: BaseState,
    /// The code of its stripes.
    pub scheme: Scheme,
    /// The epoch in which the base is or was built.
    pub epoch: Epoch,
    /// The chunks that the base holds. Empty until it has been built.
    pub chunks: ChunkSet,
    /// One fragment per column: first data, then parity.
    pub fragments: Vec<Fragment>,
}

impl Base {
    /// Whether the build finished, so that chunks may refer to the base.
    pub fn is_built(&self) -> bool {
        !self.chunks.is_empty()
    }

    /// Number of stripes, which is the number of pieces in each fragment.
    pub fn stripes(&self) -> u32 {
        self.scheme.stripes(self.chunks.len())
    }

    /// Returns the stripe and column that hold `chunk`.
    pub fn locate(&self, chunk: u32) -> Option<(u32, usize)> {
        self.chunks.rank(chunk).map(|rank| self.scheme.locate(rank))
    }

    /// Returns the column of a fragment or of a replacement.
    pub fn column_of(&self, id: ReplicaId) -> Option<usize> {
        let is_named = |f: &Fragment| f.id == id || f.replacement.is_some_and(|new| new.id == id);
        self.fragments.iter().position(is_named)
    }

    /// Returns the fragments and their replacements, without absent columns.
    pub fn locations(&self) -> impl Iterator<Item = Location> {
        let all = self.fragments.iter().flat_map(|f| [Some(f.location()), f.replacement]).flatten();
        all.filter(|at| at.id != Fragment::ABSENT.id)
    }
}

/// The erasure-coding state of a segment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Coding {
    /// The volume's policy. Without one, no base is started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<CodingPolicy>,
    /// The unfinished order, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<Order>,
    /// Oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bases: Vec<Base>,
}

impl Coding {
    /// Whether the segment has no coding policy, order or base.
    pub fn is_empty(&self) -> bool {
        self.policy.is_none() && self.order.is_none() && self.bases.is_empty()
    }

    /// The base with this id.
    pub fn base(&self, id: BaseId) -> Option<&Base> {
        self.bases.iter().find(|base| base.id == id)
    }

    /// The base that is being built, if any.
    pub fn building(&self) -> Option<&Base> {
        self.bases.iter().find(|base| base.state == BaseState::Building)
    }

    /// Returns the fragments and replacements of all bases.
    pub fn locations(&self) -> impl Iterator<Item = Location> {
        self.bases.iter().flat_map(Base::locations)
    }
}

/// What a server stores about a fragment, so that a metadata restore can reconstruct the base.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FragmentDescription {
    /// The segment of the base.
    pub segment: SegmentId,
    /// The fragment's id.
    pub id: ReplicaId,
    /// The base that the fragment belongs to.
    pub base: BaseId,
    /// The base's scheme.
    pub scheme: Scheme,
    /// The epoch in which the base was built.
    pub epoch: Epoch,
    /// The fragment's column.
    pub column: u8,
    /// The chunks of the base. It must be final once `hash` is set.
    pub chunks: ChunkSet,
    /// The hash of this fragment. It must be durable before the fragment is reported built or rebuilt.
    pub hash: Option<FragmentHash>,
}

/// How a segment's data is stored, according to its primary's committed log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The primary's epoch.
    pub epoch: Epoch,
    /// Revision of the record that the primary has acted on.
    pub revision: Revision,
    /// Number of chunks that refer to each base. A base without references may be omitted.
    pub references: Vec<(BaseId, u32)>,
    /// Number of data chunks that are stored as replicas, outside the snapshot area.
    pub replicated: u32,
    /// The primary is building a base or has yet to commit references to it. While this is false, the meta leader
    /// drains any ready base that has no references. Of two ready bases, it drains the one with fewer references.
    pub busy: bool,
    /// Id of the last [`Order::Encode`] that the primary has finished, or 0.
    pub encoded: u64,
}

/// A chunkserver's report about one segment. The server repeats it until the record reflects it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CodingReport {
    /// The segment concerned.
    pub segment: SegmentId,
    /// The event or request that is reported.
    pub kind: Report,
}

/// The contents of a [`CodingReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The primary asks for a new base.
    Wanted {
        /// Revision of the primary's record. The request is ignored if the record has changed since.
        revision: Revision,
        /// Expected number of chunks, for placement.
        chunks: u32,
    },
    /// Every fragment is durable and verified.
    Built {
        /// The base.
        base: BaseId,
        /// The primary's epoch, which must still be the building epoch.
        epoch: Epoch,
        /// The chunks in the base. Not empty.
        chunks: ChunkSet,
        /// The hash of each fragment, indexed by column.
        hashes: Vec<FragmentHash>,
    },
    /// The primary has given up a build.
    Failed {
        /// The base.
        base: BaseId,
    },
    /// The primary has seen the base draining, and has committed a barrier after its last reference.
    Unreferenced {
        /// The base.
        base: BaseId,
        /// The primary's epoch, which must still be current.
        epoch: Epoch,
    },
    /// Sent on every change, and periodically for a new meta leader, while the record's coding is not empty.
    Usage(Usage),
    /// A replacement is durable and matches the recorded hash.
    Rebuilt {
        /// The base.
        base: BaseId,
        /// The fragment that is replaced.
        old: ReplicaId,
        /// The replacement.
        new: ReplicaId,
    },
    /// A fragment is damaged or missing. If it is a replacement, the meta leader places another one.
    Damaged {
        /// The base.
        base: BaseId,
        /// The fragment.
        fragment: ReplicaId,
    },
}
