//! A synchronous API for programs without an async runtime.
//!
//! These types drive their own tokio runtime, so their blocking methods panic if called from async code.

mod cursor;

use std::{fmt, io, ops::Range, sync::Arc};

use bytes::Bytes;
use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    rpc,
};
use tokio::runtime::{Builder, Runtime};

pub use self::cursor::Cursor;
use crate::{
    ClusterBuilder, CreateOptions, Error, cluster,
    device::{BlockDevice, BlockDeviceExt as _, DeviceInfo, Run},
    error::BlockError,
    open::Open,
    session::{CloseError, OpenError},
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
    runtime: Arc<Runtime>,
}

fn runtime() -> io::Result<Arc<Runtime>> {
    Ok(Arc::new(Builder::new_current_thread().enable_all().build()?))
}

impl<D: BlockDevice> Disk<D> {
    /// Wraps `device` for synchronous use.
    ///
    /// # Errors
    ///
    /// Fails if the runtime cannot be created.
    pub fn new(device: D) -> io::Result<Self> {
        Ok(Self { device, runtime: runtime()? })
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
        self.runtime.block_on(self.device.read_at(offset, len))
    }

    /// Fills `buf` with the data at `offset`, at any alignment.
    ///
    /// # Errors
    ///
    /// See [`read_into`](crate::BlockDeviceExt::read_into).
    pub fn read_into(&self, offset: u64, buf: &mut [u8]) -> Result<(), BlockError> {
        self.runtime.block_on(self.device.read_into(offset, buf))
    }

    /// Writes `data` at `offset`.
    ///
    /// # Errors
    ///
    /// See [`write_at`](crate::BlockDeviceExt::write_at).
    pub fn write_at(&self, offset: u64, data: impl Into<Bytes>) -> Result<(), BlockError> {
        self.runtime.block_on(self.device.write_at(offset, data))
    }

    /// Writes `data` at `offset` and waits until it is durable.
    ///
    /// # Errors
    ///
    /// See [`write_at_fua`](crate::BlockDeviceExt::write_at_fua).
    pub fn write_at_fua(&self, offset: u64, data: impl Into<Bytes>) -> Result<(), BlockError> {
        self.runtime.block_on(self.device.write_at_fua(offset, data))
    }

    /// Fills `range` with zeroes.
    ///
    /// # Errors
    ///
    /// See [`write_zeroes`](crate::BlockDeviceExt::write_zeroes).
    pub fn write_zeroes(&self, range: Range<u64>) -> Result<(), BlockError> {
        self.runtime.block_on(self.device.write_zeroes(range))
    }

    /// Zeroes `range` and releases its space where possible.
    ///
    /// # Errors
    ///
    /// See [`discard`](crate::BlockDeviceExt::discard).
    pub fn discard(&self, range: Range<u64>) -> Result<(), BlockError> {
        self.runtime.block_on(self.device.discard(range))
    }

    /// Makes all completed writes durable.
    ///
    /// # Errors
    ///
    /// See [`flush`](crate::BlockDeviceExt::flush).
    pub fn flush(&self) -> Result<(), BlockError> {
        self.runtime.block_on(self.device.flush())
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
        self.runtime.block_on(self.device.compare_and_write(offset, expect, data))
    }

    /// Returns the runs of data and holes in `range`.
    ///
    /// # Errors
    ///
    /// See [`extents`](crate::BlockDeviceExt::extents).
    pub fn extents(&self, range: Range<u64>) -> Result<Vec<Run>, BlockError> {
        self.runtime.block_on(self.device.extents(range))
    }
}

impl<D: BlockDevice> fmt::Debug for Disk<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("info", &self.info()).finish_non_exhaustive()
    }
}

impl Disk<volume::Volume> {
    /// Flushes and detaches the volume.
    ///
    /// # Errors
    ///
    /// See [`Volume::close`](crate::Volume::close).
    pub fn close(self) -> Result<(), CloseError> {
        self.runtime.block_on(self.device.close())
    }
}

/// A blocking version of [`crate::Cluster`].
#[derive(Clone, Debug)]
pub struct Cluster {
    cluster: cluster::Cluster,
    runtime: Arc<Runtime>,
}

impl Cluster {
    /// Connects to a cluster, given the `host:port` addresses of its meta nodes.
    ///
    /// # Errors
    ///
    /// [`MetaError`] if no node answers in time.
    pub fn connect<S: Into<String>>(
        endpoints: impl IntoIterator<Item = S>,
    ) -> Result<Self, MetaError> {
        Self::start(cluster::Cluster::connect(endpoints))
    }

