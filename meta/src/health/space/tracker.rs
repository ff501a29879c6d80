#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Turns the used space that servers report into trends, and the trends into a [`SpaceMap`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::ids::{SegmentId, ServerId};

use super::{SERVER_HORIZON, Scope, SpaceMap, Usage, segments::Segments, trend::Trend};
use crate::state::{ClusterState, rows::ServerRow};

/// Replicas move off a server only if it is forecast to be full this many times sooner than its peers combined.
const PEERS_FACTOR: f64 = 2.0;
/// Replicas move off a filling server only if it is at least this full. A new server grows quickly because it receives
/// most new segments, but that growth ends by itself.
const FILLING_USED_MIN: f64 = 0.5;

/// The used and total bytes of a server's working devices.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Level {
    pub(crate) used_bytes: u64,
    pub(crate) capacity_bytes: u64,
}

#[derive(Debug, Default)]
struct Series {
    /// Subtracted from a server's used bytes: the net size of the replicas that have moved to it. For a group, the
    /// negated sum of its servers' changes.
    offset: f64,
    trend: Trend,
    /// The estimate of `trend`, which changes at most once per review.
    growth: Option<f64>,
}

#[derive(Debug, Default)]
pub(crate) struct Tracker {
    /// The hour of the newest sample, counted from the Unix epoch.
    hour: Option<u64>,
    /// Each server's newest level, with its hour.
    levels: BTreeMap<ServerId, (u64, Level)>,
    series: BTreeMap<Scope, Series>,
    segments: Segments,
    map: Arc<SpaceMap>,
}

/// The scopes other than its own to which a server belongs.
fn groups(row: &ServerRow) -> impl Iterator<Item = Scope> + use<> {
    row.tier().map(Scope::Tier).into_iter().chain([Scope::Cluster])
}

impl Tracker {
    pub(crate) fn new(hour_ms: u64) -> Self {
        Self { map: Arc::new(SpaceMap { hour_ms, ..SpaceMap::default() }), ..Self::default() }
    }

    /// Adds the used bytes of each server at the start of `hour` to the trends.
    pub(crate) fn sample(
        &mut self,
        state: &ClusterState,
        hour: u64,
        used: impl IntoIterator<Item = (ServerId, f64)>,
    ) {
        self.hour = Some(hour);
        let mut changes = BTreeMap::<Scope, f64>::new();
        for (id, used) in used {
            let Some(row) = state.servers.get(&id) else { continue };
            let series = self.series.entry(Scope::Server(id)).or_default();
            let change = series.trend.push(hour, used - series.offset);
            groups(row).for_each(|group| *changes.entry(group).or_default() += change);
        }
        // A group sums its servers' changes, not their used bytes, so that a server that joins or leaves does not count
        // as growth.
        for (group, change) in changes {
            let series = self.series.entry(group).or_default();
            series.offset -= change;
            series.trend.push(hour, -series.offset);
        }
    }

    /// Takes in one telemetry frame, and returns the new forecast.
    pub(crate) fn observe(
        &mut self,
        state: &ClusterState,
        time_ms: u64,
        levels: &BTreeMap<ServerId, Level>,
        stored_bytes: &dyn Fn(SegmentId) -> Option<u64>,
    ) -> Arc<SpaceMap> {
        let hour = time_ms / self.map.hour_ms;
        self.levels.extend(levels.iter().map(|(&id, &level)| (id, (hour, level))));
        self.levels.retain(|id, (at, _)| state.servers.contains(id) && hour.abs_diff(*at) <= 1);
        let is_new_hour = self.hour != Some(hour);
        // A review reads every segment. The rebalancer needs one after each of its migrations.
        if is_new_hour || self.map.generation == 0 || !self.map.filling.is_empty() {
            self.review(state, stored_bytes);
            if is_new_hour {
                let used = levels.iter().map(|(&id, level)| (id, level.used_bytes as f64));
                self.sample(state, hour, used);
            }
            self.series.values_mut().for_each(|series| series.growth = series.trend.growth());
        }
        let mut map = self.forecast(state);
        if is_new_hour {
            let servers = self.series.iter().filter(|(scope, _)| matches!(scope, Scope::Server(_)));
            let total = servers.map(|(_, series)| series.growth.unwrap_or_default().max(0.0)).sum();
            map.segment_growth = Arc::new(self.segments.end_hour(state, stored_bytes, total));
        }
        self.map = Arc::new(map);
        Arc::clone(&self.map)
    }

