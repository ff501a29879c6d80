//! Extends an attempt while the meta node reports that the leader is committing slowly.
//!
//! A retry would propose the same change again, and wait as long. A dead node reports nothing, so its attempts end
//! on time.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::transport::Channel;

use crate::rpc::{StatusRequest, meta_client::MetaClient};

/// The node is asked this long before the attempt would end.
const NOTICE: Duration = Duration::from_millis(500);
/// The most that one answer adds, because the node may fail at any time. Shorter attempts are never extended: they
/// wait for no commit, and their callers have a fallback.
const STEP: Duration = Duration::from_secs(1);

/// The node's `commit_allowance_ms`, or zero if the call fails.
pub(super) async fn allowance_of(channel: Channel) -> Duration {
    let status = MetaClient::new(channel).status(StatusRequest {}).await;
    Duration::from_millis(status.map_or(0, |status| status.get_ref().commit_allowance_ms))
}

/// Completes when an attempt with the timeout `limit` has timed out. No extension goes beyond `deadline`.
pub(super) async fn expiry<F: Future<Output = Duration>>(
    limit: Duration,
    deadline: Option<Instant>,
    mut allowance: impl FnMut() -> F,
) {
    let planned = Instant::now() + limit;
    let mut end = planned;
    while limit >= STEP && deadline.is_none_or(|deadline| end < deadline) {
        sleep_until(end - NOTICE).await;
        let allowed = planned + timeout_at(end, allowance()).await.unwrap_or_default();
        if allowed <= end {
            break;
        }
        end = allowed.min(end + STEP);
    }
    sleep_until(deadline.map_or(end, |deadline| end.min(deadline))).await;
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    /// The milliseconds that an attempt lasts if the node gives the first `answers` answers, each with `allowance_ms`.
    async fn attempt(
        limit_ms: u64,
        total_ms: Option<u64>,
        allowance_ms: u64,
        answers: u32,
    ) -> u128 {
        let began = Instant::now();
        let deadline = total_ms.map(|ms| began + Duration::from_millis(ms));
        let mut left = 0..answers;
        let ask = || {
            let is_alive = left.next().is_some();
            async move { if is_alive { Duration::from_millis(allowance_ms) } else { pending().await } }
        };
        expiry(Duration::from_millis(limit_ms), deadline, ask).await;
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_is_extended_only_while_the_node_reports_slow_commits() {
        assert_eq!(attempt(1_000, None, 8_000, 99).await, 9_000);
        assert_eq!(attempt(1_000, None, 0, 99).await, 1_000, "commits are quick");
        assert_eq!(attempt(1_000, None, 8_000, 0).await, 1_000, "the node is dead");
        assert_eq!(attempt(1_000, None, 8_000, 2).await, 3_000, "the node dies");
        assert_eq!(attempt(3_000, Some(5_500), 8_000, 99).await, 5_500, "the call ends");
        assert_eq!(attempt(500, None, 8_000, 99).await, 500, "the call needs no commit");
    }
}
