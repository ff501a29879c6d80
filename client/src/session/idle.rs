//! Closes the connections of idle sessions early, so that a thousand open volumes fit the usual limit of 1,024
//! descriptors.
//!
//! No guarantee depends on a connection. Each request carries its token and operation number, the session itself
//! remembers its unflushed writes, and leases end by the clock. Heartbeats and watches use the connections to the meta nodes.

use std::{
    rc::Rc,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use tokio::{sync::Notify, time::timeout};

use super::{dial::Dial, router::Router};

/// Above this number of connections to shards, the process is crowded. Busy sessions may exceed it.
const CONNECTIONS_MAX: usize = 384;
/// A session closes its connections after one to two such periods without a request.
const IDLE: Duration = Duration::from_secs(10);
/// Replaces [`IDLE`] at each new connection of a crowded process.
const IDLE_WHEN_CROWDED: Duration = Duration::from_millis(50);

static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
static CROWDED: Notify = Notify::const_new();

/// Counts a connection of this process until dropped.
pub(super) struct Counted(());

impl Counted {
    pub(super) fn new() -> Self {
        if CONNECTIONS.fetch_add(1, Relaxed) >= CONNECTIONS_MAX {
            CROWDED.notify_waiters();
        }
        Self(())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        CONNECTIONS.fetch_sub(1, Relaxed);
    }
}

/// Runs until dropped. It has no timer while the session has no connection.
pub(super) async fn close_connections<D: Dial>(router: Rc<Router<D>>) {
    let Router { links, lock, waits, attempts, .. } = &*router;
    loop {
        links.any_up().await;
        let is_crowded = timeout(IDLE, CROWDED.notified()).await.is_ok();
        let limit = if is_crowded { IDLE_WHEN_CROWDED } else { IDLE };
        // Direct reads are operations without attempts, and a job's requests are attempts without operations.
        let is_busy = waits.has_operations()
            || lock.last_request.get().elapsed() < limit
            || attempts.idle_ticks() == 0;
        if !is_busy {
            links.close_all();
        }
    }
}
