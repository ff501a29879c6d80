//! Moves each call from its connection's thread to the [threads](crate::threads) for its method.

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::uplink::Response;
use crate::{consensus::Failure, threads::Executors};

/// The executor for the method at `path`, or `None` if the call stays on Raft's threads.
pub(super) fn of<'a>(executors: &'a Executors, path: &str) -> Option<&'a Handle> {
    match path.strip_prefix("/tidewater.v1.").and_then(|method| method.split_once('/')) {
        // The call inside a forwarded one is moved when it is unpacked.
        Some(("Raft" | "MetaProbes" | "Forwarding", _)) => None,
        Some(
            ("Meta", "Heartbeat" | "Status")
            | ("Attachments", "SendHeartbeats")
            | ("Failovers", "AgentHeartbeat"),
        ) => Some(&executors.heartbeats),
        _ => Some(&executors.work),
    }
}

/// Runs `call` on `executor`. Dropping the future cancels the call.
pub(super) async fn run<E: Send + 'static>(
    executor: Option<Handle>,
    call: BoxFuture<'static, Result<Response, E>>,
) -> Result<Response, E> {
    let Some(executor) = executor else { return call.await };
    let answer = AbortOnDropHandle::new(executor.spawn(call)).await;
    answer.unwrap_or_else(|_| Ok(Status::from(Failure::Stopping).into_http()))
}
