#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Follows jobs over time, to find those that are stuck.

use std::collections::BTreeMap;

use super::{Job, JobId, Status};
use crate::fleet::Millis;

/// A job is stuck after this long without progress, if it has had an obstacle all that time.
const BLOCKED_LIMIT: Millis = 30_000;
/// The limit without an obstacle. It is long, because jobs queue for the same servers.
const STALLED_LIMIT: Millis = 10 * 60_000;

#[derive(Default)]
struct Seen {
    total: u64,
    remaining: u64,
    detail: String,
    advanced: Millis,
    /// The last time that the job advanced or had no obstacle.
    unblocked: Millis,
}

/// Held in the leader's memory. A new leader starts the timeouts again.
#[derive(Default)]
pub(crate) struct Tracker(BTreeMap<JobId, Seen>);

impl Tracker {
    /// Records the progress of all current jobs, completes their totals and marks those that are stuck.
    pub(crate) fn observe(&mut self, jobs: &mut [Job], now: Millis) {
        let mut before = std::mem::take(&mut self.0);
        for job in jobs {
            let new = Seen { advanced: now, unblocked: now, ..Seen::default() };
            let mut seen = before.remove(&job.id).unwrap_or(new);
            let is_active = matches!(job.status, Status::Running | Status::Cancelling);
            let has_advanced = seen.remaining != job.remaining || seen.detail != job.detail;
            if has_advanced || job.is_waiting || !is_active {
                seen.remaining = job.remaining;
                seen.detail.clone_from(&job.detail);
                seen.advanced = now;
                seen.unblocked = now;
            } else if job.obstacle.is_none() {
                seen.unblocked = now;
            }
            // A job with a start time has its size in the state.
            if job.started_ms.is_none() {
                seen.total = seen.total.max(job.total);
                job.total = seen.total;
            }
            let idle = now.saturating_sub(seen.advanced);
            if idle >= STALLED_LIMIT || now.saturating_sub(seen.unblocked) >= BLOCKED_LIMIT {
                let cause = job.obstacle.as_deref().unwrap_or("the cause is unknown");
                job.detail = format!("no progress for {} s: {cause}", idle / 1_000);
                job.status = Status::Stuck;
            }
            self.0.insert(job.id.clone(), seen);
        }
    }
}
