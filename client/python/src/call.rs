//! Waits for the client without the GIL, and converts its errors and arguments.

use std::time::Duration;

use pyo3::{exceptions::PyValueError, prelude::*, types::PyMapping};
use tidewater_bindings::{Failure, check_process};
use tidewater_client::{Outcome, blocking::wait_while};

/// How often a waiting call runs Python's signal handlers.
const SIGNAL_PERIOD: Duration = Duration::from_millis(50);

/// Converts a failure into the exception that `tidewater._errors` selects.
pub(crate) fn exception(py: Python<'_>, failure: &Failure) -> PyErr {
    let outcome = match failure.outcome {
        Outcome::NotApplied => "not-applied",
        Outcome::Unknown => "unknown",
        Outcome::Applied => "applied",
    };
    let arguments = (failure.errno, &failure.message, failure.reason, outcome);
    py.import("tidewater._errors")
        .and_then(|errors| errors.call_method1("from_failure", arguments))
        .map_or_else(|error| error, PyErr::from_value)
}

pub(crate) trait OrRaise<T> {
    fn or_raise(self, py: Python<'_>) -> PyResult<T>;
}

impl<T, E: Into<Failure>> OrRaise<T> for Result<T, E> {
    fn or_raise(self, py: Python<'_>) -> PyResult<T> {
        self.map_err(|error| exception(py, &error.into()))
    }
}

/// Runs `future` while other Python threads continue. If a signal handler raises an exception, such as
/// `KeyboardInterrupt`, drops the future and returns that exception.
pub(crate) fn wait<T: Send, E: Into<Failure> + Send>(
    py: Python<'_>,
    future: impl Future<Output = Result<T, E>> + Send,
) -> PyResult<T> {
    check_process().or_raise(py)?;
    let mut interruption = None;
    let keep_waiting = || {
        // A daemon thread cannot attach while the interpreter shuts down.
        interruption = Python::try_attach(|py| py.check_signals().err()).flatten();
        interruption.is_none()
    };
    match py.detach(|| wait_while(future, SIGNAL_PERIOD, keep_waiting)) {
        Some(result) => result.or_raise(py),
        None => Err(interruption.expect("only an exception ends the wait")),
    }
}

/// Converts the argument `name`, which is in seconds.
pub(crate) fn duration(name: &str, seconds: Option<f64>) -> PyResult<Option<Duration>> {
    let convert = |seconds| {
        let time = Duration::try_from_secs_f64(seconds).ok().filter(|time| !time.is_zero());
        time.ok_or_else(|| {
            PyValueError::new_err(format!(
                "{name} must be a positive number of seconds, not {seconds}"
            ))
        })
    };
    seconds.map(convert).transpose()
}

/// Returns the items of any mapping with text keys, in order. `None` stands for an empty one.
pub(crate) fn items<'py, V: FromPyObjectOwned<'py>>(
    mapping: Option<&Bound<'py, PyMapping>>,
) -> PyResult<Vec<(String, V)>> {
    mapping.map_or(Ok(Vec::new()), |mapping| mapping.items()?.extract())
}
