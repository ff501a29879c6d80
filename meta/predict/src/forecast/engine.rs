//! Runs all models on all series, and schedules their training.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    Accuracy, Context, Forecaster, INDICATORS, Model, Quantiles, Regimes,
    baseline::{LastValue, Smoothing},
    drift::Drift,
    gate::{self, Entries, FIXED_MAX, Gate},
    hmm::Hmm,
    lstm::{self, Memory, Network},
    ridge::Ridge,
    samples::{EXACT_MAX, Samples},
    seasonal::{Season, Seasonal},
    signal::Signal,
};

const SAMPLES_MIN: usize = 8;
/// Steps between scheduled fits of a mature series. A young series is fitted more often.
const REFIT_STEPS: usize = 72;
/// The history holds three weeks if a day has at most this many steps.
const WEEKLY_DAY_MAX: usize = 288;
/// The heap memory of the fitted parameters for one horizon.
const PARAMETER_BYTES: usize = 176;

/// Identifies a series. The caller chooses the numbering.
pub type SeriesKey = u64;

/// The shape and limits of an [`Engine`].
#[derive(Clone, Debug)]
pub struct Config {
    /// The horizons that are trained and backtested, in steps: ascending, positive, at least one.
    /// The backtest of a horizon from 13 to 48 also covers the shorter ones down to half of it.
    pub horizons: Vec<usize>,
    /// Steps per day, if the history can hold two days.
    pub day: Option<usize>,
    /// Samples kept per series. A weekly rhythm needs two weeks of them.
    pub history: usize,
    /// The memory for all series. Further series are refused.
    pub memory_bytes: usize,
    /// Optimiser steps per LSTM training round.
    pub lstm_updates: usize,
    /// The seed of the LSTM's weights and batches.
    pub seed: u64,
}

impl Config {
    /// Returns the production configuration for samples `step` apart.
    pub fn new(step: Duration) -> Self {
        let day = (86_400.0 / step.as_secs_f64().max(1e-3)).round() as usize;
        let day = (2..=1440).contains(&day).then_some(day);
        let days = |day| if day <= WEEKLY_DAY_MAX { 21 } else { 3 };
        Self {
            horizons: vec![1, 3, 6, 12, 24, 48],
            day,
            history: day.map_or(0, |day| days(day) * day).max(EXACT_MAX),
            memory_bytes: 160 << 20,
            lstm_updates: 40,
            seed: 1,
        }
    }

    /// Estimates the memory of one series.
    pub fn series_bytes(&self) -> usize {
        let gate = |&horizon| Gate::bytes(horizon) + PARAMETER_BYTES;
        let fixed = 2 * (size_of::<Models>() + size_of::<Signal>());
        fixed + Samples::bytes(self.history) + self.horizons.iter().map(gate).sum::<usize>()
    }

    /// Returns the steps per week, if the history can hold two weeks.
    pub(super) fn week(&self) -> Option<usize> {
        self.day.map(|day| 7 * day).filter(|week| 2 * week <= self.history)
    }

    pub(super) fn hour(&self) -> Option<usize> {
        self.day.map(|day| day / 24).filter(|&hour| hour > 1)
    }

    /// Returns the index of the trained horizon nearest to `horizon`.
    pub(super) fn nearest(&self, horizon: usize) -> usize {
        (0..self.horizons.len()).min_by_key(|&i| self.horizons[i].abs_diff(horizon)).unwrap_or(0)
    }
}

/// Training activity since the engine was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainingCounts {
    /// Fits of one series' models.
    pub fits: u64,
    /// Optimiser steps of the LSTM.
    pub lstm_updates: u64,
    /// Drift alarms.
    pub drifts: u64,
    /// Requests to retrain everything.
    pub requests: u64,
}

#[derive(Default)]
struct Models {
    indicators: [Option<SeriesKey>; INDICATORS],
    smoothing: Smoothing,
    ridge: Ridge,
    hmm: Hmm,
    lstm: Memory,
    gates: Vec<Gate>,
    drift: Drift,
    /// The step at which the next fit is due.
    due: usize,
}

