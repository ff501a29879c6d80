//! The Data Affinity Score: how much a volume or program gains from fast, nearby storage.
//!
//! ```text
//! score = 100 * heat * fit * (0.4 + 0.25 persistence + 0.15 locality + 0.2 resources)
//! ```

use serde::{Deserialize, Serialize};
use tidewater_proto::numeric::{Rank, percentile};

/// Requests of this size count as fully sequential.
const SEQUENTIAL_BYTES: f32 = 1_048_576.0;

/// The terms of a score, each from 0 to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Affinity {
    /// Forecast peak request rate relative to the other volumes.
    pub heat: f32,
    /// 1 for small requests, falling to 0.5 for large ones, which slow devices serve well.
    pub fit: f32,
    /// Probability that the volume is not idle at the planning horizon.
    pub persistence: f32,
    /// Share of the requests that come from the volume's busiest program.
    pub locality: f32,
    /// Forecast CPU, memory and network demand of that program relative to the other programs.
    pub resources: f32,
}

impl Affinity {
    /// Terms whose score is 50, which neither favours nor hinders a volume.
    pub const NEUTRAL: Self =
        Self { heat: 0.5, fit: 1.0, persistence: 1.0, locality: 1.0, resources: 1.0 };

    /// Returns the score, from 0 to 100 for any terms.
    pub fn score(&self) -> f32 {
        let weight = 0.4
            + 0.25 * unit(self.persistence)
            + 0.15 * unit(self.locality)
            + 0.2 * unit(self.resources);
        100.0 * unit(unit(self.heat) * unit(self.fit) * weight)
    }

    /// Returns the `fit` term for a mean request size.
    pub fn fit_of(request_bytes: f32) -> f32 {
        1.0 - 0.5 * unit(request_bytes / SEQUENTIAL_BYTES)
    }
}

/// Returns a program's score from the `(score, request rate)` of each volume that it uses.
pub fn program_score(volumes: &[(f32, f32)]) -> f32 {
    let total: f32 = volumes.iter().map(|(_, rate)| rate).sum();
    100.0 * unit(volumes.iter().map(|(score, rate)| score / 100.0 * rate / total).sum())
}

/// A logarithmic scale that ranks one rate among its peers.
#[derive(Clone, Copy, Debug)]
pub struct HeatScale {
    median: f32,
    p99: f32,
}

impl HeatScale {
    /// Builds the scale from the non-zero `rates`.
    pub fn new(mut rates: Vec<f32>) -> Self {
        rates.retain(|rate| rate.is_finite() && *rate > 0.0);
        let mut at = |percent| percentile(&mut rates, percent, Rank::Closest).unwrap_or(1.0);
        Self { median: at(50.0), p99: at(99.0) }
    }

    /// Returns 0 for no load and 1 from the 99th percentile up.
    pub fn heat(&self, rate: f32) -> f32 {
        unit((rate / self.median).ln_1p() / (self.p99 / self.median).ln_1p())
    }
}

fn unit(value: f32) -> f32 {
    if value.is_nan() { 0.0 } else { value.clamp(0.0, 1.0) }
}

#[cfg(test)]
mod tests {
    use proptest::{array::uniform5, num::f32::ANY, prelude::*};

    use super::*;

    #[test]
    fn score_follows_the_documented_formula() {
        let heat = HeatScale::new(vec![0.0, 10.0, 100.0, 300.0]).heat(100.0);
        let fit = Affinity::fit_of(524_288.0);
        let terms = Affinity { heat, fit, persistence: 0.8, locality: 1.0, resources: 0.25 };
        assert!((terms.score() - 30.0).abs() < 1e-3, "{terms:?}");
        assert!((program_score(&[(80.0, 300.0), (40.0, 100.0)]) - 70.0).abs() < 1e-3);
    }

    #[test]
    fn the_worked_example_of_the_guide_is_right() {
        let scale = HeatScale::new(vec![20.0, 100.0, 700.0]);
        let [heat, fit] = [scale.heat(100.0), Affinity::fit_of(65_536.0)];
        let terms = Affinity { heat, fit, persistence: 0.8, locality: 1.0, resources: 0.5 };
        assert_eq!(format!("{heat:.2} {fit:.2} {:.0}", terms.score()), "0.33 0.97 27");
        assert!((Affinity::NEUTRAL.score() - 50.0).abs() < 1e-3);
    }

    proptest! {
        #[test]
        fn score_stays_in_range([heat, fit, persistence, locality, resources] in uniform5(ANY)) {
            let score = Affinity { heat, fit, persistence, locality, resources }.score();
            prop_assert!((0.0..=100.0).contains(&score));
        }
    }
}
