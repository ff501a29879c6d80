//! Wakes the gateways of this process when an export may need attention, so that they do not poll idle exports.

use tokio::sync::Notify;

pub(crate) static ANNOUNCED: Notify = Notify::const_new();

/// Call this after a session has ended, lost writes or changed its handover stage, and after a client has disconnected.
pub(crate) fn announce() {
    ANNOUNCED.notify_waiters();
}
