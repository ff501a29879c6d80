//! The memory of Python objects, which stays in place while the GIL is released.
#![expect(unsafe_code, reason = "the buffer protocol yields raw pointers")]

use std::{ptr, slice};

use pyo3::{
    buffer::PyUntypedBuffer,
    exceptions::{PyOverflowError, PyTypeError},
    ffi,
    prelude::*,
    types::PyMemoryView,
};

/// The bytes of any object that supports the buffer protocol.
pub(crate) struct Source(PyUntypedBuffer);

/// Writable memory. As with a file's `readinto`, the caller must not use it during the call.
pub(crate) struct Destination {
    start: *mut u8,
    len: usize,
    /// Keeps the memory allocated, and prevents a `bytearray` from being resized.
    _export: PyUntypedBuffer,
}

// SAFETY: the pointer is valid on any thread for as long as the export lasts.
unsafe impl Send for Destination {}

/// Returns the object's memory if it is one run of bytes. PyO3 also rejects scalars, and the arrays of `ctypes`.
fn contiguous(object: &Bound<'_, PyAny>) -> Option<PyUntypedBuffer> {
    PyUntypedBuffer::get(object).ok().filter(PyUntypedBuffer::is_c_contiguous)
}

/// An empty buffer may have a null pointer, which a slice may not.
fn start(buffer: &PyUntypedBuffer) -> *mut u8 {
    if buffer.len_bytes() == 0 { ptr::dangling_mut() } else { buffer.buf_ptr().cast() }
}

impl Source {
    pub(crate) fn new(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        match contiguous(object) {
            Some(buffer) => Ok(Self(buffer)),
            None => Self::new(&PyMemoryView::from(object)?.call_method0("tobytes")?),
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        // SAFETY: the export keeps this contiguous memory allocated.
        unsafe { slice::from_raw_parts(start(&self.0), self.0.len_bytes()) }
    }
}

impl Destination {
    pub(crate) fn new(object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let buffer = match contiguous(object) {
            Some(buffer) => buffer,
            // The cast raises TypeError if the memory has gaps.
            None => {
                PyUntypedBuffer::get(&PyMemoryView::from(object)?.call_method1("cast", ("B",))?)?
            }
        };
        if buffer.readonly() {
            return Err(PyTypeError::new_err("cannot read into a read-only buffer"));
        }
        Ok(Self::of(buffer))
    }

    /// Creates a `bytes` object, which must be filled through the destination before Python code receives it.
    pub(crate) fn new_bytes(py: Python<'_>, len: usize) -> PyResult<(Py<PyAny>, Self)> {
        let len =
            isize::try_from(len).map_err(|_| PyOverflowError::new_err("size is too large"))?;
        // SAFETY: with a null pointer, the function returns a new object whose contents its creator may write.
        let object = unsafe {
            Bound::from_owned_ptr_or_err(py, ffi::PyBytes_FromStringAndSize(ptr::null(), len))
        }?;
        let destination = Self::of(PyUntypedBuffer::get(&object)?);
        Ok((object.unbind(), destination))
    }

    fn of(buffer: PyUntypedBuffer) -> Self {
        Self { start: start(&buffer), len: buffer.len_bytes(), _export: buffer }
    }

    pub(crate) fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: the export keeps this contiguous, writable memory allocated.
        unsafe { slice::from_raw_parts_mut(self.start, self.len) }
    }
}
