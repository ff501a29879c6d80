//! Shows a volume's new size to connected clients.
//!
//! NBD reports a size only in the handshake, so the gateway closes the connection of a client that will reconnect and
//! resend its requests. It waits for the client's next request, because QEMU does not notice a closed connection earlier.

use std::future::pending;

use tokio::sync::oneshot;

/// Lets a connection on its export's event loop ask the main loop whether its client would reach the same export again.
pub(super) struct ReconnectCheck(oneshot::Sender<oneshot::Sender<bool>>);

impl ReconnectCheck {
    /// Also returns the future that runs `check` on request. That future never completes.
    pub(super) fn new<T>(check: impl Future<Output = bool>) -> (Self, impl Future<Output = T>) {
        let (ask, asked) = oneshot::channel::<oneshot::Sender<bool>>();
        let answering = async move {
            if let Ok(reply) = asked.await {
                reply.send(check.await).ok();
            }
            pending().await
        };
        (Self(ask), answering)
    }

    pub(super) async fn passes(self) -> bool {
        let (reply, answer) = oneshot::channel();
        self.0.send(reply).is_ok() && answer.await.unwrap_or(false)
    }
}
