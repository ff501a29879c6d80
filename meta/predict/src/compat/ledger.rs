//! Compares a move's promised gain with its realised gain.

use serde::{Deserialize, Serialize};

use super::{Cluster, Explanation, Policy, Share, load::Loads};

/// A move pays if it realises this share of its promise.
const PAID_SHARE: f64 = 0.2;

/// The measurements over the steps for which a decision promised a gain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcome {
    /// The volume's measured load at each step of [`Explanation::forecast`], where observed.
    pub actual: Vec<Option<f32>>,
    /// The overload that the old placement would have added under the measured load.
    pub realised_gain_seconds: f64,
}

impl Outcome {
    /// Records the present load as step `index` of the promise. `source` is the old placement.
    pub fn record(
        &mut self,
        index: usize,
        cluster: &Cluster,
        policy: &Policy,
        volume: usize,
        source: &[Share],
    ) {
        let volume = &cluster.volumes[volume];
        let now = Policy { horizon: 0, ..policy.clone() };
        let loads = Loads::new(cluster, &now);
        self.realised_gain_seconds += loads.gain(volume, source, &volume.shares, 0);
        self.actual.resize(index, None);
        self.actual.push(Some(volume.demand.at(0).p50));
    }

    /// Returns whether the move paid, or `None` if it promised nothing or was barely observed.
    pub fn paid(&self, promise: &Explanation) -> Option<bool> {
        let observed = self.actual.iter().flatten().count() as f64 / promise.forecast.len() as f64;
        let due = PAID_SHARE * observed * promise.promised_gain_seconds;
        (observed >= 0.5 && due > 0.0).then_some(self.realised_gain_seconds >= due)
    }
}
