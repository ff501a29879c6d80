#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! One step of the planning loop, which plans on forecasts.

use std::collections::BTreeMap;

use tidewater_predict::{
    balancer::{self, BalancingPlan, Timeline, Troughs},
    planner::Hold,
};
use tidewater_proto::ids::{ServerId, VolumeId};

use super::{
    curves::Curves,
    decide::{self, Occasion},
    follow::{self, Followed},
    gauges::{Gauge, Gauges},
    influence,
    input::{Activity, Input, Sources},
    models::{Models, VolumeModel},
    profile::Recent,
    usage,
};
use crate::{
    health::load_map::LoadMap,
    state::predict::{Mode, Op},
};

/// The result of a step.
#[derive(Debug, Default)]
pub(crate) struct Round {
    input: Input,
    plan: BalancingPlan,
    followed: Followed,
    timeline: Option<Timeline>,
    /// The period for which placements were chosen.
    pub(super) period_ms: Option<u64>,
    pub(super) troughs: BTreeMap<ServerId, Troughs>,
}

impl Round {
    /// Forecasts the load of every server. A node that `leads` also plans, if the mode allows it.
    pub(crate) fn run(
        sources: &Sources<'_>,
        models: &Models,
        gauges: &BTreeMap<ServerId, Gauge>,
        leads: bool,
    ) -> Self {
        let (policy, is_reactive, ids) = {
            let state = &sources.live.read().state;
            let settings = state.predict_settings();
            let plans = leads && decide::is_possible(state) && settings.mode != Mode::Off;
            let policy = plans.then(|| decide::policy(state, sources.wall_ms));
            // Idle volumes matter only because they may have to make room.
            let ids = if plans && !models.volumes.is_empty() {
                state.volumes.iter().map(|(&id, _)| id).collect()
            } else {
                models.volumes.keys().copied().collect()
            };
            (policy, settings.react_only, ids)
        };
        let step_seconds = models.interval_ms as f64 / 1e3;
        let timeline = if is_reactive {
            Timeline::reactive(step_seconds)
        } else {
            let periods = models.volumes.values().filter_map(|volume| volume.outlook.period);
            Timeline::predictive(step_seconds, models.series.engine.config().day, periods)
        };
        let mut input = Input::build(sources, gauges, ids, |id| {
            Some(activity(models, models.volumes.get(&id)?, &timeline))
        });
        let (plan, followed) = if let Some(policy) = policy {
            let plan_all = |input: &Input| {
                let plan = balancer::plan(&input.cluster, &timeline, &policy);
                let followed =
                    follow::plan(sources, input, (&timeline, &policy), &plan.proposals, |_| true);
                (plan, followed)
            };
            let (mut plan, mut followed) = plan_all(&input);
            let proposals = plan.proposals.iter_mut().chain(followed.proposals_mut());
            influence::mark(&mut input, proposals, |input| {
                let (plan, followed) = plan_all(input);
                [plan.proposals, followed.to_proposals()].concat()
            });
            (plan, followed)
        } else {
            let servers = balancer::outlook(&input.cluster, &timeline);
            (BalancingPlan { servers, ..BalancingPlan::default() }, Followed::default())
        };
        let period_ms = timeline.period().map(|steps| steps as u64 * models.interval_ms);
        let troughs = input.servers.iter().zip(balancer::troughs(&input.cluster, &timeline));
        let troughs = troughs.filter_map(|(&id, found)| Some((id, found?))).collect();
        Self { input, plan, followed, timeline: Some(timeline), period_ms, troughs }
    }

    /// Takes the proposals and returns the commands that carry them out.
    pub(crate) fn commands(
        &mut self,
        sources: &Sources<'_>,
        models: &Models,
        gauges: &Gauges,
    ) -> Vec<Op> {
        let occasion = Occasion { sources, input: &self.input, gauges, time_ms: models.time_ms };
        let command = |(proposal, proximity): (balancer::Proposal, _)| {
            let volume = models.volumes.get(&self.input.volumes[proposal.volume]);
            occasion.command(proposal, volume.map(|volume| &volume.outlook), proximity)
        };
        let reliefs = self.plan.proposals.drain(..).map(|proposal| (proposal, None));
        let approaches =
            self.followed.proposals.drain(..).map(|(proposal, why)| (proposal, Some(why)));
        reliefs.chain(approaches).filter_map(command).collect()
    }

    /// The forecast utilisation of each server before this round's moves.
    pub(super) fn curves(&self, models: &Models) -> Curves {
        let config = models.series.engine.config();
        let steps = config.day.unwrap_or(balancer::HORIZON);
        let history = config.history.min(models.steps as usize);
        let curves = self
            .timeline
            .iter()
            .flat_map(|timeline| balancer::curves(&self.input.cluster, timeline, steps, history));
        let servers = self.input.servers.iter().copied().zip(curves).collect();
        Curves { start_ms: models.time_ms, step_ms: models.interval_ms, servers }
    }

    /// Why each volume that is far from its program, or at risk of overload, stays as it is.
    pub(super) fn held(&self) -> BTreeMap<VolumeId, Hold> {
        self.followed
            .held
            .iter()
            .chain(&self.plan.held)
            .map(|&(index, hold)| (self.input.volumes[index], hold))
            .collect()
    }

    pub(super) fn into_load_map(self) -> LoadMap {
        let costs = self.input.cluster.servers.iter().map(|server| server.cost);
        let servers =
            self.input.servers.iter().copied().zip(self.plan.servers.into_iter().zip(costs));
        LoadMap { generation: 0, servers: servers.collect(), volumes: self.input.peaks }
    }
}

fn activity<'a>(models: &Models, volume: &'a VolumeModel, timeline: &Timeline) -> Activity<'a> {
    let profile = &volume.profile;
    let outlook = &volume.outlook;
    let load = if let Some([Some(reads), Some(writes)]) =
        volume.keys.map(|keys| keys.map(|key| models.view(key)))
    {
        timeline.project([(&reads, &outlook.parts[0]), (&writes, &outlook.parts[1])])
    } else {
        let sustained = outlook.demand.sustained;
        let writes = profile.write_fraction();
        timeline.steady(sustained * (1.0 - writes), sustained * writes)
    };
    let meets = |slo, step: &Recent| {
        usage::meets(slo, step.p99_seconds.into(), step.requests.into(), step.bytes.into(), false)
    };
    Activity {
        load,
        request_bytes: profile.sizes(),
        hot: profile.segment_shares(),
        affinity: outlook.affinity,
        meets: Box::new(move |slo| profile.recent.iter().any(|step| meets(slo, step))),
    }
}
