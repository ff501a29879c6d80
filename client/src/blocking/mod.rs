//! A synchronous API for programs without an async runtime.
//!
//! A call blocks only the thread that makes it, and any number of threads may share a handle. In async code, use the
//! handles at the crate's root instead.

mod cluster;
mod cursor;
mod wait;

use std::{
    fmt,
    io::{self, IoSlice, IoSliceMut},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;

pub use self::{
    cluster::{Cluster, VolumeRef},
    cursor::Cursor,
    wait::{runtime, wait, wait_while},
};
use crate::{
    device::{BlockDevice, BlockDeviceExt as _, DeviceInfo, Run},
    error::BlockError,
    session::CloseError,
    volume,
};

/// A blocking wrapper around a [`BlockDevice`].
///
/// # Examples
///
/// ```
/// use tidewater_client::{MemDevice, blocking::Disk};
/// let disk = Disk::new(MemDevice::new(1 << 20))?;
/// disk.write_at(0, vec![1; 4096])?;
/// assert_eq!(disk.read_at(0, 512)?, vec![1; 512]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Disk<D> {
    device: D,
}

impl<D: BlockDevice> Disk<D> {
    /// Wraps `device` for synchronous use.
    ///
    /// # Errors
    ///
    /// Fails if the library's thread cannot be started.
    pub fn new(device: D) -> io::Result<Self> {
        wait::try_runtime()?;
        Ok(Self { device })
    }

    /// Returns the wrapped device, for its methods that do not block, such as [`Volume::stats`](crate::Volume::stats).
    pub fn device(&self) -> &D {
        &self.device
    }

    /// Returns the device's size and capabilities.
    pub fn info(&self) -> DeviceInfo {
        self.device.info()
    }

    /// Reads `len` bytes at `offset`.
    ///
    /// # Errors
    ///
    /// See [`read_at`](crate::BlockDeviceExt::read_at).
    pub fn read_at(&self, offset: u64, len: u32) -> Result<Bytes, BlockError> {
        wait(self.device.read_at(offset, len))
    }

    /// Fills `buf` with the data at `offset`, at any alignment.
    ///
    /// # Errors
    ///
    /// See [`read_into`](crate::BlockDeviceExt::read_into).
    pub fn read_into(&self, offset: u64, buf: &mut [u8]) -> Result<(), BlockError> {
        wait(self.device.read_into(offset, buf))
    }

    /// Fills `bufs` in order with the data at `offset`, at any alignment.
    ///
    /// # Errors
    ///
    /// See [`read_vectored_at`](crate::BlockDeviceExt::read_vectored_at).
    pub fn read_vectored_at(
        &self,
        offset: u64,
        bufs: &mut [IoSliceMut<'_>],
    ) -> Result<(), BlockError> {
        wait(self.device.read_vectored_at(offset, bufs))
    }

    /// Writes a copy of `data` at `offset`, at any alignment.
    ///
    /// # Errors
    ///
    /// See [`write_from`](crate::BlockDeviceExt::write_from).
    pub fn write_from(&self, offset: u64, data: &[u8]) -> Result<(), BlockError> {
        wait(self.device.write_from(offset, data))
    }

    /// Writes the concatenation of `bufs` at `offset`.
    ///
    /// # Errors
    ///
    /// See [`write_vectored_at`](crate::BlockDeviceExt::write_vectored_at).
    pub fn write_vectored_at(&self, offset: u64, bufs: &[IoSlice<'_>]) -> Result<(), BlockError> {
        wait(self.device.write_vectored_at(offset, bufs))
    }

    /// Writes `data` at `offset`.
    ///
    /// # Errors
    ///
    /// See [`write_at`](crate::BlockDeviceExt::write_at).
    pub fn write_at(&self, offset: u64, data: impl Into<Bytes>) -> Result<(), BlockError> {
        wait(self.device.write_at(offset, data))
    }

    /// Writes `data` at `offset` and waits until it is durable.
    ///
    /// # Errors
    ///
    /// See [`write_at_fua`](crate::BlockDeviceExt::write_at_fua).
    pub fn write_at_fua(&self, offset: u64, data: impl Into<Bytes>) -> Result<(), BlockError> {
        wait(self.device.write_at_fua(offset, data))
    }

    /// Fills `range` with zeroes.
    ///
    /// # Errors
    ///
    /// See [`write_zeroes`](crate::BlockDeviceExt::write_zeroes).
    pub fn write_zeroes(&self, range: Range<u64>) -> Result<(), BlockError> {
        wait(self.device.write_zeroes(range))
    }

    /// Zeroes `range` and releases its space where possible.
    ///
    /// # Errors
    ///
    /// See [`discard`](crate::BlockDeviceExt::discard).
    pub fn discard(&self, range: Range<u64>) -> Result<(), BlockError> {
        wait(self.device.discard(range))
    }

    /// Makes all completed writes durable.
    ///
    /// # Errors
    ///
    /// See [`flush`](crate::BlockDeviceExt::flush).
    pub fn flush(&self) -> Result<(), BlockError> {
        wait(self.device.flush())
    }

    /// Atomically replaces a 4 KiB block if it equals `expect`. Returns whether the block was written.
    ///
    /// # Errors
    ///
    /// See [`compare_and_write`](crate::BlockDeviceExt::compare_and_write).
    pub fn compare_and_write(
        &self,
        offset: u64,
        expect: Bytes,
        data: Bytes,
    ) -> Result<bool, BlockError> {
        wait(self.device.compare_and_write(offset, expect, data))
    }

    /// Returns the runs of data and holes in `range`.
    ///
    /// # Errors
    ///
    /// See [`extents`](crate::BlockDeviceExt::extents).
    pub fn extents(&self, range: Range<u64>) -> Result<Vec<Run>, BlockError> {
        wait(self.device.extents(range))
    }
}

impl<D: BlockDevice> fmt::Debug for Disk<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("info", &self.info()).finish_non_exhaustive()
    }
}

impl Disk<volume::Volume> {
    /// Waits until the volume is larger than `known_bytes`, and returns its size. Returns `None` after `timeout`.
    ///
    /// # Errors
    ///
    /// See [`Volume::resized`](crate::Volume::resized).
    pub fn resized(&self, known_bytes: u64, timeout: Duration) -> Result<Option<u64>, BlockError> {
        wait_while(self.device.resized(known_bytes), timeout, || false).transpose()
    }

    /// Flushes and detaches the volume.
    ///
    /// # Errors
    ///
    /// See [`Volume::close`](crate::Volume::close).
    pub fn close(self) -> Result<(), CloseError> {
        wait(self.device.close())
    }
}
