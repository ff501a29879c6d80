#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Counts the overloads that occur, and those that would have occurred without the planner's moves.

use std::collections::BTreeMap;

use tidewater_proto::ids::{SegmentId, ServerId};

use super::{gauges::Gauges, undone::load_if_undone};
use crate::{
    health::load_map::LoadMap,
    state::{
        ClusterState,
        predict::{DAY_MS, Day, Op, Status},
    },
    telemetry::Frame,
};

/// The counts enter the log after this many frames, and at once when an overload was prevented.
const FRAMES_PER_ENTRY: u32 = 6;
/// A prevented overload ends after this many frames without it.
const GAP_FRAMES: u32 = 3;
/// A forecast peak is recorded once it exceeds the day's record by this many percentage points.
const PEAK_STEP_PERCENT: u32 = 2;

#[derive(Default)]
pub(super) struct Tally {
    /// Where each segment was before the oldest decision on record that moved it.
    origins: BTreeMap<SegmentId, Vec<ServerId>>,
    /// The hash of the decisions from which `origins` was built.
    decisions_hash: u64,
    /// For each server with a prevented overload under way, the frames since it was last seen.
    episodes: BTreeMap<ServerId, u32>,
    unlogged: Day,
    frames: u32,
}

impl Tally {
    /// Counts a frame, and returns the command that logs the counts if one is due.
    pub(super) fn record(
        &mut self,
        state: &ClusterState,
        frame: &Frame,
        gauges: &Gauges,
        forecast: &LoadMap,
    ) -> Option<Op> {
        self.refresh_origins(state);
        let origins = self.origins.iter().map(|(&segment, servers)| (segment, &servers[..]));
        let added = load_if_undone(state, frame, gauges, origins);
        self.episodes.retain(|_, age| {
            *age += 1;
            *age <= GAP_FRAMES
        });
        for (&id, gauge) in &gauges.servers {
            let measured = gauge.estimate.utilisation.unwrap_or(0.0);
            let undone = gauge.explained() + added.get(&id).copied().unwrap_or(0.0);
            if gauge.overloaded_ms > 0 {
                self.unlogged.overloaded_ms += frame.interval_ms;
            } else if measured.max(gauge.explained()) <= gauge.limit && undone > gauge.limit {
                self.unlogged.prevented_ms += frame.interval_ms;
                self.unlogged.prevented += u64::from(self.episodes.insert(id, 0).is_none());
            }
        }
        let recorded = state.predict.days.get(&(frame.time_ms / DAY_MS)).and_then(|day| day.peak);
        let least = recorded.map_or(0, |(percent, _)| percent) + PEAK_STEP_PERCENT;
        let peaks = forecast.servers.iter().map(|(&id, (o, _))| ((o.peak * 100.0) as u32, id));
        self.unlogged.peak = self.unlogged.peak.max(peaks.max().filter(|peak| peak.0 >= least));

        self.frames += 1;
        if self.frames < FRAMES_PER_ENTRY && self.unlogged.prevented == 0 {
            return None;
        }
        self.frames = 0;
        Some(std::mem::take(&mut self.unlogged)).filter(|day| *day != Day::default()).map(Op::Tally)
    }

    fn refresh_origins(&mut self, state: &ClusterState) {
        let decisions = &state.predict.decisions;
        if std::mem::replace(&mut self.decisions_hash, decisions.hash()) == self.decisions_hash {
            return;
        }
        self.origins.clear();
        for (_, row) in decisions.iter().filter(|(_, row)| row.status == Status::Started) {
            for done in &row.recommendation.moves {
                let segment = SegmentId { volume: row.recommendation.volume, index: done.index };
                self.origins.entry(segment).or_insert_with(|| done.source.clone());
            }
        }
    }
}