impl Models {
    /// Creates untrained models without a record.
    fn new(config: &Config, indicators: [Option<SeriesKey>; INDICATORS], due: usize) -> Self {
        let gates = config.horizons.iter().map(|&horizon| Gate::new(horizon)).collect();
        Self { indicators, gates, due, ..Self::default() }
    }

    fn context<'a>(
        &self,
        key: SeriesKey,
        signals: &'a BTreeMap<SeriesKey, Signal>,
        config: &'a Config,
    ) -> Context<'a> {
        let indicators = self.indicators.map(|key| signals.get(&key?));
        Context { signal: &signals[&key], indicators, config }
    }

    fn trainable(&mut self) -> [(Model, &mut dyn Forecaster); 3] {
        [
            (Model::Smoothing, &mut self.smoothing),
            (Model::Ridge, &mut self.ridge),
            (Model::Hmm, &mut self.hmm),
        ]
    }

    fn gate(&self, horizon: usize) -> &Gate {
        Gate::judging(&self.gates, horizon)
    }

    /// Returns one model's uncalibrated forecast.
    fn entry(&self, context: &Context<'_>, model: Model, horizon: usize) -> Option<Quantiles> {
        let forecaster: &dyn Forecaster = match model {
            Model::Last => &LastValue,
            Model::Smoothing => &self.smoothing,
            Model::Seasonal => &Seasonal,
            Model::Ridge => &self.ridge,
            Model::Hmm => &self.hmm,
            Model::Lstm => &self.lstm,
            Model::Blend => {
                return self.entries(context, self.gate(horizon), horizon)[model as usize];
            }
        };
        forecaster.forecast(context, horizon)?.bounded(context.signal.ceiling())
    }

    /// Returns all uncalibrated forecasts, blended by the ranks in `gate`.
    fn entries(&self, context: &Context<'_>, gate: &Gate, horizon: usize) -> Entries {
        let single =
            |model| (model != Model::Blend).then(|| self.entry(context, model, horizon))?;
        let mut entries = Model::ALL.map(single);
        entries[Model::Blend as usize] = gate.blend(&entries);
        entries
    }
}

/// Forecasts a set of series. At each step, call [`observe`](Self::observe), then
/// [`train`](Self::train), then [`forecast`](Self::forecast). Loading old history needs only the first.
pub struct Engine {
    config: Config,
    signals: BTreeMap<SeriesKey, Signal>,
    models: BTreeMap<SeriesKey, Models>,
    network: Option<Network>,
    lstm_due: usize,
    lstm_backlog: usize,
    step: usize,
    counts: TrainingCounts,
    /// A model that is never trained, and therefore has no forecast.
    excluded: Option<Model>,
}

impl Engine {
    /// Creates an engine without series.
    pub fn new(config: Config) -> Self {
        assert!(config.horizons.first().is_some_and(|&first| first > 0) && config.history > 0);
        Self {
            config,
            signals: BTreeMap::new(),
            models: BTreeMap::new(),
            network: None,
            lstm_due: 2 * lstm::WINDOW,
            lstm_backlog: 0,
            step: 0,
            counts: TrainingCounts::default(),
            excluded: None,
        }
    }

    /// Creates an engine that never trains the `excluded` model, to measure what that model contributes.
    pub(crate) fn without(config: Config, excluded: Option<Model>) -> Self {
        Self { excluded, ..Self::new(config) }
    }

    /// Adds a series or updates its leading indicators. Returns false at the memory limit.
    pub fn track(&mut self, key: SeriesKey, indicators: [Option<SeriesKey>; INDICATORS]) -> bool {
        if let Some(models) = self.models.get_mut(&key) {
            if std::mem::replace(&mut models.indicators, indicators) != indicators {
                models.due = models.due.min(self.step);
            }
            return true;
        }
        if self.memory_bytes() + self.config.series_bytes() > self.config.memory_bytes {
            return false;
        }
        self.models.insert(key, Models::new(&self.config, indicators, self.step));
        self.signals.insert(key, Signal::new(self.config.history));
        true
    }

    /// Removes a series.
    pub fn forget(&mut self, key: SeriesKey) {
        self.signals.remove(&key);
        self.models.remove(&key);
    }

