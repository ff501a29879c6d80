//! The C library, `libtidewater`.
//!
//! `scripts/lint-libraries.sh --write` generates `include/tidewater.h` from this crate, so public items have C names and their
//! comments are written for C programmers. `cbindgen.toml` has the header's preamble, with the rules for all functions.

#![expect(unsafe_code, reason = "every function receives raw pointers")]
#![expect(non_camel_case_types, reason = "the types have their C names")]
#![expect(clippy::missing_safety_doc, reason = "the header's preamble states the contract")]
#![allow(clippy::doc_markdown, reason = "the comments become C comments")]

mod arguments;
pub mod cluster;
pub mod error;
pub mod queue;
mod request;
pub mod snapshots;
pub mod volume;
pub mod volumes;

use std::ffi::c_char;

/// Returns the library's version, such as "0.5.0".
#[unsafe(no_mangle)]
pub extern "C" fn tw_version() -> *const c_char {
    concat!(env!("CARGO_PKG_VERSION"), "\0").as_ptr().cast()
}
