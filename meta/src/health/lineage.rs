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
    health::detector::{Detector, Liveness, Millis},
    state::{command::RegisterServer, rows::ServerRow},
};

/// A heartbeat that arrives this long after a registration was not left in flight by a process that has exited.
const IN_FLIGHT: Millis = 300;
/// Silence after which a server at unchanged addresses counts as restarted: two and a half heartbeats.
const RESTART_SILENCE: Millis = 500;
/// How long a refusal stays in the health report.
const REPORTED_FOR: Millis = 10 * 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Current,
    /// The registered run has been neither heard nor silent for long enough.
    Undecided,
    Stale,
    Duplicate,
}

/// Judges a registration that arrived at `asked`, from a directory that has recorded `runs`.
pub(crate) fn judge(
    registered: &ServerRow,
    (new, runs): (&RegisterServer, &[u64]),
    detector: &Detector,
    (asked, now): (Millis, Millis),
) -> Verdict {
    if runs.is_empty() || registered.run == new.run || registered.run == RunId::default() {
        return Verdict::Current;
    }
    if is_recorded(registered.run) && !runs.contains(&registered.run.0) {
        return Verdict::Stale;
    }
    let same_place = registered.address.shards == new.shards;
    let (heard, silence) = detector.last_heard(registered.id, now);
    match detector.judge(registered.id, now) {
        Liveness::Dead { .. } => Verdict::Current,
        Liveness::Leaving if same_place => Verdict::Current,
        Liveness::Leaving => Verdict::Undecided,
        _ if heard >= Some(asked + IN_FLIGHT) => Verdict::Duplicate,
        _ if same_place && silence >= RESTART_SILENCE => Verdict::Current,
        Liveness::Alive | Liveness::Suspect => Verdict::Undecided,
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
        health::detector::Heartbeat,
        testing::{World, register},
    };

    #[test]
    fn only_the_latest_directory_of_a_silent_server_is_current() {
        use Verdict::{Current, Duplicate, Stale, Undecided};
        let (last, new) = (recorded_run(1), recorded_run(2));
        let row = World::new(1).state.servers.get(&ServerId(1)).cloned().unwrap();
        let row = ServerRow { run: last, ..row };
        let here = RegisterServer { run: new, ..register(1, 1) };
        let elsewhere = RegisterServer { shards: vec![([10, 9, 9, 9], 1).into()], ..here.clone() };
        let (whole, older) = ([last.0, new.0], [new.0]);
        let verdict = |row: &ServerRow, new, runs: &[u64], heard, now| {
            let mut detector = Detector::new(1_000, heard);
            detector.heard(ServerId(1), heard, Heartbeat::default());
            judge(row, (new, runs), &detector, (100, now))
        };
        for (case, new, runs, heard, now, expected) in [
            ("just killed", &here, &whole[..], 90, 200, Undecided),
            ("heartbeat in flight", &here, &whole, 150, 200, Undecided),
            ("restarted", &here, &whole, 90, 600, Current),
            ("moved, too early", &elsewhere, &whole, 90, 600, Undecided),
            ("moved", &elsewhere, &whole, 90, 1_100, Current),
            ("clone", &elsewhere, &whole, 450, 500, Duplicate),
            ("clone with the same addresses", &here, &whole, 450, 500, Duplicate),
            ("older copy", &here, &older, 90, 9_000, Stale),
            ("first release", &elsewhere, &[], 450, 500, Current),
        ] {
            assert_eq!(verdict(&row, new, runs, heard, now), expected, "{case}");
        }
        let upgraded = ServerRow { run: RunId(0x4000), ..row };
        assert_eq!(verdict(&upgraded, &here, &older, 90, 600), Current);
    }
}