    /// Advances every series by one step. `sample` returns `None` for a gap.
    pub fn observe(&mut self, sample: &dyn Fn(SeriesKey) -> Option<f32>) {
        self.step += usize::from(!self.signals.is_empty());
        // A change shows more clearly several steps ahead, but a long horizon reports it late.
        let watched = self.config.nearest(FIXED_MAX);
        for ((&key, signal), models) in self.signals.iter_mut().zip(self.models.values_mut()) {
            // Nothing is scored in a gap, so a record from before it would never fade.
            if signal.gap >= gate::memory(signal) {
                signal.regime_age = 0;
                *models = Models::new(&self.config, models.indicators, self.step + SAMPLES_MIN);
            }
            signal.push(sample(key));
            let mut error = None;
            for (index, gate) in models.gates.iter_mut().enumerate() {
                error = gate.score(signal).filter(|_| index == watched).or(error);
            }
            let failing = models.gates[0].failing();
            models.gates.iter_mut().for_each(|gate| gate.barred = failing);
            if let Some(age) = error.and_then(|error| models.drift.observe(error)) {
                signal.regime_age = age;
                models.due = models.due.min(self.step);
                models.gates.iter_mut().for_each(Gate::discount);
                self.lstm_backlog = self.lstm_backlog.max(self.config.lstm_updates.min(1));
                self.counts.drifts += 1;
            }
        }
        for (&key, models) in &mut self.models {
            let context = models.context(key, &self.signals, &self.config);
            for (_, model) in models.trainable() {
                model.observe(&context);
            }
        }
    }

    /// Runs the training jobs that are due, longest overdue first, while `allowed` returns true.
    /// A job takes milliseconds. The remaining jobs stay due.
    pub fn train(&mut self, allowed: &mut dyn FnMut() -> bool) {
        let mut due: Vec<_> = self.due().collect();
        due.sort_unstable();
        for (_, key) in due {
            if !allowed() {
                return;
            }
            self.fit(key);
        }
        if self.step >= self.lstm_due {
            self.lstm_backlog = self.config.lstm_updates;
            self.lstm_due = self.step + (self.step / 4).clamp(lstm::WINDOW, 24 * REFIT_STEPS);
        }
        self.train_lstm(allowed);
    }

    fn due(&self) -> impl Iterator<Item = (usize, SeriesKey)> {
        let all = self.models.iter().map(|(&key, models)| (models.due, key));
        all.filter(|(due, key)| *due <= self.step && self.signals[key].len() >= SAMPLES_MIN)
    }

    fn fit(&mut self, key: SeriesKey) {
        let (Some(signal), Some(models)) = (self.signals.get_mut(&key), self.models.get_mut(&key))
        else {
            return;
        };
        signal.rescale();
        signal.season = Season::detect(signal, &self.config);
        models.due = self.step + (signal.regime_age / 8).clamp(SAMPLES_MIN, REFIT_STEPS);
        let context = models.context(key, &self.signals, &self.config);
        for (name, model) in models.trainable() {
            if Some(name) != self.excluded {
                model.fit(&context);
            }
        }
        if let Some(season) = context.season() {
            for gate in &mut models.gates {
                gate.backfill(context.signal, season);
            }
        }
        self.counts.fits += 1;
    }

    fn train_lstm(&mut self, allowed: &mut dyn FnMut() -> bool) {
        if self.lstm_backlog == 0 || self.excluded == Some(Model::Lstm) {
            return;
        }
        let contexts =
            self.models.iter().map(|(&key, m)| m.context(key, &self.signals, &self.config));
        let pool: Vec<_> = contexts
            .filter(|c| c.signal.len() > lstm::WINDOW && c.signal.ceiling() > 0.0)
            .collect();
        while self.lstm_backlog > 0 && !pool.is_empty() && allowed() {
            self.network.get_or_insert_with(|| Network::new(&self.config)).train(&pool);
            self.lstm_backlog -= 1;
            self.counts.lstm_updates += 1;
        }
    }

