//! Problems that verification can find in a data directory.

use tidewater_proto::ids::{ReplicaId, SegmentId, Sequence};

use crate::store::{
    catalog::{CatalogError, rows::Place},
    device::DeviceOpenError,
    disk::DiskError,
};

/// Maximum findings kept in a report. Further ones are only counted.
pub const FINDINGS_MAX: usize = 100;

/// An inconsistency or corruption in a data directory.
#[derive(Debug, thiserror::Error)]
pub enum Finding {
    /// The catalog is partly or entirely unreadable.
    #[error("{}", chain(.0))]
    Catalog(CatalogError),
    /// The marker row is missing, so a server would treat the directory as new.
    #[error("the catalog has no marker")]
    NoMarker,
    /// A row is malformed or has an unknown version.
    #[error("the row with key {} is malformed", hex::encode(.key))]
    Row {
        /// The row's key.
        key: Vec<u8>,
    },
    /// A chunk belongs to no replica.
    #[error("{chunk} belongs to a replica that the catalog does not have")]
    NoCopy {
        /// The chunk.
        chunk: ChunkName,
    },
    /// A chunk is on a device that the catalog does not name.
    #[error("{chunk} is on device number {device}, which the catalog does not name")]
    NoDevice {
        /// The chunk.
        chunk: ChunkName,
        /// Number of the device.
        device: u16,
    },
    /// A device that holds chunks cannot be read.
    #[error("{}", chain(.error))]
    Device {
        /// Name of the device.
        device: String,
        /// The underlying error.
        error: DeviceOpenError,
    },
    /// A chunk is in a slot that the device does not have.
    #[error("{chunk} is in slot {slot} of device {device}, which has {slots}")]
    NoSlot {
        /// The chunk.
        chunk: ChunkName,
        /// Name of the device.
        device: String,
        /// The slot.
        slot: u32,
        /// Slots of the device.
        slots: u32,
    },
    /// A chunk's reference count differs from the number of rows that use its slot.
    #[error(
        "{chunk} counts {counted} references to slot {slot} of device {device}, and there are {found}"
    )]
    References {
        /// The chunk.
        chunk: ChunkName,
        /// Name of the device.
        device: String,
        /// The slot.
        slot: u32,
        /// Reference count stored in the row.
        counted: u32,
        /// Rows that name the slot.
        found: u32,
    },
    /// A block fails its checksum and journal replay will not rewrite it.
    #[error(
        "block {block} of {chunk}, in slot {slot} of device {device}, does not match its checksum"
    )]
    Block {
        /// The chunk.
        chunk: ChunkName,
        /// Name of the device.
        device: String,
        /// The slot.
        slot: u32,
        /// The block, numbered within the chunk.
        block: u16,
    },
    /// A stored block cannot be read.
    #[error("block {block} of {chunk}, in slot {slot} of device {device}: {}", chain(.error))]
    Unreadable {
        /// The chunk.
        chunk: ChunkName,
        /// Name of the device.
        device: String,
        /// The slot.
        slot: u32,
        /// The block, numbered within the chunk.
        block: u16,
        /// The underlying error.
        error: DiskError,
    },
    /// A chunk of the snapshot area holds data that no snapshot sees. The segment's next primary frees it.
    #[error("{chunk} is in the snapshot area, but no snapshot refers to it")]
    VersionLeaked {
        /// The chunk.
        chunk: ChunkName,
    },
    /// A snapshot refers to a chunk that holds no data.
    #[error("a snapshot refers to {chunk}, which holds no data")]
    VersionMissing {
        /// The chunk.
        chunk: ChunkName,
    },
    /// A chunk refers to an erasure-coded base, but also has data in a slot.
    #[error("{chunk} is erasure-coded, but also has data in a slot")]
    CodedChunkStored {
        /// The chunk.
        chunk: ChunkName,
    },
    /// A file of a journal is not there.
    #[error("{file} is missing")]
    NoJournal {
        /// Name of the file.
        file: String,
    },
    /// A file of a journal cannot be read.
    #[error("{}", chain(.error))]
    Journal {
        /// Name of the file.
        file: String,
        /// The underlying error.
        error: DiskError,
    },
    /// Batches that were durable cannot be read.
    #[error("{} at byte {offset} of {file}", missing(*first, *last))]
    Gap {
        /// Name of the file.
        file: String,
        /// Offset in it, bytes.
        offset: u64,
        /// Number of the first batch.
        first: u64,
        /// Number of the last batch.
        last: u64,
    },
    /// An entry's payload is missing from its slot.
    #[error("the payload of entry {sequence} of replica {replica} is not in {}", slot(*.place))]
    Payload {
        /// The replica.
        replica: ReplicaId,
        /// The entry.
        sequence: Sequence,
        /// Slot that should hold the payload.
        place: Place,
    },
    /// Entries of a replica may be missing though they were durable: it will have to catch up.
    #[error("replica {replica} of segment {segment} may lack entries that were durable")]
    Incomplete {
        /// The replica.
        replica: ReplicaId,
        /// The replica's segment.
        segment: SegmentId,
    },
    /// The server has already marked the replica as lost, after a device failure or corruption.
    #[error("replica {replica} of segment {segment} is marked as having lost data")]
    Lost {
        /// The replica.
        replica: ReplicaId,
        /// The replica's segment.
        segment: SegmentId,
    },
}

