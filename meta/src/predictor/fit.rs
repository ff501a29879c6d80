#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! A running least-squares fit of non-negative costs that falls back on a prior.

use serde::{Deserialize, Serialize};

/// The number of costs. A caller that needs fewer passes zeros.
const COSTS: usize = 3;
/// The pull of a cost towards its prior, relative to the whole evidence. It decides where the samples cannot, as
/// when all requests have one size.
const RIDGE: f64 = 0.003;
/// No cost falls below this share of its prior.
const FLOOR: f64 = 1e-4;
const SWEEPS: usize = 40;

type Vector = [f64; COSTS];

/// The sums of the normal equations for `outcome = costs . rates`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Fit {
    products: [Vector; COSTS],
    outcomes: Vector,
    /// The total weight of the samples.
    pub(super) weight: f64,
}

fn dot(left: Vector, right: Vector) -> f64 {
    left.into_iter().zip(right).map(|(left, right)| left * right).sum()
}

impl Fit {
    /// Multiplies the weight of all earlier samples by `decay`, and adds one.
    pub(super) fn add(&mut self, rates: Vector, outcome: f64, weight: f64, decay: f64) {
        if !(dot(rates, rates) + outcome + weight).is_finite() {
            return;
        }
        for (index, row) in self.products.iter_mut().enumerate() {
            for (product, rate) in row.iter_mut().zip(rates) {
                *product = *product * decay + weight * rates[index] * rate;
            }
            self.outcomes[index] = self.outcomes[index] * decay + weight * rates[index] * outcome;
        }
        self.weight = self.weight * decay + weight;
    }

    /// Returns the costs. The result lies between `prior` and the samples on a logarithmic scale, so that a prior
    /// that is wrong by orders of magnitude fades as fast as one that is nearly right.
    pub(super) fn solve(&self, prior: Vector, prior_weight: f64) -> Vector {
        // In units of the prior, the unknowns are multipliers.
        let products: [Vector; COSTS] = std::array::from_fn(|i| {
            std::array::from_fn(|j| self.products[i][j] * prior[i] * prior[j])
        });
        let outcomes: Vector = std::array::from_fn(|i| self.outcomes[i] * prior[i]);
        let evidence: f64 = products.iter().flatten().sum();
        if !evidence.is_normal() {
            return prior;
        }
        // A cost without evidence is as much higher as the others, but never lower: cached reads say nothing
        // about writes.
        let scale = outcomes.iter().sum::<f64>() / evidence;
        let target = scale.max(1.0);
        let pull = RIDGE * evidence;
        let mut factors = [scale; COSTS];
        for index in (0..COSTS).cycle().take(SWEEPS * COSTS) {
            factors[index] = 0.0;
            let unexplained = outcomes[index] - dot(products[index], factors);
            factors[index] =
                ((unexplained + pull * target) / (products[index][index] + pull)).max(FLOOR);
        }
        let trust = self.weight / (self.weight + prior_weight);
        std::array::from_fn(|index| prior[index] * factors[index].powf(trust))
    }
}