    /// Makes this step's forecasts and enters them in the backtest.
    pub fn forecast(&mut self) {
        if let Some(network) = &self.network {
            let mut all: Vec<_> = (self.models.iter_mut())
                .map(|(&key, m)| (m.context(key, &self.signals, &self.config), &mut m.lstm))
                .collect();
            all.chunks_mut(lstm::INFERENCE_BATCH).for_each(|batch| network.advance(batch));
        }
        for (&key, models) in &mut self.models {
            let context = models.context(key, &self.signals, &self.config);
            if context.signal.len() == 0 {
                continue;
            }
            for index in 0..models.gates.len() {
                let Some(horizon) = models.gates[index].wanted() else { continue };
                let entries = models.entries(&context, &models.gates[index], horizon);
                models.gates[index].submit(context.signal, horizon, &entries);
            }
        }
    }

    /// Makes every model due for training. The current parameters serve until then.
    pub fn retrain(&mut self) {
        for models in self.models.values_mut() {
            models.due = models.due.min(self.step);
        }
        self.lstm_due = self.step;
        self.counts.requests += 1;
    }

    /// Returns the forecasts of a series that has at least one sample.
    pub fn view(&self, key: SeriesKey) -> Option<View<'_>> {
        let models = self.models.get(&key)?;
        let context = models.context(key, &self.signals, &self.config);
        (context.signal.len() > 0).then_some(View { models, context })
    }

    /// Returns the configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Estimates the memory held by all series.
    pub fn memory_bytes(&self) -> usize {
        self.signals.len() * self.config.series_bytes()
    }

    /// Returns the number of series that are waiting for a fit.
    pub fn backlog(&self) -> usize {
        self.due().count()
    }

    /// Returns the training counters.
    pub fn counts(&self) -> TrainingCounts {
        self.counts
    }
}

/// Read access to one series. Horizons are in steps after the newest sample.
pub struct View<'a> {
    models: &'a Models,
    context: Context<'a>,
}

impl View<'_> {
    fn gate(&self, horizon: usize) -> &Gate {
        self.models.gate(horizon)
    }

    /// Returns one model's calibrated forecast, or `None` if the model has none.
    pub fn forecast_of(&self, model: Model, horizon: usize) -> Option<Quantiles> {
        let entry = self.models.entry(&self.context, model, horizon)?;
        Some(self.gate(horizon).calibrate(self.context.signal, model, entry))
    }

    /// Returns the leading model's forecast.
    pub fn forecast(&self, horizon: usize) -> Quantiles {
        let gate = self.gate(horizon);
        let signal = self.context.signal;
        let entries = self.models.entries(&self.context, gate, horizon);
        let leader = gate.leader(signal, &entries);
        let entry = entries[leader as usize].unwrap_or(Quantiles::point(signal.filled(0)));
        gate.calibrate(signal, leader, entry)
    }

    /// Returns the best model in the backtest whose forecast for `horizon` the gate admits:
    /// [`Model::Last`] if the gate abstains.
    pub fn leader(&self, horizon: usize) -> Model {
        let gate = self.gate(horizon);
        gate.leader(self.context.signal, &self.models.entries(&self.context, gate, horizon))
    }

    /// Returns a model's backtest result, once enough of its forecasts have been scored.
    pub fn accuracy(&self, model: Model, horizon: usize) -> Option<Accuracy> {
        self.gate(horizon).accuracy(model)
    }

    /// Returns the number of consecutive samples that exceeded their forecast 90th percentile.
    pub fn misses(&self, horizon: usize) -> usize {
        self.gate(horizon).misses
    }

    /// Returns the HMM's regime probabilities.
    pub fn regimes(&self, horizon: usize) -> Option<Regimes> {
        self.models.hmm.regimes(horizon)
    }

    /// Returns the detected period in steps.
    pub fn period(&self) -> Option<usize> {
        self.context.signal.season.map(|season| season.period)
    }

    /// Returns up to `count` recent samples, oldest first. In a history of more than 2,048
    /// samples, all but the newest 600 are rounded by up to 0.4 %.
    pub fn history(&self, count: usize) -> Vec<Option<f32>> {
        let signal = self.context.signal;
        (0..count.min(signal.len())).rev().map(|age| signal.get(age)).collect()
    }
}