    /// Takes moved replicas out of the trends. A replica's growth moves with it.
    fn review(&mut self, state: &ClusterState, stored_bytes: &dyn Fn(SegmentId) -> Option<u64>) {
        self.series.retain(|scope, _| match scope {
            Scope::Server(id) => state.servers.contains(id),
            Scope::Tier(_) | Scope::Cluster => true,
        });
        let mut gained = BTreeMap::<Scope, f64>::new();
        for movement in self.segments.review(state, stored_bytes) {
            let Some(row) = state.servers.get(&movement.server) else { continue };
            let own = Scope::Server(row.id);
            self.series.entry(own).or_default().offset += movement.sign * movement.bytes as f64;
            for scope in groups(row).chain([own]) {
                *gained.entry(scope).or_default() +=
                    movement.sign * self.map.growth_of(movement.segment);
            }
        }
        for (scope, growth) in gained {
            self.series.entry(scope).or_default().trend.add_growth(growth);
        }
    }

    fn forecast(&self, state: &ClusterState) -> SpaceMap {
        let with_trend = |scope, usage| match self.series.get(&scope) {
            Some(series) => Usage { growth: series.growth, hours: series.trend.hours(), ..usage },
            None => usage,
        };
        let mut usages = BTreeMap::new();
        let mut members = BTreeMap::<Scope, Vec<_>>::new();
        for (id, &(_, Level { used_bytes, capacity_bytes })) in &self.levels {
            let Some(row) = state.servers.get(id) else { continue };
            let reserve_bytes = super::reserve_bytes(capacity_bytes, state.index.load(*id).copies);
            let usage = Usage { used_bytes, capacity_bytes, reserve_bytes, ..Usage::default() };
            let usage = with_trend(Scope::Server(*id), usage);
            usages.insert(Scope::Server(*id), usage);
            // The data of a draining server must fit on the others.
            let share = if row.draining {
                Usage { capacity_bytes: 0, reserve_bytes: 0, ..usage }
            } else {
                usage
            };
            groups(row).for_each(|group| members.entry(group).or_default().push((row, share)));
        }
        let mut filling = BTreeSet::new();
        for (group, members) in members {
            let sum: Usage = members.iter().map(|&(_, usage)| usage).sum();
            usages.insert(group, with_trend(group, sum));
            let is_filling = |&&(row, own): &&(&ServerRow, Usage)| {
                let peers = sum.without(own.used_bytes, own.growth.unwrap_or_default());
                let capacity_bytes = sum.capacity_bytes.saturating_sub(own.capacity_bytes);
                let reserve_bytes = sum.reserve_bytes.saturating_sub(own.reserve_bytes);
                let peers_left = Usage { capacity_bytes, reserve_bytes, ..peers }.hours_left();
                !row.draining
                    && capacity_bytes > 0
                    && own.used_fraction() >= FILLING_USED_MIN
                    && own.hours_left() < SERVER_HORIZON.min(peers_left / PEERS_FACTOR)
            };
            if group != Scope::Cluster {
                filling.extend(members.iter().filter(is_filling).map(|(row, _)| row.id));
            }
        }
        SpaceMap {
            generation: self.map.generation + 1,
            hour_ms: self.map.hour_ms,
            usages,
            filling,
            segment_growth: Arc::clone(&self.map.segment_growth),
        }
    }
}
