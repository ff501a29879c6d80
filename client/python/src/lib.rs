//! `tidewater._native`, the extension module of the Python package.
//!
//! The comments of exported items become docstrings. `tidewater/_native.pyi` has their types, and a test compares it with
//! this module. The file object, the asyncio adapter, the exceptions and the result types are written in Python.

#![allow(clippy::doc_markdown, reason = "the comments become docstrings")]
#![allow(clippy::needless_pass_by_value, reason = "PyO3 extracts owned arguments")]

mod buffer;
mod call;
mod cluster;
mod info;
mod operation;
mod session;
mod volume_ref;

/// The Rust client. Import its classes from `tidewater`.
#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{
        cluster::Cluster,
        operation::{Operation, Queue},
        session::Session,
        volume_ref::VolumeRef,
    };

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
