#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The conditions that keep a segment out of every plan, including one that an operator requests.

use std::{collections::BTreeMap, fmt};

use tidewater_proto::{
    ids::{SegmentId, VolumeId},
    numeric::Backoff,
    record::{Member, SegmentRecord},
};

use super::input::Sources;
use crate::{
    fleet::{Liveness, Statuses},
    schedule::Overview,
    state::{
        ClusterState,
        index::is_fully_replicated,
        predict::{Status, elapsed_ms},
    },
};

/// A primary that was handed over stays for this many telemetry intervals, in which its effect is measured. The
/// time doubles with each further handover of the segment within `RECENT_FRAMES`.
const COOLDOWN_FRAMES: u64 = 3;
const RECENT_FRAMES: u64 = 200;
const DOUBLINGS_MAX: u32 = 5;

/// Why a segment must stay as it is. The variants are in ascending order of their usual duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Restraint {
    Activation,
    Snapshot,
    Cooldown { left_ms: u64 },
    ClientCutOff,
    MemberUnavailable,
    Degraded,
}

impl fmt::Display for Restraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Activation => f.write_str("its distant segments are not serving I/O yet"),
            Self::Snapshot => f.write_str("a snapshot of the volume is being taken"),
            Self::Cooldown { left_ms } => write!(
                f,
                "its distant segments keep their primaries for another {} s after a handover",
                left_ms.div_ceil(1_000)
            ),
            Self::ClientCutOff => f.write_str("a client of the volume cannot reach every server"),
            Self::MemberUnavailable => f.write_str(
                "a replica of its distant segments is unavailable; `tidewater health` shows the cause",
            ),
            Self::Degraded => f.write_str(
                "its distant segments keep their primaries until they are repaired; `tidewater health` shows the cause",
            ),
        }
    }
}

/// The restraints at one instant.
pub(super) struct Restraints<'a> {
    overview: &'a Overview,
    statuses: Statuses,
    cooldowns_ms: BTreeMap<SegmentId, u64>,
}

impl<'a> Restraints<'a> {
    pub(super) fn new(state: &ClusterState, sources: &Sources<'a>) -> Self {
        Self {
            overview: sources.overview,
            statuses: Statuses::of_all(state, &sources.overview.detector, sources.now),
            cooldowns_ms: cooldowns_ms(state, sources.wall_ms),
        }
    }

    /// The restraint on all segments of a volume. A change of primary could give a client a server that it cannot reach,
    /// or fail a snapshot's cut.
    pub(super) fn of_volume(&self, state: &ClusterState, id: VolumeId) -> Option<Restraint> {
        if self.overview.detector.clients.links().pins(id) {
            Some(Restraint::ClientCutOff)
        } else {
            state.snapshots.cut_of(id).is_some().then_some(Restraint::Snapshot)
        }
    }

    /// The longest restraint on this segment alone.
    pub(super) fn of_segment(&self, record: &SegmentRecord) -> Option<Restraint> {
        if !is_fully_replicated(record) {
            Some(Restraint::Degraded)
        } else if !self.may_any_member_lead(record) {
            Some(Restraint::MemberUnavailable)
        } else if let Some(&left_ms) = self.cooldowns_ms.get(&record.segment) {
            Some(Restraint::Cooldown { left_ms })
        } else {
            (!record.is_active()).then_some(Restraint::Activation)
        }
    }

    /// Whether any member could take over as the primary without stalling writes. A new primary must activate with
    /// every member, and the record of an idle segment may still list one that has failed.
    fn may_any_member_lead(&self, record: &SegmentRecord) -> bool {
        let picture = self.overview.detector.paths.picture();
        let responds = |member: &Member| {
            let status = &self.statuses[member.server];
            matches!(status.liveness, Liveness::Alive | Liveness::Suspect)
                && !status.reach.is_unprobed
                && !status.disks.is_sick
                && !status.disks.paused.contains_key(&member.replica)
        };
        let reaches_all =
            |member: &Member| record.members.iter().all(|m| picture.works(member.server, m.server));
        record.members.iter().all(responds)
            && (picture.is_clear() || record.members.iter().all(reaches_all))
    }
}

/// The remaining cooldown of each segment whose primary was handed over too recently to move again.
fn cooldowns_ms(state: &ClusterState, wall_ms: u64) -> BTreeMap<SegmentId, u64> {
    let frame_ms = state.telemetry_interval_ms();
    let mut handovers = BTreeMap::<SegmentId, (u32, u64)>::new();
    for (_, row) in state.predict.decisions.iter() {
        let decision = &row.recommendation;
        let age_ms = elapsed_ms(row.started_ms(), wall_ms);
        if row.status == Status::Started
            && age_ms < RECENT_FRAMES * frame_ms
            && decision.is_handover()
        {
            for done in &decision.moves {
                let segment = SegmentId { volume: decision.volume, index: done.index };
                let (count, _) = handovers.get(&segment).copied().unwrap_or_default();
                handovers.insert(segment, (count + 1, age_ms));
            }
        }
    }
    let backoff = Backoff::with_doublings(COOLDOWN_FRAMES * frame_ms, DOUBLINGS_MAX);
    let left = handovers
        .into_iter()
        .map(|(segment, (count, age_ms))| (segment, backoff.nth(count - 1).saturating_sub(age_ms)));
    left.filter(|&(_, left_ms)| left_ms > 0).collect()
}
