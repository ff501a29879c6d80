#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Distinguishes a stop or start of a whole replica set from the loss of one member. Shrinking such a set would keep no
//! client running, and would leave it unable to survive a server that fails to start.

use std::collections::BTreeMap;

use tidewater_proto::{ids::ServerId, record::SegmentRecord};

use super::detector::Millis;

/// How long a stopping server stays in its sets, in case the other members stop too. It keeps serving meanwhile.
pub(crate) const STOP_WINDOW: Millis = 1_000;
/// How long a restarting set waits for its next member.
pub(crate) const START_WINDOW: Millis = 10_000;
/// Time for a restarted member to answer its primary, including the lease that it must wait out.
const REJOIN_WINDOW: Millis = 3_000;

#[derive(Clone, Copy, Debug, Default)]
struct Presence {
    /// The latest heartbeat, or the first that announced a stop.
    served: Option<Millis>,
    leaving: bool,
    /// The latest restart.
    started: Option<Millis>,
    /// The value of `served` at the latest restart.
    served_before: Option<Millis>,
}

/// The stops and restarts of chunkservers that the leader has seen in its term.
#[derive(Clone, Debug, Default)]
pub(crate) struct Restarts(BTreeMap<ServerId, Presence>);

impl Restarts {
    pub(super) fn heard(&mut self, server: ServerId, now: Millis, leaving: bool) {
        let presence = self.0.entry(server).or_default();
        if !(leaving && presence.leaving) {
            presence.served = Some(now);
        }
        presence.leaving = leaving;
    }

    /// Records that a known server has registered a new run.
    pub(super) fn started(&mut self, server: ServerId, now: Millis) {
        let presence = self.0.entry(server).or_default();
        presence.started = Some(now);
        presence.served_before = presence.served;
    }

    pub(super) fn forget(&mut self, server: ServerId) {
        self.0.remove(&server);
    }

    /// Whether `server` announced its stop less than [`STOP_WINDOW`] ago.
    pub(crate) fn began_to_stop(&self, server: ServerId, now: Millis) -> bool {
        self.0.get(&server).is_some_and(|p| p.leaving && is_within(p.served, STOP_WINDOW, now))
    }

    /// Whether the member on `server` must stay in the set, because every other member is stopping, is down, or
    /// has restarted since `server` left.
    pub(crate) fn keeps(
        &self,
        record: &SegmentRecord,
        server: ServerId,
        now: Millis,
        is_dead: impl Fn(ServerId) -> bool,
    ) -> bool {
        let own = self.0.get(&server).copied().unwrap_or_default();
        let rejoins = !is_dead(server) && is_within(own.started, REJOIN_WINDOW, now);
        let (left, mut last_start) =
            if rejoins { (own.served_before, own.started) } else { (own.served, None) };
        let mut is_stopping = false;
        for other in record.members.iter().map(|m| m.server).filter(|&other| other != server) {
            match self.0.get(&other).filter(|p| p.leaving || !is_dead(other)) {
                None => {}
                Some(presence) if presence.leaving => is_stopping = true,
                Some(presence) if presence.started > left => {
                    last_start = last_start.max(presence.started);
                }
                Some(_) => return false,
            }
        }
        if last_start.is_some() { is_within(last_start, START_WINDOW, now) } else { is_stopping }
    }
}

fn is_within(since: Option<Millis>, window: Millis, now: Millis) -> bool {
    since.is_some_and(|since| now.saturating_sub(since) < window)
}
