//! Turns the latencies in heartbeats into the edges that [slowness detection](super::slowness) compares.
//!
//! A saturated server holds writes back until its destage round ends. Equal servers do so at different moments, so each in
//! turn looks far slower than the others. Only the server itself knows the reason, and reports it as backpressure. A latency
//! that backpressure explains is excused: it is neither slow nor part of the baseline.
//!
//! A slow device behind a fast journal also causes backpressure. Its destage rounds give it away, because a round starts at a
//! fixed amount of data, and so lasts as long as the device needs, whatever the write rate.

use std::collections::{BTreeMap, VecDeque};

use tidewater_proto::{ids::ServerId, rpc::Backpressure};

use super::{Millis, slowness::Edge};

/// How long a latency sample stays valid.
const SAMPLE_TTL: Millis = 1_000;
/// The subject and the observer report the same moment up to this far apart.
const SKEW: Millis = 500;
/// Reports of backpressure kept per server. They span 8 s, and a peer's sample is abandoned after 5 s.
const REPORTS_MAX: usize = 40;
/// A record may wait for two delays, so pacing may be half of a latency of this many.
const DELAYS_EXCUSED: u64 = 4;

/// A latency as a heartbeat reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) subject: ServerId,
    pub(crate) micros: u64,
    /// The transfer time that the observer has deducted from `micros`.
    pub(crate) deducted_us: u64,
}

#[derive(Clone, Debug, Default)]
struct History {
    round_ms: u64,
    /// The latest heartbeats that reported delayed or refused writes, with their arrival times.
    reports: VecDeque<(Millis, Backpressure)>,
}

/// The recent latencies and backpressure of all servers.
#[derive(Clone, Debug, Default)]
pub(super) struct Latencies {
    /// The latest sample and its arrival time, by observer and subject.
    samples: BTreeMap<(ServerId, ServerId), (Millis, Sample)>,
    servers: BTreeMap<ServerId, History>,
}

impl Latencies {
    pub(super) fn heard(
        &mut self,
        server: ServerId,
        now: Millis,
        samples: &[Sample],
        report: Backpressure,
    ) {
        self.samples
            .extend(samples.iter().map(|&sample| ((server, sample.subject), (now, sample))));
        let history = self.servers.entry(server).or_default();
        history.round_ms = report.round_ms;
        if report.delay_us > 0 || report.refused {
            history.reports.push_front((now, report));
            history.reports.truncate(REPORTS_MAX);
        }
    }

    pub(super) fn forget(&mut self, server: ServerId) {
        self.servers.remove(&server);
    }

    /// Drops expired samples and returns the rest. A subject whose destage rounds last `factor` times as long as the
    /// observer's is not excused.
    pub(super) fn edges(&mut self, now: Millis, factor: u64) -> Vec<Edge> {
        self.samples.retain(|_, (at, _)| now.saturating_sub(*at) <= SAMPLE_TTL);
        let edges = self.samples.iter().map(|(&(observer, subject), &(at, sample))| {
            let is_excused = self.is_excused(observer, at, sample, factor);
            let measured_us = (!is_excused).then_some(sample.micros + sample.deducted_us);
            let micros = if is_excused { 0 } else { sample.micros };
            Edge { measured_us, ..Edge::new(observer, subject, micros) }
        });
        edges.collect()
    }

