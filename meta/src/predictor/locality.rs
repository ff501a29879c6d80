#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Explains why a volume's data has not followed its reader, and when it can. [`super::follow`] plans the moves.

use tidewater_predict::{
    balancer::{Arrival, is_nearer, is_noticeable},
    planner::{CandidateVerdict, Hold},
};
use tidewater_proto::{
    ids::{ServerId, VolumeId},
    record::SegmentRecord,
};

use super::{
    follow::{awaits_handover, relieved, required_stay_ms},
    usage::segments_of,
};
use crate::{
    health::readers::{Location, Reader},
    schedule::Overview,
    state::{
        ClusterState,
        predict::{Mode, elapsed_ms},
    },
    telemetry::Frame,
};

/// The progress of moving a volume near to its reader's host. It applies only if some servers are nearer to that host
/// than others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Local,
    Moving {
        migration: u64,
    },
    /// The planner can start a move at this Unix time.
    Waiting {
        reason: &'static str,
        earliest_ms: u64,
    },
    /// Nothing moves until the load, the cluster or a setting changes.
    Held(&'static str),
    /// An operator's request would move nothing either.
    Blocked(String),
}

/// The inputs of the explanation.
pub(crate) struct Situation<'a> {
    pub(crate) state: &'a ClusterState,
    pub(crate) overview: &'a Overview,
    pub(crate) volume: VolumeId,
    pub(crate) reader: &'a Reader,
    pub(crate) frame: &'a Frame,
    pub(crate) wall_ms: u64,
    /// The time of the last planning round, and its reason for leaving the volume in place.
    pub(crate) round_ms: u64,
    pub(crate) hold: Option<Hold>,
    /// The obstacle that [`super::requested::plan`] has found, if any.
    pub(crate) refusal: Option<&'a str>,
}

/// The number of segments that `host` reads from afar, once a running migration has ended.
pub(crate) fn far_segments(state: &ClusterState, volume: VolumeId, host: &Location) -> usize {
    let primaries = state.segments_of(volume, 0).map(|record| {
        let intent = state.migrations.intent(record.segment);
        intent.map_or(record.primary_member().server, |intent| intent.target[0])
    });
    primaries.filter(|&server| !host.is_local(server)).count()
}

impl Situation<'_> {
    pub(crate) fn progress(&self) -> Progress {
        let Self { state, volume, reader, wall_ms, .. } = *self;
        let host = &reader.location;
        let is_far = |record: &SegmentRecord| !host.is_local(record.primary_member().server);
        let all_reads = self.reads(|_| true);
        let far_reads = self.reads(is_far);
        let is_read_locally = all_reads > 0.0 && far_reads <= 0.0;
        if is_read_locally || !state.segments_of(volume, 0).any(|record| is_far(record)) {
            return Progress::Local;
        }
        if let Some(row) = state.migrations.running.get(&volume) {
            return Progress::Moving { migration: row.id };
        }
        let prohibition = self.prohibition();
        if let Some(refusal) = self.refusal {
            return Progress::Blocked(prohibition.unwrap_or(refusal).to_owned());
        }
        if let Some(reason) = prohibition {
            return Progress::Held(reason);
        }
        let is_claimed = state.segments_of(volume, 0).any(|record| awaits_handover(reader, record));
        if !is_claimed && !is_noticeable(far_reads, all_reads) {
            return Progress::Held("too few reads go to distant servers to justify a move");
        }
        let reads_with_nearer_member =
            self.reads(|record| self.nearer_members(record).next().is_some());
        let has_nearer_member = is_claimed || is_noticeable(reads_with_nearer_member, all_reads);
        if has_nearer_member && !state.is_vetoed(volume, wall_ms) {
            return self.next_handover();
        }
        self.next_copy()
    }

    /// The servers of the members that are nearer to the reader than the primary.
    fn nearer_members(&self, record: &SegmentRecord) -> impl Iterator<Item = ServerId> {
        let host = &self.reader.location;
        let present = host.distance(record.primary_member().server);
        let servers = record.members.iter().map(|member| member.server);
        servers.filter(move |&server| is_nearer(host.distance(server), present))
    }

    /// The reads per second of the `selected` segments.
    fn reads(&self, selected: impl Fn(&SegmentRecord) -> bool) -> f32 {
        let segments = segments_of(self.frame, self.volume)
            .filter(|(id, _)| self.state.segment(*id).is_some_and(|record| selected(record)));
        segments.map(|(_, rates)| rates.reads as f32).sum()
    }

    /// The setting or the event that rules out every move towards the reader.
    fn prohibition(&self) -> Option<&'static str> {
        let Self { state, volume, reader, .. } = *self;
        let mode = state.predict_settings().mode;
        let is_pending = state.pending_decisions().any(|row| row.recommendation.volume == volume);
        let is_leaving = matches!(reader.next, Some((Arrival::Announced, _)));
        let conditions = [
            (state.migrations.homes.contains(&volume), Hold::Pinned.describe()),
            (mode == Mode::Off, "the planner is off"),
            (mode == Mode::Shadow, "the planner is in shadow mode"),
            (!reader.is_followed, "the setting `follow-program` is off"),
            (is_pending, Hold::AwaitingApproval.describe()),
            (is_leaving, "the program is about to move to another host"),
        ];
        conditions.into_iter().find_map(|(holds, reason)| holds.then_some(reason))
    }

    fn next_handover(&self) -> Progress {
        let Self { state, overview, volume, wall_ms, .. } = *self;
        // These pairs bind the planner, but not an operator's request.
        let excluded = relieved(state, overview, wall_ms).remove(&volume).unwrap_or_default();
        let is_excluded = state.segments_of(volume, 0).all(|record| {
            let index = record.segment.index;
            self.nearer_members(record).all(|server| excluded.contains(&(index, server)))
        });
        if is_excluded {
            return Progress::Held(CandidateVerdict::Relieved.describe());
        }
        Progress::Waiting {
            reason: "nearer replicas take over from the next telemetry interval on",
            earliest_ms: (wall_ms + 1).next_multiple_of(state.telemetry_interval_ms()),
        }
    }

    fn next_copy(&self) -> Progress {
        let Self { state, volume, reader, wall_ms, round_ms, hold, .. } = *self;
        let relocations = state.standing(volume).relocations(&reader.location.host, wall_ms);
        let stayed_ms = elapsed_ms(reader.since_ms, wall_ms);
        let stay_ms = required_stay_ms(state, relocations).saturating_sub(stayed_ms);
        let cooldown_ms = state.cooldown_left_ms(volume, wall_ms);
        let reason = match hold {
            _ if cooldown_ms > stay_ms => "the volume is in cooldown after a move or a veto",
            _ if stay_ms > 0 => Hold::Unsettled.describe(),
            Some(hold @ (Hold::Budget | Hold::NoDestination | Hold::NoPayback | Hold::Queued)) => {
                return Progress::Held(hold.describe());
            }
            // Any other obstacle has ended since the last round.
            _ => "the next planning round considers a copy",
        };
        // Only a planning round starts a copy.
        let due_ms = wall_ms + stay_ms.max(cooldown_ms).max(1);
        let interval_ms = state.predict_settings().interval_ms;
        let earliest_ms = round_ms + due_ms.saturating_sub(round_ms).next_multiple_of(interval_ms);
        Progress::Waiting { reason, earliest_ms }
    }
}
