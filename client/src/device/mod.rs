//! The [`BlockDevice`] trait and its in-memory, file-backed and fault-injecting implementations.
//!
//! Every implementation follows this contract; [`contract::check`] is the conformance test:
//!
//! - A read that is submitted after a write completed sees it.
//! - Overlapping writes in flight together are unordered; a block is never torn.
//! - Once a flush completes, all writes that completed before it was submitted are durable.
//! - Unwritten, zeroed and discarded ranges read as zeroes.
//! - Dropping a future does not cancel the operation: each block may or may not be modified.
//! - A range that is empty, out of bounds or not 512-byte aligned is rejected without side effects.

pub mod contract;
mod ext;
mod fault;
mod file;
mod mem;

use bytes::Bytes;
use tidewater_proto::geometry::{BLOCK_BYTES, SECTOR_BYTES};

pub use ext::BlockDeviceExt;
pub(crate) use ext::push_run;
pub use fault::FaultyDevice;
pub use file::FileDevice;
pub use mem::MemDevice;

use crate::error::{BlockError, Kind};

/// A block device confined to one thread. Every [`BlockDevice`] also implements this trait.
pub trait LocalBlockDevice: 'static {
    /// Returns the device's size and capabilities without performing I/O.
    fn info(&self) -> DeviceInfo;

    /// Submits an operation. See the [module documentation](self) for ordering and durability.
    ///
    /// # Errors
    ///
    /// On failure, [`BlockError::outcome`] reports whether the operation may have taken effect.
    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static;

    /// Records that a [`Lost`](Kind::Lost) error did not reach its caller, so that the next flush reports it
    /// again.
    fn loss_untold(&self) {}

    /// Announces that the next zeroing is a client's trim, which no copy of a disk sends.
    ///
    /// # Errors
    ///
    /// Fails if the device cannot be written now.
    fn prepare_trim(&self) -> impl Future<Output = Result<(), BlockError>> {
        std::future::ready(Ok(()))
    }
}

/// An asynchronous block device that can be shared between threads.
///
/// Most callers use the methods of [`BlockDeviceExt`] instead of calling [`submit`](Self::submit) directly.
pub trait BlockDevice: Send + Sync + 'static {
    /// Returns the device's size and capabilities without performing I/O.
    fn info(&self) -> DeviceInfo;

    /// Submits an operation. See the [module documentation](self) for ordering and durability.
    ///
    /// # Errors
    ///
    /// On failure, [`BlockError::outcome`] reports whether the operation may have taken effect.
    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + Send + 'static;
}

impl<D: BlockDevice> LocalBlockDevice for D {
    fn info(&self) -> DeviceInfo {
        BlockDevice::info(self)
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static {
        BlockDevice::submit(self, io)
    }
}

/// The size and capabilities of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceInfo {
    /// Device size in bytes, a multiple of 512.
    pub size_bytes: u64,
    /// Whether the device rejects modifications.
    pub read_only: bool,
    /// Zeroing costs no more than discarding.
    pub fast_zero: bool,
}

/// A block device operation. Offsets and lengths are in bytes and must be multiples of 512.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Io {
    /// Reads a range.
    Read {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u32,
    },
    /// Writes data.
    Write {
        /// Start offset in bytes.
        offset: u64,
        /// Data to write.
        data: Bytes,
        /// Force unit access: complete only once the write is durable.
        fua: bool,
    },
    /// Fills a range with zeroes.
    WriteZeroes {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// Whether the device may deallocate the range.
        discard: bool,
        /// Force unit access: complete only once the zeroes are durable.
        fua: bool,
    },
    /// Makes all previously completed writes durable.
    Flush,
    /// Replace one 4 KiB block if it holds the expected bytes.
    CompareWrite {
        /// First byte of the block.
        offset: u64,
        /// Expected contents, exactly 4,096 bytes.
        expect: Bytes,
        /// New contents, exactly 4,096 bytes.
        data: Bytes,
    },
    /// Queries which parts of a range are allocated. The result may cover only a prefix of the range.
    Extents {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
}

/// Result of an operation that succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IoDone {
    /// The data from a read. It may keep a larger buffer alive, so copy small results that you retain for
    /// long.
    Data(Bytes),
    /// A modification or flush completed.
    Done,
    /// A compare-and-write found different contents and wrote nothing.
    Differs,
    /// One or more consecutive runs, starting at the queried offset.
    Extents(Vec<Run>),
}

/// A contiguous range of data, or a hole that reads as zeroes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// Length in bytes.
    pub len: u64,
    /// `true` for data, `false` for a hole.
    pub data: bool,
}

impl Io {
    /// Returns the operation's `(offset, length)`, or `None` for a flush.
    pub fn range(&self) -> Option<(u64, u64)> {
        match self {
            Self::Read { offset, len } => Some((*offset, u64::from(*len))),
            Self::Write { offset, data, .. } | Self::CompareWrite { offset, data, .. } => {
                Some((*offset, data.len() as u64))
            }
            Self::WriteZeroes { offset, len, .. } | Self::Extents { offset, len } => {
                Some((*offset, *len))
            }
            Self::Flush => None,
        }
    }

    pub(crate) fn changes_data(&self) -> bool {
        match self {
            Self::Write { .. } | Self::WriteZeroes { .. } | Self::CompareWrite { .. } => true,
            Self::Read { .. } | Self::Flush | Self::Extents { .. } => false,
        }
    }

    /// Validates the operation for a device. Implementations call this before starting any I/O.
    ///
    /// # Errors
    ///
    /// Returns [`Kind::Unaligned`], [`Kind::OutOfRange`] or [`Kind::ReadOnly`].
    pub fn check(&self, info: DeviceInfo) -> Result<(), BlockError> {
        let Some((offset, len)) = self.range() else {
            return Ok(());
        };
        let refuse = |kind| Err(BlockError::refused(kind, offset, len));
        let fits = offset.checked_add(len).is_some_and(|end| end <= info.size_bytes);
        if !fits || len == 0 {
            return refuse(Kind::OutOfRange);
        }
        if !offset.is_multiple_of(SECTOR_BYTES) || !len.is_multiple_of(SECTOR_BYTES) {
            return refuse(Kind::Unaligned);
        }
        if let Self::CompareWrite { expect, .. } = self {
            let block = offset.is_multiple_of(BLOCK_BYTES) && len == BLOCK_BYTES;
            if !block || expect.len() as u64 != BLOCK_BYTES {
                return refuse(Kind::Unaligned);
            }
        }
        if self.changes_data() && info.read_only {
            return refuse(Kind::ReadOnly);
        }
        Ok(())
    }
}
