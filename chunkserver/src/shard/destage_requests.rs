//! Destage rounds that an operator or a test requests.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counts the requests, and how many of them the shard has served. One round serves all requests made before it.
#[derive(Debug, Default)]
pub(crate) struct DestageRequests {
    requested: AtomicU64,
    started: AtomicU64,
    finished: AtomicU64,
}

impl DestageRequests {
    pub(crate) fn request(&self) {
        self.requested.fetch_add(1, Relaxed);
    }

    pub(crate) fn finished(&self) -> u64 {
        self.finished.load(Relaxed)
    }

    /// Returns whether to start a round. The shard calls this only while no round runs.
    ///
    /// A round takes only committed entries, and a follower learns of a commit after the client does. The round
    /// therefore waits until `is_committed` holds for every entry.
    pub(super) fn starts_round(&self, is_committed: impl FnOnce() -> bool) -> bool {
        let requested = self.requested.load(Relaxed);
        let started = self.started.load(Relaxed);
        self.finished.store(started, Relaxed);
        let starts = requested > started && is_committed();
        if starts {
            self.started.store(requested, Relaxed);
        }
        starts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_served_only_by_a_round_that_starts_after_it() {
        let requests = DestageRequests::default();
        assert!(!requests.starts_round(|| true));
        requests.request();
        assert!(!requests.starts_round(|| false), "an entry is not committed");
        assert!(requests.starts_round(|| true));
        requests.request();
        assert_eq!(requests.finished(), 0);
        assert!(requests.starts_round(|| true));
        assert_eq!(requests.finished(), 1);
        assert!(!requests.starts_round(|| true));
        assert_eq!(requests.finished(), 2);
    }
}
