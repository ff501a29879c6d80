//! Convenience methods for block devices.

use std::ops::Range;

use bytes::Bytes;
use tidewater_proto::geometry::SECTOR_BYTES;

use super::{BlockDevice, Io, IoDone, Run};
use crate::error::{BlockError, Kind};

/// An extension trait that adds read and write methods to every [`BlockDevice`].
///
/// Offsets and lengths are in bytes and must be multiples of 512 unless a method says otherwise.
///
/// # Cancel safety
///
/// Dropping a future does not cancel its operation. A dropped write may still modify any of its blocks.
///
/// # Examples
///
/// ```
/// use tidewater_client::{BlockDeviceExt, MemDevice};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), tidewater_client::BlockError> {
/// let disk = MemDevice::new(1 << 20);
/// disk.write_at(4096, vec![7; 512]).await?;
/// assert_eq!(disk.read_at(4096, 1024).await?[511..513], [7, 0]);
/// # Ok(())
/// # }
/// ```
pub trait BlockDeviceExt: BlockDevice {
    /// Reads `len` bytes at `offset`. Unwritten ranges read as zeroes.
    ///
    /// # Errors
    ///
    /// Fails if the range is unaligned, empty or out of bounds, or if the device cannot read it.
    fn read_at(
        &self,
        offset: u64,
        len: u32,
    ) -> impl Future<Output = Result<Bytes, BlockError>> + Send {
        let io = self.submit(Io::Read { offset, len });
        async move {
            match io.await? {
                IoDone::Data(data) => Ok(data),
                other => unreachable!("a read gives data, not {other:?}"),
            }
        }
    }

    /// Fills `buf` with the data at `offset`. Neither the offset nor the length needs to be aligned.
    ///
    /// # Errors
    ///
    /// Fails if the range is out of bounds or the device cannot read it.
    fn read_into(
        &self,
        offset: u64,
        buf: &mut [u8],
    ) -> impl Future<Output = Result<(), BlockError>> + Send {
        async move {
            let start = offset - offset % SECTOR_BYTES;
            let end = (offset + buf.len() as u64).next_multiple_of(SECTOR_BYTES);
            let len = u32::try_from(end - start)
                .map_err(|_| BlockError::refused(Kind::OutOfRange, offset, buf.len() as u64))?;
            let data = self.read_at(start, len).await?;
            let skip = (offset - start) as usize;
            buf.copy_from_slice(&data[skip..skip + buf.len()]);
            Ok(())
        }
    }

    /// Writes `data` at `offset`.
    ///
    /// The write may not be durable until the next [`flush`](Self::flush).
    ///
    /// # Errors
    ///
    /// Fails if the range is unaligned, empty or out of bounds, or if the device cannot write it.
    /// [`BlockError::outcome`] reports whether the write may have taken effect.
    fn write_at(
        &self,
        offset: u64,
        data: impl Into<Bytes>,
    ) -> impl Future<Output = Result<(), BlockError>> + Send {
        done(self.submit(Io::Write { offset, data: data.into(), fua: false }))
    }

    /// Writes `data` at `offset` and waits until it is durable (force unit access).
    ///
    /// # Errors
    ///
    /// See [`write_at`](Self::write_at).
    fn write_at_fua(
        &self,
        offset: u64,
        data: impl Into<Bytes>,
    ) -> impl Future<Output = Result<(), BlockError>> + Send {
        done(self.submit(Io::Write { offset, data: data.into(), fua: true }))
    }

    /// Fills `range` with zeroes. On a volume, fully zeroed 1 MiB chunks use no space.
    ///
    /// # Errors
    ///
    /// See [`write_at`](Self::write_at).
    fn write_zeroes(
        &self,
        range: Range<u64>,
    ) -> impl Future<Output = Result<(), BlockError>> + Send {
        done(self.submit(zero(&range, false)))
    }

    /// Zeroes `range` and releases its space where possible.
    ///
    /// # Errors
    ///
    /// See [`write_at`](Self::write_at).
    fn discard(&self, range: Range<u64>) -> impl Future<Output = Result<(), BlockError>> + Send {
        done(self.submit(zero(&range, true)))
    }

    /// Makes all previously completed writes durable.
    ///
    /// # Errors
    ///
    /// Fails if durability cannot be confirmed. [`Kind::Lost`] means that an acknowledged write was lost;
    /// later flushes can succeed, but do not recover it.
    fn flush(&self) -> impl Future<Output = Result<(), BlockError>> + Send {
        done(self.submit(Io::Flush))
    }

    /// Atomically replaces the 4 KiB block at `offset` with `data` if it equals `expect`.
    ///
    /// Returns `true` if the block was written, and `false` if its contents differed.
    ///
    /// # Errors
    ///
    /// Returns [`Kind::Unaligned`] unless `offset` is block-aligned and both buffers are 4 KiB. Otherwise
    /// fails like [`write_at`](Self::write_at).
    fn compare_and_write(
        &self,
        offset: u64,
        expect: Bytes,
        data: Bytes,
    ) -> impl Future<Output = Result<bool, BlockError>> + Send {
        let io = self.submit(Io::CompareWrite { offset, expect, data });
        async move { Ok(io.await? == IoDone::Done) }
    }

    /// Returns the runs of data and holes in `range`, merging adjacent runs of the same kind.
    ///
    /// # Errors
    ///
    /// Fails if the range is unaligned or out of bounds, or if the device cannot be queried.
    fn extents(
        &self,
        range: Range<u64>,
    ) -> impl Future<Output = Result<Vec<Run>, BlockError>> + Send {
        async move {
            let mut runs: Vec<Run> = Vec::new();
            let mut at = range.start;
            while at < range.end {
                let io = Io::Extents { offset: at, len: range.end - at };
                let IoDone::Extents(part) = self.submit(io).await? else {
                    unreachable!("an extents query returns extents");
                };
                for run in part {
                    at += run.len;
                    push_run(&mut runs, run);
                }
            }
            Ok(runs)
        }
    }
}

impl<D: BlockDevice> BlockDeviceExt for D {}

/// Appends a run, merged with the last one where it is of the same kind.
pub(crate) fn push_run(runs: &mut Vec<Run>, run: Run) {
    match runs.last_mut() {
        Some(last) if last.data == run.data => last.len += run.len,
        Some(_) | None => runs.push(run),
    }
}

fn zero(range: &Range<u64>, discard: bool) -> Io {
    let len = range.end.saturating_sub(range.start);
    Io::WriteZeroes { offset: range.start, len, discard, fua: false }
}

async fn done(io: impl Future<Output = Result<IoDone, BlockError>>) -> Result<(), BlockError> {
    io.await.map(|_| ())
}
