//! Runs the fast loop and the planning loop on live telemetry.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use tidewater_predict::affinity::Affinity;
use tidewater_proto::ids::VolumeId;
use tokio::{sync::broadcast::error::RecvError, task::JoinError};

use super::{
    Predictor,
    input::Sources,
    isolation::isolated,
    memory::Memory,
    models::Models,
    monitor::Monitor,
    published::Published,
    round::Round,
    sample::{Sample, Sampler},
    training::Allowance,
    warm,
};
use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings},
    health::{load_map::LoadMap, readers::Observations},
    reports::Fleet,
    state::{ClusterState, command::Command, predict::Op, rows::Topology},
    sync::lock,
    telemetry::{
        Estimates, Frame, Telemetry,
        history::reload::{self, Unread},
    },
};

/// The pause after a loop has failed.
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long `health` reports a failure of a loop.
const WARNING_TIME: Duration = Duration::from_hours(1);
/// The time between two checks for attaches, announcements and moves of a lock.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// For this long after an attach, an announcement or a move of the lock, the fast loop follows a volume every second.
/// The program needs a moment to start its I/O, and its segments to accept the new lock.
const PURSUIT_MS: u64 = 10_000;
/// The least time between two writes of the [`Memory`].
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the location of each supervised volume's standby, as known in the given term of leadership.
type Standbys = dyn Fn(&ClusterState, u64) -> BTreeMap<VolumeId, Topology> + Send + Sync;

/// The inputs and outputs of the two loops, which they share with their blocking threads.
pub(crate) struct Loops {
    pub(crate) predictor: Arc<Predictor>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) fleet: Arc<Fleet>,
    pub(crate) standbys: Box<Standbys>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) warnings: Arc<Warnings>,
    /// The meta node's data directory.
    pub(crate) dir: PathBuf,
}

/// Runs on every meta node until it stops.
pub(crate) async fn run(loops: Arc<Loops>) {
    let shared = Arc::clone(&loops);
    let restore = move || {
        lock(&shared.predictor.monitor).gauges.capacities = Memory::load(&shared.dir).capacities;
    };
    drop(isolated(restore).await);
    tokio::join!(
        supervise(&loops, Finding::PlannerFailed, "planning loop", || plan_at_one_interval(&loops)),
        supervise(&loops, Finding::MonitorFailed, "fast loop", || monitor(&loops)),
    );
}

/// Runs a loop again whenever it returns, and reports its failures.
async fn supervise<F>(loops: &Loops, finding: Finding, name: &str, work: impl Fn() -> F)
where
    F: Future<Output = Result<(), JoinError>>,
{
    while !loops.consensus.closing.is_cancelled() {
        let mut running = std::pin::pin!(work());
        let result = tokio::select! {
            result = &mut running => result,
            () = tokio::time::sleep(WARNING_TIME) => {
                loops.warnings.set(finding, []);
                running.await
            }
        };
        if let Err(error) = result {
            tracing::error!(%error, "the planner's {name} failed and starts afresh");
            let message = format!("the planner's {name} failed and started afresh: {error}");
            loops.warnings.set(finding, [(format!("meta node {}", loops.consensus.id), message)]);
            loops.consensus.closing.run_until_cancelled(tokio::time::sleep(RESTART_DELAY)).await;
        }
    }
}

