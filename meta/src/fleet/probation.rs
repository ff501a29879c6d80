//! The history of each server's failures: its crashes and silences, and its attempts to join replica sets.
//!
//! Probation ends by itself, and only lowers a server's priority. A set that cannot serve waits for at most
//! [`REJOIN_BACKOFF_MAX`] before it tries the server again.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::{Epoch, ReplicaId, RunId, SegmentId, ServerId},
    numeric::Backoff,
    record::Member,
};

use super::Millis;
use crate::state::ClusterState;

/// A server is unstable after this many crashes or silences within [`WINDOW`], which also limits all other memory.
pub(crate) const FAILURES: usize = 3;
pub(super) const WINDOW: Millis = 10 * 60_000;
/// A server stays unstable until it has run for this many times the mean interval between its failures.
const HOLD_INTERVALS: Millis = 3;
const HOLD_MIN: Millis = 10_000;
/// The delay before a former member's second rejoin, which doubles each time. Each cycle raises the epoch twice.
const REJOIN_BACKOFF_MIN: Millis = 1_000;
pub(super) const REJOIN_BACKOFF_MAX: Millis = 8_000;
/// A rejoin has succeeded once the replica has stayed in its set this long.
const STAYED_AFTER: Millis = 2 * REJOIN_BACKOFF_MAX;
const REJOIN_FORGOTTEN_AFTER: Millis = 60_000;
/// The delay before a spare is tried again. Without it, a server that cannot reach the primary would be chosen repeatedly.
const SPARE_BACKOFF_MIN: Millis = 2_000;
const SPARE_BACKOFF_MAX: Millis = 16_000;
/// How long a segment avoids a server that ran out of space for it.
const NO_SPACE_FOR: Millis = 60 * 60_000;

/// The reasons for which a server is on probation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    /// If the server keeps crashing or falling silent, the time that its latest failures span.
    pub(crate) failed_within: Option<Millis>,
    /// A segment whose set the server keeps dropping out of, although it sends heartbeats.
    pub(crate) fails_to_rejoin: Option<SegmentId>,
}

impl Standing {
    pub(crate) fn is_unstable(self) -> bool {
        self.failed_within.is_some()
    }
}

/// How a server joins a replica set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Spare(SegmentId),
    Former(ReplicaId),
}

/// A server's attempts to join one replica set.
#[derive(Clone, Copy, Debug, Default)]
struct Attempts {
    /// When a former member began to fail, or when a spare was last tried.
    since: Millis,
    /// The earliest time of the next attempt, and the latest delay.
    due: Millis,
    backoff: Millis,
    /// For a former member: the server's run and the set's epoch at the last check, and whether it has rejoined since.
    as_of: (RunId, Epoch),
    has_rejoined: bool,
}

#[derive(Clone, Debug, Default)]
struct History {
    /// When the server returned from its latest crashes or silences, newest first.
    returns: [Option<Millis>; FAILURES],
    attempts: BTreeMap<Role, Attempts>,
    /// The last set that the server left again after three successive rejoins, and when.
    failed_rejoin: Option<(SegmentId, Millis)>,
}

impl History {
    fn standing(&self, now: Millis) -> Standing {
        let failures = self.returns[0].zip(self.returns[FAILURES - 1]);
        let failed_within = failures.and_then(|(last, first)| {
            let span = last.saturating_sub(first);
            let hold = (HOLD_INTERVALS * span / (FAILURES as Millis - 1)).clamp(HOLD_MIN, WINDOW);
            (span <= WINDOW && now < last + hold).then_some(span)
        });
        Standing { failed_within, fails_to_rejoin: self.failed_rejoin.map(|(segment, _)| segment) }
    }
}

/// The failures that the leader has seen in its term.
#[derive(Clone, Debug, Default)]
pub(crate) struct Probation(BTreeMap<ServerId, History>);

impl Probation {
    /// Records that the server is back from a crash or a silence.
    pub(super) fn returned(&mut self, server: ServerId, now: Millis) {
        let returns = &mut self.0.entry(server).or_default().returns;
        returns.rotate_right(1);
        returns[0] = Some(now);
    }

    /// Forgets old failures, and the failed rejoins of servers for which another finding explains them.
    pub(super) fn prune(
        &mut self,
        state: &ClusterState,
        is_excused: impl Fn(ServerId) -> bool,
        now: Millis,
    ) {
        self.0.retain(|server, _| state.servers.contains(server));
        for (&server, history) in &mut self.0 {
            history
                .failed_rejoin
                .take_if(|(_, at)| now >= *at + STAYED_AFTER || is_excused(server));
            history.attempts.retain(|role, attempts| match role {
                Role::Spare(_) => now < attempts.due + WINDOW,
                Role::Former(_) => now < attempts.due + REJOIN_FORGOTTEN_AFTER,
            });
        }
    }

