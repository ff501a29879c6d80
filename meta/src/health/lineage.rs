#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides whether a registering chunkserver's data directory is the current one (INV-STALE).
//!
//! A directory lists the runs that have used it. It is *stale* if the list lacks the run that registered last,
//! and a *duplicate* if that run is still sending heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{RunId, ServerId},
    lineage::is_recorded,
};

use crate::{
    fleet::{Detector, Liveness, Millis},
    state::{command::RegisterServer, rows::ServerRow},
};

/// Heartbeats that prove a run alive. Those that an exited process left in flight arrive together, so only
/// heartbeats at least [`BEAT_GAP`] apart count.
const BEATS: u32 = 3;
const BEAT_GAP: Millis = 100;
/// Silence after which a server at unchanged addresses counts as restarted: two and a half heartbeats.
const RESTART_SILENCE: Millis = 500;
/// How long a refusal stays in the health report.
const REPORTED_FOR: Millis = 10 * 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirectoryVerdict {
    Current,
    /// The registered run has not yet sent enough heartbeats to count as alive, nor been silent long enough to count as ended.
    Undecided,
    Stale,
    Duplicate,
}

/// Observes the registered run while another run asks to register.
pub(crate) struct Inquiry {
    /// The earliest time of the next heartbeat that counts.
    next: Millis,
    beats: u32,
}

impl Inquiry {
    pub(crate) fn new(now: Millis) -> Self {
        Self { next: now + 1, beats: 0 }
    }

    /// Judges the registration `new`, whose directory has recorded `runs`. Call it repeatedly while it is undecided.
    pub(crate) fn judge(
        &mut self,
        registered: &ServerRow,
        (new, runs): (&RegisterServer, &[u64]),
        detector: &Detector,
        now: Millis,
    ) -> DirectoryVerdict {
        if runs.is_empty() || registered.run == new.run || registered.run == RunId::default() {
            return DirectoryVerdict::Current;
        }
        if is_recorded(registered.run) && !runs.contains(&registered.run.0) {
            return DirectoryVerdict::Stale;
        }
        let same_place = registered.address.shards == new.shards;
        let (heard, silence) = detector.heartbeats.last_heard(registered.id, now);
        if let Some(heard) = heard.filter(|&heard| heard >= self.next) {
            self.next = heard + BEAT_GAP;
            self.beats += 1;
        }
        match detector.heartbeats.judge_last_run(registered.id, now) {
            Liveness::Dead { .. } => DirectoryVerdict::Current,
            Liveness::Leaving if same_place => DirectoryVerdict::Current,
            Liveness::Leaving => DirectoryVerdict::Undecided,
            _ if self.beats >= BEATS => DirectoryVerdict::Duplicate,
            _ if same_place && silence >= RESTART_SILENCE => DirectoryVerdict::Current,
            Liveness::Alive | Liveness::Suspect => DirectoryVerdict::Undecided,
        }
    }
}

/// Registrations in progress and recent refusals, on the leader.
#[derive(Debug, Default)]
pub(crate) struct Registrations {
    /// Servers with a registration between its verdict and its commit.
    pub(crate) committing: BTreeSet<ServerId>,
    refused: BTreeMap<ServerId, (Millis, String)>,
}

impl Registrations {
    pub(crate) fn refuse(&mut self, server: ServerId, now: Millis, message: String) {
        self.refused.insert(server, (now, message));
    }

    /// The subject and message of each recent refusal.
    pub(crate) fn refusals(&mut self, now: Millis) -> Vec<(String, String)> {
        self.refused.retain(|_, (at, _)| now < *at + REPORTED_FOR);
        self.refused.iter().map(|(id, (_, message))| (id.to_string(), message.clone())).collect()
    }

    pub(crate) fn forget(&mut self, server: ServerId) {
        self.refused.remove(&server);
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::lineage::recorded_run;

    use super::*;
    use crate::{
        fleet::Heartbeat,
        testing::{World, register},
    };

    #[test]
    fn only_the_latest_directory_of_a_silent_server_is_current() {
        use DirectoryVerdict::{Current, Duplicate, Stale, Undecided};
        let last = recorded_run(1);
        let new = recorded_run(2);
        let row = World::new(1).state.servers.get(&ServerId(1)).cloned().unwrap();
        let row = ServerRow { run: last, ..row };
        let here = RegisterServer { run: new, ..register(1, 1) };
        let elsewhere = RegisterServer { shards: vec![([10, 9, 9, 9], 1).into()], ..here.clone() };
        let whole = [last.0, new.0];
        let older = [new.0];
        // The registration arrives at 100.
        let verdict = |row: &ServerRow, new, runs: &[u64], beats: &[Millis], now| {
            let mut detector = Detector::new(1_000, 0);
            let mut inquiry = Inquiry::new(100);
            for &at in beats {
                detector.heard(ServerId(1), at, Heartbeat::default());
                inquiry.judge(row, (new, runs), &detector, at);
            }
            inquiry.judge(row, (new, runs), &detector, now)
        };
        for (case, new, runs, beats, now, expected) in [
            ("just killed", &here, &whole[..], &[90][..], 200, Undecided),
            ("heartbeats were in flight", &here, &whole, &[450, 451, 452, 453], 500, Undecided),
            ("restarted", &here, &whole, &[90], 600, Current),
            ("moved, too early", &elsewhere, &whole, &[90], 600, Undecided),
            ("moved", &elsewhere, &whole, &[90], 1_100, Current),
            ("clone", &elsewhere, &whole, &[200, 400, 600], 600, Duplicate),
            ("clone with the same addresses", &here, &whole, &[200, 400, 600], 600, Duplicate),
            ("older copy", &here, &older, &[90], 9_000, Stale),
            ("first release", &elsewhere, &[], &[200, 400, 600], 600, Current),
        ] {
            assert_eq!(verdict(&row, new, runs, beats, now), expected, "{case}");
        }
        let upgraded = ServerRow { run: RunId(0x4000), ..row };
        assert_eq!(verdict(&upgraded, &here, &older, &[90], 600), Current);
    }
}
