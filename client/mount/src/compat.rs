//! Support for mount servers of earlier releases, which keep running during an upgrade.

/// Whether a server that records no error number has failed a write for lack of space.
pub(crate) fn means_no_space(message: &str) -> bool {
    message.starts_with("no space left")
}
