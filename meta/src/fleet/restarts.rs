//! Distinguishes a stop or start of a whole replica set from the loss of one member. Shrinking such a set would keep no
//! client running, and would leave it unable to survive a server that fails to start.

use tidewater_proto::{ids::ServerId, record::SegmentRecord};

use super::{Millis, Statuses};

/// How long a stopping server stays in its sets, in case the other members stop too. It keeps serving meanwhile.
pub(crate) const STOP_WINDOW: Millis = 1_000;
/// How long a restarting set waits for its next member.
pub(crate) const START_WINDOW: Millis = 10_000;
/// Time for a restarted member to answer its primary, including the lease that it must wait out.
const REJOIN_WINDOW: Millis = 3_000;

/// The stops and restarts of a server that the leader has seen in its term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Presence {
    /// The latest heartbeat, or the first that announced a stop.
    served: Option<Millis>,
    leaving: bool,
    /// The latest restart.
    started: Option<Millis>,
    /// The value of `served` at the latest restart.
    served_before: Option<Millis>,
}

impl Presence {
    pub(super) fn heard(&mut self, now: Millis, leaving: bool) {
        if !(leaving && self.leaving) {
            self.served = Some(now);
        }
        self.leaving = leaving;
    }

    pub(super) fn restart(&mut self, now: Millis) {
        self.started = Some(now);
        self.served_before = self.served;
    }

    /// Whether the server has sent a heartbeat in this term.
    pub(crate) fn has_reported(self) -> bool {
        self.served.is_some()
    }

    /// Whether the server has sent a heartbeat after `time`.
    pub(crate) fn has_reported_after(self, time: Millis) -> bool {
        self.served > Some(time)
    }

    /// Whether the server announced its stop less than [`STOP_WINDOW`] ago.
    pub(crate) fn began_to_stop(self, now: Millis) -> bool {
        self.leaving && is_within(self.served, STOP_WINDOW, now)
    }
}

/// Whether the member on `server` must stay in the set, because every other member is stopping, is down, or
/// has restarted since `server` left.
pub(crate) fn keeps(
    servers: &Statuses,
    record: &SegmentRecord,
    server: ServerId,
    now: Millis,
) -> bool {
    let own = servers[server].presence;
    let rejoins = !servers[server].liveness.is_dead() && is_within(own.started, REJOIN_WINDOW, now);
    let (left, mut last_start) =
        if rejoins { (own.served_before, own.started) } else { (own.served, None) };
    let mut is_stopping = false;
    for other in record.members.iter().filter(|m| m.server != server).map(|m| &servers[m.server]) {
        if other.presence.leaving {
            is_stopping = true;
        } else if other.is_up() {
            if other.presence.started <= left {
                return false;
            }
            last_start = last_start.max(other.presence.started);
        }
    }
    if last_start.is_some() { is_within(last_start, START_WINDOW, now) } else { is_stopping }
}

fn is_within(since: Option<Millis>, window: Millis, now: Millis) -> bool {
    since.is_some_and(|since| now.saturating_sub(since) < window)
}
