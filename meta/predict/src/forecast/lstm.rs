//! One LSTM for all series, trained on the pinball loss of three quantiles per horizon.
//!
//! Each series keeps its own recurrent state, so a new sample costs one cell step.

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::{
    Config, Context, Forecaster, INDICATORS, Quantiles,
    math::hypot,
    recurrent::{CELLS, Matrix, Optimiser, RecurrentState, Weights},
    seasonal::Season,
};

/// The length of a training sequence.
pub(super) const WINDOW: usize = 24;
/// Steps at the start of a sequence that only build up state and carry no loss.
const WARM_UP: usize = 6;
const BATCH: usize = 24;
/// Series per inference step, which keeps its matrices within the CPU cache.
pub(super) const INFERENCE_BATCH: usize = 256;
const LEVELS: [f32; 3] = [0.2, 0.5, 0.9];
/// Rounds the corner of the pinball loss. Otherwise the many nearly exact forecasts of an idle series
/// have full-size gradients, which drown those of its rare bursts.
const ROUNDING: f32 = 0.15;
/// Optimiser steps before the network's output enters the backtest.
const UPDATES_MIN: i32 = 30;

/// The recurrent state and latest output of one series.
#[derive(Default)]
pub(super) struct Memory {
    hidden: [f32; CELLS],
    cell: [f32; CELLS],
    outputs: Vec<Quantiles>,
}

impl Forecaster for Memory {
    fn forecast(&self, context: &Context<'_>, horizon: usize) -> Option<Quantiles> {
        self.outputs.get(context.config.nearest(horizon)).copied()
    }
}

fn push_inputs(context: &Context<'_>, age: usize, inputs: &mut Vec<f32>) {
    let signal = context.signal;
    let day = context.config.day.map(Season::new);
    let season = context.season();
    // The constant stands in for the bias vectors, which saves two operations per cell step.
    inputs.extend([1.0, signal.scaled(age), f32::from(signal.get(age).is_none())]);
    inputs.push(context.seasonal(season, age, 0));
    inputs.extend(context.indicators.map(|other| other.map_or(0.0, |other| other.scaled(age))));
    for &horizon in &context.config.horizons {
        inputs.extend([season, day].map(|season| context.seasonal(season, age, horizon)));
    }
}

/// Arranges `values`, which hold the same number of values for each of `rows`, as a matrix.
fn matrix(rows: usize, values: Vec<f32>) -> Matrix {
    Matrix::from_shape_vec((rows, values.len() / rows), values).expect("rows have equal lengths")
}

/// The derivative of the rounded pinball loss with respect to a forecast that is `error` below its target.
fn pinball_slope(level: f32, error: f32) -> f32 {
    1.0 - 2.0 * level - error / hypot(error, ROUNDING)
}

pub(super) struct Network {
    weights: Weights,
    optimiser: Optimiser,
    random: StdRng,
}

impl Network {
    pub(super) fn new(config: &Config) -> Self {
        let horizons = config.horizons.len();
        let width = 4 + INDICATORS + 2 * horizons;
        let mut random = StdRng::seed_from_u64(config.seed);
        let mut draw = |rows: usize, columns: usize, bound: f32| {
            Matrix::from_shape_simple_fn((rows, columns), || random.random_range(-bound..bound))
        };
        let weights = Weights {
            input: draw(4 * CELLS, width, 0.3),
            recurrent: draw(4 * CELLS, CELLS, 0.3),
            head: draw(CELLS + width, LEVELS.len() * horizons, 0.05),
        };
        Self { optimiser: Optimiser::new(&weights), weights, random }
    }

    /// Takes one optimiser step on random windows of `pool`, whose series exceed [`WINDOW`].
    pub(super) fn train(&mut self, pool: &[Context<'_>]) {
        let mut draw = |_| {
            let context = &pool[self.random.random_range(0..pool.len())];
            (context, self.random.random_range(WINDOW..context.signal.len()))
        };
        let windows: Vec<_> = (0..BATCH).map(&mut draw).collect();
        // The loss is the mean over this many outputs.
        let terms = ((WINDOW - WARM_UP) * BATCH * self.weights.head.ncols()) as f32;
        let mut state = RecurrentState::zero(BATCH);
        let mut steps = Vec::with_capacity(WINDOW);
        for index in 0..WINDOW {
            let mut inputs = Vec::new();
            for &(context, start) in &windows {
                push_inputs(context, start - index, &mut inputs);
            }
            let step = self.weights.step(&matrix(BATCH, inputs), state);
            state = step.after.clone();
            let slopes = Matrix::from_shape_fn(step.outputs.dim(), |(row, column)| {
                let (Context { signal, config, .. }, start) = windows[row];
                let age = (start - index).checked_sub(config.horizons[column / LEVELS.len()]);
                let target = age.filter(|_| index >= WARM_UP).and_then(|age| signal.get(age));
                target.map_or(0.0, |target| {
                    let error = signal.scale.apply(target) - step.outputs[(row, column)];
                    pinball_slope(LEVELS[column % LEVELS.len()], error) / terms
                })
            });
            steps.push((step, slopes));
        }
        let rate = (0.03 / (1.0 + self.optimiser.updates as f32 / 80.0)).max(0.004);
        let gradient = self.weights.gradient(&steps);
        self.optimiser.update(&mut self.weights, gradient, rate);
    }

    /// Feeds the newest sample of each series to the network and stores the forecasts.
    pub(super) fn advance(&self, batch: &mut [(Context<'_>, &mut Memory)]) {
        if self.optimiser.updates < UPDATES_MIN {
            return;
        }
        let mut inputs = Vec::new();
        let mut hidden = Vec::new();
        let mut cell = Vec::new();
        for (context, memory) in batch.iter() {
            push_inputs(context, 0, &mut inputs);
            hidden.extend(memory.hidden);
            cell.extend(memory.cell);
        }
        let rows = batch.len();
        let state = RecurrentState { hidden: matrix(rows, hidden), cell: matrix(rows, cell) };
        let step = self.weights.step(&matrix(rows, inputs), state);
        for (row, (context, memory)) in batch.iter_mut().enumerate() {
            memory.hidden = std::array::from_fn(|i| step.after.hidden[(row, i)]);
            // Training never sees the cell values that an unbounded run could accumulate.
            memory.cell = std::array::from_fn(|i| step.after.cell[(row, i)].clamp(-8.0, 8.0));
            let scale = context.signal.scale;
            let unscale =
                |q: &[f32]| Quantiles { p20: q[0], p50: q[1], p90: q[2] }.map(|v| scale.invert(v));
            let outputs = step.outputs.row(row).to_vec();
            memory.outputs = outputs.chunks(LEVELS.len()).map(unscale).collect();
        }
    }
}