fn with_sources<T>(loops: &Loops, work: impl FnOnce(&Sources<'_>) -> T) -> T {
    let overview = loops.fleet.overview().clone();
    work(&Sources {
        live: &loops.consensus.live,
        overview: &overview,
        now: loops.consensus.now(),
        wall_ms: loops.consensus.wall_ms(),
        stored_bytes: &|segment| loops.telemetry.stored_bytes(segment),
    })
}

/// The term in which this node led when a loop last asked.
#[derive(Default)]
struct Tenure(Option<u64>);

impl Tenure {
    /// Whether the node has led since the last call, and so has heard from every server.
    fn continues(&mut self, consensus: &Consensus) -> bool {
        let term = consensus.led_term();
        std::mem::replace(&mut self.0, term) == term && term.is_some()
    }
}

/// Handles frames until the node stops.
async fn monitor(loops: &Arc<Loops>) -> Result<(), JoinError> {
    let mut frames = loops.telemetry.subscribe();
    let mut tenure = Tenure::default();
    let mut last = Arc::<Frame>::default();
    let mut watch = Watch::default();
    let mut checks = tokio::time::interval(WATCH_INTERVAL);
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let shared = Arc::clone(loops);
        let handled = tokio::select! {
            () = loops.consensus.closing.cancelled() => break,
            frame = frames.recv() => {
                let Ok(frame) = frame else { continue };
                let leads = tenure.continues(&loops.consensus) && frames.is_empty();
                last = Arc::clone(&frame);
                isolated(move || observe(&shared, &frame, leads)).await
            }
            _ = checks.tick() => {
                let has_changed = watch.has_changed(&loops.consensus);
                let leads = tenure.0.is_some() && tenure.0 == loops.consensus.led_term();
                if !(has_changed || leads && is_pursuing(loops)) {
                    continue;
                }
                let last = Arc::clone(&last);
                isolated(move || pursue(&shared, &last, has_changed, leads)).await
            }
        };
        match handled {
            Ok(commands) => propose(&loops.consensus, commands).await,
            Err(error) => {
                let shared = Arc::clone(loops);
                isolated(move || *lock(&shared.predictor.monitor) = Monitor::default()).await?;
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Notices changes of the attachments and the announcements.
#[derive(Default)]
struct Watch {
    revision: u64,
    hashes: [u64; 2],
}

impl Watch {
    fn has_changed(&mut self, consensus: &Consensus) -> bool {
        let view = consensus.view();
        if std::mem::replace(&mut self.revision, view.revision().0) == self.revision {
            return false;
        }
        let hashes = [view.state.attachments.hash(), view.state.volumes.hash()];
        std::mem::replace(&mut self.hashes, hashes) != hashes
    }
}

/// Publishes the present reader of each volume.
fn locate_readers(loops: &Loops) {
    let earlier = Arc::clone(&loops.fleet.overview().forecasts.readers);
    let consensus = &loops.consensus;
    let term = consensus.led_term();
    let state = &consensus.view().state;
    let standbys = term.map(|term| (loops.standbys)(state, term));
    let seen = Observations {
        wall_ms: consensus.wall_ms(),
        round_trips: &|host| loops.telemetry.round_trips(host),
        standbys: standbys.unwrap_or_default(),
    };
    if let Some(readers) = earlier.refreshed(state, &seen, loops.telemetry.round_trips_version()) {
        loops.fleet.overview().forecasts.readers = Arc::new(readers);
    }
}

fn is_pursuing(loops: &Loops) -> bool {
    let readers = Arc::clone(&loops.fleet.overview().forecasts.readers);
    let wall_ms = loops.consensus.wall_ms();
    readers.followed().any(|(_, reader)| reader.changed_ms.abs_diff(wall_ms) < PURSUIT_MS)
}

/// Follows a reader that has just changed, using the newest reports and the `last` frame.
fn pursue(loops: &Loops, last: &Frame, has_changed: bool, leads: bool) -> Vec<Op> {
    if has_changed {
        locate_readers(loops);
    }
    if !leads || !is_pursuing(loops) {
        return Vec::new();
    }
    let current = loops.telemetry.current();
    let frames = [&current, last];
    let affinities = affinities(&loops.predictor, &current);
    let affinity = |id| affinities.get(&id).copied().unwrap_or_default();
    let monitor = lock(&loops.predictor.monitor);
    let since_ms = loops.consensus.wall_ms().saturating_sub(PURSUIT_MS);
    with_sources(loops, |sources| monitor.follow(sources, &frames, &affinity, since_ms))
}

/// The affinity of each volume in `frame`.
fn affinities(predictor: &Predictor, frame: &Frame) -> BTreeMap<VolumeId, Affinity> {
    let mut published = lock(&predictor.published);
    published.add_newcomers(frame);
    frame.volumes.keys().filter_map(|id| Some((*id, published.volumes.get(id)?.0))).collect()
}

fn observe(loops: &Loops, frame: &Frame, leads: bool) -> Vec<Op> {
    locate_readers(loops);
    let predictor = &loops.predictor;
    let affinities = affinities(&loops.predictor, frame);
    let affinity = |id| affinities.get(&id).copied().unwrap_or_default();
    let mut monitor = lock(&predictor.monitor);
    let reaction = with_sources(loops, |sources| monitor.observe(sources, frame, &affinity, leads));
    let gauges = monitor.gauges.servers.iter();
    let utilisations =
        gauges.filter_map(|(&id, gauge)| Some((id, gauge.estimate.utilisation?))).collect();
    lock(&predictor.schedule).measure(&utilisations, loops.consensus.now());
    let readers = Arc::clone(&loops.fleet.overview().forecasts.readers);
    let local = frame.volumes.keys().filter_map(|&id| Some((id, frame.local_reads(&readers, id)?)));
    let scores = predictor.volume_scores();
    *lock(&predictor.estimates) = Estimates { utilisations, local_reads: local.collect(), scores };
    loops.warnings.set(Finding::NodeSaturated, monitor.strain.saturated());
    loops
        .warnings
        .set(Finding::SloViolated, monitor.strain.violated(&loops.consensus.view().state));
    if let Some(map) = reaction.load_map {
        loops.fleet.overview().forecasts.headroom.set_map(map);
    }
    reaction.commands
}

/// The state of the blocking part of the planning loop.
#[derive(Default)]
struct Worker {
    allowance: Allowance,
    /// The count of retraining requests at the last step.
    retrains: Option<u64>,
    tenure: Tenure,
    saved: Option<Instant>,
    /// Whether the history is still to be loaded. The saved [`Memory`] is then more complete than the models.
    awaits_history: bool,
}

impl Worker {
    /// Runs one step and returns the commands to propose. A step that `is_stale` only updates the models.
    fn step(&mut self, loops: &Loops, sample: &Sample, is_stale: bool) -> Vec<Op> {
        let predictor = &loops.predictor;
        let step = {
            let mut models = predictor.models();
            models.observe(sample);
            let state = &loops.consensus.view().state;
            models.prune(|id| state.volumes.contains(&id));
            let retrains = state.predict_totals().retrains;
            if self.retrains.replace(retrains).is_some_and(|seen| seen != retrains) {
                models.series.engine.retrain();
            }
            Duration::from_millis(models.interval_ms)
        };
        self.allowance.train(predictor, step, &loops.consensus.closing);
        let mut models = predictor.models();
        models.forecast();
        let commands =
            plan(loops, &mut models, self.tenure.continues(&loops.consensus) && !is_stale);
        let is_due = self.saved.is_none_or(|at| at.elapsed() >= SAVE_INTERVAL);
        if is_due && !self.awaits_history && !models.volumes.is_empty() {
            self.saved = Some(Instant::now());
            let shares = models.volumes.iter().map(|(id, v)| (id.0, v.profile.shares.clone()));
            let capacities = lock(&predictor.monitor).gauges.capacities.clone();
            let memory = Memory { capacities, shares: shares.collect() };
            drop(models);
            memory.save(&loops.dir);
        }
        commands
    }
}

/// Publishes the models' outlooks and the load that they imply, and returns the commands of a node that `leads`.
fn plan(loops: &Loops, models: &mut Models, leads: bool) -> Vec<Op> {
    let predictor = &loops.predictor;
    *lock(&predictor.published) = Published::of(models);
    // The fast loop must not wait for the round, so the round gets a copy of its measurements.
    let gauges = lock(&predictor.monitor).gauges.servers.clone();
    with_sources(loops, |sources| {
        let mut round = Round::run(sources, models, &gauges, leads);
        let mut schedule = lock(&predictor.schedule);
        schedule.planned_at = loops.consensus.now();
        schedule.step_ms = models.interval_ms;
        schedule.servers = std::mem::take(&mut round.troughs);
        drop(schedule);
        *lock(&predictor.curves) = Arc::new(round.curves(models));
        let held = round.held();
        for (id, volume) in &mut models.volumes {
            volume.outlook.hold = held.get(id).copied();
        }
        let mut monitor = lock(&predictor.monitor);
        let commands = round.commands(sources, models, &monitor.gauges);
        monitor.gauges.period_ms = round.period_ms;
        let map = monitor.set_forecast(round.into_load_map());
        loops.fleet.overview().forecasts.headroom.set_map(map);
        commands
    })
}

/// Gives the rebuilt models the segment shares that were saved, and publishes their forecast.
fn resume(loops: &Loops) {
    let mut saved = Memory::load(&loops.dir).shares;
    let mut models = loops.predictor.models();
    for (id, volume) in &mut models.volumes {
        volume.profile.shares = saved.remove(&id.0).unwrap_or_default();
    }
    models.update_outlooks();
    // A forecast of the servers' load needs their estimates, and the first frame may be seconds away.
    let mut monitor = lock(&loops.predictor.monitor);
    if monitor.gauges.servers.is_empty() {
        monitor.gauges.observe(
            &loops.consensus.view().state,
            &Frame::default(),
            &LoadMap::default(),
        );
    }
    drop(monitor);
    plan(loops, &mut models, false);
}

/// Builds new models from the history. If the node `has_models` at this interval, a failed or empty load keeps them.
async fn rebuild(
    loops: &Arc<Loops>,
    step_ms: u64,
    has_models: bool,
) -> Result<warm::Loaded, JoinError> {
    let shared = Arc::clone(loops);
    let replace = move || std::mem::replace(&mut *shared.predictor.models(), Models::new(step_ms));
    let previous = isolated(move || Some(replace()).filter(|_| has_models)).await?;
    let mut loaded = warm::load(loops, step_ms).await?;
    let problem = loaded.unread.as_ref().map(|unread| {
        tracing::warn!(error = %unread.error, "cannot load the history");
        let message = format!("forecasts use only the load seen since the start: {}", unread.error);
        (format!("meta node {}", loops.consensus.id), message)
    });
    loops.warnings.set(Finding::HistoryNotLoaded, problem);
    let shared = Arc::clone(loops);
    let is_incomplete = loaded.unread.is_some() || loaded.end_ms.is_none();
    if let Some(previous) = previous.filter(|_| is_incomplete) {
        loaded.end_ms = None;
        isolated(move || *shared.predictor.models() = previous).await?;
    } else if loaded.end_ms.is_some() {
        isolated(move || resume(&shared)).await?;
    }
    Ok(loaded)
}

/// Builds new models and runs steps until the interval changes or the node stops.
///
/// While the history is unreadable, the models learn from live telemetry. They are rebuilt when it is back.
async fn plan_at_one_interval(loops: &Arc<Loops>) -> Result<(), JoinError> {
    let interval = || loops.consensus.view().state.predict_settings().interval_ms;
    let step_ms = interval();
    let mut frames = loops.telemetry.subscribe();
    let mut previous_ms = loops.consensus.wall_ms();
    let loaded = rebuild(loops, step_ms, false).await?;
    let mut sampler = Sampler::new(step_ms, loaded.end_ms);
    let awaits_history = loaded.unread.as_deref().is_some_and(Unread::is_temporary);
    let mut worker = Worker { awaits_history, ..Worker::default() };
    let mut recovery =
        Box::pin(reload::await_recovery(&loops.consensus, &loops.telemetry, loaded.unread));
    let mut changed = loops.consensus.live.watch();
    while interval() == step_ms {
        let frame = tokio::select! {
            frame = frames.recv() => match frame {
                Ok(frame) => frame,
                Err(RecvError::Lagged(_) | RecvError::Closed) => continue,
            },
            () = &mut recovery => {
                // The history covers the frames that are waiting.
                frames = loops.telemetry.subscribe();
                let loaded = rebuild(loops, step_ms, true).await?;
                if loaded.end_ms.is_some() {
                    sampler = Sampler::new(step_ms, loaded.end_ms);
                }
                worker.awaits_history = loaded.unread.as_deref().is_some_and(Unread::is_temporary);
                recovery = Box::pin(reload::await_recovery(&loops.consensus, &loops.telemetry, loaded.unread));
                continue;
            }
            Ok(()) = changed.changed() => continue,
            () = loops.consensus.closing.cancelled() => break,
        };
        if frame.follows_step(std::mem::replace(&mut previous_ms, frame.time_ms)) {
            break;
        }
        if let Some(sample) = sampler.push(&frame) {
            let is_stale = frames.len() as u64 * frame.interval_ms > step_ms;
            let shared = Arc::clone(loops);
            let step = move || (worker.step(&shared, &sample, is_stale), worker);
            let commands;
            (commands, worker) = isolated(step).await?;
            propose(&loops.consensus, commands).await;
        }
    }
    Ok(())
}

async fn propose(consensus: &Consensus, commands: Vec<Op>) {
    let proposed = consensus.propose_batch(commands.into_iter().map(Command::Predict).collect());
    for rejected in consensus.closing.run_until_cancelled(proposed).await.unwrap_or_default() {
        tracing::info!(%rejected, "a planner decision was rejected");
    }
}
