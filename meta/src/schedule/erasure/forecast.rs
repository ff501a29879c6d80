#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Thaws the segments that a forecast peak will reach, and lets them be coded again once it has passed.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{erasure::Order, geometry::CHUNK_BYTES, ids::SegmentId};

use crate::{
    schedule::placement::Candidate,
    state::{ClusterState, command::Command, erasure::Change, predict::Mode},
};

/// A segment is thawed when its peak is this close, or within two forecast steps.
const LEAD: Duration = Duration::from_mins(15);
/// Maximum commands of each kind per plan.
const COMMANDS_MAX: usize = 256;

/// Plans thaws for `peaks`, which gives the time until each segment's peak, and releases expired holds.
pub(crate) fn plan(
    state: &ClusterState,
    candidates: &[Candidate],
    peaks: &[(SegmentId, Duration)],
    now_ms: u64,
) -> Vec<Command> {
    let expired = state.erasure.holds.iter().filter(|(_, until_ms)| **until_ms <= now_ms);
    let release =
        |(&segment, &until_ms): (&SegmentId, &u64)| Change::Release { until_ms }.of(segment);
    let mut commands: Vec<_> = expired.take(COMMANDS_MAX).map(release).collect();
    let settings = state.predict_settings();
    if settings.mode != Mode::Auto || settings.react_only {
        return commands;
    }
    let lead = LEAD.max(Duration::from_millis(settings.interval_ms) * 2);
    // A thaw may use half of a server's free space, so that it never makes client writes fail.
    let usable = candidates.iter().filter(|candidate| !candidate.low);
    let mut room: BTreeMap<_, _> = usable.map(|c| (c.server, c.free_bytes / 2)).collect();
    let thaws = peaks.iter().filter(|(_, ahead)| *ahead <= lead).filter_map(|&(segment, ahead)| {
        let record = state.segment(segment).filter(|_| !state.erasure.holds.contains(&segment))?;
        let coding = &record.coding;
        let chunks = coding.bases.iter().map(|base| base.chunks.len()).max()?;
        let bytes = u64::from(chunks) * CHUNK_BYTES;
        let fits = record.members.iter().all(|m| room.get(&m.server).is_some_and(|&r| r >= bytes));
        if !fits || matches!(coding.order, Some(Order::Encode { .. })) {
            return None;
        }
        for member in &record.members {
            room.entry(member.server).and_modify(|room| *room -= bytes);
        }
        Some(Change::Hold { until_ms: now_ms + (ahead + lead).as_millis() as u64 }.of(segment))
    });
    commands.extend(thaws.take(COMMANDS_MAX));
    commands
}
