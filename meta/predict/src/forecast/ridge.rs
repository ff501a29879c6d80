//! Ridge regression on lags, seasonal values and leading indicators, with one fit per horizon.
//!
//! Each fit weights its rows by the inverse of the previous fit's residuals. Successive fits
//! therefore approach the conditional median instead of the mean, at no extra cost.

use linfa::{Dataset, traits::Fit};
use linfa_elasticnet::ElasticNet;
use ndarray::{Array1, Array2, ShapeBuilder};

use super::{
    Context, Forecaster, Quantiles,
    seasonal::Season,
    signal::{FIT_WINDOW, Signal},
};
use crate::{mean, median};

const LAGS: usize = 4;
const LOOKBACK: usize = 24;
const ROWS_MIN: usize = 24;
/// The strength of the penalty, in rows of evidence.
const PENALTY_ROWS: f32 = 8.0;
/// The weight of rows from before the last drift.
const OLD_REGIME_WEIGHT: f32 = 0.3;

/// Scaled recent samples, newest first.
struct Inputs<'a> {
    context: &'a Context<'a>,
    own: Vec<f32>,
    indicators: Vec<Vec<f32>>,
}

impl<'a> Inputs<'a> {
    fn new(context: &'a Context<'a>, oldest: usize) -> Self {
        let scaled = |signal: &Signal, count| (0..count).map(|age| signal.scaled(age)).collect();
        let indicators = context.indicators.iter().flatten();
        let indicators = indicators.map(|signal| scaled(signal, oldest + LAGS)).collect();
        Self { context, own: scaled(context.signal, oldest + LOOKBACK), indicators }
    }

    fn features(&self, age: usize, horizon: usize) -> Vec<f32> {
        let context = self.context;
        let recent = &self.own[age..age + LOOKBACK];
        let mut row = Vec::with_capacity(24);
        row.extend(&recent[..LAGS]);
        row.extend(median(&mut std::array::from_fn::<_, 7, _>(|lag| recent[lag])));
        row.push(recent.iter().sum::<f32>() / LOOKBACK as f32);
        let day = context.config.day.map(Season::new);
        let season = context.season();
        row.push(context.seasonal(season, age, horizon));
        row.push(context.seasonal(season, age, 0));
        row.push(context.seasonal(day, age, horizon));
        row.push(context.seasonal(context.config.hour().map(Season::new), age, horizon));
        for indicator in &self.indicators {
            row.extend(&indicator[age..age + LAGS]);
        }
        row
    }
}

struct Line {
    slopes: Vec<f32>,
    intercept: f32,
}

impl Line {
    /// Returns `None` if the series has gained or lost an indicator since the fit.
    fn at(&self, row: &[f32]) -> Option<f32> {
        let terms = self.slopes.iter().zip(row).map(|(slope, value)| slope * value);
        (row.len() == self.slopes.len()).then(|| self.intercept + terms.sum::<f32>())
    }

    fn fit(inputs: &Inputs<'_>, oldest: usize, horizon: usize, old: Option<&Self>) -> Option<Self> {
        let signal = inputs.context.signal;
        let ages: Vec<_> =
            (horizon..oldest).filter(|age| signal.get(age - horizon).is_some()).collect();
        if ages.len() < ROWS_MIN {
            return None;
        }
        let rows: Vec<_> = ages.iter().map(|&age| inputs.features(age, horizon)).collect();
        let targets: Vec<_> = ages.iter().map(|age| inputs.own[age - horizon]).collect();
        let residual = |i: usize| Some((old?.at(&rows[i])? - targets[i]).abs());
        let mut weights: Vec<_> = (0..rows.len()).map(|i| residual(i).unwrap_or(1.0)).collect();
        let floor = (0.3 * mean(weights.iter().copied())).max(1e-3);
        for (weight, &age) in weights.iter_mut().zip(&ages) {
            let relevance = if age < signal.regime_age { 1.0 } else { OLD_REGIME_WEIGHT };
            *weight = relevance / weight.max(floor);
        }
        Self::solve(&rows, &targets, &weights)
    }

    /// linfa neither centres features nor weights rows, so both happen here.
    fn solve(rows: &[Vec<f32>], targets: &[f32], weights: &[f32]) -> Option<Self> {
        let count = rows.len();
        let width = rows.first()?.len();
        let total: f32 = weights.iter().sum();
        let roots: Vec<_> = weights.iter().map(|weight| weight.sqrt()).collect();
        let centre = |column: &mut [f32]| {
            let centre = column.iter().zip(weights).map(|(v, w)| v * w).sum::<f32>() / total;
            for (value, root) in column.iter_mut().zip(&roots) {
                *value = (*value - centre) * root;
            }
            centre
        };
        let mut columns: Vec<_> =
            (0..width).flat_map(|column| rows.iter().map(move |row| row[column])).collect();
        let centres: Vec<_> = columns.chunks_mut(count).map(centre).collect();
        let mut targets = targets.to_vec();
        let target_centre = centre(&mut targets);

        let records = Array2::from_shape_vec((count, width).f(), columns).ok()?;
        let parameters = ElasticNet::<f32>::ridge()
            .penalty(PENALTY_ROWS / count as f32)
            .with_intercept(false)
            .max_iterations(25);
        let fitted = parameters.fit(&Dataset::new(records, Array1::from(targets))).ok()?;
        let mut line = Self { slopes: fitted.hyperplane().to_vec(), intercept: 0.0 };
        line.intercept = target_centre - line.at(&centres)?;
        line.intercept.is_finite().then_some(line)
    }
}

#[derive(Default)]
pub(super) struct Ridge {
    lines: Vec<Option<Line>>,
}

impl Forecaster for Ridge {
    fn fit(&mut self, context: &Context<'_>) {
        let horizons = &context.config.horizons;
        // The first period has no seasonal input, and would teach the fit to distrust that input.
        let unseasoned = context.signal.season.map_or(0, |season| season.period);
        let oldest = context.signal.len().saturating_sub(unseasoned).min(FIT_WINDOW);
        let inputs = Inputs::new(context, oldest);
        self.lines.resize_with(horizons.len(), || None);
        for (line, &horizon) in self.lines.iter_mut().zip(horizons) {
            *line = Line::fit(&inputs, oldest, horizon, line.as_ref()).or(line.take());
        }
    }

    fn forecast(&self, context: &Context<'_>, horizon: usize) -> Option<Quantiles> {
        let line = self.lines.get(context.config.nearest(horizon))?.as_ref()?;
        let scaled = line.at(&Inputs::new(context, 0).features(0, horizon))?;
        Some(Quantiles::point(context.signal.scale.invert(scaled)))
    }
}
