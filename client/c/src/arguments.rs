//! Converts between C's arguments and Rust's values. Each `name` is that of the argument, for error messages.
//!
//! The unsafe functions require what the header demands of the caller: a pointer is NULL or valid for the call.

use std::{
    ffi::{CStr, CString, OsStr, c_char, c_int, c_void},
    mem,
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
    slice,
    time::{Duration, SystemTime},
};

use tidewater_bindings::{Failure, SecretSource};

fn null(name: &str) -> Failure {
    Failure::invalid(format!("{name} is NULL"))
}

pub(crate) unsafe fn required<'a, T>(pointer: *const T, name: &str) -> Result<&'a T, Failure> {
    unsafe { pointer.as_ref() }.ok_or_else(|| null(name))
}

/// Clears the place for a new handle, so that it holds NULL after a failure.
pub(crate) unsafe fn output<'a, T>(
    place: *mut *mut T,
    name: &str,
) -> Result<&'a mut *mut T, Failure> {
    if place.is_null() {
        return Err(null(name));
    }
    unsafe {
        place.write(std::ptr::null_mut());
        Ok(&mut *place)
    }
}

/// Copies a struct of options. NULL stands for one whose fields are all zero, which `T` must allow.
pub(crate) unsafe fn options<T: Copy>(pointer: *const T) -> T {
    unsafe { pointer.as_ref().copied().unwrap_or_else(|| mem::zeroed()) }
}

/// Refuses the options of a later version, which this one would ignore.
pub(crate) fn check_known(unknown_flags: u32, reserved: &[u64]) -> Result<(), Failure> {
    if unknown_flags == 0 && reserved.iter().all(|&word| word == 0) {
        return Ok(());
    }
    Err(Failure::invalid("the options have an unknown flag or field; initialise them with {0}"))
}

/// Checks that `count` items at `pointer` can form a slice, and returns a pointer that suits even an empty one.
pub(crate) fn checked<T>(pointer: *const T, count: usize, name: &str) -> Result<*mut T, Failure> {
    if count == 0 {
        Ok(std::ptr::dangling_mut())
    } else if pointer.is_null() {
        Err(null(name))
    } else if count > isize::MAX as usize / size_of::<T>() {
        Err(Failure::invalid(format!("{name} cannot have a length of {count}")))
    } else {
        Ok(pointer.cast_mut())
    }
}

pub(crate) unsafe fn array<'a, T>(
    pointer: *const T,
    count: usize,
    name: &str,
) -> Result<&'a [T], Failure> {
    Ok(unsafe { slice::from_raw_parts(checked(pointer, count, name)?, count) })
}

pub(crate) unsafe fn text<'a>(pointer: *const c_char, name: &str) -> Result<&'a str, Failure> {
    if pointer.is_null() {
        return Err(null(name));
    }
    let text = unsafe { CStr::from_ptr(pointer) }.to_str();
    text.map_err(|_| Failure::invalid(format!("{name} is not UTF-8")))
}

pub(crate) unsafe fn texts<'a>(
    pointer: *const *const c_char,
    count: usize,
    name: &str,
) -> Result<Vec<&'a str>, Failure> {
    unsafe { array(pointer, count, name)?.iter().map(|&item| text(item, name)).collect() }
}

pub(crate) unsafe fn optional_text(
    pointer: *const c_char,
    name: &str,
) -> Result<Option<String>, Failure> {
    (!pointer.is_null()).then(|| unsafe { text(pointer, name) }.map(str::to_owned)).transpose()
}

pub(crate) unsafe fn optional_path(pointer: *const c_char) -> Option<PathBuf> {
    (!pointer.is_null())
        .then(|| OsStr::from_bytes(unsafe { CStr::from_ptr(pointer) }.to_bytes()).into())
}

pub(crate) unsafe fn secret(
    key_file: *const c_char,
    passphrase: *const c_char,
) -> Result<SecretSource, Failure> {
    unsafe {
        let passphrase = optional_text(passphrase, "passphrase")?;
        Ok(SecretSource { key_file: optional_path(key_file), passphrase })
    }
}

/// Zero selects the default.
pub(crate) fn optional_duration(milliseconds: u32) -> Option<Duration> {
    (milliseconds > 0).then(|| Duration::from_millis(milliseconds.into()))
}

/// A callback that receives the items of a listing.
pub(crate) struct Visitor<T> {
    function: unsafe extern "C" fn(*const T, *mut c_void) -> c_int,
    context: *mut c_void,
}

impl<T> Visitor<T> {
    pub(crate) unsafe fn new(
        function: Option<unsafe extern "C" fn(*const T, *mut c_void) -> c_int>,
        context: *mut c_void,
    ) -> Result<Self, Failure> {
        Ok(Self { function: function.ok_or_else(|| null("visit"))?, context })
    }

    /// Passes `item` to the callback, and returns whether the listing continues.
    pub(crate) fn visit(&self, item: &T) -> bool {
        // SAFETY: the caller of `new` has vouched for the function and its context.
        unsafe { (self.function)(item, self.context) == 0 }
    }
}

pub(crate) fn c_string(text: &str) -> CString {
    CString::new(text.replace('\0', "\u{fffd}")).expect("no NUL is left")
}

pub(crate) fn unix_milliseconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
