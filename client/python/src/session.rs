//! An open volume, which `Volume` and `AsyncVolume` wrap.

use std::io::{IoSlice, IoSliceMut};

use pyo3::{prelude::*, types::PyTuple};
use tidewater_bindings::{Disk, Handle, data_ranges};
use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, BlockError, Kind, Outcome};

use crate::{
    buffer::{Destination, Source},
    call::OrRaise as _,
    operation::Operation,
};

/// An attachment. Its methods return operations, and the wrappers document them.
#[pyclass(frozen, module = "tidewater._native")]
pub(crate) struct Session(Handle<Disk>);

impl Session {
    pub(crate) fn new(volume: Disk) -> Self {
        Self(Handle::new(volume))
    }

    fn volume(&self, py: Python<'_>) -> PyResult<Disk> {
        self.0.get().or_raise(py).cloned()
    }
}

/// Fills `buffers`, and returns their total length.
async fn fill(
    volume: &Disk,
    offset: u64,
    buffers: &mut [Destination],
) -> Result<usize, BlockError> {
    let mut parts: Vec<_> = buffers.iter_mut().map(|part| IoSliceMut::new(part.bytes())).collect();
    volume.read_vectored_at(offset, &mut parts).await?;
    Ok(parts.iter().map(|part| part.len()).sum())
}

#[pymethods]
impl Session {
    #[getter]
    fn size(&self, py: Python<'_>) -> PyResult<u64> {
        Ok(self.volume(py)?.info().size_bytes)
    }

    #[getter]
    fn read_only(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.volume(py)?.info().read_only)
    }

    fn read(&self, py: Python<'_>, offset: u64, size: usize) -> PyResult<Operation> {
        let volume = self.volume(py)?;
        // Refuse an absurd size before allocating it.
        if size as u64 > volume.info().size_bytes {
            let (kind, outcome) = (Kind::OutOfRange, Outcome::NotApplied);
            return Err(BlockError { kind, outcome, offset, len: size as u64, tries: 0 })
                .or_raise(py);
        }
        let (bytes, destination) = Destination::new_bytes(py, size)?;
        Ok(Operation::with_buffers(async move {
            let mut buffers = [destination];
            (fill(&volume, offset, &mut buffers).await.map(|_| bytes), buffers)
        }))
    }

    fn read_into(&self, offset: u64, buffers: &Bound<'_, PyTuple>) -> PyResult<Operation> {
        let volume = self.volume(buffers.py())?;
        let buffers = buffers.iter().map(|buffer| Destination::new(&buffer));
        let mut buffers = buffers.collect::<PyResult<Vec<_>>>()?;
        Ok(Operation::with_buffers(
            async move { (fill(&volume, offset, &mut buffers).await, buffers) },
        ))
    }

    fn write(&self, offset: u64, buffers: &Bound<'_, PyTuple>) -> PyResult<Operation> {
        let volume = self.volume(buffers.py())?;
        let buffers = buffers.iter().map(|buffer| Source::new(&buffer));
        let buffers = buffers.collect::<PyResult<Vec<_>>>()?;
        Ok(Operation::with_buffers(async move {
            let parts: Vec<_> = buffers.iter().map(|part| IoSlice::new(part.bytes())).collect();
            let len: usize = parts.iter().map(|part| part.len()).sum();
            let written = volume.write_sectors(offset, &parts).await;
            (written.map(|()| len), buffers)
        }))
    }

    fn write_unaligned(&self, offset: u64, buffer: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let volume = self.volume(buffer.py())?;
        let buffer = Source::new(buffer)?;
        Ok(Operation::with_buffers(async move {
            let data = buffer.bytes();
            let written = volume.write_from(offset, data).await;
            (written.map(|()| data.len()), buffer)
        }))
    }

    fn compare_and_write(
        &self,
        offset: u64,
        expected: &Bound<'_, PyAny>,
        data: &Bound<'_, PyAny>,
    ) -> PyResult<Operation> {
        let volume = self.volume(data.py())?;
        let expected = Source::new(expected)?.bytes().to_vec().into();
        let data = Source::new(data)?.bytes().to_vec().into();
        Ok(Operation::new(async move { volume.compare_and_write(offset, expected, data).await }))
    }

    fn write_zeroes(&self, py: Python<'_>, offset: u64, size: u64) -> PyResult<Operation> {
        let (volume, range) = (self.volume(py)?, offset..offset.saturating_add(size));
        Ok(Operation::new(async move { volume.write_zeroes(range).await.map(none) }))
    }

    fn discard(&self, py: Python<'_>, offset: u64, size: u64) -> PyResult<Operation> {
        let (volume, range) = (self.volume(py)?, offset..offset.saturating_add(size));
        Ok(Operation::new(async move { volume.discard(range).await.map(none) }))
    }

    fn data_ranges(&self, py: Python<'_>, offset: u64, size: u64) -> PyResult<Operation> {
        let (volume, range) = (self.volume(py)?, offset..offset.saturating_add(size));
        Ok(Operation::new(async move {
            let runs = volume.extents(range).await?;
            let ranges =
                data_ranges(offset, &runs).map(|range| (range.start, range.end - range.start));
            Ok::<_, BlockError>(ranges.collect::<Vec<_>>())
        }))
    }

    fn flush(&self, py: Python<'_>) -> PyResult<Operation> {
        let volume = self.volume(py)?;
        Ok(Operation::new(async move { volume.flush().await.map(none) }))
    }

    fn wait_for_resize(&self, py: Python<'_>, known_size: u64) -> PyResult<Operation> {
        let volume = self.volume(py)?;
        Ok(Operation::new(async move { volume.0.resized(known_size).await }))
    }

    fn close(&self, py: Python<'_>) -> PyResult<Operation> {
        let Disk(volume) = self.volume(py)?;
        Ok(Operation::new(async move { volume.close().await.map(none) }))
    }
}

/// PyO3 would convert `()` into an empty tuple.
fn none((): ()) -> Option<bool> {
    None
}
