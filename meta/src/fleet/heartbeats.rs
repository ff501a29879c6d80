//! Decides from heartbeats which servers are alive. Silence does not count while the leader itself is slow, unless the
//! leader has kept hearing the other servers, or the server's process has exited.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    feature_level::OLDEST,
    ids::{RunId, ServerId},
    rpc,
};

use super::{Millis, latencies::Sample, restarts::Presence};
use crate::state::rows::Device;

/// A slow leader stops excusing a server's silence after this many failure timeouts, once it has handled
/// [`SLOW_ROUNDS`] heartbeats per server.
pub(crate) const SLOW_TIMEOUTS: u64 = 5;
const SLOW_ROUNDS: u64 = 10;
/// The failure timeouts after which no silence is excused, however few heartbeats have arrived.
const SLOW_TIMEOUTS_MAX: u64 = 120;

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
        /// The start of the silence, without the part that is excused.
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

impl Heartbeat {
    /// Whether the server lacks CPU time, so that its timeouts and latencies say little about its peers.
    pub(crate) fn is_starved(&self) -> bool {
        self.health.cpu_shortage() != rpc::CpuShortage::None
    }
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

/// The leader's clocks at the start of a silence.
#[derive(Clone, Copy, Debug, Default)]
struct Clocks {
    /// Timeouts run from here. It advances while the silence is excused.
    time: Millis,
    /// The time that the leader has run. A pause counts as one failure timeout at most.
    run: Millis,
    heartbeats: u64,
}

#[derive(Clone, Debug, Default)]
struct Seen {
    at: Millis,
    silence: Clocks,
    beat: Option<Heartbeat>,
    /// Whether a heartbeat has followed the registration. Until then, silence is part of the start.
    has_started: bool,
    /// Whether other servers have found the server's ports closed since its last heartbeat.
    has_exited: bool,
    presence: Presence,
}

/// The latest heartbeat of each chunkserver.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heartbeats {
    dead_after: Millis,
    /// The clocks at the last tick.
    clocks: Clocks,
    /// The silence of the servers that have sent no heartbeat in this term.
    unheard: Clocks,
    /// The time of the last [`Self::pulse`], and whether the leader was slow then.
    pulse: Option<(Millis, bool)>,
    /// The deadline for servers to convert their data directories after an old cluster's feature level was raised.
    converted_by: Millis,
    seen: BTreeMap<ServerId, Seen>,
    /// The highest server id before the first join of this term. A server with a higher id is new, and counts as dead
    /// until its first heartbeat.
    joined_after: Option<ServerId>,
}

impl Heartbeats {
    pub(super) fn new(dead_after: Millis, now: Millis) -> Self {
        let clocks = Clocks { time: now, ..Clocks::default() };
        Self { dead_after, clocks, unheard: clocks, ..Self::default() }
    }

    pub(super) fn next_term(&self, now: Millis) -> Self {
        let pulse = self.pulse.map(|(_, is_slow)| (now, is_slow));
        Self { converted_by: self.converted_by, pulse, ..Self::new(self.dead_after, now) }
    }

    /// Must be called regularly. A long gap means that this process stalled and missed heartbeats.
    pub(crate) fn tick(&mut self, now: Millis) {
        let gap = now.saturating_sub(self.clocks.time);
        self.clocks.time = now;
        self.clocks.run += gap.min(self.dead_after);
        if gap > self.dead_after / 2 {
            self.excuse(gap, now);
        }
    }

    /// Takes the leader's latest measurement of its own CPU time.
    pub(crate) fn pulse(&mut self, shortage: rpc::CpuShortage, now: Millis) {
        self.tick(now);
        let is_slow = shortage != rpc::CpuShortage::None;
        if let Some((before, _)) = self.pulse.replace((now, is_slow)).filter(|_| is_slow) {
            self.excuse(now.saturating_sub(before), now);
        }
    }

    /// Takes the last `period` off each silence. After a long one, servers get a full timeout to reconnect.
    fn excuse(&mut self, period: Millis, now: Millis) {
        let Self { dead_after, clocks, .. } = *self;
        let rounds = SLOW_ROUNDS * self.seen.len().max(1) as u64;
        let excusable = self.seen.values_mut().filter(|seen| !seen.has_exited);
        for start in excusable.map(|seen| &mut seen.silence).chain([&mut self.unheard]) {
            let was_dead = start.time + dead_after + period <= now;
            let has_heard_others = clocks.heartbeats - start.heartbeats >= rounds;
            let timeouts = if has_heard_others { SLOW_TIMEOUTS } else { SLOW_TIMEOUTS_MAX };
            if !was_dead && clocks.run - start.run < timeouts * dead_after {
                start.time =
                    if period > dead_after / 2 { now } else { now.min(start.time + period) };
            }
        }
    }

    /// Stops excusing a server's current silence. A kernel refuses connections however little CPU time anyone has.
    pub(super) fn note_exit(&mut self, server: ServerId) {
        if let Some(seen) = self.seen.get_mut(&server) {
            seen.has_exited = true;
        }
    }

    pub(crate) fn is_leader_slow(&self) -> bool {
        self.pulse.is_some_and(|(_, is_slow)| is_slow)
    }

    pub(crate) fn last_tick(&self) -> Millis {
        self.clocks.time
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
        seen.has_exited = false;
        seen.presence.heard(now, beat.leaving);
        self.clocks.heartbeats += u64::from(now > seen.at);
        seen.silence = self.clocks;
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
        self.judge_from(converted_by, server, now)
    }

    /// Like [`Self::judge`], but without the grace period for converting a directory. Shows whether the server's last run
    /// has ended.
    pub(crate) fn judge_last_run(&self, server: ServerId, now: Millis) -> Liveness {
        self.judge_from(0, server, now)
    }

    fn judge_from(&self, grace_from: Millis, server: ServerId, now: Millis) -> Liveness {
        let since = self.silent_since(server).max(grace_from);
        if self.beat(server).is_none() && self.is_new(server) {
            return Liveness::Dead { since };
        }
        // A pulse that is overdue means that the leader has stalled, and has yet to notice.
        let now = if self.pulse.is_some() { now.min(self.clocks.time) } else { now };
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

    fn is_new(&self, server: ServerId) -> bool {
        self.joined_after.is_some_and(|newest| server > newest)
    }

    /// Whether the server has registered in this term, and has yet to send its first heartbeat.
    pub(crate) fn is_starting(&self, server: ServerId) -> bool {
        self.beat(server).is_none() && (self.is_new(server) || self.seen.contains_key(&server))
    }

    /// The time of the server's last heartbeat in this term, and the length of its unexcused silence.
    pub(crate) fn last_heard(&self, server: ServerId, now: Millis) -> (Option<Millis>, Millis) {
        let heard = self.seen.get(&server).map(|seen| seen.at);
        (heard, now.saturating_sub(self.silent_since(server)))
    }

    fn silent_since(&self, server: ServerId) -> Millis {
        self.seen.get(&server).map_or(self.unheard.time, |seen| seen.silence.time)
    }

    pub(super) fn beat(&self, server: ServerId) -> Option<&Heartbeat> {
        self.seen.get(&server)?.beat.as_ref()
    }
}
