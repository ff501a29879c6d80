//! One LSTM for all series, trained on the pinball loss of three quantiles per horizon.
//!
//! Each series keeps its own recurrent state, so a new sample costs one cell step.

use candle_core::{DType, Device, Result, Tensor, Var};
use candle_nn::{AdamW, LSTM, LSTMConfig, Optimizer, RNN, VarBuilder, rnn::LSTMState};
use rand::{Rng, SeedableRng, rngs::StdRng};

use super::{Config, Context, Forecaster, INDICATORS, Quantiles, seasonal::Season};

const CELLS: usize = 16;
/// The length of a training sequence.
pub(super) const WINDOW: usize = 24;
/// Steps at the start of a sequence that only build up state and carry no loss.
const WARM_UP: usize = 6;
const BATCH: usize = 24;
/// Keeps matrix products below the size at which candle spreads them over all cores.
pub(super) const INFERENCE_BATCH: usize = 256;
const LEVELS: [f32; 3] = [0.2, 0.5, 0.9];
/// Rounds the corner of the pinball loss. Otherwise the many nearly exact forecasts of an idle series
/// have full-size gradients, which drown those of its rare bursts.
const ROUNDING: f64 = 0.15;
/// Optimiser steps before the network's output enters the backtest.
const UPDATES_MIN: usize = 30;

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

pub(super) struct Network {
    layer: LSTM,
    /// Maps the hidden state and the inputs to the quantiles.
    head: Tensor,
    optimiser: AdamW,
    random: StdRng,
    width: usize,
    updates: usize,
}

impl Network {
    pub(super) fn new(config: &Config) -> Result<Self> {
        let horizons = config.horizons.len();
        let width = 4 + INDICATORS + 2 * horizons;
        // candle cannot seed its CPU generator, so the initial weights are drawn here.
        let mut random = StdRng::seed_from_u64(config.seed);
        let mut weights = |rows: usize, columns: usize, bound: f32| {
            let values = (0..rows * columns).map(|_| random.random_range(-bound..bound));
            Var::from_vec(values.collect::<Vec<f32>>(), (rows, columns), &Device::Cpu)
        };
        let input = weights(4 * CELLS, width, 0.3)?;
        let recurrent = weights(4 * CELLS, CELLS, 0.3)?;
        let head = weights(CELLS + width, LEVELS.len() * horizons, 0.05)?;
        let named = [("weight_ih_l0", &input), ("weight_hh_l0", &recurrent)]
            .map(|(name, weights)| (name.to_owned(), weights.as_tensor().clone()));
        let builder = VarBuilder::from_tensors(named.into(), DType::F32, &Device::Cpu);
        Ok(Self {
            layer: LSTM::new(width, CELLS, LSTMConfig::default_no_bias(), builder)?,
            head: head.as_tensor().clone(),
            optimiser: AdamW::new_lr(vec![input, recurrent, head], 0.0)?,
            random,
            width,
            updates: 0,
        })
    }

    /// Takes one optimiser step on random windows of `pool`, whose series exceed [`WINDOW`].
    pub(super) fn train(&mut self, pool: &[Context<'_>]) -> Result<()> {
        let mut draw = |_| {
            let context = &pool[self.random.random_range(0..pool.len())];
            (context, self.random.random_range(WINDOW..context.signal.len()))
        };
        let windows: Vec<_> = (0..BATCH).map(&mut draw).collect();
        let mut state = self.layer.zero_state(BATCH)?;
        let (mut features, mut targets, mut known) = (Vec::new(), Vec::new(), Vec::new());
        for step in 0..WINDOW {
            let mut inputs = Vec::new();
            for &(context, start) in &windows {
                push_inputs(context, start - step, &mut inputs);
            }
            let inputs = Tensor::from_vec(inputs, (BATCH, self.width), &Device::Cpu)?;
            state = self.layer.step(&inputs, &state)?;
            if step < WARM_UP {
                continue;
            }
            features.push(Tensor::cat(&[state.h(), &inputs], 1)?);
            for &(Context { signal, config, .. }, start) in &windows {
                for &horizon in &config.horizons {
                    let target =
                        (start - step).checked_sub(horizon).and_then(|age| signal.get(age));
                    targets.push(target.map_or(0.0, |value| signal.scale.apply(value)));
                    known.push(f32::from(target.is_some()));
                }
            }
        }
        let rows = targets.len();
        let column = |values: Vec<f32>| Tensor::from_vec(values, (rows, 1), &Device::Cpu);
        let outputs =
            Tensor::cat(&features, 0)?.matmul(&self.head)?.reshape((rows, LEVELS.len()))?;
        let errors = column(targets)?.broadcast_sub(&outputs)?.broadcast_mul(&column(known)?)?;
        let tilts = Tensor::new(&LEVELS.map(|level| 2.0 * level - 1.0), &Device::Cpu)?;
        let pinball =
            (errors.broadcast_mul(&tilts)? + (errors.sqr()? + ROUNDING.powi(2))?.sqrt()?)?;
        self.optimiser.set_learning_rate((0.03 / (1.0 + self.updates as f64 / 80.0)).max(0.004));
        self.updates += 1;
        self.optimiser.backward_step(&pinball.mean_all()?)
    }

    /// Feeds the newest sample of each series to the network and stores the forecasts.
    pub(super) fn advance(&self, batch: &mut [(Context<'_>, &mut Memory)]) -> Result<()> {
        if self.updates < UPDATES_MIN {
            return Ok(());
        }
        let (mut inputs, mut hidden, mut cell) = (Vec::new(), Vec::new(), Vec::new());
        for (context, memory) in batch.iter() {
            push_inputs(context, 0, &mut inputs);
            hidden.extend(memory.hidden);
            cell.extend(memory.cell);
        }
        let rows = batch.len();
        let matrix =
            |values: Vec<f32>, width| Tensor::from_vec(values, (rows, width), &Device::Cpu);
        let inputs = matrix(inputs, self.width)?;
        let state = LSTMState::new(matrix(hidden, CELLS)?, matrix(cell, CELLS)?);
        let state = self.layer.step(&inputs, &state)?;
        let outputs =
            Tensor::cat(&[state.h(), &inputs], 1)?.matmul(&self.head)?.to_vec2::<f32>()?;
        let (hidden, cell) = (state.h().to_vec2::<f32>()?, state.c().to_vec2::<f32>()?);
        for (row, (context, memory)) in batch.iter_mut().enumerate() {
            memory.hidden.copy_from_slice(&hidden[row]);
            // Training never sees the cell values that an unbounded run could accumulate.
            memory.cell = std::array::from_fn(|i| cell[row][i].clamp(-8.0, 8.0));
            let scale = context.signal.scale;
            let unscale =
                |q: &[f32]| Quantiles { p20: q[0], p50: q[1], p90: q[2] }.map(|v| scale.invert(v));
            memory.outputs = outputs[row].chunks(LEVELS.len()).map(unscale).collect();
        }
        Ok(())
    }
}
