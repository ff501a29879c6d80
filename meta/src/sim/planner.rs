//! The load planner for simulators, which supply the load that telemetry would report.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::ids::{SegmentId, ServerId};

use super::{Command, Entry, Millis, SimMeta};
use crate::{
    health::readers::Observations,
    predictor::{inline::InlinePredictor, input::Sources},
    raft::live::{Live, View},
    state::{
        migration,
        predict::{Choices, Mode, Op},
    },
    telemetry::{DeviceLoad, Frame, Rates},
};

const REQUEST_BYTES: f64 = 4_096.0;

impl Command {
    /// Switches the planner to auto mode, with one step per `interval_ms`.
    pub fn enable_planner(interval_ms: u64) -> Self {
        let choices = Choices {
            mode: Some(Mode::Auto),
            interval_ms: Some(interval_ms),
            cooldown_ms: Some(2 * interval_ms),
            ..Choices::default()
        };
        Self(Entry::Predict(Op::Set { choices, actor: String::new() }))
    }

    /// Lifts a volume's pin.
    pub fn unpin(volume: &str) -> Self {
        let op = migration::Op::Unpin { volume: volume.to_owned(), actor: String::new() };
        Self(Entry::Migration(op))
    }

    /// Whether the command is a planner decision that hands over primaries.
    pub fn is_planned_handover(&self) -> bool {
        matches!(self.0, Entry::Predict(Op::HandOver { .. }))
    }

    /// Whether the command is a planner decision that hands primaries to the host of their program.
    pub fn is_handover_to_program(&self) -> bool {
        matches!(&self.0, Entry::Predict(Op::HandOver { recommendation })
            if recommendation.reason == migration::Reason::Proximity)
    }

    /// Whether the command is a planner decision that starts a migration.
    pub fn is_planned_copy(&self) -> bool {
        matches!(self.0, Entry::Predict(Op::Decide { .. }))
    }
}

impl SimMeta {
    /// Whether [`Command::enable_planner`] has been applied.
    pub fn has_planner(&self) -> bool {
        self.state.predict.settings.values().any(|choices| choices.mode.is_some())
    }

    /// Gives the planner one interval of telemetry, and returns the commands that it proposes.
    ///
    /// `load` has each segment's reads and writes per second. `iops_limits` has the device limit of each server that
    /// reports.
    pub fn plan_load(
        &mut self,
        load: &[(SegmentId, [f64; 2])],
        iops_limits: &[(ServerId, f64)],
        now: Millis,
    ) -> Vec<Command> {
        let frame = self.frame(load, iops_limits, now);
        let round_trips = &|_: &str| BTreeMap::new();
        let seen = Observations { wall_ms: now, round_trips, standbys: BTreeMap::new() };
        let readers = &mut self.overview.forecasts.readers;
        *readers = Arc::new(readers.updated(&self.state, &seen));
        let step_ms = self.state.predict_settings().interval_ms;
        // The predictor survives a leader change, as followers run it too.
        let predictor = self.predictor.get_or_insert_with(|| InlinePredictor::new(step_ms).into());
        let live = Live::new(View { state: std::mem::take(&mut self.state), ..View::default() });
        let sources = Sources {
            live: &live,
            overview: &self.overview,
            now,
            wall_ms: now,
            stored_bytes: &|_| None,
        };
        let (commands, load_map) = predictor.observe(&sources, &frame);
        self.state = std::mem::take(&mut live.write().state);
        if let Some(map) = load_map {
            self.overview.forecasts.headroom.set_map(map);
        }
        commands.into_iter().map(|op| Command(Entry::Predict(op))).collect()
    }

    /// The telemetry of `load` under the present placement. Reads reach the primary, and writes every member.
    fn frame(
        &self,
        load: &[(SegmentId, [f64; 2])],
        iops_limits: &[(ServerId, f64)],
        now: Millis,
    ) -> Frame {
        let interval_ms = self.state.telemetry_interval_ms();
        let mut frame = Frame { time_ms: now - now % interval_ms, interval_ms, ..Frame::default() };
        for &(server, limit) in iops_limits {
            let name = super::device(0).name;
            let device = DeviceLoad { name, iops_limit: Some(limit), ..DeviceLoad::default() };
            frame.servers.entry(server).or_default().devices.push(device);
        }
        for &(segment, [reads, writes]) in load {
            let Some(record) = self.state.segment(segment) else { continue };
            let [read_bytes, write_bytes] = [reads, writes].map(|rate| rate * REQUEST_BYTES);
            let rates = Rates { reads, writes, read_bytes, write_bytes };
            let primary = record.primary_member().server;
            frame.segments.insert(segment, rates);
            let volume = frame.volumes.entry(segment.volume).or_default();
            volume.load.rates += rates;
            *volume.servers.entry(primary).or_default() += rates;
            for member in &record.members {
                let Some(server) = frame.servers.get_mut(&member.server) else { continue };
                server.devices[0].iops += writes;
                if member.server == primary {
                    server.devices[0].iops += reads;
                    server.load.rates += rates;
                }
            }
        }
        frame
    }
}
