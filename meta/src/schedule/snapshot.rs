#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The leader's decision whether a cut is consistent.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{SegmentId, VolumeId},
    numeric::Backoff,
    rpc,
};

use crate::{
    fleet::Millis,
    state::{
        ClusterState,
        command::Command,
        snapshot::{Op, SnapshotKey},
    },
};

/// Time after its hold at which a cut that nobody finishes is aborted.
const ORPHAN_GRACE: Millis = 1_000;
/// A preparation fails when no further segment has reported for this long, which allows for a failover in a busy
/// cluster. No writes are held meanwhile.
const STALL: Millis = 15_000;
/// The longest hold of a first attempt is this, plus 1 ms per segment.
const HOLD_MS_MIN: u32 = 1_000;
/// Limit on any hold, well below the clients' default I/O timeout.
pub(crate) const HOLD_MS_MAX: u32 = 16_000;

/// The state of a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Every segment reported its earlier writes committed, while all primaries were still holding new ones.
    Consistent,
    /// Every segment has prepared the cut, so the hold can begin.
    Prepared,
    /// This segment has not reported yet.
    Awaits(SegmentId),
    /// A hold may have expired before this segment reported, the preparation stalled, or the cut was aborted.
    /// `None` if the cut was aborted, or if no report is missing but the deadline has passed.
    Late(Option<SegmentId>),
    /// This segment has no space for its version table.
    NoSpace(SegmentId),
}

#[derive(Debug, Default)]
struct Reports {
    prepared: BTreeSet<SegmentId>,
    /// Segments that have reported during the hold, whether or not they had to write a marker.
    marked: BTreeSet<SegmentId>,
    no_space: Option<SegmentId>,
    /// The size of `prepared`, and when [`Cuts::observe`] first saw it. `None` if this node does not drive the cut.
    advanced: Option<(usize, Millis)>,
    /// The cut's hold time, and when [`Cuts::orphans`] first saw it.
    seen: Option<(u32, Millis)>,
}

/// Reports received for the cuts in progress. A new leader starts empty, and aborts its predecessor's cuts.
#[derive(Debug, Default)]
pub(crate) struct Cuts(BTreeMap<u64, Reports>);

/// The time by which every primary must report during a hold. Each holds writes for `hold_ms`, starting
/// after `proposed`, so all still hold them at this deadline even if their clocks run 10 % fast.
fn deadline(proposed: Millis, hold_ms: u32) -> Millis {
    proposed + u64::from(hold_ms) * 9 / 10
}

/// The longest hold for the cut of `segments` segments, after `failed` attempts. A hold normally ends much sooner.
pub(crate) fn hold_ms(segments: usize, failed: u32) -> u32 {
    let first = HOLD_MS_MIN + segments.min(HOLD_MS_MAX as usize) as u32;
    Backoff::new(u64::from(first), u64::from(HOLD_MS_MAX)).nth(failed) as u32
}

/// Stores `value` in `slot`, and returns the time since which the slot has had that value.
fn unchanged_since<T: Copy + Eq>(slot: &mut Option<(T, Millis)>, value: T, now: Millis) -> Millis {
    slot.take_if(|(known, _)| *known != value);
    slot.get_or_insert((value, now)).1
}

impl Cuts {
    pub(crate) fn report(&mut self, state: &ClusterState, report: &rpc::SnapshotReport) {
        let segment = SegmentId { volume: VolumeId(report.volume), index: report.index };
        // The primary repeats its report, so the cut continues once no return can replace its log (INV-RETURN).
        let record = state.segment(segment).filter(|record| !record.is_provisional());
        if !state.snapshots.cuts.contains(&report.cut) || record.is_none() {
            return;
        }
        let reports = self.0.entry(report.cut).or_default();
        if report.no_space {
            reports.no_space = Some(segment);
        } else if report.prepared {
            reports.prepared.insert(segment);
        } else {
            reports.marked.insert(segment);
        }
    }

    /// Notes that this node drives the cut `id`, and whether its preparation has advanced.
    pub(crate) fn observe(&mut self, state: &ClusterState, id: u64, now: Millis) {
        if state.snapshots.cuts.contains(&id) {
            let reports = self.0.entry(id).or_default();
            unchanged_since(&mut reports.advanced, reports.prepared.len(), now);
        }
    }

    /// Judges the cut `id`, whose hold, if any, this node proposed no earlier than `proposed` (INV-SNAP).
    pub(crate) fn progress(
        &self,
        state: &ClusterState,
        id: u64,
        proposed: Millis,
        now: Millis,
    ) -> Progress {
        let Some(cut) = state.snapshots.cuts.get(&id) else { return Progress::Late(None) };
        let none = Reports::default();
        let reports = self.0.get(&id).unwrap_or(&none);
        if let Some(segment) = reports.no_space {
            return Progress::NoSpace(segment);
        }
        let mut segments = cut.volumes.iter().flat_map(|&volume| {
            let row = state.snapshots.rows.get(&SnapshotKey { volume, id });
            let indices = row.into_iter().flat_map(|row| row.segments.iter());
            indices.map(move |index| SegmentId { volume, index })
        });
        if cut.hold_ms == 0 {
            let advanced = reports.advanced.map_or(now, |(_, at)| at);
            return match segments.find(|segment| !reports.prepared.contains(segment)) {
                None => Progress::Prepared,
                missing if now >= advanced + STALL => Progress::Late(missing),
                Some(segment) => Progress::Awaits(segment),
            };
        }
        let missing = segments.find(|segment| !reports.marked.contains(segment));
        if now >= deadline(proposed, cut.hold_ms) {
            return Progress::Late(missing);
        }
        missing.map_or(Progress::Consistent, Progress::Awaits)
    }

    /// Forgets the cuts that have ended, and returns the commands that abort those that have lasted too long.
    pub(crate) fn orphans(&mut self, state: &ClusterState, now: Millis) -> Vec<Command> {
        self.0.retain(|id, _| state.snapshots.cuts.contains(id));
        let overdue = state.snapshots.cuts.iter().filter(|&(&id, cut)| {
            let reports = self.0.entry(id).or_default();
            let seen = unchanged_since(&mut reports.seen, cut.hold_ms, now);
            let end = match reports.advanced {
                Some((_, advanced)) if cut.hold_ms == 0 => advanced + STALL,
                Some(_) | None => seen + u64::from(cut.hold_ms),
            };
            now >= end + ORPHAN_GRACE
        });
        overdue.map(|(&id, _)| Command::Snapshot(Op::Abort { id })).collect()
    }
}
