//! Export properties used during NBD negotiation.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::wire::transmission as flag;

/// The properties of an export, as advertised to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // each is a flag of its own of the protocol
pub struct ExportInfo {
    /// The NBD export name.
    pub name: String,
    /// Human-readable description; may be empty.
    pub description: String,
    /// Export size in bytes.
    pub size_bytes: u64,
    /// Writes are refused.
    pub read_only: bool,
    /// Zeroing a range costs no more than discarding it.
    pub fast_zero: bool,
    /// A flush on one connection covers the writes completed on all.
    pub multi_conn: bool,
    /// Whether this is the default export, selected by an empty name.
    pub sole: bool,
}

impl ExportInfo {
    /// Transmission flags for a client that did or did not negotiate structured replies.
    pub(crate) fn flags(&self, structured: bool) -> u16 {
        let mut flags = flag::HAS_FLAGS | flag::SEND_FLUSH | flag::SEND_FUA | flag::SEND_CACHE;
        if self.read_only {
            flags |= flag::READ_ONLY;
        } else {
            flags |= flag::SEND_TRIM | flag::SEND_WRITE_ZEROES | flag::SEND_FAST_ZERO;
        }
        if structured {
            flags |= flag::SEND_DF;
        }
        if self.multi_conn {
            flags |= flag::CAN_MULTI_CONN;
        }
        flags
    }
}

/// Returns the index of the export that `name` selects.
pub(crate) fn find(exports: &[ExportInfo], name: &str) -> Option<usize> {
    exports.iter().position(|e| e.name == name || name.is_empty() && e.sole)
}
