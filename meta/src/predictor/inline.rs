#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Runs the fast loop and the planning loop in turn on the caller's thread, for simulators.
//!
//! No model is trained, because training is limited by real time. Forecasts therefore repeat the recent load.

use std::{fmt, sync::Arc};

use tidewater_predict::affinity::Affinity;

use super::{input::Sources, models::Models, monitor::Monitor, round::Round, sample::Sampler};
use crate::{health::load_map::LoadMap, state::predict::Op, telemetry::Frame};

pub(crate) struct InlinePredictor {
    monitor: Monitor,
    sampler: Sampler,
    models: Models,
}

impl fmt::Debug for InlinePredictor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a predictor after {} steps", self.models.steps)
    }
}

impl InlinePredictor {
    pub(crate) fn new(step_ms: u64) -> Self {
        let sampler = Sampler::new(step_ms, None);
        let models = Models::new(step_ms);
        Self { monitor: Monitor::default(), sampler, models }
    }

    /// Takes a frame as the leader. Returns the commands to propose, and the load map if it has changed.
    pub(crate) fn observe(
        &mut self,
        sources: &Sources<'_>,
        frame: &Frame,
    ) -> (Vec<Op>, Option<Arc<LoadMap>>) {
        let Self { monitor, sampler, models } = self;
        let reaction = monitor.observe(sources, frame, &|_| Affinity::default(), true);
        let mut commands = reaction.commands;
        let Some(sample) = sampler.push(frame) else { return (commands, reaction.load_map) };
        models.observe(&sample);
        models.forecast();
        let mut round = Round::run(sources, models, &monitor.gauges.servers, true);
        commands.extend(round.commands(sources, models, &monitor.gauges));
        (commands, Some(monitor.set_forecast(round.into_load_map())))
    }
}
