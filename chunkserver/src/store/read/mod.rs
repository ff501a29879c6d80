//! Verified reads from slots, on worker threads or through `io_uring`, and the read cache.

pub(super) mod cache;
pub(super) mod fetcher;
pub(super) mod locator;
pub(super) mod reader;
pub(super) mod row;
pub(super) mod span;
