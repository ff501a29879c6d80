//! The predictor task: forecasts load from telemetry and, on the leader, proposes moves ahead of it.
//!
//! Every meta node trains its own models, so a new leader plans from its second step on. The work runs on a
//! blocking thread, and holds the state lock only for short reads.
//!
//! | module | job |
//! | --- | --- |
//! | `sample` | averages telemetry frames into steps |
//! | `models`, `profile` | the series and traits of each volume and program |
//! | `training` | the CPU limit on training |
//! | `warm` | rebuilds the models from the telemetry history |
//! | `outlook` | demand, peaks and affinity scores |
//! | `published` | the scores and peaks that other tasks read |
//! | `capacity` | what each server can sustain |
//! | `input`, `decide`, `round` | the planner's input, policy and commands |
//! | `ledger` | promised against realised gain |

mod capacity;
pub(crate) mod decide;
mod input;
pub(crate) mod isolation;
mod ledger;
pub(crate) mod models;
pub(crate) mod outlook;
mod profile;
mod published;
mod round;
mod sample;
#[cfg(test)]
mod tests;
mod training;
mod warm;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tidewater_proto::ids::{SegmentId, VolumeId};
use tokio::sync::broadcast::error::RecvError;

use self::{
    input::Sources,
    models::Models,
    published::Published,
    round::Rounds,
    sample::{Sample, Sampler},
    training::Allowance,
};
use crate::{
    node::{Node, group::Group},
    state::{
        command::{Command, Proposal},
        predict::{INTERVALS_MS, Op},
    },
};

pub(crate) struct Predictor {
    /// Held for up to the length of a step's forecasts, so lock it only on a blocking thread.
    models: Arc<Mutex<Models>>,
    published: Mutex<Published>,
}

impl Default for Predictor {
    fn default() -> Self {
        let models = Arc::new(Mutex::new(Models::new(*INTERVALS_MS.end())));
        Self { models, published: Mutex::default() }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Predictor {
    /// The volume's Data Affinity Score from 0 to 100, if it has had load.
    pub(crate) fn volume_score(&self, volume: VolumeId) -> Option<f64> {
        lock(&self.published).volumes.get(&volume).map(|&(score, _)| score.into())
    }

    /// The program's Data Affinity Score from 0 to 100, if it has had load.
    pub(crate) fn program_score(&self, program: &str) -> Option<f64> {
        lock(&self.published).programs.get(program).map(|&score| score.into())
    }

    /// The time until the volume's next forecast peak: zero during a peak, and `None` if none is in sight.
    pub(crate) fn next_peak(&self, volume: VolumeId) -> Option<Duration> {
        let start = lock(&self.published).volumes.get(&volume)?.1?;
        Some(start.saturating_duration_since(Instant::now()))
    }

    /// The segments that a forecast peak will reach, each with the time until the peak begins.
    pub(crate) fn coming_peaks(&self) -> Vec<(SegmentId, Duration)> {
        let (published, now) = (lock(&self.published), Instant::now());
        let peaks = published.coming.iter();
        peaks.map(|&(segment, start)| (segment, start.saturating_duration_since(now))).collect()
    }

    /// Calls `read` with the models on a blocking thread. Returns `None` if the node is stopping.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Models) -> T + Send + 'static,
    ) -> Option<T> {
        let models = Arc::clone(&self.models);
        isolation::isolated(move || read(&lock(&models))).await.ok()
    }

    fn models(&self) -> MutexGuard<'_, Models> {
        lock(&self.models)
    }
}

/// The state of the blocking part of the task.
#[derive(Default)]
struct Worker {
    rounds: Rounds,
    allowance: Allowance,
    /// The count of retraining requests at the last step.
    retrains: Option<u64>,
    /// The term in which this node led at the last step.
    term: Option<u64>,
}

