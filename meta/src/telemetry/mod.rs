//! Load measurements from chunkservers, clients and agents. They bypass Raft: the leader relays each report, and
//! every meta node builds its own [`Frame`]s.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `frame` | the load during one interval |
//! | `collector` | received reports (pure) |
//! | `window` | summing reports into a frame (pure) |
//! | `probation` | the latency verdict on a migration's destinations (pure) |
//! | `sessions` | throttled time, and each session's share of its volume's limits (pure) |
//! | `history` | the embedded time-series store, Prometheus and InfluxDB |
//! | `relay` | forwarding reports to followers |

mod collector;
mod frame;
pub(crate) mod history;
mod probation;
mod relay;
mod sessions;
mod window;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidewater_proto::{
    ids::{SegmentId, ServerId, SessionId, VolumeId},
    rpc::{self, relayed_report::Report},
};
use tokio::{
    sync::broadcast,
    time::{Instant, sleep},
};

use self::{collector::Collector, probation::Probation, relay::Relay, window::Window};
use crate::{
    consensus::Consensus,
    diagnosis::Warnings,
    state::{ClusterState, apply::migration::ACTOR, command::Command, migration},
    sync::lock,
};

pub(crate) use self::frame::{
    DeviceLoad, Frame, InstanceLoad, Latency, Load, Rates, Resources, ServerLoad,
};
pub(crate) use self::history::query;

/// Longest time between two reports of one reporter.
const PERIOD_MAX_MS: u64 = 2_000;
/// The reporting period of a server that takes part in a migration, and the time between probation verdicts.
const PERIOD_WATCHED_MS: u64 = 250;
/// Frames that a subscriber may fall behind.
const FRAMES_QUEUED: usize = 16;
/// Longest wait for the reports that [`refresh_sizes`] requests.
const REFRESH_LIMIT: Duration = Duration::from_secs(1);

/// Values that the predictor derives from a frame, and that are stored in the history.
#[derive(Clone, Debug, Default)]
pub(crate) struct Estimates {
    pub(crate) utilisations: BTreeMap<ServerId, f32>,
    /// The share of each volume's reads that the servers nearest to its reader answered.
    pub(crate) local_reads: BTreeMap<VolumeId, f64>,
    /// The Data Affinity Score of each volume that has had load.
    pub(crate) scores: BTreeMap<VolumeId, f64>,
}

/// Returns the newest [`Estimates`].
pub(crate) type Estimator<'a> = dyn Fn() -> Estimates + Sync + 'a;

/// A meta node's telemetry settings.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TelemetryConfig {
    /// Whether chunkservers are asked for reports while this node leads.
    pub enabled: bool,
    /// Where the history is kept.
    pub history: history::HistoryConfig,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self { enabled: true, history: history::HistoryConfig::default() }
    }
}

/// A meta node's telemetry. Its locks are taken after the state's, and never held across an await.
pub(crate) struct Telemetry {
    enabled: bool,
    history: history::History,
    collector: Mutex<Collector>,
    probation: Mutex<Probation>,
    relay: Relay,
    frames: broadcast::Sender<Arc<Frame>>,
    started: Instant,
}

