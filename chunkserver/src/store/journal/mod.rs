//! The write-ahead journal.
//!
//! The journal is a ring of equal-sized files. Each use of a file is a *pass*, numbered from 0; pass p uses
//! file p modulo the file count. A file is reused once recovery no longer needs it, and batch numbers
//! distinguish new content from old.
//!
//! [`mod@format`] encodes batches, `writer` appends them, and [`recover`] reads them back and detects damage.
//! `evicted` stores the log of a held replica outside the ring.

pub(crate) mod evicted;
pub mod format;
pub mod recover;
pub(crate) mod writer;

use bytes::Bytes;
use tidewater_proto::{
    aligned::AlignedBuf,
    entry::{Change, Entry, Payload},
    ids::{Epoch, ReplicaId, SegmentId, Sequence, Token},
};

use super::{
    catalog::rows::Place,
    disk::{DiskError, DiskFile},
};

/// A journal record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// An entry of a segment's log. Payload checksums are verified before it comes here.
    Entry {
        /// Replica whose log contains the entry.
        replica: ReplicaId,
        /// The replica's segment.
        segment: SegmentId,
        /// The entry.
        entry: Entry<Payload>,
        /// Commit point known when it was appended.
        commit: Sequence,
        /// Slot that holds the payload, if it is not in the journal.
        slot: Option<Place>,
        /// Block of `slot` at which the payload starts.
        block: u8,
    },
    /// A promise to refuse older epochs.
    Promise {
        /// Replica that makes the promise.
        replica: ReplicaId,
        /// The replica's segment.
        segment: SegmentId,
        /// Lowest epoch accepted from now on.
        epoch: Epoch,
        /// Fencing token promised with `epoch`.
        token: Token,
    },
}

impl Record {
    /// The replica that the record belongs to.
    pub fn replica(&self) -> ReplicaId {
        match self {
            Self::Entry { replica, .. } | Self::Promise { replica, .. } => *replica,
        }
    }

    /// Whether a change of epoch waits for the record. Pacing it could make that change time out and cause the next.
    pub(crate) fn is_urgent(&self) -> bool {
        matches!(
            self,
            Self::Promise { .. }
                | Self::Entry { entry: Entry { change: Change::Activate, .. }, .. }
        )
    }

    /// Size of the payload, wherever it is stored.
    pub(crate) fn payload_bytes(&self) -> u64 {
        match self {
            Self::Entry { entry: Entry { change: Change::Write { data, .. }, .. }, .. } => {
                data.data.len() as u64
            }
            Self::Entry { .. } | Self::Promise { .. } => 0,
        }
    }

    /// The slot and block that its payload goes to, and the payload.
    pub(crate) fn in_slot(&self) -> Option<(Place, u8, &Payload)> {
        match self {
            Self::Entry {
                entry: Entry { change: Change::Write { data, .. }, .. },
                slot: Some(place),
                block,
                ..
            } => Some((*place, *block, data)),
            Self::Entry { .. } | Self::Promise { .. } => None,
        }
    }
}

/// Number and size of a journal's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Number of files.
    pub files: u64,
    /// Size of each file, a multiple of 4096.
    pub file_bytes: u64,
}

/// Minimum file count: one being written, one ready and one being freed.
pub const FILES_MIN: u64 = 3;
/// Usual number of files.
const FILES: u64 = 8;
/// Smallest file: it holds the largest batch.
pub const FILE_BYTES_MIN: u64 = 8 << 20;

impl Shape {
    /// Divides `bytes` into files.
    pub fn of(bytes: u64) -> Self {
        let file_bytes = (bytes / FILES).max(FILE_BYTES_MIN).next_multiple_of(4096);
        Self { files: (bytes / file_bytes).max(FILES_MIN), file_bytes }
    }

    /// File of a pass.
    pub fn file(self, pass: u64) -> usize {
        (pass % self.files) as usize
    }
}

/// Maximum unreadable blocks per file. Beyond this the disk is considered faulty and recovery fails.
const UNREADABLE_MAX: usize = 256;
/// Size of each read during recovery.
const READ_BYTES: usize = 1 << 20;

/// The unreadable blocks of a journal file.
#[derive(Debug)]
pub struct Unreadable {
    /// Byte offsets of the blocks.
    pub blocks: Vec<u64>,
    /// The first read error.
    pub error: DiskError,
}

/// Reads a journal file. Unreadable blocks are zeroed, so that recovery treats them as corrupt.
///
/// # Errors
///
/// Fails if more than 256 blocks are unreadable.
pub fn read_file(file: &dyn DiskFile) -> Result<(Bytes, Option<Unreadable>), DiskError> {
    let mut bytes = AlignedBuf::zeroed(file.bytes()? as usize / format::BLOCK * format::BLOCK);
    let mut unreadable: Option<Unreadable> = None;
    for (piece, at) in bytes.chunks_mut(READ_BYTES).zip((0..).step_by(READ_BYTES)) {
        if file.read_at(at, piece).is_ok() {
            continue;
        }
        for (block, at) in piece.chunks_mut(format::BLOCK).zip((at..).step_by(format::BLOCK)) {
            // Retry once, because the error may be transient.
            if let Err(error) = file.read_at(at, block).or_else(|_| file.read_at(at, block)) {
                let all = unreadable.get_or_insert(Unreadable { blocks: Vec::new(), error });
                all.blocks.push(at);
                block.fill(0);
            }
        }
        if let Some(all) = unreadable.take_if(|all| all.blocks.len() > UNREADABLE_MAX) {
            return Err(all.error);
        }
    }
    Ok((bytes.freeze(), unreadable))
}

/// Name of a ring's file.
pub fn file_name(shard: usize, file: usize) -> String {
    format!("journal-{shard}-{file}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::disk::{Disk, Mode, SimClock, SimDisk};

    #[test]
    fn an_unreadable_block_is_zeroed_and_an_unreadable_disk_is_an_error() {
        let disk = SimDisk::new(&SimClock::new(1), "journal");
        disk.create("a", 4 << 20).expect("created");
        let file = disk.open("a", Mode::Durable).expect("opens");
        let mut data = AlignedBuf::zeroed(4 << 20);
        data.fill(7);
        file.write_at(0, &data).expect("written");
        for (failures, zeroed) in [(0, 0), (2, 0), (3, 1)] {
            disk.fail_reads(failures);
            let (found, unreadable) = read_file(&*file).expect("read");
            assert_eq!(unreadable.map_or(0, |all| all.blocks.len()), zeroed);
            let lost = found.chunks(format::BLOCK).filter(|block| block.iter().all(|b| *b == 0));
            assert_eq!(lost.count(), zeroed, "{failures}");
        }
        disk.fail_reads(10_000);
        assert!(read_file(&*file).is_err());
    }
}