impl Worker {
    /// Runs one step and returns the commands to propose. A step that `is_stale` only updates the models.
    fn step(&mut self, node: &Node, sample: &Sample, is_stale: bool) -> Vec<Op> {
        let predictor = &node.predictor;
        let step = {
            let mut models = predictor.models();
            models.observe(sample);
            let state = &node.live.read().state;
            models.prune(|id| state.volumes.contains(&id));
            let retrains = state.predict_totals().retrains;
            if self.retrains.replace(retrains).is_some_and(|seen| seen != retrains) {
                models.series.engine.retrain();
            }
            Duration::from_millis(models.interval_ms)
        };
        self.allowance.train(predictor, step, &node.closing);
        let mut models = predictor.models();
        models.forecast();
        *lock(&predictor.published) = Published::of(&models);

        // A new leader waits one step, in which it hears from every server.
        let term = node.raft.led_term();
        let decides =
            std::mem::replace(&mut self.term, term) == term && term.is_some() && !is_stale;
        let detector = node.detector().clone();
        let round_trips = |host: &str| {
            let times = node.telemetry.round_trips(host).into_iter();
            times.map(|(server, time)| (server, time.as_secs_f64())).collect()
        };
        let sources = Sources {
            live: &node.live,
            detector: &detector,
            now: node.now(),
            wall_ms: node.wall_ms(),
            models: &models,
            stored_bytes: &|segment| node.telemetry.stored_bytes(segment),
            round_trips: &round_trips,
        };
        let round = self.rounds.run(&sources, sample, decides);
        for (id, volume) in &mut models.volumes {
            volume.outlook.hold = round.held.get(id).copied();
        }
        round.commands
    }
}

/// Runs on every meta node until it stops.
pub(crate) async fn run(node: Arc<Node>) {
    while !node.closing.is_cancelled() {
        if let Err(error) = run_at_one_interval(&node).await {
            tracing::error!(%error, "the predictor failed and starts again with new models");
            tokio::select! {
                () = tokio::time::sleep(Duration::from_secs(10)) => {}
                () = node.closing.cancelled() => {}
            }
        }
    }
}

/// Builds new models and runs steps until the interval changes or the node stops.
async fn run_at_one_interval(node: &Arc<Node>) -> Result<(), tokio::task::JoinError> {
    let interval = || node.live.read().state.predict_settings().interval_ms;
    let (step_ms, mut frames) = (interval(), node.telemetry.subscribe());
    let shared = Arc::clone(node);
    isolation::isolated(move || *shared.predictor.models() = Models::new(step_ms)).await?;
    let loaded_ms = warm::load(node, step_ms).await?;
    let (mut sampler, mut worker) = (Sampler::new(step_ms, loaded_ms), Worker::default());
    let mut changed = node.live.watch();
    while interval() == step_ms {
        let frame = tokio::select! {
            frame = frames.recv() => match frame {
                Ok(frame) => frame,
                Err(RecvError::Lagged(_) | RecvError::Closed) => continue,
            },
            Ok(()) = changed.changed() => continue,
            () = node.closing.cancelled() => break,
        };
        lock(&node.predictor.published).add_newcomers(&frame);
        if let Some(sample) = sampler.push(&frame) {
            let is_stale = frames.len() as u64 * frame.interval_ms > step_ms;
            let shared = Arc::clone(node);
            let step = move || (worker.step(&shared, &sample, is_stale), worker);
            let commands;
            (commands, worker) = isolation::isolated(step).await?;
            tokio::select! {
                () = propose(node, commands) => {}
                () = node.closing.cancelled() => {}
            }
        }
    }
    Ok(())
}

async fn propose(node: &Node, commands: Vec<Op>) {
    if commands.is_empty() {
        return;
    }
    let now_ms = node.wall_ms();
    let proposal = |op| Proposal { now_ms, command: Command::Predict(op) };
    let outcomes = node.raft.propose_all(commands.into_iter().map(proposal).collect()).await;
    for rejected in outcomes.into_iter().filter_map(Result::err) {
        tracing::info!(%rejected, "a planner decision was rejected");
    }
}
