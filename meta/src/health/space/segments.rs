#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Follows how segments grow and where their replicas move, so that moved data does not count as growth.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::{
    ids::{SegmentId, ServerId},
    record::SegmentRecord,
};

use super::trend::DAY;
use crate::state::{ClusterState, size};

/// A replica that a server has gained or lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct Movement {
    pub(super) segment: SegmentId,
    pub(super) server: ServerId,
    /// 1 for an arrival, and -1 for a departure.
    pub(super) sign: f64,
    pub(super) bytes: u64,
}

#[derive(Debug)]
struct Followed {
    record: Arc<SegmentRecord>,
    /// The size at the start of the hour.
    bytes: Option<u64>,
    /// Mean bytes per hour over about a day.
    growth: f64,
}

#[derive(Debug, Default)]
pub(super) struct Segments {
    /// In the order of the state's table.
    followed: Vec<Followed>,
    /// The hours that have ended since the first review.
    hours: Option<usize>,
}

/// The servers on which the segment takes space, except new replicas that are still being filled.
fn holders(record: &SegmentRecord) -> Vec<ServerId> {
    let filled =
        record.copies().filter(|member| !(member.fresh && record.learners.contains(member)));
    filled.map(|member| member.server).collect()
}

impl Segments {
    /// Catches up with `state`, and returns the movements since the previous call. A new segment is not a movement.
    pub(super) fn review(
        &mut self,
        state: &ClusterState,
        stored_bytes: &dyn Fn(SegmentId) -> Option<u64>,
    ) -> Vec<Movement> {
        let segment_bytes = state.cluster().map_or(0, |cluster| cluster.segment_bytes);
        let mut earlier = std::mem::take(&mut self.followed).into_iter().peekable();
        let mut movements = Vec::new();
        for record in state.volumes.iter().flat_map(|(&id, _)| state.segments_of(id, 0)) {
            let segment = record.segment;
            let record = Arc::clone(record);
            while earlier.next_if(|known| known.record.segment < segment).is_some() {}
            let Some(known) = earlier.next_if(|known| known.record.segment == segment) else {
                self.followed.push(Followed { record, bytes: self.hours.map(|_| 0), growth: 0.0 });
                continue;
            };
            if !Arc::ptr_eq(&known.record, &record) {
                let before = holders(&known.record);
                let after = holders(&record);
                // The reported size includes coded chunks, which replicas do not store. If the size is unknown, an
                // arrival counts as a full segment and a departure as empty, so that neither server appears to grow.
                let size = stored_bytes(segment).filter(|_| record.coding.is_empty());
                for (servers, others, sign, unknown) in
                    [(&after, &before, 1.0, segment_bytes), (&before, &after, -1.0, 0)]
                {
                    let bytes = size.unwrap_or(unknown);
                    let changed = servers.iter().filter(|server| !others.contains(server));
                    movements.extend(changed.map(|&server| Movement {
                        segment,
                        server,
                        sign,
                        bytes,
                    }));
                }
            }
            self.followed.push(Followed { record, ..known });
        }
        self.hours.get_or_insert(0);
        movements
    }

    /// Ends an hour, and returns the bytes per hour of each growing segment. The rates are scaled down to the `total`
    /// growth of all servers, because that total ignores single large writes and the segments' rates do not.
    pub(super) fn end_hour(
        &mut self,
        state: &ClusterState,
        stored_bytes: &dyn Fn(SegmentId) -> Option<u64>,
        total: f64,
    ) -> BTreeMap<SegmentId, f64> {
        let hours = self.hours.insert(self.hours.unwrap_or_default() + 1);
        let weight = 1.0 / DAY.min(*hours) as f64;
        let mut sum = 0.0;
        for known in &mut self.followed {
            let segment = known.record.segment;
            let now = stored_bytes(segment);
            if let Some((before, now)) = known.bytes.zip(now) {
                known.growth += weight * (now as f64 - before as f64 - known.growth);
                // A full segment grows no further, unless its snapshots preserve what is overwritten.
                let has_snapshots = || state.snapshots.of(segment.volume).next().is_some();
                if now == before && now >= size::length(state, segment) && !has_snapshots() {
                    known.growth = 0.0;
                }
            }
            known.bytes = now.or(known.bytes);
            sum += known.growth.max(0.0) * f64::from(known.record.replicas);
        }
        let scale = (total / sum.max(1.0)).min(1.0);
        let growth = self.followed.iter().map(|known| (known.record.segment, scale * known.growth));
        growth.filter(|&(_, growth)| growth >= 1.0).collect()
    }
}
