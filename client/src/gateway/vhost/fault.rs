//! The ways in which a guest or a front end can break the protocol.

use std::io;

#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error(
        "address {0:#x} is not in shared memory; the guest's memory must be a memfd with share=on"
    )]
    Unmapped(u64),
    #[error("a shared structure is misaligned or too small")]
    Layout,
    #[error("shared memory is not sealed against shrinking; use QEMU's memory-backend-memfd")]
    Unsealed,
    #[error("invalid queue size {0}")]
    QueueSize(u32),
    #[error("the available index is {0} entries ahead, which exceeds the queue size")]
    AvailableIndex(u16),
    #[error("invalid descriptor chain: {0}")]
    Chain(&'static str),
    #[error("invalid message: {0}")]
    Message(&'static str),
    #[error("unsupported message type {0}")]
    Unsupported(u32),
    #[error("the guest was migrated or saved while its gateway was down, or after lost writes")]
    UnsafeImage,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<rustix::io::Errno> for Fault {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}

impl From<bytes::TryGetError> for Fault {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Message("the payload is too short")
    }
}
