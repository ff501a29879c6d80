//! Protects a forked child, which has the library's handles and locks but none of its threads.

use std::mem;

use tidewater_client::is_forked;

use crate::Failure;

/// Fails in the child of a fork, where any use of the client could wait forever.
pub fn check_process() -> Result<(), Failure> {
    if !is_forked() {
        return Ok(());
    }
    let message = "this process was forked from one that uses Tidewater, so it cannot use the library; \
                   fork before the first connection, or execute a new program in the child";
    Err(Failure::refused(libc::ESHUTDOWN, "forked", message))
}

/// Holds a value that a forked child can neither use nor drop.
#[derive(Debug)]
pub struct Handle<T>(Option<T>);

impl<T> Handle<T> {
    /// Wraps `value`.
    pub fn new(value: T) -> Self {
        Self(Some(value))
    }

    /// Returns the value, except in a forked child.
    pub fn get(&self) -> Result<&T, Failure> {
        check_process()?;
        Ok(self.0.as_ref().expect("only `drop` takes the value"))
    }
}

impl<T> Drop for Handle<T> {
    fn drop(&mut self) {
        if is_forked() {
            mem::forget(self.0.take());
        }
    }
}