impl Telemetry {
    /// `dir` is the meta node's data directory.
    pub(crate) fn new(dir: &Path, config: TelemetryConfig) -> Self {
        Self {
            enabled: config.enabled,
            history: history::History::new(dir, config.history),
            collector: Mutex::default(),
            probation: Mutex::default(),
            relay: Relay::default(),
            frames: broadcast::Sender::new(FRAMES_QUEUED),
            started: Instant::now(),
        }
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Returns a receiver of one frame per telemetry interval.
    pub(crate) fn subscribe(&self) -> broadcast::Receiver<Arc<Frame>> {
        self.frames.subscribe()
    }

    /// The load in each reporter's newest report. The frame's times are 0.
    pub(crate) fn current(&self) -> Frame {
        let window = lock(&self.collector).complete(Window::default(), self.now());
        window.close(0, 0)
    }

    /// Bytes that one replica of the segment occupies, if reported.
    pub(crate) fn stored_bytes(&self, segment: SegmentId) -> Option<u64> {
        lock(&self.collector).sizes.get(&segment).copied()
    }

    /// Bytes that one replica of the volume occupies, if all its segments have been reported.
    pub(crate) fn volume_bytes(&self, state: &ClusterState, volume: VolumeId) -> Option<u64> {
        let collector = lock(&self.collector);
        state.segments_of(volume, 0).map(|record| collector.sizes.get(&record.segment)).sum()
    }

    pub(crate) fn is_on(&self) -> bool {
        self.enabled
    }

    /// The round-trip time from the clients on `host` to each server, excluding queueing delay.
    pub(crate) fn round_trips(&self, host: &str) -> BTreeMap<ServerId, Duration> {
        let collector = lock(&self.collector);
        let trips = collector.round_trips(host).take_while(|(of, ..)| *of == host);
        trips
            .filter_map(|(_, server, times)| {
                Some((server, Duration::from_micros(times.unloaded()?)))
            })
            .collect()
    }

    pub(crate) fn round_trips_version(&self) -> u64 {
        lock(&self.collector).round_trips_version
    }

    /// The round-trip times of all hosts, at most `limit` in total.
    pub(crate) fn all_round_trips(&self, limit: usize) -> Vec<rpc::RoundTripReport> {
        let mut hosts = BTreeMap::<String, Vec<_>>::new();
        for (host, server, times) in lock(&self.collector).round_trips("").take(limit) {
            let Some(micros) = times.latest() else { continue };
            let trip = rpc::RoundTrip { server: server.0, micros };
            hosts.entry(host.to_owned()).or_default().push(trip);
        }
        let report = |(host, round_trips)| rpc::RoundTripReport { host, round_trips };
        hosts.into_iter().map(report).collect()
    }

    /// See [`Collector::claim_round_trip`].
    pub(crate) fn claim_round_trip(&self, host: &str, server: ServerId) -> bool {
        lock(&self.collector).claim_round_trip(self.now(), host, server)
    }

    /// Returns how often `server` must report, and which volumes' latency it must include. Returns `None` if telemetry
    /// is disabled.
    pub(crate) fn order(
        &self,
        state: &ClusterState,
        server: ServerId,
    ) -> Option<rpc::TelemetryOrder> {
        self.enabled.then_some(())?;
        let watched = probation::watched_volumes(state, server);
        let period_ms = if lock(&self.collector).hurried.contains(&server) {
            1
        } else if watched.is_empty() {
            period_ms(state)
        } else {
            period_ms(state).min(PERIOD_WATCHED_MS)
        };
        Some(rpc::TelemetryOrder { period_ms, watched: watched.iter().map(|v| v.0).collect() })
    }

    /// The throttled time of a volume's open sessions, or `None` if it has no limit.
    pub(crate) fn throttling(
        &self,
        state: &ClusterState,
        volume: VolumeId,
    ) -> Option<rpc::Throttling> {
        lock(&self.collector).sessions.throttling(state, volume, self.now())
    }

    pub(crate) fn record_usage(&self, state: &ClusterState, sessions: &[rpc::SessionUsage]) {
        for &usage in sessions {
            lock(&self.collector).add_usage(state, self.now(), usage);
        }
    }

    /// Records a report. Ignores one that covers no time or comes from an unknown server.
    pub(crate) fn record(&self, state: &ClusterState, report: Report) {
        let now = self.now();
        match report {
            Report::Server(report) => {
                if report.elapsed_us > 0 && state.servers.contains(&ServerId(report.server)) {
                    lock(&self.probation).observe(state, &report);
                    lock(&self.collector).add_server(now, report);
                }
            }
            Report::Resources(report) => {
                if report.elapsed_us > 0 {
                    lock(&self.collector).add_resources(now, report);
                }
            }
            Report::RoundTrips(report) => lock(&self.collector).add_round_trips(now, &report),
        }
    }
}

/// The usual time between two reports of one reporter.
pub(crate) fn period_ms(state: &ClusterState) -> u64 {
    state.telemetry_interval_ms().min(PERIOD_MAX_MS)
}

/// Records a report on the leader and relays it to the other meta nodes.
pub(crate) fn accept(consensus: &Consensus, telemetry: &Telemetry, report: Report) {
    let relayed = rpc::RelayedReport { report: Some(report), sessions: Vec::new() };
    relay(consensus, telemetry, &relayed);
    if let Some(report) = relayed.report {
        telemetry.record(&consensus.view().state, report);
    }
}

/// Like [`accept`], for the usage of limited sessions. Returns their shares of the limits.
pub(crate) fn accept_usage(
    consensus: &Consensus,
    telemetry: &Telemetry,
    sessions: Vec<rpc::SessionUsage>,
) -> Vec<rpc::SessionShare> {
    if sessions.is_empty() {
        return Vec::new();
    }
    let relayed = rpc::RelayedReport { report: None, sessions };
    relay(consensus, telemetry, &relayed);
    let state = &consensus.view().state;
    telemetry.record_usage(state, &relayed.sessions);
    let collector = lock(&telemetry.collector);
    let now = telemetry.now();
    let sessions = relayed.sessions.iter().map(|usage| SessionId(usage.session));
    sessions.filter_map(|session| collector.sessions.share(state, session, now)).collect()
}

fn relay(consensus: &Consensus, telemetry: &Telemetry, relayed: &rpc::RelayedReport) {
    let members = consensus.members();
    let others = members.membership().nodes().filter(|(id, _)| **id != consensus.id);
    let others: Vec<_> = others.map(|(_, member)| member.addr.clone()).collect();
    telemetry.relay.send(&others, relayed);
}

/// Waits briefly for new reports from the primaries of `volume`, so that its size includes the latest writes.
pub(crate) async fn refresh_sizes(consensus: &Consensus, telemetry: &Telemetry, volume: VolumeId) {
    let primaries: BTreeSet<_> = {
        let state = &consensus.view().state;
        state.segments_of(volume, 0).map(|record| record.primary_member().server).collect()
    };
    let collector = &telemetry.collector;
    lock(collector).hurried.extend(&primaries);
    let deadline = Instant::now() + REFRESH_LIMIT;
    while Instant::now() < deadline && !lock(collector).hurried.is_disjoint(&primaries) {
        sleep(Duration::from_millis(10)).await;
    }
}

/// Runs on every meta node until it stops.
pub(crate) async fn run(
    consensus: &Consensus,
    telemetry: &Telemetry,
    warnings: &Warnings,
    estimates: &Estimator<'_>,
) {
    tokio::select! {
        () = build_frames(consensus, telemetry) => {}
        () = history::record(consensus, telemetry, warnings, estimates) => {}
        () = judge_probations(consensus, telemetry) => {}
        () = prune(consensus, telemetry) => {}
        () = consensus.closing.cancelled() => {}
    }
    telemetry.history.close().await;
}

/// Closes a frame whenever Unix time passes a multiple of the interval.
async fn build_frames(consensus: &Consensus, telemetry: &Telemetry) {
    let mut closed_ms = consensus.wall_ms();
    loop {
        let interval_ms = consensus.view().state.telemetry_interval_ms();
        let now_ms = consensus.wall_ms();
        let time_ms = now_ms - now_ms % interval_ms;
        if time_ms <= closed_ms {
            // Lower `closed_ms` in case the clock was set back. Sleep at most 100 ms, so that a shortened interval
            // applies promptly.
            closed_ms = closed_ms.min(now_ms);
            sleep(Duration::from_millis((time_ms + interval_ms - now_ms).min(100))).await;
            continue;
        }
        closed_ms = time_ms;
        let window = lock(&telemetry.collector).take(telemetry.now());
        let closing = tokio::task::spawn_blocking(move || window.close(time_ms, interval_ms));
        if let Ok(frame) = closing.await.map(Arc::new) {
            // Sending fails only without subscribers.
            drop(telemetry.frames.send(frame));
        }
    }
}

async fn judge_probations(consensus: &Consensus, telemetry: &Telemetry) {
    loop {
        sleep(Duration::from_millis(PERIOD_WATCHED_MS)).await;
        let verdicts = {
            let state = &consensus.view().state;
            lock(&telemetry.probation).verdicts(state)
        };
        for (id, cause) in verdicts.into_iter().filter(|_| consensus.led_term().is_some()) {
            let roll_back = migration::Op::RollBack { id, actor: ACTOR.to_owned(), cause };
            if let Err(error) = consensus.propose(Command::Migration(roll_back)).await {
                tracing::debug!(%error, id, "probation rollback was not committed");
            }
        }
    }
}

async fn prune(consensus: &Consensus, telemetry: &Telemetry) {
    loop {
        sleep(Duration::from_mins(1)).await;
        let state = &consensus.view().state;
        lock(&telemetry.collector).prune(state, telemetry.now());
    }
}