    fn is_excused(&self, observer: ServerId, at: Millis, sample: Sample, factor: u64) -> bool {
        let Some(subject) = self.servers.get(&sample.subject) else { return false };
        let is_peer = observer != sample.subject;
        let usual_ms = self.servers.get(&observer).map_or(0, |history| history.round_ms);
        if is_peer && usual_ms > 0 && subject.round_ms >= usual_ms.saturating_mul(factor) {
            return false;
        }
        let began = at.saturating_sub((sample.micros + sample.deducted_us) / 1_000 + SKEW);
        subject.reports.iter().take_while(|(at, _)| *at >= began).any(|(_, report)| {
            // A refused entry waits at its primary, for as long as the round lasts.
            is_peer && report.refused
                || sample.micros < report.delay_us.saturating_mul(DELAYS_EXCUSED)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::fleet::slowness::{Limits, Slowness};

    const LIMITS: Limits = Limits { factor: 10, floor_us: 5_000, after: 1_500, hold: 30_000 };
    /// The first heartbeat after `LIMITS.after` marks server 3.
    const AT_ONCE: Option<(Millis, u64)> = Some((1_600, 3));

    #[derive(Clone, Copy)]
    struct Server {
        /// The latency that the server measures itself, and the one that its peers measure.
        own_ms: u64,
        seen_ms: u64,
        /// The transfer time that observers deduct.
        allowance_ms: u64,
        report: Backpressure,
    }

    // These three states occur on saturated disks of 100 IOPS.
    const SOUND: Server = Server {
        own_ms: 12,
        seen_ms: 15,
        allowance_ms: 0,
        report: Backpressure { delay_us: 0, refused: false, round_ms: 15_000 },
    };
    const PACING: Server = Server {
        own_ms: 260,
        seen_ms: 510,
        report: Backpressure { delay_us: 250_000, ..SOUND.report },
        ..SOUND
    };
    const REFUSING: Server =
        Server { seen_ms: 2_000, report: Backpressure { refused: true, ..SOUND.report }, ..SOUND };

    /// Plays two minutes of heartbeats. Returns the time and the server of the first mark.
    fn first_mark(at: impl Fn(Millis) -> [Server; 3]) -> Option<(Millis, u64)> {
        let mut latencies = Latencies::default();
        let mut slowness = Slowness::default();
        let ids = [1, 2, 3].map(ServerId);
        (0..120_000).step_by(200).find_map(|now| {
            let servers = ids.into_iter().zip(at(now));
            for (observer, Server { report, .. }) in servers.clone() {
                let samples = servers.clone().map(|(subject, server)| {
                    let ms = if subject == observer { server.own_ms } else { server.seen_ms };
                    let deducted_us = ms.min(server.allowance_ms) * 1_000;
                    Sample { subject, micros: ms * 1_000 - deducted_us, deducted_us }
                });
                latencies.heard(observer, now, &samples.collect::<Vec<_>>(), report);
            }
            let edges = latencies.edges(now, LIMITS.factor);
            let changes = slowness.judge(now, &LIMITS, &edges, &ids.into(), &BTreeSet::new());
            changes.first().map(|(server, _)| (now, server.0))
        })
    }

    #[test]
    fn equal_servers_that_saturate_in_turn_are_not_marked_slow() {
        // Each of the 27 combinations lasts for 4 s.
        let states = |now: Millis| {
            [1, 3, 9].map(|place| [SOUND, PACING, REFUSING][(now / 4_000 / place % 3) as usize])
        };
        assert_eq!(first_mark(states), None);
    }

    #[test]
    fn high_latencies_without_backpressure_mark_a_server_slow() {
        for server in [PACING, REFUSING] {
            assert_eq!(
                first_mark(|_| [SOUND, SOUND, Server { report: SOUND.report, ..server }]),
                AT_ONCE
            );
        }
    }

    #[test]
    fn deducted_transfer_time_does_not_lower_the_baseline() {
        let busy = Server { allowance_ms: 16, ..SOUND };
        assert_eq!(first_mark(|_| [busy, busy, SOUND]), None);
        assert_eq!(first_mark(|_| [busy, busy, Server { own_ms: 200, ..busy }]), AT_ONCE);
    }

    #[test]
    fn faults_are_found_at_once_under_saturation() {
        let briefly = Backpressure { delay_us: 2_000, ..SOUND.report };
        let lagging = Backpressure { round_ms: 150_000, ..PACING.report };
        for (fault, server) in [
            ("a slow journal", Server { own_ms: 200, ..SOUND }),
            ("a slow link", Server { seen_ms: 200, ..SOUND }),
            (
                "a journal far slower than its pacing",
                Server { own_ms: 200, report: briefly, ..SOUND },
            ),
            ("a journal that is slow and full", Server { own_ms: 200, ..REFUSING }),
            ("a slow device behind a fast journal", Server { report: lagging, ..PACING }),
        ] {
            assert_eq!(first_mark(|_| [SOUND, PACING, server]), AT_ONCE, "{fault}");
        }
    }

    #[test]
    fn backpressure_excuses_only_the_samples_that_it_overlaps() {
        let slow = Server { seen_ms: 2_000, ..SOUND };
        let found = first_mark(|now| [SOUND, SOUND, if now == 0 { REFUSING } else { slow }]);
        assert_eq!(found, Some((2_600 + 1_600, 3)));
    }
}
