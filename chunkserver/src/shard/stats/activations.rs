//! The progress of a shard's activations. Heartbeats carry it, so that meta does not replace a primary that is still
//! transferring a long log tail.
//!
//! On a saturated link, a single entry can take longer than meta's timeout. A successor would wait for the same link,
//! behind its predecessor's frames, and be replaced in turn. Waiting for such a link therefore counts as progress too.

use std::sync::{Mutex, PoisonError};

use tidewater_proto::rpc;

use crate::{
    replica::Time,
    shard::{Replicas, Shard},
};

/// Activations reported per shard (INV-BOUND).
const REPORTED_MAX: usize = 256;
/// Most reports (a minute's worth) in which one entry's wait for a link counts as progress. Other volumes can keep a
/// link saturated for ever, which must not hide an activation that has stalled for another reason.
const WAITS_MAX: u64 = 300;

/// Computes the progress counter for the next report. `steps` grows with each transferred log entry. Between two entries,
/// the counter rises by one for each report that finds the links congested, up to [`WAITS_MAX`] times.
fn next_count(previous: u64, steps: u64, waits_for_links: bool) -> u64 {
    let least = steps.saturating_mul(WAITS_MAX + 1);
    previous.saturating_add(waits_for_links.into()).clamp(least, least.saturating_add(WAITS_MAX))
}

/// The latest progress, shared with the control loop.
#[derive(Debug, Default)]
pub(crate) struct ActivationReport(Mutex<Vec<rpc::ActivationProgress>>);

impl ActivationReport {
    pub(crate) fn get(&self) -> Vec<rpc::ActivationProgress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(in crate::shard) fn publish(&self, replicas: &Replicas, now: Time) {
        let previous = self.get();
        let unfinished = replicas.activity.awake().filter_map(|id| {
            let replica = replicas.get(id)?;
            let (epoch, steps) = replica.activation_steps()?;
            let segment = replica.segment();
            let volume = segment.volume.0;
            let index = segment.index;
            let epoch = epoch.0;
            let own =
                previous.iter().find(|p| (p.volume, p.index, p.epoch) == (volume, index, epoch));
            let waits = replica.activation_waits_for_links(now);
            let steps = next_count(own.map_or(0, |own| own.steps), steps, waits);
            Some(rpc::ActivationProgress { volume, index, epoch, steps })
        });
        let report = unfinished.take(REPORTED_MAX).collect();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = report;
    }
}

impl Shard {
    /// Returns the progress of this shard's activating primaries. The simulator puts it in its heartbeats.
    pub fn activations(&self) -> Vec<rpc::ActivationProgress> {
        self.local.counters.activations.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_link_counts_as_progress_for_a_limited_time_per_entry() {
        let first = next_count(0, 7, false);
        assert_eq!(next_count(first, 7, false), first);
        let last = (0..2 * WAITS_MAX).fold(first, |count, _| next_count(count, 7, true));
        assert_eq!(last, first + WAITS_MAX);
        let next = next_count(last, 8, false);
        assert!(last < next && next < next_count(next, 8, true));
    }
}
