//! A disk that is already dead when the server starts.

use std::{io::IoSlice, sync::Arc};

use tidewater_proto::aligned::{ALIGN_BYTES, AlignedBuf};

use super::{Device, DeviceSpec, SLOTS_FILE, Slots, condition::TRIES};
use crate::store::disk::{Disk, DiskError, DiskFile, Mode};

/// Whether a fault of the disk or its file system keeps even the slot file's header from being read.
pub(crate) fn is_dead(disk: &dyn Disk) -> bool {
    let read_header = || {
        disk.list()?;
        disk.open(SLOTS_FILE, Mode::Direct)?.read_at(0, &mut AlignedBuf::stale(ALIGN_BYTES))
    };
    (0..TRIES).all(|_| read_header().is_err_and(|error| error.is_disk_fault()))
}

impl Device {
    /// Stands in for an empty device on a dead disk, so that `health` reports it. It stays failed until a restart.
    pub(crate) fn dead(spec: &DeviceSpec<'_>) -> Self {
        assert!(spec.used.is_empty(), "only an operator may give up chunks");
        let device =
            Self::new(Arc::new(DeadFile), Slots::new(spec.capacity_bytes, 0, spec.used), spec);
        device.service.fail("the disk is unreadable; replace it, and restart the server");
        device
    }
}

#[derive(Debug)]
struct DeadFile;

impl DiskFile for DeadFile {
    fn read_at(&self, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        Err(DiskError::Abandoned)
    }

    fn write_pieces_at(&self, _: u64, _: &[IoSlice<'_>]) -> Result<(), DiskError> {
        Err(DiskError::Abandoned)
    }

    fn sync(&self) -> Result<(), DiskError> {
        Err(DiskError::Abandoned)
    }

    fn bytes(&self) -> Result<u64, DiskError> {
        Ok(0)
    }

    fn grow(&self, _: u64) -> Result<(), DiskError> {
        Err(DiskError::Abandoned)
    }
}
