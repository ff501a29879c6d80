#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds the chunkservers that keep crashing or falling silent. Each failure stalls the writes to their segments, so
//! repair prefers a spare to taking such a server back.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::ServerId;

use super::detector::Millis;

/// A server is unstable after this many failures within [`WINDOW`].
const FAILURES: usize = 3;
const WINDOW: Millis = 10 * 60_000;
/// A server stays unstable until it has run for this many times the mean interval between its failures.
const HOLD_INTERVALS: Millis = 3;
const HOLD_MIN: Millis = 10_000;

#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// When the server returned from its latest failures, newest first.
    returns: [Option<Millis>; FAILURES],
    /// Whether a heartbeat has followed the registration. Until then, silence is part of the start.
    has_started: bool,
}

impl History {
    /// The time that the latest failures span, if they make the server unstable at `now`.
    fn unstable_span(&self, now: Millis) -> Option<Millis> {
        let (last, first) = self.returns[0].zip(self.returns[FAILURES - 1])?;
        let span = last.saturating_sub(first);
        let hold = (HOLD_INTERVALS * span / (FAILURES as Millis - 1)).clamp(HOLD_MIN, WINDOW);
        (span <= WINDOW && now < last + hold).then_some(span)
    }
}

/// What happened to a server between a heartbeat and the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gap {
    /// The heartbeat arrived within the failure timeout.
    None,
    /// The server was silent for longer than the failure timeout, but did not restart.
    Silence,
    /// The server restarted without announcing that it would stop.
    Crash,
    /// The server restarted after a graceful stop, or this leader has not heard from it before.
    Start,
}

/// The failures that the leader has seen in its term.
#[derive(Clone, Debug, Default)]
pub(super) struct Instability(BTreeMap<ServerId, History>);

impl Instability {
    pub(super) fn heard(&mut self, server: ServerId, now: Millis, gap: Gap) {
        let history = self.0.entry(server).or_default();
        if gap == Gap::Crash || gap == Gap::Silence && history.has_started {
            history.returns.rotate_right(1);
            history.returns[0] = Some(now);
        }
        history.has_started = matches!(gap, Gap::None | Gap::Silence);
    }

    pub(super) fn forget(&mut self, server: ServerId) {
        self.0.remove(&server);
    }

    /// The unstable servers. If most servers fail, the cause is their power or the leader's network, and none is blamed.
    pub(super) fn servers(&self, now: Millis) -> BTreeSet<ServerId> {
        let unstable = self.0.iter().filter(|(_, history)| history.unstable_span(now).is_some());
        let unstable: BTreeSet<_> = unstable.map(|(&server, _)| server).collect();
        if 2 * unstable.len() > self.0.len() { BTreeSet::new() } else { unstable }
    }

    /// The subjects and messages of `NODE_UNSTABLE`.
    pub(super) fn findings(&self, now: Millis) -> Vec<(String, String)> {
        let found = self.servers(now).into_iter().filter_map(|server| {
            let seconds = self.0.get(&server)?.unstable_span(now)?.div_ceil(1_000);
            let message = format!(
                "the server has crashed or fallen silent {FAILURES} times in {seconds} s, so spares replace its \
                 replicas where possible; check its log, its memory and its link to the meta nodes"
            );
            Some((server.to_string(), message))
        });
        found.collect()
    }
}
