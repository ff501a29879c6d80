//! The last value and exponential smoothing.

use super::{Context, Forecaster, Quantiles, signal::FIT_WINDOW};

pub(super) struct LastValue;

impl Forecaster for LastValue {
    fn forecast(&self, context: &Context<'_>, _horizon: usize) -> Option<Quantiles> {
        Some(Quantiles::point(context.signal.filled(0)))
    }
}

const ALPHAS: [f32; 6] = [0.02, 0.05, 0.1, 0.25, 0.5, 0.8];

#[derive(Clone, Copy)]
struct Level {
    alpha: f32,
    value: f32,
}

impl Level {
    fn update(&mut self, sample: f32) {
        self.value += self.alpha * (sample - self.value);
    }
}

/// Smooths the scaled series, with the factor that has the least absolute error at each horizon.
#[derive(Default)]
pub(super) struct Smoothing {
    levels: Vec<Level>,
}

impl Forecaster for Smoothing {
    fn fit(&mut self, context: &Context<'_>) {
        let window = context.signal.window(FIT_WINDOW);
        let run = |alpha, horizon: usize| {
            let mut level = Level { alpha, value: 0.0 };
            let mut error = 0.0;
            for (step, sample) in window.iter().enumerate() {
                level.update(sample.unwrap_or(level.value));
                if let Some(Some(target)) = window.get(step + horizon) {
                    error += (target - level.value).abs();
                }
            }
            (level, error)
        };
        let best = |&horizon| {
            let runs = ALPHAS.into_iter().map(|alpha| run(alpha, horizon));
            runs.min_by(|a, b| f32::total_cmp(&a.1, &b.1)).map(|(level, _)| level)
        };
        self.levels = context.config.horizons.iter().filter_map(best).collect();
    }

    fn observe(&mut self, context: &Context<'_>) {
        if context.signal.get(0).is_some() {
            for level in &mut self.levels {
                level.update(context.signal.scaled(0));
            }
        }
    }

    fn forecast(&self, context: &Context<'_>, horizon: usize) -> Option<Quantiles> {
        let level = self.levels.get(context.config.nearest(horizon))?;
        Some(Quantiles::point(context.signal.scale.invert(level.value)))
    }
}
