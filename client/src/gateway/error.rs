//! The errors of a gateway.

use std::time::Duration;

use tidewater_proto::reason::Reason;

use super::listeners::ListenError;
use crate::session::{CloseError, OpenError};

/// Timeout for graceful shutdown, since in-flight requests may be waiting for dead servers.
pub(super) const STOP_MAX: Duration = Duration::from_secs(30);

/// Why a gateway did not start, or did not stop cleanly.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// A listening socket could not be set up.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// A volume could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Two exports have the same name.
    #[error("duplicate export name {name:?}")]
    SameName {
        /// The duplicate export name.
        name: String,
    },
    /// The volume is already exported for writing under another name.
    #[error("the volume of export {name:?} is already exported under another name")]
    SameVolume {
        /// Name of the rejected export.
        name: String,
    },
    /// There is nothing to export.
    #[error("no export is configured")]
    NoExports,
    /// Shutdown timed out waiting for the cluster.
    #[error("shutdown timed out after {} s waiting for the cluster", STOP_MAX.as_secs())]
    Unanswered,
    /// A volume could not be flushed during shutdown.
    #[error("cannot close export {name:?}")]
    Close {
        /// Name of the export.
        name: String,
        /// The underlying error.
        #[source]
        source: CloseError,
    },
}

impl GatewayError {
    /// Whether an attach failed because the volume's key is missing or wrong.
    pub(super) fn lacks_key(&self) -> bool {
        let Self::Open(OpenError::Meta { source, .. }) = self else { return false };
        matches!(source.reason, Reason::KeyRequired | Reason::WrongKey)
    }
}
