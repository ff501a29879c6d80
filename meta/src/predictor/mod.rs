//! The predictor: measures and forecasts load and, on the leader, proposes moves.
//!
//! Two loops run on every meta node, so a new leader is ready to decide. The fast loop handles each telemetry frame,
//! and the planning loop each step of the forecasts. Both work on blocking threads, and hold the state lock only
//! for short reads. Locks are taken in the order models, monitor, state.
//!
//! | module | job |
//! | --- | --- |
//! | `tasks` | runs the two loops |
//! | `inline` | runs them in virtual time, for the simulator |
//! | `monitor` | one frame of the fast loop |
//! | `usage`, `gauges`, `highs` | the measured load of each server and volume |
//! | `device`, `capacity`, `fit` | what each server can sustain |
//! | `strain` | lasting saturation and SLO violations, for `health` |
//! | `ledger`, `tally` | the gain of each decision, and of each day |
//! | `undone`, `outcome` | the load without a move, and the stored result |
//! | `account`, `wording` | a decision as users see it |
//! | `influence` | what the affinity scores changed in a round |
//! | `sample` | averages telemetry frames into steps |
//! | `models`, `profile` | the series and traits of each volume and program |
//! | `training` | the CPU limit on training |
//! | `warm`, `memory` | restore what was learned before a restart |
//! | `outlook` | demand, peaks and affinity scores |
//! | `published` | the scores and peaks that other tasks read |
//! | `schedule` | the forecast troughs of each server |
//! | `curves` | each server's forecast over time, for the console |
//! | `round` | one step of the planning loop |
//! | `follow` | moves towards the host that uses a volume |
//! | `locality` | why a volume has not followed that host, and when it can |
//! | `requested` | an operator's request to follow that host at once |
//! | `restraint` | the conditions that keep a segment out of every plan |
//! | `assumed` | the inputs of a decision that were not measured |
//! | `input`, `decide` | the planner's input, policy and commands |

pub(crate) mod account;
mod assumed;
pub(crate) mod capacity;
mod curves;
pub(crate) mod decide;
mod device;
mod fit;
pub(crate) mod follow;
mod gauges;
mod highs;
mod influence;
pub(crate) mod inline;
pub(crate) mod input;
pub(crate) mod isolation;
mod ledger;
pub(crate) mod locality;
mod memory;
pub(crate) mod models;
pub(crate) mod monitor;
mod outcome;
pub(crate) mod outlook;
mod profile;
mod published;
pub(crate) mod requested;
mod restraint;
mod round;
mod sample;
mod schedule;
mod strain;
mod tally;
mod tasks;
#[cfg(test)]
mod tests;
mod training;
mod undone;
mod usage;
mod warm;
mod wording;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use tidewater_proto::{
    ids::{SegmentId, ServerId, VolumeId},
    rpc,
};

use self::{
    curves::Curves, models::Models, monitor::Monitor, published::Published, schedule::Schedule,
};
use crate::{
    fleet::Millis,
    predict::affinity::Affinity,
    state::{ClusterState, predict::INTERVALS_MS},
    sync::lock,
    telemetry::Estimates,
};

pub(crate) use self::tasks::{Loops, run};

pub(crate) struct Predictor {
    /// Held for up to the length of a step's forecasts, so lock it only on a blocking thread.
    models: Arc<Mutex<Models>>,
    /// Held for up to the length of a frame's work, so the same applies.
    monitor: Arc<Mutex<Monitor>>,
    published: Mutex<Published>,
    schedule: Mutex<Schedule>,
    curves: Mutex<Arc<Curves>>,
    estimates: Mutex<Estimates>,
}

impl Default for Predictor {
    fn default() -> Self {
        let models = Arc::new(Mutex::new(Models::new(*INTERVALS_MS.end())));
        Self {
            models,
            monitor: Arc::default(),
            published: Mutex::default(),
            schedule: Mutex::default(),
            curves: Mutex::default(),
            estimates: Mutex::default(),
        }
    }
}

