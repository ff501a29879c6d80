#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The forecast load of servers and segments, which the predictor shares with everything that places replicas.

use std::collections::BTreeMap;

use tidewater_predict::balancer::{Cost, Outlook};
use tidewater_proto::ids::{SegmentId, ServerId, VolumeId};

/// One forecast of the coming period. A utilisation of 1 is saturation.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadMap {
    /// Differs from that of every earlier map of this node.
    pub(crate) generation: u64,
    pub(crate) servers: BTreeMap<ServerId, (Outlook, Cost)>,
    /// A volume that is absent is idle.
    pub(crate) volumes: BTreeMap<VolumeId, VolumePeak>,
}

/// A volume's highest forecast rates, and how they divide among its segments.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumePeak {
    /// Reads and writes per second.
    pub(crate) rates: [f32; 2],
    /// The mean size of a read and of a write.
    pub(crate) request_bytes: [f32; 2],
    /// The shares of the reads and of the writes that the busiest segments receive, by index.
    pub(crate) hot: BTreeMap<u32, [f32; 2]>,
    /// The shares of each other segment.
    pub(crate) rest: [f32; 2],
}

impl LoadMap {
    /// The utilisation that the reads and the writes of `segment` would cause on `server` at their peak. Reads load
    /// only the primary, and writes load every member.
    pub(crate) fn segment_load(&self, segment: SegmentId, server: ServerId) -> [f32; 2] {
        let (Some(volume), Some((_, cost))) =
            (self.volumes.get(&segment.volume), self.servers.get(&server))
        else {
            return [0.0; 2];
        };
        let shares = volume.hot.get(&segment.index).unwrap_or(&volume.rest);
        let costs = [cost.of_read(volume.request_bytes[0]), cost.of_write(volume.request_bytes[1])];
        [0, 1].map(|kind| volume.rates[kind] * shares[kind] * costs[kind])
    }
}