    /// Connects to the meta nodes in `TIDEWATER_ENDPOINT`, like [`crate::Cluster::from_env`].
    pub fn from_env() -> Result<Self, MetaError> {
        Self::start(cluster::Cluster::from_env())
    }

    /// Connects with the settings of `builder`, such as its credentials. See [`ClusterBuilder::connect`].
    pub fn connect_with(builder: ClusterBuilder) -> Result<Self, MetaError> {
        Self::start(builder.connect())
    }

    fn start(
        connect: impl Future<Output = Result<cluster::Cluster, MetaError>>,
    ) -> Result<Self, MetaError> {
        let runtime = runtime().map_err(|e| MetaError::new(MetaCode::Internal, e.to_string()))?;
        let cluster = runtime.block_on(connect)?;
        Ok(Self { cluster, runtime })
    }

    /// Returns a reference to the volume called `name`, without checking that it exists.
    pub fn volume(&self, name: impl Into<String>) -> VolumeRef {
        VolumeRef { volume: self.cluster.volume(name), runtime: Arc::clone(&self.runtime) }
    }

    /// Creates a volume.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid, the name is taken or the cluster is unreachable.
    pub fn create_volume(
        &self,
        request: rpc::CreateVolumeRequest,
    ) -> Result<rpc::Volume, MetaError> {
        self.runtime.block_on(self.cluster.create_volume(request))
    }

    /// Opens a volume.
    ///
    /// # Errors
    ///
    /// See [`VolumeRef::open`](crate::VolumeRef::open).
    pub fn open(
        &self,
        volume: impl Into<String>,
        options: Open,
    ) -> Result<Disk<volume::Volume>, OpenError> {
        self.volume(volume).open(options)
    }
}

/// A blocking version of [`crate::VolumeRef`]. Created by [`Cluster::volume`].
#[derive(Clone, Debug)]
pub struct VolumeRef {
    volume: crate::VolumeRef,
    runtime: Arc<Runtime>,
}

impl VolumeRef {
    /// Returns the volume's name.
    pub fn name(&self) -> &str {
        self.volume.name()
    }

    /// Attaches the volume. [`crate::VolumeRef::open`] lists the errors.
    pub fn open(&self, options: Open) -> Result<Disk<volume::Volume>, OpenError> {
        let device = self.runtime.block_on(self.volume.clone().open(options))?;
        Ok(Disk { device, runtime: Arc::clone(&self.runtime) })
    }

    /// Creates the volume with the default options. [`crate::VolumeRef::create`] lists the errors.
    pub fn create(&self, size_bytes: u64) -> Result<(), Error> {
        self.runtime.block_on(self.volume.create(size_bytes))
    }

    /// Creates the volume with the given options. [`crate::VolumeRef::create`] lists the errors.
    pub fn create_with(&self, size_bytes: u64, options: CreateOptions) -> Result<(), Error> {
        self.runtime.block_on(self.volume.create_with(size_bytes, options))
    }

    /// Grows the volume. [`crate::VolumeRef::resize`] lists the errors.
    pub fn resize(&self, size_bytes: u64) -> Result<(), Error> {
        self.runtime.block_on(self.volume.resize(size_bytes))
    }

    /// Takes a crash-consistent snapshot. [`crate::VolumeRef::snapshot`] lists the errors.
    pub fn snapshot(&self, name: &str) -> Result<(), Error> {
        self.runtime.block_on(self.volume.snapshot(name))
    }

    /// Creates the writable volume `name` from a snapshot. [`crate::VolumeRef::clone_to`] lists the errors.
    pub fn clone_to(&self, snapshot: &str, name: &str) -> Result<Self, Error> {
        let volume = self.runtime.block_on(self.volume.clone_to(snapshot, name))?;
        Ok(Self { volume, runtime: Arc::clone(&self.runtime) })
    }

    /// Deletes a snapshot. [`crate::VolumeRef::delete_snapshot`] lists the errors.
    pub fn delete_snapshot(&self, name: &str) -> Result<(), Error> {
        self.runtime.block_on(self.volume.delete_snapshot(name))
    }

    /// Moves the volume to the trash. [`crate::VolumeRef::delete`] lists the errors.
    pub fn delete(&self) -> Result<(), Error> {
        self.runtime.block_on(self.volume.delete())
    }
}
