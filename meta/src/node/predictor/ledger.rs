#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Follows each decision through the steps for which it promised a gain, and then settles it.
//!
//! Every meta node keeps these measurements, so a new leader can settle the decisions of its predecessor.

use std::collections::BTreeMap;

use tidewater_proto::ids::{ServerId, VolumeId};

use super::{decide::Evidence, input::Input, outlook::HORIZON};
use crate::{
    predict::planner::{Outcome, Policy, Share},
    state::{
        State,
        migration::Phase,
        predict::{Op, Status},
    },
};

struct Entry {
    volume: VolumeId,
    evidence: Evidence,
    outcome: Outcome,
}

/// The decisions that are not yet settled, by id.
#[derive(Default)]
pub(super) struct Ledger(BTreeMap<u64, Entry>);

impl Ledger {
    /// Starts following new decisions and drops settled ones.
    pub(super) fn refresh(&mut self, state: &State) {
        let decisions = &state.predict.decisions;
        self.0.retain(|id, _| decisions.get(id).is_some_and(|row| row.outcome.is_none()));
        for (&id, row) in decisions.iter().filter(|(_, row)| row.outcome.is_none()) {
            self.0.entry(id).or_insert_with(|| Entry {
                volume: row.recommendation.volume,
                evidence: Evidence::of(row),
                outcome: Outcome::default(),
            });
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records the step that ended at `time_ms`.
    pub(super) fn record(&mut self, input: &Input, policy: &Policy, time_ms: u64) {
        for Entry { volume, evidence, outcome } in self.0.values_mut() {
            let promise = &evidence.explanation;
            let is_now = |index: &usize| {
                let end_ms = evidence.end_of(promise.first_step + index);
                2 * end_ms.abs_diff(time_ms) <= evidence.step_ms()
            };
            if let Some(index) = (0..promise.forecast.len()).find(is_now)
                && let Ok(volume) = input.volumes.binary_search(volume)
            {
                let share = |&(id, reads, writes): &(u64, f32, f32)| {
                    Some(Share {
                        server: input.server_index(ServerId(id))?,
                        reads,
                        writes,
                        data: 1.0,
                    })
                };
                let source: Vec<_> = evidence.shares.iter().filter_map(share).collect();
                outcome.record(index, &input.cluster, policy, volume, &source);
            }
        }
    }

    /// The commands that settle the decisions whose promised steps and migration are over.
    pub(super) fn settlements(&self, state: &State, time_ms: u64) -> Vec<Op> {
        let settle = |(&id, entry): (&u64, &Entry)| {
            let (row, promise) = (state.predict.decisions.get(&id)?, &entry.evidence.explanation);
            let migration = row.migration.and_then(|id| state.migrations.get(id));
            let steps = match row.status {
                Status::Pending => HORIZON,
                _ => (promise.first_step + promise.forecast.len()).saturating_sub(1),
            };
            let age_ms = time_ms.abs_diff(entry.evidence.time_ms) + entry.evidence.step_ms() / 2;
            if age_ms < steps as u64 * entry.evidence.step_ms()
                || migration.is_some_and(|migration| migration.ended_ms().is_none())
            {
                return None;
            }
            let paid = migration.and_then(|migration| match migration.phase {
                Phase::RolledBack => Some(false),
                _ => entry.outcome.paid(promise),
            });
            Some(Op::Settle { id, outcome: serde_json::to_string(&entry.outcome).ok()?, paid })
        };
        self.0.iter().filter_map(settle).collect()
    }
}
