#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! How much more load each server can take: its forecast peak, plus the load assigned to it since that forecast.
//!
//! Loads here are fractions of the server's limit. A server without a forecast counts as idle.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::ids::{SegmentId, ServerId};

use super::load_map::LoadMap;

/// Balancing may load a server up to here. The planner sheds load to about 0.6, so it does not reverse the move.
const BALANCING_MAX: f32 = 0.5;
/// The same bound for a negligible load, and for a server that regains its primaries.
const EXCEPTION_MAX: f32 = 0.8;
const NEGLIGIBLE: f32 = 1e-3;
const IDLE: f32 = 1e-6;
/// Balancing does not move a loaded segment to a server on which it costs over this many times more.
const COST_RATIO_MAX: f32 = 2.0;
/// The load assumed for a new replica, whose volume may have no forecast yet.
const NEW_REPLICA: f32 = 0.02;

/// A server's forecast peak, in classes that are wide enough not to outweigh small differences in replica counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Heat {
    #[default]
    Cool,
    Warm,
    Hot,
    Overloaded,
}

impl Heat {
    fn of(load: f32) -> Self {
        match load {
            1.0.. => Self::Overloaded,
            0.75.. => Self::Hot,
            0.5.. => Self::Warm,
            _ => Self::Cool,
        }
    }
}

/// The part of a segment's load that a server takes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// A member becomes the primary.
    Reads,
    /// A new secondary.
    Writes,
    /// A new replica that is the primary.
    Both,
}

/// Load that is assigned to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transfer {
    pub(crate) segment: SegmentId,
    pub(crate) part: Part,
    /// The server that is relieved, if any.
    pub(crate) from: Option<ServerId>,
    pub(crate) to: ServerId,
}

#[derive(Clone, Copy, Debug, Default)]
struct Change {
    added: f32,
    /// Not deducted when a server receives load, because the segments that left may peak at another time.
    removed: f32,
    new_replicas: u32,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Headroom {
    map: Arc<LoadMap>,
    changes: BTreeMap<ServerId, Change>,
}

impl Headroom {
    /// A new generation includes the earlier changes.
    pub(crate) fn set_map(&mut self, map: Arc<LoadMap>) {
        if map.generation != self.map.generation {
            self.changes.clear();
        }
        self.map = map;
    }

    pub(crate) fn map(&self) -> &Arc<LoadMap> {
        &self.map
    }

    pub(crate) fn record(&mut self, transfer: Transfer) {
        let Transfer { segment, part, from, to } = transfer;
        if self.limit(to).is_some() {
            self.changes.entry(to).or_default().added += self.load(segment, part, to);
        }
        if let Some(from) = from.filter(|&from| self.limit(from).is_some()) {
            self.changes.entry(from).or_default().removed += self.load(segment, part, from);
        }
    }

    /// Records a new segment on `servers`, whose first is the primary.
    pub(crate) fn record_placement(&mut self, segment: SegmentId, servers: &[ServerId]) {
        for (position, &to) in servers.iter().enumerate() {
            let part = if position == 0 { Part::Both } else { Part::Writes };
            self.record(Transfer { segment, part, from: None, to });
            self.changes.entry(to).or_default().new_replicas += 1;
        }
    }

    fn limit(&self, server: ServerId) -> Option<f32> {
        self.map.servers.get(&server).map(|(outlook, _)| outlook.limit).filter(|&limit| limit > 0.0)
    }

    fn change(&self, server: ServerId) -> Change {
        self.changes.get(&server).copied().unwrap_or_default()
    }

    fn peak(&self, server: ServerId) -> f32 {
        let forecast = |limit| self.map.servers[&server].0.peak / limit;
        self.limit(server).map_or(0.0, forecast) + self.change(server).added
    }

    fn utilization(&self, segment: SegmentId, part: Part, server: ServerId) -> f32 {
        let [reads, writes] = self.map.segment_load(segment, server);
        match part {
            Part::Reads => reads,
            Part::Writes => writes,
            Part::Both => reads + writes,
        }
    }

    /// The peak load that `part` of `segment` causes on `server`.
    pub(crate) fn load(&self, segment: SegmentId, part: Part, server: ServerId) -> f32 {
        self.limit(server).map_or(0.0, |limit| self.utilization(segment, part, server) / limit)
    }

    pub(crate) fn is_negligible(&self, segment: SegmentId, part: Part, server: ServerId) -> bool {
        self.load(segment, part, server) <= NEGLIGIBLE
    }

    /// The peak of `server` after it takes on `part` of `segment`.
    pub(crate) fn peak_with(&self, segment: SegmentId, part: Part, server: ServerId) -> f32 {
        self.peak(server) + self.load(segment, part, server)
    }

    pub(crate) fn heat_with(&self, segment: SegmentId, part: Part, server: ServerId) -> Heat {
        Heat::of(self.peak_with(segment, part, server))
    }

    /// The heat of `server` if the replicas placed on it since the forecast turn out to be in use.
    pub(crate) fn presumed_heat(&self, server: ServerId) -> Heat {
        Heat::of(self.peak(server) + NEW_REPLICA * self.change(server).new_replicas as f32)
    }