    /// If most of the `heard` servers fail, the cause is their power or the leader's network, and none is unstable.
    pub(super) fn standings(&self, heard: usize, now: Millis) -> BTreeMap<ServerId, Standing> {
        let mut all: BTreeMap<_, _> = self.0.iter().map(|(&id, h)| (id, h.standing(now))).collect();
        if 2 * all.values().filter(|standing| standing.is_unstable()).count() > heard {
            for standing in all.values_mut() {
                standing.failed_within = None;
            }
        }
        all
    }

    fn attempts(&self, server: ServerId, role: Role) -> Option<&Attempts> {
        self.0.get(&server)?.attempts.get(&role)
    }

    fn attempts_mut(&mut self, server: ServerId, role: Role) -> &mut Attempts {
        self.0.entry(server).or_default().attempts.entry(role).or_default()
    }

    /// Records an attempt to build a replica on a spare.
    pub(crate) fn spare_chosen(&mut self, segment: SegmentId, server: ServerId, now: Millis) {
        let attempts = self.attempts_mut(server, Role::Spare(segment));
        attempts.backoff =
            Backoff::new(SPARE_BACKOFF_MIN, SPARE_BACKOFF_MAX).after(attempts.backoff);
        attempts.due = attempts.due.max(now + attempts.backoff);
        attempts.since = now;
    }

    /// The time from which the segment may use the server as a spare again, if it has tried the server lately.
    pub(crate) fn spare_due(
        &self,
        segment: SegmentId,
        server: ServerId,
        is_blocked: bool,
    ) -> Option<Millis> {
        let Attempts { since, due, .. } = *self.attempts(server, Role::Spare(segment))?;
        Some(if is_blocked { due.min(since + REJOIN_BACKOFF_MAX) } else { due })
    }

    /// Records that a learner was abandoned for lack of space, and counts it as failing since `first`, so that spares take
    /// priority. Deleting the learner frees space, so without a backoff it would bounce between servers that are too small.
    pub(crate) fn had_no_space(
        &mut self,
        segment: SegmentId,
        learner: &Member,
        as_of: (RunId, Epoch),
        first: Millis,
        now: Millis,
    ) {
        self.attempts_mut(learner.server, Role::Spare(segment)).due = now + NO_SPACE_FOR;
        *self.attempts_mut(learner.server, Role::Former(learner.replica)) = Attempts {
            since: first,
            due: now,
            backoff: REJOIN_BACKOFF_MAX,
            as_of,
            has_rejoined: true,
        };
    }

    /// Whether a former member may rejoin now. An epoch change after [`rejoined`](Self::rejoined) means that it
    /// dropped out again. A server restart resets the backoff.
    pub(crate) fn may_rejoin(
        &mut self,
        segment: SegmentId,
        former: &Member,
        as_of: (RunId, Epoch),
        now: Millis,
    ) -> bool {
        let fresh = Attempts { since: now, due: now, as_of, ..Attempts::default() };
        let history = self.0.entry(former.server).or_default();
        let known = history.attempts.entry(Role::Former(former.replica)).or_insert(fresh);
        let has_left = known.has_rejoined && known.as_of != as_of;
        if known.as_of.0 != as_of.0 || has_left && now > known.due + STAYED_AFTER {
            *known = fresh;
        } else if has_left {
            known.backoff =
                Backoff::new(REJOIN_BACKOFF_MIN, REJOIN_BACKOFF_MAX).after(known.backoff);
            known.has_rejoined = false;
            known.due = now + known.backoff;
        }
        known.as_of = as_of;
        if !known.has_rejoined && known.backoff >= 4 * REJOIN_BACKOFF_MIN {
            history.failed_rejoin = Some((segment, now));
        }
        now >= known.due
    }

    /// Records that a former member was added as a learner. Must follow [`may_rejoin`](Self::may_rejoin).
    pub(crate) fn rejoined(&mut self, former: &Member) {
        self.attempts_mut(former.server, Role::Former(former.replica)).has_rejoined = true;
    }

    /// Forgets a former member's attempts, because their failure has another cause.
    pub(crate) fn pardon(&mut self, former: &Member) {
        if let Some(history) = self.0.get_mut(&former.server) {
            history.attempts.remove(&Role::Former(former.replica));
        }
    }

    /// When a former member started flapping, or `None` if it is stable or its server has restarted.
    pub(crate) fn failing_since(&self, former: &Member, run: RunId, now: Millis) -> Option<Millis> {
        let known = self.attempts(former.server, Role::Former(former.replica))?;
        let has_stayed = known.has_rejoined && now > known.due + STAYED_AFTER;
        (known.backoff > 0 && known.as_of.0 == run && !has_stayed).then_some(known.since)
    }
}