/// A chunk of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkName {
    /// The replica.
    pub replica: ReplicaId,
    /// The chunk, numbered within the segment.
    pub chunk: u32,
}

impl std::fmt::Display for ChunkName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "chunk {} of replica {}", self.chunk, self.replica)
    }
}

impl Finding {
    /// A stable, machine-readable code for the finding.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Catalog(_) => "CATALOG_UNREADABLE",
            Self::NoMarker => "CATALOG_NO_MARKER",
            Self::Row { .. } => "CATALOG_ROW",
            Self::NoCopy { .. } => "CHUNK_NO_COPY",
            Self::NoDevice { .. } => "CHUNK_NO_DEVICE",
            Self::Device { .. } => "DEVICE_UNREADABLE",
            Self::NoSlot { .. } => "CHUNK_NO_SLOT",
            Self::References { .. } => "SLOT_REFERENCES",
            Self::Block { .. } => "BLOCK_CHECKSUM",
            Self::Unreadable { .. } => "BLOCK_UNREADABLE",
            Self::VersionLeaked { .. } => "SNAPSHOT_LEAK",
            Self::VersionMissing { .. } => "SNAPSHOT_CHUNK_MISSING",
            Self::CodedChunkStored { .. } => "CODED_CHUNK_STORED",
            Self::NoJournal { .. } => "JOURNAL_MISSING",
            Self::Journal { .. } => "JOURNAL_UNREADABLE",
            Self::Gap { .. } => "JOURNAL_GAP",
            Self::Payload { .. } => "JOURNAL_PAYLOAD",
            Self::Incomplete { .. } => "COPY_INCOMPLETE",
            Self::Lost { .. } => "COPY_LOST",
        }
    }
}

fn missing(first: u64, last: u64) -> String {
    if first == last {
        format!("batch {first} is missing,")
    } else {
        format!("batches {first} to {last} are missing, the first")
    }
}

/// The first findings, and how many there are.
#[derive(Debug, Default)]
pub struct Findings {
    first: Vec<Finding>,
    count: u64,
}

impl Findings {
    pub(super) fn add(&mut self, finding: Finding) {
        self.count += 1;
        if self.first.len() < FINDINGS_MAX {
            self.first.push(finding);
        }
    }

    /// The first [`FINDINGS_MAX`] findings.
    pub fn first(&self) -> &[Finding] {
        &self.first
    }

    /// Total number of findings.
    pub fn count(&self) -> u64 {
        self.count
    }
}

fn slot(place: Place) -> String {
    format!("slot {} of device number {}", place.slot, place.device)
}

/// An error with its causes.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}
