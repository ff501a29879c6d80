//! A three-state Gaussian hidden Markov model of idle, steady and burst regimes.

use std::array::from_fn;

use serde::{Deserialize, Serialize};
use tidewater_proto::numeric::{Rank, percentile};

use super::{Context, Forecaster, Quantiles, signal::FIT_WINDOW};

const STATES: usize = 3;
const SAMPLES_MIN: usize = 24;
const ITERATIONS: usize = 8;
/// Keeps a state from collapsing onto a repeated value.
const DEVIATION_MIN: f32 = 0.02;

type Vector = [f32; STATES];
const UNIFORM: Vector = [1.0 / STATES as f32; STATES];

/// The probability of each regime at a future step.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Regimes {
    /// The regime with the lowest mean.
    pub idle: f32,
    /// The middle regime.
    pub steady: f32,
    /// The regime with the highest mean.
    pub burst: f32,
}

/// States are ordered by their mean.
#[derive(Clone, Debug)]
pub(super) struct Parameters {
    pub(super) means: Vector,
    pub(super) deviations: Vector,
    pub(super) transitions: [Vector; STATES],
}

fn normalised(vector: Vector) -> Vector {
    let sum = vector[0] + vector[1] + vector[2];
    if sum > 0.0 { [vector[0] / sum, vector[1] / sum, vector[2] / sum] } else { UNIFORM }
}

fn product(a: Vector, b: Vector) -> Vector {
    [a[0] * b[0], a[1] * b[1], a[2] * b[2]]
}

impl Parameters {
    /// Estimates the parameters by Baum-Welch. A gap advances the chain without an emission.
    pub(super) fn estimate(samples: &[Option<f32>]) -> Option<Self> {
        let mut values: Vec<_> = samples.iter().flatten().copied().collect();
        if values.len() < SAMPLES_MIN {
            return None;
        }
        let low = percentile(&mut values, 10.0, Rank::Closest)?;
        let high = percentile(&mut values, 97.0, Rank::Closest)?;
        let mut model = Self {
            means: [low, f32::midpoint(low, high), high],
            deviations: [((high - low) / 4.0).max(DEVIATION_MIN); STATES],
            transitions: from_fn(|from| from_fn(|to| if from == to { 0.8 } else { 0.1 })),
        };
        for _ in 0..ITERATIONS {
            model.improve(samples);
        }
        let mut order = [0, 1, 2];
        order.sort_by(|&a, &b| model.means[a].total_cmp(&model.means[b]));
        Some(Self {
            means: order.map(|state| model.means[state]),
            deviations: order.map(|state| model.deviations[state]),
            transitions: order.map(|from| order.map(|to| model.transitions[from][to])),
        })
    }

    fn improve(&mut self, samples: &[Option<f32>]) {
        let emissions: Vec<_> = samples.iter().map(|&sample| self.emission(sample)).collect();
        let mut forward = vec![UNIFORM];
        for (step, &emission) in emissions.iter().enumerate() {
            forward.push(self.filter(forward[step], emission));
        }
        // The pseudo-count keeps every transition possible.
        let mut counts = [[0.05; STATES]; STATES];
        let [mut mass, mut sum, mut squares] = [[0.0; STATES]; 3];
        let mut backward = UNIFORM;
        for (step, sample) in samples.iter().enumerate().rev() {
            let posterior = normalised(product(forward[step + 1], backward));
            let ahead = product(emissions[step], backward);
            let paths = self.transitions.map(|row| product(row, ahead));
            backward = paths.map(|row| row[0] + row[1] + row[2]);
            let total: f32 = product(forward[step], backward).iter().sum();
            for state in 0..STATES {
                for (count, path) in counts[state].iter_mut().zip(paths[state]) {
                    *count += forward[step][state] * path / total;
                }
                if let Some(value) = sample {
                    mass[state] += posterior[state];
                    sum[state] += posterior[state] * value;
                    squares[state] += posterior[state] * value * value;
                }
            }
            backward = normalised(backward);
        }
        self.transitions = counts.map(normalised);
        for state in (0..STATES).filter(|&state| mass[state] > 0.1) {
            self.means[state] = sum[state] / mass[state];
            let variance = squares[state] / mass[state] - self.means[state].powi(2);
            self.deviations[state] = variance.max(DEVIATION_MIN.powi(2)).sqrt();
        }
    }

    fn emission(&self, sample: Option<f32>) -> Vector {
        let Some(value) = sample else { return UNIFORM };
        from_fn(|state| {
            let z = (value - self.means[state]) / self.deviations[state];
            (-0.5 * z * z).max(-25.0).exp() / self.deviations[state]
        })
    }

    fn advance(&self, belief: Vector) -> Vector {
        let [a, b, c] = &self.transitions;
        from_fn(|to| belief[0] * a[to] + belief[1] * b[to] + belief[2] * c[to])
    }

    fn filter(&self, belief: Vector, emission: Vector) -> Vector {
        normalised(product(self.advance(belief), emission))
    }

    /// Approximates a quantile of the mixture, treating the states as disjoint and logistic.
    fn quantile(&self, belief: Vector, mut q: f32) -> f32 {
        let mut state = 0;
        while state + 1 < STATES && q > belief[state] {
            q -= belief[state];
            state += 1;
        }
        let within = (q / belief[state]).clamp(0.05, 0.95);
        self.means[state] + self.deviations[state] * (within / (1.0 - within)).ln() / 1.7
    }
}

#[derive(Default)]
pub(super) struct Hmm {
    parameters: Option<Parameters>,
    belief: Vector,
}

impl Hmm {
    pub(super) fn regimes(&self, horizon: usize) -> Option<Regimes> {
        let model = self.parameters.as_ref()?;
        let [idle, steady, burst] =
            (0..horizon).fold(self.belief, |belief, _| model.advance(belief));
        Some(Regimes { idle, steady, burst })
    }
}

impl Forecaster for Hmm {
    fn fit(&mut self, context: &Context<'_>) {
        let window = context.signal.window(FIT_WINDOW);
        self.parameters = Parameters::estimate(&window);
        if let Some(model) = &self.parameters {
            let emissions = window.iter().map(|&sample| model.emission(sample));
            self.belief =
                emissions.fold(UNIFORM, |belief, emission| model.filter(belief, emission));
        }
    }

    fn observe(&mut self, context: &Context<'_>) {
        if let Some(model) = &self.parameters {
            let sample = context.signal.get(0).map(|value| context.signal.scale.apply(value));
            self.belief = model.filter(self.belief, model.emission(sample));
        }
    }

    fn forecast(&self, context: &Context<'_>, horizon: usize) -> Option<Quantiles> {
        let model = self.parameters.as_ref()?;
        let Regimes { idle, steady, burst } = self.regimes(horizon)?;
        let at = |q| context.signal.scale.invert(model.quantile([idle, steady, burst], q));
        Some(Quantiles { p20: at(0.2), p50: at(0.5), p90: at(0.9) })
    }
}
