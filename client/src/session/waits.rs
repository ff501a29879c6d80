//! Records since when, and for what, a session's requests have been waiting.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{ids::ServerId, peer::Refusal, rpc::StuckCause};
use tokio::{sync::Notify, time::Instant};

use super::list::{Entry, List};
use crate::retry::Event;

/// A request whose first attempt did not succeed.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) segment: u32,
    pub(super) since: Instant,
    pub(super) cause: StuckCause,
}

/// The oldest request and the number of requests that wait for each server, or for a segment without a route.
pub(super) type Stuck = BTreeMap<Option<ServerId>, (Wait, u32)>;

#[derive(Default)]
pub(super) struct Waits {
    /// When each operation passed the volume's limits.
    operations: List<Instant>,
    requests: List<Wait>,
    added: Notify,
}

impl Waits {
    pub(super) fn operation(&self, since: Instant) -> Entry<'_, Instant> {
        self.operations.insert(since)
    }

    pub(super) fn has_operations(&self) -> bool {
        self.operations.len() > 0
    }

    /// Lists a request that `event` did not complete, or updates the cause in its `entry`.
    pub(super) fn note<'a>(
        &'a self,
        entry: &mut Option<Entry<'a, Wait>>,
        segment: u32,
        since: Instant,
        event: &Event,
    ) {
        let cause = match event {
            Event::Refused(Refusal::NoSpace) | Event::Unplaceable => StuckCause::NoSpace,
            Event::Damaged | Event::Refused(Refusal::BadSum) => StuckCause::Corrupted,
            Event::Refused(_) => StuckCause::Refused,
            Event::ConnectionLost { sent: false } => StuckCause::Unreachable,
            Event::ConnectionLost { sent: true } | Event::TryTimedOut => StuckCause::Unanswered,
            Event::MapUnavailable if entry.is_none() => StuckCause::Unspecified,
            _ => return,
        };
        *entry = Some(self.requests.insert(Wait { segment, since, cause }));
        self.added.notify_waiters();
    }

    pub(super) fn requests(&self) -> Vec<Wait> {
        self.requests.to_vec()
    }

    /// Returns once a request is listed.
    pub(super) async fn any(&self) {
        if self.requests.len() == 0 {
            self.added.notified().await;
        }
    }

    /// The requests that have waited for at least `age`, by the primary of their segment.
    pub(super) fn stuck(&self, age: Duration, primary: impl Fn(u32) -> Option<ServerId>) -> Stuck {
        let mut requests = self.requests();
        requests.sort_by_key(|wait| wait.since);
        // An operation may have queued behind stuck requests, or have several steps. That time counts too.
        if let Some(oldest) = requests.first_mut() {
            let operations = self.operations.to_vec();
            oldest.since = operations.into_iter().fold(oldest.since, Instant::min);
        }
        let mut stuck = Stuck::new();
        for wait in requests.into_iter().take_while(|wait| wait.since.elapsed() >= age) {
            stuck.entry(primary(wait.segment)).or_insert((wait, 0)).1 += 1;
        }
        stuck
    }
}
