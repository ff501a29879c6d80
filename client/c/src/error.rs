//! Reports errors and panics to the caller.

use std::{
    cell::RefCell,
    ffi::{CString, c_char, c_int},
    panic::{AssertUnwindSafe, catch_unwind},
    ptr,
};

use tidewater_bindings::{Failure, check_process};
use tidewater_client::Outcome;

use crate::arguments::c_string;

/// Whether a failed operation took effect.
#[repr(C)]
#[derive(Clone, Copy)]
pub enum tw_outcome {
    /// The operation did not and will not take effect.
    TW_NOT_APPLIED = 0,
    /// The operation may take effect partly or fully, now or later.
    TW_UNKNOWN = 1,
    /// The operation took effect, but a later step failed.
    TW_APPLIED = 2,
}

/// The details of a failure.
#[repr(C)]
pub struct tw_error {
    /// The closest errno value, which is positive.
    pub code: c_int,
    /// Whether the operation took effect.
    pub outcome: tw_outcome,
    /// A stable name of the cause, such as "not-found" or "fenced".
    pub reason: *const c_char,
    /// A description for people. Its wording may change.
    pub message: *const c_char,
}

/// A [`tw_error`] with the strings that it points to.
pub(crate) struct OwnedError {
    pub(crate) error: tw_error,
    _strings: [CString; 2],
}

impl OwnedError {
    pub(crate) fn new(failure: &Failure) -> Self {
        let [reason, message] = [failure.reason, &failure.message].map(c_string);
        let outcome = match failure.outcome {
            Outcome::NotApplied => tw_outcome::TW_NOT_APPLIED,
            Outcome::Unknown => tw_outcome::TW_UNKNOWN,
            Outcome::Applied => tw_outcome::TW_APPLIED,
        };
        let error = tw_error {
            code: failure.errno,
            outcome,
            reason: reason.as_ptr(),
            message: message.as_ptr(),
        };
        Self { error, _strings: [reason, message] }
    }
}

thread_local! {
    static LAST_ERROR: RefCell<Option<OwnedError>> = const { RefCell::new(None) };
}

/// Returned in place of the last error before the first failure, and while the thread's storage is being destroyed.
struct NoError(tw_error);

// SAFETY: the pointers refer to constants.
unsafe impl Sync for NoError {}

static NO_ERROR: NoError = NoError(tw_error {
    code: 0,
    outcome: tw_outcome::TW_UNKNOWN,
    reason: c"other".as_ptr(),
    message: c"no details are available".as_ptr(),
});

/// Returns the error of this thread's most recent failed call. The result is never NULL, and is valid until the
/// thread's next failed call.
#[unsafe(no_mangle)]
pub extern "C" fn tw_last_error() -> *const tw_error {
    let last = LAST_ERROR.try_with(|last| Some(ptr::from_ref(&last.borrow().as_ref()?.error)));
    last.ok().flatten().unwrap_or(&raw const NO_ERROR.0)
}

/// Runs the body of an exported function, and converts its failure or panic into a negative errno value.
pub(crate) fn guard_value(body: impl FnOnce() -> Result<c_int, Failure>) -> c_int {
    let caught = catch_unwind(AssertUnwindSafe(|| check_process().and_then(|()| body())));
    caught.unwrap_or_else(|payload| Err(Failure::from_panic(&*payload))).unwrap_or_else(|failure| {
        let store = |last: &RefCell<_>| drop(last.replace(Some(OwnedError::new(&failure))));
        LAST_ERROR.try_with(store).unwrap_or_default();
        -failure.errno
    })
}

/// Like [`guard_value`], for a function that returns 0 on success.
pub(crate) fn guard(body: impl FnOnce() -> Result<(), Failure>) -> c_int {
    guard_value(|| body().map(|()| 0))
}

/// Frees a handle that [`Box::into_raw`] created. A forked child keeps it, because dropping could take a parent's lock.
pub(crate) unsafe fn free<T>(handle: *mut T) {
    if !handle.is_null() && check_process().is_ok() {
        guard(|| {
            // SAFETY: the caller passes a live handle, and does not use it again.
            drop(unsafe { Box::from_raw(handle) });
            Ok(())
        });
    }
}
