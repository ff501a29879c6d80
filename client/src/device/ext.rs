//! Convenience methods for block devices.

use std::{
    io::{IoSlice, IoSliceMut},
    ops::Range,
};

use bytes::{Buf as _, Bytes};
use tidewater_proto::geometry::SECTOR_BYTES;

use super::{BlockDevice, Io, IoDone, Run};
use crate::error::{BlockError, Kind, Outcome};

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
        async move { self.read_vectored_at(offset, &mut [IoSliceMut::new(buf)]).await }
    }

    /// Fills `buffers` in order with the data at `offset`, in one operation and at any alignment.
    ///
    /// # Errors
    ///
    /// Fails if the range is out of bounds or 4 GiB long, or if the device cannot read it. The buffers are then unchanged.
    fn read_vectored_at(
        &self,
        offset: u64,
        buffers: &mut [IoSliceMut<'_>],
    ) -> impl Future<Output = Result<(), BlockError>> + Send {
        async move {
            let len = buffers.iter().map(|buffer| buffer.len() as u64).sum();
            let Some((start, sectors_len)) = enclosing_sectors(self, offset, len)? else {
                return Ok(());
            };
            let mut data = self.read_at(start, sectors_len).await?;
            data.advance((offset - start) as usize);
            for buffer in buffers {
                data.copy_to_slice(buffer);
            }
            Ok(())
        }
    }

    /// Writes a copy of `data` at `offset`, at any alignment.
    ///
    /// # Errors
    ///
    /// See [`write_vectored_at`](Self::write_vectored_at).
    fn write_from(
        &self,
        offset: u64,
        data: &[u8],
    ) -> impl Future<Output = Result<(), BlockError>> + Send {
        async move { self.write_vectored_at(offset, &[IoSlice::new(data)]).await }
    }

    /// Writes the concatenation of `buffers` at `offset`, in one operation and at any alignment.
    ///
    /// A write that covers part of a 512-byte sector reads the sector first. It can therefore undo a concurrent write to
    /// the same sector.
    ///
    /// # Errors
    ///
    /// Fails if the range is out of bounds or 4 GiB long, and otherwise like [`write_at`](Self::write_at).
    fn write_vectored_at(
        &self,
        offset: u64,
        buffers: &[IoSlice<'_>],
    ) -> impl Future<Output = Result<(), BlockError>> + Send {
        const SECTOR: u32 = SECTOR_BYTES as u32;
        async move {
            let len = buffers.iter().map(|buffer| buffer.len() as u64).sum();
            let Some((start, sectors_len)) = enclosing_sectors(self, offset, len)? else {
                return Ok(());
            };
            let not_applied = |error| BlockError { outcome: Outcome::NotApplied, ..error };
            let mut sectors = Vec::with_capacity(sectors_len as usize);
            if offset > start {
                let first = self.read_at(start, SECTOR).await.map_err(not_applied)?;
                sectors.extend_from_slice(&first[..(offset - start) as usize]);
            }
            for buffer in buffers {
                sectors.extend_from_slice(buffer);
            }
            let covered = (offset + len) % SECTOR_BYTES;
            if covered > 0 {
                let last =
                    self.read_at(offset + len - covered, SECTOR).await.map_err(not_applied)?;
                sectors.extend_from_slice(&last[covered as usize..]);
            }
            self.write_at(start, sectors).await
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

/// Returns the offset and length of the sectors that contain a range, or `None` if the range is empty.
fn enclosing_sectors(
    device: &(impl BlockDevice + ?Sized),
    offset: u64,
    len: u64,
) -> Result<Option<(u64, u32)>, BlockError> {
    let out_of_range = || BlockError::refused(Kind::OutOfRange, offset, len);
    let end = offset.checked_add(len).filter(|end| *end <= device.info().size_bytes);
    let end = end.ok_or_else(out_of_range)?.next_multiple_of(SECTOR_BYTES);
    let start = offset - offset % SECTOR_BYTES;
    let sectors_len = u32::try_from(end - start).map_err(|_| out_of_range())?;
    Ok((len > 0).then_some((start, sectors_len)))
}

fn zero(range: &Range<u64>, discard: bool) -> Io {
    let len = range.end.saturating_sub(range.start);
    Io::WriteZeroes { offset: range.start, len, discard, fua: false }
}

async fn done(io: impl Future<Output = Result<IoDone, BlockError>>) -> Result<(), BlockError> {
    io.await.map(|_| ())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use proptest::prelude::*;

    use super::*;
    use crate::MemDevice;

    const SIZE: usize = 4096;

    proptest! {
        #[test]
        fn vectored_io_at_any_alignment_matches_a_byte_array(
            offset in prop_oneof![0..=SIZE as u64, (0..8_u64).prop_map(|n| n * 512), Just(u64::MAX)],
            lens in prop::collection::vec(prop_oneof![0..700_usize, Just(0), Just(512)], 0..5),
        ) {
            let disk = MemDevice::new(SIZE as u64);
            let mut model: Vec<u8> = (0..SIZE).map(|at| (at % 199) as u8).collect();
            disk.write_at(0, model.clone()).now_or_never().unwrap().unwrap();
            let pieces: Vec<_> = lens.iter().zip(200..).map(|(&len, byte)| vec![byte; len]).collect();
            let slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
            let written = disk.write_vectored_at(offset, &slices).now_or_never().unwrap();
            let mut back: Vec<_> = lens.iter().map(|&len| vec![0; len]).collect();
            let mut slices: Vec<_> = back.iter_mut().map(|piece| IoSliceMut::new(piece)).collect();
            let read = disk.read_vectored_at(offset, &mut slices).now_or_never().unwrap();

            let data = pieces.concat();
            if let Some(range) = model.get_mut(offset as usize..).and_then(|rest| rest.get_mut(..data.len())) {
                range.copy_from_slice(&data);
                prop_assert_eq!((written, read, back), (Ok(()), Ok(()), pieces));
            } else {
                let refusal = Err(BlockError::refused(Kind::OutOfRange, offset, data.len() as u64));
                prop_assert_eq!((written, read), (refusal.clone(), refusal));
            }
            prop_assert_eq!(disk.read_at(0, SIZE as u32).now_or_never().unwrap().unwrap(), model);
        }
    }
}