    /// Whether balancing may make `transfer` without working against the planner.
    pub(crate) fn admits(&self, transfer: Transfer) -> bool {
        self.admits_up_to(transfer, BALANCING_MAX)
    }

    /// Like [`Self::admits`], for a receiver that lost its primaries. In a busy cluster its writes alone may exceed
    /// the usual bound, so it also takes load while it stays below the server that it relieves.
    pub(crate) fn admits_return(&self, transfer: Transfer) -> bool {
        let Transfer { segment, part, from, .. } = transfer;
        let relieved =
            |from| self.peak(from) - self.change(from).removed - self.load(segment, part, from);
        self.admits_up_to(transfer, from.map_or(0.0, relieved).clamp(BALANCING_MAX, EXCEPTION_MAX))
    }

    fn admits_up_to(&self, transfer: Transfer, bound: f32) -> bool {
        let Transfer { segment, part, from, to } = transfer;
        if self.limit(to).is_none() {
            // The next forecast will show what the segment costs there.
            return from.is_none_or(|from| self.is_negligible(segment, part, from));
        }
        let load = self.load(segment, part, to);
        let peak = self.peak_with(segment, part, to);
        if load <= NEGLIGIBLE {
            // Negligible loads add up. An idle segment may be used at any time, so no overloaded server gets one.
            return peak <= if load <= IDLE { 1.0 } else { EXCEPTION_MAX };
        }
        let cost = |server| self.utilization(segment, part, server);
        let known = from.filter(|&from| self.limit(from).is_some());
        peak <= bound && known.is_none_or(|from| cost(to) <= COST_RATIO_MAX * cost(from))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tidewater_predict::balancer::{Cost, Outlook};
    use tidewater_proto::ids::VolumeId;

    use super::*;
    use crate::{health::load_map::VolumePeak, testing::segment};

    /// A forecast for servers 1 and up, and for the read and write load of each of the first volume's segments.
    /// All are fractions of the limit.
    pub(crate) fn load_map(peaks: &[f32], loads: &[[f32; 2]]) -> LoadMap {
        let cost = Cost { read: 0.5, write: 0.5, byte: 0.0 };
        let server = |peak: &f32| (Outlook { peak: peak * 0.5, limit: 0.5 }, cost);
        let hot = (0..).zip(loads.iter().copied()).collect();
        let volume = VolumePeak { rates: [1.0; 2], hot, ..VolumePeak::default() };
        LoadMap {
            generation: 1,
            servers: (1..).map(ServerId).zip(peaks.iter().map(server)).collect(),
            volumes: BTreeMap::from([(VolumeId(1), volume)]),
        }
    }

    fn headroom(map: LoadMap) -> Headroom {
        Headroom { map: Arc::new(map), ..Headroom::default() }
    }

    const HANDOVER: Transfer = Transfer {
        segment: SegmentId { volume: VolumeId(1), index: 0 },
        part: Part::Reads,
        from: Some(ServerId(1)),
        to: ServerId(2),
    };

    #[test]
    fn balancing_is_admitted_well_below_the_limit() {
        for (case, peaks, load, admitted, returned) in [
            ("stays below half", &[0.3, 0.3][..], 0.1, true, true),
            ("exceeds half", &[0.3, 0.45], 0.1, false, false),
            ("relieves a busier server", &[0.9, 0.6], 0.1, false, true),
            ("nears the limit", &[2.0, 0.75], 0.1, false, false),
            ("negligible", &[0.0, 0.7], 0.0005, true, true),
            ("negligible, near the limit", &[0.0, 0.9], 0.0005, false, false),
            ("idle", &[0.0, 0.95], 0.0, true, true),
            ("idle, above the limit", &[0.0, 1.1], 0.0, false, false),
            ("receiver without a forecast", &[0.3], 0.1, false, false),
            ("no forecast", &[], 0.1, true, true),
        ] {
            let headroom = headroom(load_map(peaks, &[[load, 0.0]]));
            let found = (headroom.admits(HANDOVER), headroom.admits_return(HANDOVER));
            assert_eq!(found, (admitted, returned), "{case}");
        }
    }

    #[test]
    fn loaded_segment_is_not_moved_to_a_slower_server() {
        let mut map = load_map(&[0.4, 0.0], &[[0.05, 0.0]]);
        map.servers.get_mut(&ServerId(2)).unwrap().1.read *= 3.0;
        let headroom = headroom(map);
        assert!(!headroom.admits(HANDOVER) && !headroom.admits_return(HANDOVER));
        assert!(headroom.admits(Transfer { segment: segment(1), ..HANDOVER }));
    }

    #[test]
    fn assigned_load_counts_until_the_next_generation() {
        let map = load_map(&[0.9, 0.2], &[[0.2, 0.0]]);
        let mut headroom = headroom(map.clone());
        headroom.record(HANDOVER);
        headroom.set_map(Arc::new(map.clone()));
        assert!(!headroom.admits(HANDOVER) && !headroom.admits_return(HANDOVER));
        headroom.set_map(Arc::new(LoadMap { generation: 2, ..map }));
        assert!(headroom.admits(HANDOVER));
    }
}
