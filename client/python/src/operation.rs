//! One call on an open volume, which either a thread waits for or an event loop runs.

use std::{
    os::fd::{AsFd as _, AsRawFd as _},
    pin::Pin,
};

use pyo3::{IntoPyObjectExt as _, exceptions::PyRuntimeError, prelude::*};
use tidewater_bindings::{Failure, Handle};

use crate::call::{OrRaise as _, wait};

/// Converts an operation's result once the thread has the GIL again.
type Finish = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;
type Pending = Pin<Box<dyn Future<Output = Result<Finish, Failure>> + Send>>;

/// An operation that has not started. It can run once.
#[pyclass(frozen, module = "tidewater._native")]
pub(crate) struct Operation(std::sync::Mutex<Option<Pending>>);

impl Operation {
    /// Besides its result, `future` returns the buffers that it has used. Releasing a buffer needs the GIL and may run
    /// Python code, so it must not happen while the future is polled.
    pub(crate) fn with_buffers<T, E, B>(
        future: impl Future<Output = (Result<T, E>, B)> + Send + 'static,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        E: Into<Failure> + Send + 'static,
        B: Send + 'static,
    {
        let pending = async move {
            let (result, buffers) = future.await;
            let finish: Finish = Box::new(move |py| {
                drop(buffers);
                result.or_raise(py)?.into_py_any(py)
            });
            Ok(finish)
        };
        Self(Some(Box::pin(pending) as Pending).into())
    }

    pub(crate) fn new<T, E>(future: impl Future<Output = Result<T, E>> + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        E: Into<Failure> + Send + 'static,
    {
        Self::with_buffers(async move { (future.await, ()) })
    }

    fn take(&self) -> PyResult<Pending> {
        let pending = self.0.lock().ok().and_then(|mut pending| pending.take());
        pending.ok_or_else(|| PyRuntimeError::new_err("the operation has already run"))
    }
}

#[pymethods]
impl Operation {
    /// Runs the operation without the GIL, and returns its result.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        wait(py, self.take()?)?(py)
    }
}

/// The tag of a finished operation, and either its result or its exception.
type Completion = (Py<PyAny>, Option<Py<PyAny>>, Option<PyErr>);

/// The operations of one event loop.
#[pyclass(frozen, module = "tidewater._native")]
pub(crate) struct Queue(Handle<tidewater_bindings::Queue<Py<PyAny>, Finish>>);

#[pymethods]
impl Queue {
    #[new]
    fn new(py: Python<'_>) -> PyResult<Self> {
        Ok(Self(Handle::new(tidewater_bindings::Queue::new().or_raise(py)?)))
    }

    /// Returns a descriptor that is readable whenever `take` has work to do.
    fn fileno(&self, py: Python<'_>) -> PyResult<i32> {
        Ok(self.0.get().or_raise(py)?.as_fd().as_raw_fd())
    }

    /// Starts an operation, and returns its id.
    fn submit(&self, py: Python<'_>, operation: &Operation, tag: Py<PyAny>) -> PyResult<u64> {
        self.0.get().or_raise(py)?.submit(tag, operation.take()?).or_raise(py)
    }

    /// Forgets an operation, which never touches its buffers again.
    fn abandon(&self, py: Python<'_>, id: u64) -> PyResult<()> {
        self.0.get().or_raise(py)?.abandon(id);
        Ok(())
    }

    /// Returns the tag, the result and the exception of up to `limit` finished operations.
    fn take(&self, py: Python<'_>, limit: usize) -> PyResult<Vec<Completion>> {
        let complete = |(tag, result): (_, Result<Finish, Failure>)| match result
            .or_raise(py)
            .and_then(|finish| finish(py))
        {
            Ok(value) => (tag, Some(value), None),
            Err(error) => (tag, None, Some(error)),
        };
        Ok(self.0.get().or_raise(py)?.take(limit).into_iter().map(complete).collect())
    }
}
