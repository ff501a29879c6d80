//! Feeds the forecast of space from telemetry on every meta node, and publishes it with its warnings.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::ids::ServerId;

use crate::{
    health::space::{
        hour_ms,
        tracker::{Level, Tracker},
        trend::{DAY, WINDOW},
    },
    node::Node,
    state::State,
    telemetry::{
        Frame,
        history::{
            self, Query,
            reload::{self, Unread},
        },
    },
};

/// Runs on every meta node until it stops.
pub(super) async fn run(node: Arc<Node>) {
    node.closing.run_until_cancelled(follow(&node)).await;
}

async fn follow(node: &Arc<Node>) {
    let mut frames = node.telemetry.subscribe();
    // The tracker, and the length of its hours.
    let mut current: Option<(Tracker, u64)> = None;
    let (mut recovery, mut has_recovered) = (Box::pin(reload::await_recovery(node, None)), false);
    loop {
        let frame = tokio::select! {
            frame = frames.recv() => frame,
            () = &mut recovery, if !has_recovered => {
                has_recovered = true;
                continue;
            }
        };
        let Ok(frame) = frame else { continue };
        if frame.servers.is_empty() {
            continue;
        }
        let hour_ms = hour_ms(node.live.read().state.predict_settings().interval_ms);
        let mut tracker = match current.take().filter(|(_, length)| *length == hour_ms) {
            Some((tracker, _)) if !has_recovered => tracker,
            previous => {
                let (restored, unread) = restore(node, hour_ms, frame.time_ms / hour_ms).await;
                let previous = previous.filter(|_| unread.is_some());
                (recovery, has_recovered) = (Box::pin(reload::await_recovery(node, unread)), false);
                previous.map_or(restored, |(tracker, _)| tracker)
            }
        };
        let node = Arc::clone(node);
        let step = tokio::task::spawn_blocking(move || {
            publish(&node, &mut tracker, &frame);
            (tracker, hour_ms)
        });
        current = step.await.ok();
    }
}

fn publish(node: &Node, tracker: &mut Tracker, frame: &Frame) {
    let map = {
        let state = &node.live.read().state;
        let stored_bytes = |segment| node.telemetry.stored_bytes(segment);
        tracker.observe(state, frame.time_ms, &levels(state, frame), &stored_bytes)
    };
    node.warnings.set("CLUSTER_FILLING", map.cluster_warning());
    node.warnings.set("TIER_FILLING", map.tier_warnings());
    node.detector().set_space_map(map);
}

fn is_working(state: &State, server: ServerId, device: &str) -> bool {
    let row = state.servers.get(&server);
    row.is_some_and(|row| row.devices.iter().any(|own| own.name == device && !own.failed))
}

fn levels(state: &State, frame: &Frame) -> BTreeMap<ServerId, Level> {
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

/// A tracker that has seen the recorded hours before `hour`, up to the query that failed, if any. The history does not
/// show which data was moved.
async fn restore(node: &Node, hour_ms: u64, hour: u64) -> (Tracker, Option<Box<Unread>>) {
    let mut tracker = Tracker::new(hour_ms);
    for first in (hour.saturating_sub(WINDOW as u64)..hour).step_by(DAY) {
        let (from_ms, to_ms) = (first * hour_ms, hour.min(first + DAY as u64) * hour_ms);
        let metric = "device_used_bytes".to_owned();
        let query = Query { metric, labels: Vec::new(), from_ms, to_ms, step_ms: hour_ms };
        match reload::read(node, query).await {
            Ok(series) => {
                let state = &node.live.read().state;
                // The mean of an hour stands for the level at its end.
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
fn by_time(state: &State, devices: Vec<history::Series>) -> BTreeMap<u64, BTreeMap<ServerId, f64>> {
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
