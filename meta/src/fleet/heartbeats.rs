//! Decides from heartbeats which servers are alive.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    feature_level::OLDEST,
    ids::{RunId, ServerId},
    rpc,
};

use super::{Millis, latencies::Sample, restarts::Presence};
use crate::state::rows::Device;

/// A server's liveness as judged by the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Liveness {
    #[default]
    Alive,
    /// No heartbeat for half the failure timeout.
    Suspect,
    /// The server announced a shutdown and is treated as dead.
    Leaving,
    /// No heartbeat for the full failure timeout.
    Dead {
        /// Time of the last heartbeat, or the start of the grace period if later.
        since: Millis,
    },
}

impl Liveness {
    pub(crate) fn is_dead(self) -> bool {
        matches!(self, Self::Leaving | Self::Dead { .. })
    }
}

/// The contents of a chunkserver's heartbeat.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Heartbeat {
    pub(crate) run: RunId,
    pub(crate) devices: Vec<Device>,
    /// Peers from which the server recently received data-plane traffic.
    pub(crate) hears: BTreeSet<ServerId>,
    pub(crate) load: f64,
    /// The server is low on space and rejects new data.
    pub(crate) low: bool,
    /// The server is shutting down.
    pub(crate) leaving: bool,
    /// The highest feature level that the server supports, if this build supports a higher one.
    pub(crate) older_level: Option<u32>,
    /// Latencies observed since the previous heartbeat.
    pub(crate) latencies: Vec<Sample>,
    pub(crate) backpressure: rpc::Backpressure,
    pub(crate) health: rpc::ProcessHealth,
}

/// What happened to a server between a heartbeat and the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gap {
    None,
    /// The server restarted after a graceful stop, or was silent while it started.
    Start,
    /// The server crashed, or was silent for longer than the failure timeout.
    Failure,
}

#[derive(Clone, Debug, Default)]
struct Seen {
    at: Millis,
    beat: Option<Heartbeat>,
    /// Whether a heartbeat has followed the registration. Until then, silence is part of the start.
    has_started: bool,
    presence: Presence,
}

/// The latest heartbeat of each chunkserver.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heartbeats {
    dead_after: Millis,
    /// Start of the grace period after an election or a local stall. Timeouts run from here at the earliest.
    grace_from: Millis,
    /// The deadline for servers to convert their data directories after an old cluster's feature level was raised.
    converted_by: Millis,
    last_tick: Millis,
    seen: BTreeMap<ServerId, Seen>,
    /// The highest server id before the first join of this term. A server with a higher id is new, and counts as dead
    /// until its first heartbeat.
    joined_after: Option<ServerId>,
}

impl Heartbeats {
    pub(super) fn new(dead_after: Millis, now: Millis) -> Self {
        Self { dead_after, grace_from: now, last_tick: now, ..Self::default() }
    }

    pub(super) fn next_term(&self, now: Millis) -> Self {
        Self { converted_by: self.converted_by, ..Self::new(self.dead_after, now) }
    }

    /// Must be called regularly. A long gap means that this process stalled and missed heartbeats, so the
    /// grace period restarts.
    pub(crate) fn tick(&mut self, now: Millis) {
        if now.saturating_sub(self.last_tick) > self.dead_after / 2 {
            self.grace_from = now;
        }
        self.last_tick = now;
    }

    pub(crate) fn last_tick(&self) -> Millis {
        self.last_tick
    }

    /// Starts the failure timeout at `until` for the servers that have not reported with a current release.
    pub(crate) fn await_conversions(&mut self, until: Millis) {
        self.converted_by = until;
    }

    /// Counts every server after `newest` as dead until it reports that it is serving. Must precede the proposal that
    /// adds a server, or the grace period would cover the new row.
    pub(crate) fn expect_new_server(&mut self, newest: ServerId) {
        self.joined_after.get_or_insert(newest);
    }

    /// Records that a known server has registered a new run. Must precede that run's first heartbeat.
    pub(crate) fn restarted(&mut self, server: ServerId, now: Millis) {
        self.seen.entry(server).or_default().presence.restart(now);
    }

    pub(super) fn heard(&mut self, server: ServerId, now: Millis, beat: Heartbeat) -> Gap {
        // Processing a heartbeat shows that this process is not stalled, even if the leader loop is busy.
        self.tick(now);
        let was_dead = self.judge(server, now).is_dead();
        let seen = self.seen.entry(server).or_default();
        let is_new_run = seen.beat.as_ref().is_some_and(|last| last.run != beat.run);
        let was_serving = seen.beat.as_ref().is_some_and(|last| !last.leaving);
        let gap = if was_serving && (is_new_run || was_dead && seen.has_started) {
            Gap::Failure
        } else if is_new_run || was_serving && was_dead {
            Gap::Start
        } else {
            Gap::None
        };
        seen.has_started = was_serving && !is_new_run;
        seen.presence.heard(now, beat.leaving);
        seen.at = now;
        seen.beat = Some(beat);
        gap
    }

    pub(super) fn forget(&mut self, server: ServerId) {
        self.seen.remove(&server);
    }

    pub(super) fn servers_heard(&self) -> usize {
        self.seen.len()
    }

    pub(super) fn presence(&self, server: ServerId) -> Presence {
        self.seen.get(&server).map(|seen| seen.presence).unwrap_or_default()
    }

    pub(super) fn judge(&self, server: ServerId, now: Millis) -> Liveness {
        let is_older = |beat: &Heartbeat| beat.older_level.is_some_and(|level| level < OLDEST);
        let may_be_converting = self.beat(server).is_none_or(is_older);
        let converted_by = if may_be_converting { self.converted_by } else { 0 };
        self.judge_from(self.grace_from.max(converted_by), server, now)
    }

    /// Like [`Self::judge`], but without the grace period for converting a directory. Shows whether the server's last run
    /// has ended.
    pub(crate) fn judge_last_run(&self, server: ServerId, now: Millis) -> Liveness {
        self.judge_from(self.grace_from, server, now)
    }

    fn judge_from(&self, grace_from: Millis, server: ServerId, now: Millis) -> Liveness {
        let heard = self.seen.get(&server).map_or(0, |seen| seen.at);
        let since = heard.max(grace_from);
        if self.beat(server).is_none() && self.joined_after.is_some_and(|newest| server > newest) {
            return Liveness::Dead { since };
        }
        let silent = now.saturating_sub(since);
        if silent >= self.dead_after {
            Liveness::Dead { since }
        } else if self.beat(server).is_some_and(|beat| beat.leaving) {
            Liveness::Leaving
        } else if silent >= self.dead_after / 2 {
            Liveness::Suspect
        } else {
            Liveness::Alive
        }
    }

    /// The time of the server's last heartbeat in this term, and the length of its silence, counted from `grace_from` at
    /// the earliest.
    pub(crate) fn last_heard(&self, server: ServerId, now: Millis) -> (Option<Millis>, Millis) {
        let heard = self.seen.get(&server).map(|seen| seen.at);
        (heard, now.saturating_sub(heard.unwrap_or(0).max(self.grace_from)))
    }

    pub(super) fn beat(&self, server: ServerId) -> Option<&Heartbeat> {
        self.seen.get(&server)?.beat.as_ref()
    }
}
