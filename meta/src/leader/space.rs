//! Feeds the forecast of space from telemetry on every meta node, and publishes it with its warnings.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::ids::ServerId;

use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings, checks},
    health::space::{
        hour_ms,
        tracker::{Level, Tracker},
        trend::{DAY, WINDOW},
    },
    reports::Fleet,
    state::ClusterState,
    telemetry::{
        Frame, Telemetry,
        history::{
            self, Query,
            reload::{self, Unread},
        },
    },
};

/// Runs on every meta node until it stops.
pub(crate) async fn run(
    consensus: &Arc<Consensus>,
    fleet: &Arc<Fleet>,
    telemetry: &Arc<Telemetry>,
    warnings: &Arc<Warnings>,
) {
    let mut frames = telemetry.subscribe();
    // The tracker, and the `hour_ms` for which it was built.
    let mut current: Option<(Tracker, u64)> = None;
    let mut recovery = Box::pin(reload::await_recovery(consensus, telemetry, None));
    let mut has_recovered = false;
    let mut previous_ms = consensus.wall_ms();
    loop {
        let frame = tokio::select! {
            frame = frames.recv() => frame,
            () = &mut recovery, if !has_recovered => {
                has_recovered = true;
                continue;
            }
        };
        let Ok(frame) = frame else { continue };
        if frame.follows_step(std::mem::replace(&mut previous_ms, frame.time_ms)) {
            current = None;
        }
        if frame.servers.is_empty() {
            continue;
        }
        let hour_ms = hour_ms(consensus.view().state.predict_settings().interval_ms);
        let tracker = match current.take().filter(|(_, length)| *length == hour_ms) {
            Some((tracker, _)) if !has_recovered => tracker,
            previous => {
                let (restored, unread) =
                    restore(consensus, telemetry, hour_ms, frame.time_ms / hour_ms).await;
                let previous = previous.filter(|_| unread.is_some());
                recovery = Box::pin(reload::await_recovery(consensus, telemetry, unread));
                has_recovered = false;
                previous.map_or(restored, |(tracker, _)| tracker)
            }
        };
        current = step(consensus, fleet, telemetry, warnings, tracker, frame)
            .await
            .map(|tracker| (tracker, hour_ms));
    }
}

/// Publishes the forecast after `frame`, from a blocking thread. Returns `None` if that thread fails.
async fn step(
    consensus: &Arc<Consensus>,
    fleet: &Arc<Fleet>,
    telemetry: &Arc<Telemetry>,
    warnings: &Arc<Warnings>,
    mut tracker: Tracker,
    frame: Arc<Frame>,
) -> Option<Tracker> {
    let consensus = Arc::clone(consensus);
    let fleet = Arc::clone(fleet);
    let telemetry = Arc::clone(telemetry);
    let warnings = Arc::clone(warnings);
    let publish = move || {
        let map = {
            let state = &consensus.view().state;
            let stored_bytes = |segment| telemetry.stored_bytes(segment);
            tracker.observe(state, frame.time_ms, &levels(state, &frame), &stored_bytes)
        };
        warnings.set(Finding::ClusterFilling, checks::space::cluster_filling(&map));
        warnings.set(Finding::TierFilling, checks::space::filling_tiers(&map));
        fleet.overview().forecasts.space = map;
        tracker
    };
    tokio::task::spawn_blocking(publish).await.ok()
}

fn is_working(state: &ClusterState, server: ServerId, device: &str) -> bool {
    let row = state.servers.get(&server);
    row.is_some_and(|row| row.devices.iter().any(|own| own.name == device && !own.failed))
}

fn levels(state: &ClusterState, frame: &Frame) -> BTreeMap<ServerId, Level> {
    let mut levels = BTreeMap::<_, Level>::new();
    for (&id, server) in &frame.servers {
        for device in server.devices.iter().filter(|device| is_working(state, id, &device.name)) {
            let level = levels.entry(id).or_default();
            level.used_bytes = level.used_bytes.saturating_add(device.used_bytes);
            level.capacity_bytes = level.capacity_bytes.saturating_add(device.capacity_bytes);
        }
    }
    levels
}

/// Builds a tracker from the recorded usage in the hours before `hour`. Stops at the first query that fails, and also
/// returns that failure. The history does not show which data was moved.
async fn restore(
    consensus: &Consensus,
    telemetry: &Telemetry,
    hour_ms: u64,
    hour: u64,
) -> (Tracker, Option<Box<Unread>>) {
    let mut tracker = Tracker::new(hour_ms);
    for first in (hour.saturating_sub(WINDOW as u64)..hour).step_by(DAY) {
        let from_ms = first * hour_ms;
        let to_ms = hour.min(first + DAY as u64) * hour_ms;
        let metric = "device_used_bytes".to_owned();
        let query = Query { metric, labels: Vec::new(), from_ms, to_ms, step_ms: hour_ms };
        match reload::read(consensus, telemetry, query).await {
            Ok(series) => {
                let state = &consensus.view().state;
                // An hour's mean usage approximates the usage at the end of that hour.
                for (start_ms, used) in by_time(state, series) {
                    tracker.sample(state, start_ms / hour_ms + 1, used);
                }
            }
            Err(unread) => {
                tracing::warn!(error = %unread.error, "cannot load the history of used space");
                return (tracker, Some(unread));
            }
        }
    }
    (tracker, None)
}

/// Sums the series of devices by time and server.
fn by_time(
    state: &ClusterState,
    devices: Vec<history::Series>,
) -> BTreeMap<u64, BTreeMap<ServerId, f64>> {
    let ids: BTreeMap<_, _> = state.servers.iter().map(|(&id, _)| (id.to_string(), id)).collect();
    let mut sums = BTreeMap::<u64, BTreeMap<_, _>>::new();
    for history::Series { labels, points } in devices {
        let id = labels.get("server").and_then(|name| ids.get(name));
        let device = id.zip(labels.get("device"));
        let Some((&id, _)) = device.filter(|&(&id, name)| is_working(state, id, name)) else {
            continue;
        };
        for (time_ms, used) in points {
            *sums.entry(time_ms).or_default().entry(id).or_default() += used;
        }
    }
    sums
}
