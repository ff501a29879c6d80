//! The probes of one directed path, and what their results show.

use tidewater_proto::rpc::PathFault;

use super::picture::Fault;
use crate::fleet::Millis;

/// A path that has begun to fail this many times, without a clean run in between, is lossy.
const LOSSY_EPISODES: u8 = 3;
/// Consecutive successes that end a path's record of failures.
const CLEAN_RUN: u8 = 20;
/// The same for a lossy path, whose server gets data again afterwards. A path that loses 15 % of its packets passes that
/// many in 0.03 % of attempts.
const LOSSY_CLEAN_RUN: u8 = 50;
/// The pause between the probes of a path whose fault is established.
const BROKEN_PAUSE: Millis = 1_000;
/// An order without a result is given up after this time. A heartbeat or its reply was lost.
const ORDER_TIMEOUT: Millis = 1_800;
/// How long a path without failures is remembered after its last probe.
const REMEMBERED_FOR: Millis = 5_000;

/// How a probe failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) kind: PathFault,
    pub(super) port: u32,
}

/// A failed probe whose target has yet to show that it was running.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unconfirmed {
    pub(super) failure: Failure,
    pub(super) ordered_at: Millis,
    pub(super) reported_at: Millis,
}

/// The failures since the last clean run.
#[derive(Clone, Copy, Debug)]
struct Trouble {
    latest: Failure,
    since: Millis,
    episodes: u8,
    /// One of these two runs is zero.
    failures: u8,
    successes: u8,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Path {
    is_wanted: bool,
    /// The consecutive successes that have been asked for, and those since then.
    run_wanted: u8,
    run: u8,
    ordered_at: Option<Millis>,
    pub(super) unconfirmed: Option<Unconfirmed>,
    /// When the latest probe with a result was ordered.
    measured_at: Option<Millis>,
    trouble: Option<Trouble>,
}

impl Path {
    /// Asks for one more probe.
    pub(super) fn want(&mut self) {
        self.is_wanted = true;
    }

    /// Lets each success order another probe, until `length` of them have succeeded in a row.
    pub(super) fn want_run(&mut self, length: u8) {
        self.run_wanted = length;
        self.run = 0;
    }

    pub(super) fn has_finished_run(&self) -> bool {
        self.run >= self.run_wanted
    }

    /// Whether a probe has failed since the last clean run.
    pub(super) fn has_failed_lately(&self) -> bool {
        self.trouble.is_some()
    }

    /// A path that has only this one's count of episodes, if there are any.
    pub(super) fn history(&self) -> Option<Self> {
        let trouble = Trouble { failures: 0, ..self.trouble? };
        Some(Self { trouble: Some(trouble), ..Self::default() })
    }

    /// Requests a probe, unless a probe that was ordered at `time` or later is running or has a result.
    pub(super) fn want_since(&mut self, time: Millis) {
        let unconfirmed = self.unconfirmed.map(|unconfirmed| unconfirmed.ordered_at);
        let latest = self.measured_at.max(self.ordered_at).max(unconfirmed);
        self.is_wanted |= latest.is_none_or(|latest| latest < time);
    }

    /// Returns whether a probe is due, and if so records the order.
    pub(super) fn take_order(&mut self, now: Millis) -> bool {
        let is_running = self.ordered_at.is_some_and(|at| now < at + ORDER_TIMEOUT);
        let is_repeated = self.trouble.is_some_and(|trouble| {
            let pause = if trouble.failures >= 2 { BROKEN_PAUSE } else { 0 };
            self.measured_at.is_none_or(|at| now >= at + pause)
        });
        let is_lost = self.ordered_at.is_some() && !is_running;
        if is_running || self.unconfirmed.is_some() || !(self.is_wanted || is_repeated || is_lost) {
            return false;
        }
        self.is_wanted = false;
        self.ordered_at = Some(now);
        true
    }

    /// Takes the result of the running probe. A failure counts only once [`Self::fail`] confirms it.
    pub(super) fn report(&mut self, failure: Option<Failure>, now: Millis) {
        let Some(ordered_at) = self.ordered_at.take() else { return };
        if let Some(failure) = failure {
            self.unconfirmed = Some(Unconfirmed { failure, ordered_at, reported_at: now });
            self.run = 0;
            return;
        }
        self.run = self.run.saturating_add(1);
        self.is_wanted |= !self.has_finished_run();
        self.measured_at = Some(ordered_at);
        if let Some(trouble) = &mut self.trouble {
            trouble.failures = 0;
            trouble.successes += 1;
        }
        self.trouble.take_if(|trouble| {
            let is_lossy = trouble.episodes >= LOSSY_EPISODES;
            trouble.successes >= if is_lossy { LOSSY_CLEAN_RUN } else { CLEAN_RUN }
        });
    }

    /// Counts a failure. Returns whether the path was considered to work before.
    pub(super) fn fail(&mut self, Unconfirmed { failure, ordered_at, .. }: Unconfirmed) -> bool {
        let was_working = self.fault().is_none();
        let first =
            Trouble { latest: failure, since: ordered_at, episodes: 0, failures: 0, successes: 0 };
        let trouble = self.trouble.get_or_insert(first);
        if was_working {
            trouble.since = ordered_at;
        }
        if trouble.failures == 0 {
            trouble.episodes = trouble.episodes.saturating_add(1);
        }
        trouble.latest = failure;
        trouble.failures = trouble.failures.saturating_add(1);
        trouble.successes = 0;
        self.measured_at = Some(ordered_at);
        was_working
    }

    pub(super) fn fault(&self) -> Option<Fault> {
        let trouble = self.trouble?;
        let is_lossy = trouble.episodes >= LOSSY_EPISODES;
        (is_lossy || trouble.failures > 0).then_some(Fault {
            kind: trouble.latest.kind,
            port: trouble.latest.port,
            since: trouble.since,
            is_lasting: is_lossy || trouble.failures >= 2,
            is_lossy: is_lossy && trouble.failures < CLEAN_RUN,
        })
    }

    /// Whether a probe that was ordered at `time` or later has a result.
    pub(super) fn is_measured_since(&self, time: Millis) -> bool {
        self.measured_at.is_some_and(|at| at >= time)
    }

    /// Whether dropping the entry would lose nothing of use.
    pub(super) fn is_obsolete(&self, now: Millis) -> bool {
        !self.is_wanted
            && self.ordered_at.is_none()
            && self.unconfirmed.is_none()
            && self.trouble.is_none()
            && self.measured_at.is_none_or(|at| now >= at + REMEMBERED_FOR)
    }
}
