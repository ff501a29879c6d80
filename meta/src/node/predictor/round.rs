#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! One step of the planner: measure the servers, follow earlier decisions, and plan.

use std::collections::BTreeMap;

use tidewater_proto::ids::VolumeId;

use super::{
    capacity::Capacities,
    decide,
    input::{Input, Sources},
    ledger::Ledger,
    sample::Sample,
};
use crate::{
    predict::planner::{self, Hold},
    schedule::migration::request,
    state::{
        apply::predict::ACTOR,
        predict::{Mode, Op},
    },
};

/// The planner's memory between steps.
#[derive(Default)]
pub(super) struct Rounds {
    capacities: Capacities,
    ledger: Ledger,
}

/// The result of a step.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) commands: Vec<Op>,
    pub(super) held: BTreeMap<VolumeId, Hold>,
}

impl Rounds {
    /// Runs the step of `sample`. Followers measure too, so that they are ready to lead, but only a node that
    /// `decides` returns commands.
    pub(super) fn run(&mut self, sources: &Sources<'_>, sample: &Sample, decides: bool) -> Round {
        let (policy, mode, decides) = {
            let state = &sources.live.read().state;
            self.capacities.observe(state.servers.iter().map(|(_, row)| row), &sample.servers);
            self.ledger.refresh(state);
            let decides = decides && state.check_upgraded().is_ok() && state.restoring().is_none();
            (decide::policy(state, sources.wall_ms), state.predict_settings().mode, decides)
        };
        let mut round = Round::default();
        if self.ledger.is_empty() && (mode == Mode::Off || sources.models.volumes.is_empty()) {
            return round;
        }
        let input = Input::build(sources, &mut self.capacities);
        self.ledger.record(&input, &policy, sample.time_ms);
        if !decides {
            return round;
        }
        round.commands = self.ledger.settlements(&sources.live.read().state, sample.time_ms);
        if mode == Mode::Off {
            return round;
        }
        let plan = planner::plan(&input.cluster, &policy);
        round.held = plan.held.iter().map(|&(index, hold)| (input.volumes[index], hold)).collect();
        for proposal in plan.proposals {
            let recommendation = decide::recommend(&input, sources.models, proposal);
            let state = &sources.live.read().state;
            let wanted = decide::request(state, &recommendation, ACTOR);
            match request::plan(state, sources.detector, sources.now, &wanted, sources.stored_bytes)
            {
                Ok(start) => {
                    round.commands.push(Op::Decide { recommendation, start: start.into() });
                }
                Err(rejected) => tracing::debug!(%rejected, "cannot carry out a recommended move"),
            }
        }
        round
    }
}
