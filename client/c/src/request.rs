//! The requests that the blocking and the asynchronous functions share.

use std::{
    ffi::c_void,
    io::{IoSlice, IoSliceMut},
    slice,
};

use libc::iovec;
use tidewater_bindings::{Disk, Failure};
use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, Io};

use crate::arguments::{array, checked};

/// The slices refer to the caller's memory. A read's memory must stay valid until the request has run or is dropped.
/// A write's memory is copied at the first poll.
pub(crate) enum Request {
    Read(u64, Vec<IoSliceMut<'static>>),
    Write(u64, Vec<IoSlice<'static>>),
    /// An operation without a buffer.
    Other(Io),
    Resized(u64),
}

pub(crate) fn vector(buffer: *const c_void, length: usize) -> iovec {
    iovec { iov_base: buffer.cast_mut(), iov_len: length }
}

impl Request {
    pub(crate) unsafe fn read(
        offset: u64,
        iov: *const iovec,
        count: usize,
    ) -> Result<Self, Failure> {
        let part = |part: &iovec| {
            let start = checked(part.iov_base.cast::<u8>(), part.iov_len, "buffer")?;
            Ok(IoSliceMut::new(unsafe { slice::from_raw_parts_mut(start, part.iov_len) }))
        };
        let parts = unsafe { array(iov, count, "iov") }?.iter().map(part);
        Ok(Self::Read(offset, parts.collect::<Result<_, Failure>>()?))
    }

    pub(crate) unsafe fn write(
        offset: u64,
        iov: *const iovec,
        count: usize,
    ) -> Result<Self, Failure> {
        let part = |part: &iovec| {
            unsafe { array(part.iov_base.cast::<u8>(), part.iov_len, "buffer") }.map(IoSlice::new)
        };
        let parts = unsafe { array(iov, count, "iov") }?.iter().map(part);
        Ok(Self::Write(offset, parts.collect::<Result<_, Failure>>()?))
    }

    pub(crate) fn zero(offset: u64, len: u64, discard: bool) -> Self {
        Self::Other(Io::WriteZeroes { offset, len, discard, fua: false })
    }

    pub(crate) async fn run(self, volume: &Disk) -> Result<(), Failure> {
        match self {
            Self::Read(offset, mut parts) => volume.read_vectored_at(offset, &mut parts).await?,
            Self::Write(offset, parts) => volume.write_sectors(offset, &parts).await?,
            Self::Other(io) => drop(volume.submit(io).await?),
            Self::Resized(known_bytes) => volume.0.resized(known_bytes).await.map(drop)?,
        }
        Ok(())
    }
}
