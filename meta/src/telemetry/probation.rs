#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Judges a migration's destinations by their own latency.
//!
//! Client write latency is not used, because commits still wait for the source during probation. Each report gives
//! one p99 per [`Measure`], and the verdict compares medians of those values, so a single stall decides nothing.

use std::collections::{BTreeMap, VecDeque};

use tidewater_proto::{
    ids::{SegmentId, ServerId, VolumeId},
    numeric::{Rank, percentile},
    rpc,
};

use super::window::Buckets;
use crate::state::{
    ClusterState,
    migration::{MigrationRow, Phase},
};

/// Reports considered per server and measure: the last 10 seconds.
const REPORTS_MAX: usize = 40;
/// Reports needed for a verdict.
const REPORTS_MIN: usize = 4;
/// A destination is worse than the source if its latency is above this percentage of the source's.
const WORSE_PERCENT: u64 = 150;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Measure {
    /// Client reads of the moved segments, answered as their primary.
    Read,
    /// The time that writes spend waiting for admission and for the local journal.
    Write,
    /// Probe reads, which also cover secondaries and idle volumes.
    Device,
}

impl Measure {
    fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Device => "device",
        }
    }
}

/// Recent p99 values in microseconds, oldest first.
type Latencies = BTreeMap<(ServerId, Measure), VecDeque<u64>>;

#[derive(Debug, Default)]
struct Evidence {
    sources: Latencies,
    destinations: Latencies,
}

fn push(latencies: &mut Latencies, key: (ServerId, Measure), p99_us: Option<u64>) {
    if let Some(p99_us) = p99_us {
        let recent = latencies.entry(key).or_default();
        if recent.len() == REPORTS_MAX {
            recent.pop_front();
        }
        recent.push_back(p99_us);
    }
}

fn median(values: &VecDeque<u64>) -> u64 {
    let mut values: Vec<_> = values.iter().copied().collect();
    percentile(&mut values, 50.0, Rank::Covering).unwrap_or(0)
}

impl Evidence {
    fn verdict(&self, slo_us: u64) -> Option<String> {
        let judged = self.destinations.iter().filter(|(_, recent)| recent.len() >= REPORTS_MIN);
        judged.into_iter().find_map(|(&(server, measure), recent)| {
            // A source may have answered reads only from memory, or none at all. A destination's read latency is
            // therefore also compared with the source's device latency.
            let compares = |of| of == measure || (of, measure) == (Measure::Device, Measure::Read);
            let sources = self.sources.iter().filter(|((_, of), _)| compares(*of));
            let source = sources.map(|(_, recent)| median(recent)).max()?;
            let own = median(recent);
            let is_worse = own.saturating_mul(100) > source.saturating_mul(WORSE_PERCENT);
            (own > slo_us && is_worse).then(|| {
                let [own, slo, source] = [own, slo_us, source].map(|micros| micros as f64 / 1e3);
                format!(
                    "destination {server} breaks the SLO: its {} latency is {own:.1} ms, the SLO is \
                     {slo:.1} ms and the source's is {source:.1} ms",
                    measure.name()
                )
            })
        })
    }
}

/// The latencies of the running migrations, by migration id.
#[derive(Debug, Default)]
pub(super) struct Probation(BTreeMap<u64, Evidence>);

impl Probation {
    pub(super) fn observe(&mut self, state: &ClusterState, report: &rpc::ServerReport) {
        let server = ServerId(report.server);
        for row in watched(state, server) {
            let volume = row.spec.volume;
            let (mut before, mut after, mut writes) = <(Buckets, Buckets, Buckets)>::default();
            let clients = report.clients.iter().filter(|client| client.volume == volume.0);
            for activity in clients.flat_map(|client| &client.segments) {
                let intent = state.migrations.intent(SegmentId { volume, index: activity.index });
                match intent.map(|intent| (intent.source[0], intent.target[0])) {
                    Some((old, _)) if old == server => before.add_reported(activity.reads.as_ref()),
                    Some((_, new)) if new == server => after.add_reported(activity.reads.as_ref()),
                    _ => {}
                }
            }
            let own = || report.own.iter().filter(|own| own.volume == volume.0);
            own().for_each(|own| writes.add_reported(own.writes.as_ref()));
            let writes = writes.percentile(99);
            let device = own().filter_map(|o| o.device_us).max();

            let evidence = self.0.entry(row.id).or_default();
            push(&mut evidence.sources, (server, Measure::Read), before.percentile(99));
            let in_probation = row.phase == Phase::Probation;
            if in_probation {
                push(&mut evidence.destinations, (server, Measure::Read), after.percentile(99));
            }
            let is_incoming = state.moves_of(volume).any(|(_, intent)| intent.is_incoming(server));
            if in_probation || !is_incoming {
                let side =
                    if is_incoming { &mut evidence.destinations } else { &mut evidence.sources };
                push(side, (server, Measure::Write), writes);
                push(side, (server, Measure::Device), device);
            }
        }
    }

    /// Forgets finished migrations. Returns the id of each migration that must roll back, with the cause.
    pub(super) fn verdicts(&mut self, state: &ClusterState) -> Vec<(u64, String)> {
        let running = || state.migrations.running.iter().map(|(_, row)| row);
        self.0.retain(|id, _| running().any(|row| row.id == *id));
        let verdict = |row: &MigrationRow| {
            let slo_us = state.slo_of(row.spec.volume)?.p99_us?;
            Some((row.id, self.0.get(&row.id)?.verdict(slo_us)?))
        };
        running().filter(|row| row.phase == Phase::Probation).filter_map(verdict).collect()
    }
}

/// The migrations that involve `server` and can still roll back.
fn watched(state: &ClusterState, server: ServerId) -> impl Iterator<Item = &MigrationRow> {
    state.migrations.running.iter().map(|(_, row)| row).filter(move |row| {
        row.phase.can_roll_back()
            && (row.sources.contains(&server) || row.destinations.contains(&server))
    })
}

/// The volumes whose own latency `server` must report.
pub(super) fn watched_volumes(state: &ClusterState, server: ServerId) -> Vec<VolumeId> {
    watched(state, server).map(|row| row.spec.volume).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rolls_back(measure: Measure, source: &[u64], destination: &[u64]) -> bool {
        let mut evidence = Evidence::default();
        for &p99 in source {
            push(&mut evidence.sources, (ServerId(1), measure), Some(p99));
        }
        for &p99 in destination {
            push(&mut evidence.destinations, (ServerId(2), measure), Some(p99));
        }
        evidence.verdict(10).is_some()
    }

    #[test]
    fn a_rollback_needs_a_lasting_slo_breach_and_a_better_source() {
        for measure in [Measure::Read, Measure::Write, Measure::Device] {
            assert!(rolls_back(measure, &[2], &[20; 4]));
            assert!(rolls_back(measure, &[2, 900, 2], &[20; 4]), "one stall of the source");
            assert!(rolls_back(measure, &[2], &[&[2; 500][..], &[20; 21]].concat()), "turns slow");
            assert!(!rolls_back(measure, &[2], &[9; 9]), "slower, but within the SLO");
            assert!(!rolls_back(measure, &[19], &[20; 9]), "the source breaks the SLO too");
            assert!(!rolls_back(measure, &[2], &[900, 900, 2, 2]), "a stall at the switch");
            assert!(!rolls_back(measure, &[2], &[20; 3]), "too few reports");
            assert!(!rolls_back(measure, &[], &[20; 9]), "nothing to compare with");
        }
    }
}