impl Predictor {
    /// The volume's Data Affinity Score from 0 to 100, if it has had load.
    pub(crate) fn volume_score(&self, volume: VolumeId) -> Option<f64> {
        self.affinity(volume).map(|terms| terms.score().into())
    }

    /// The program's Data Affinity Score from 0 to 100, if it has had load.
    pub(crate) fn program_score(&self, program: &str) -> Option<f64> {
        lock(&self.published).programs.get(program).map(|&score| score.into())
    }

    /// The terms of the volume's score, if it has had load.
    pub(crate) fn affinity(&self, volume: VolumeId) -> Option<Affinity> {
        lock(&self.published).volumes.get(&volume).map(|(terms, _)| *terms)
    }

    /// The score of each volume that has had load.
    pub(crate) fn volume_scores(&self) -> BTreeMap<VolumeId, f64> {
        let published = lock(&self.published);
        published.volumes.iter().map(|(&id, (terms, _))| (id, terms.score().into())).collect()
    }

    /// The score of each program that has had load.
    pub(crate) fn program_scores(&self) -> BTreeMap<String, f32> {
        lock(&self.published).programs.clone()
    }

    /// The score by which tiering weighs the volume: that of its program, which is then named, or else its own.
    pub(crate) fn tier_score<'a>(
        &self,
        state: &'a ClusterState,
        volume: VolumeId,
    ) -> Option<(f32, Option<&'a String>)> {
        let program = state.tier_program(volume);
        match program.and_then(|name| self.program_score(name)) {
            Some(score) => Some((score as f32, program)),
            None => Some((self.affinity(volume)?.score(), None)),
        }
    }

    /// The time until the volume's next forecast peak: zero during a peak, and `None` if none is in sight.
    pub(crate) fn next_peak(&self, volume: VolumeId) -> Option<Duration> {
        let start = lock(&self.published).volumes.get(&volume)?.1?;
        Some(start.saturating_duration_since(Instant::now()))
    }

    /// The segments that a forecast peak will reach, each with the time until the peak begins.
    pub(crate) fn coming_peaks(&self) -> Vec<(SegmentId, Duration)> {
        let published = lock(&self.published);
        let now = Instant::now();
        let peaks = published.coming.iter();
        peaks.map(|&(segment, start)| (segment, start.saturating_duration_since(now))).collect()
    }

    /// The server's forecast troughs, relative to `now`.
    pub(crate) fn troughs(&self, server: ServerId, now: Millis) -> rpc::BackgroundOrder {
        lock(&self.schedule).order(server, now)
    }

    /// Whether the server has forecast troughs, and `now` lies outside them.
    pub(crate) fn is_peak(&self, server: ServerId, now: Millis) -> bool {
        lock(&self.schedule).is_peak(server, now)
    }

    /// The newest planning round's forecast for each server.
    pub(crate) fn curves(&self) -> Arc<Curves> {
        Arc::clone(&lock(&self.curves))
    }

    /// The utilisation of each server in the last frame that the fast loop has handled.
    pub(crate) fn utilisations(&self) -> BTreeMap<ServerId, f32> {
        lock(&self.estimates).utilisations.clone()
    }

    /// Everything that the fast loop has derived from that frame for the history.
    pub(crate) fn estimates(&self) -> Estimates {
        lock(&self.estimates).clone()
    }

    /// Calls `read` with the models on a blocking thread. Returns `None` if the node is stopping.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Models) -> T + Send + 'static,
    ) -> Option<T> {
        let models = Arc::clone(&self.models);
        isolation::isolated(move || read(&lock(&models))).await.ok()
    }

    /// The same for the fast loop's measurements.
    pub(crate) async fn read_monitor<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Monitor) -> T + Send + 'static,
    ) -> Option<T> {
        let monitor = Arc::clone(&self.monitor);
        isolation::isolated(move || read(&lock(&monitor))).await.ok()
    }

    fn models(&self) -> MutexGuard<'_, Models> {
        lock(&self.models)
    }
}
