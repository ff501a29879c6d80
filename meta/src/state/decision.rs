#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! What happens to a decision after the planner has made it, and when a pending one no longer fits the cluster.

use serde::{Deserialize, Serialize};
use tidewater_proto::ids::SegmentId;

use super::{
    ClusterState,
    migration::{Reason, placement_of},
    predict::{DecisionRow, Recommendation, SegmentMove, is_same_set},
};

/// Who started and who ended a decision. `apply` fills this in from feature level 6.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Course {
    pub(crate) started: Option<Act>,
    /// The veto or the expiry.
    pub(crate) ended: Option<Act>,
    /// The cause, if a command expired the decision. A cause that the ledger found is part of the outcome.
    pub(crate) expiry: Option<Expiry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Act {
    pub(crate) at_ms: u64,
    pub(crate) actor: String,
}

/// Why a decision can no longer be approved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Expiry {
    Unanswered,
    Moved,
    Migrating,
    Cooldown,
    Pinned,
    ReaderLeft,
    Unfollowed,
    Replaced,
    ModeChanged,
    Deleted,
    Upgraded,
}

impl Expiry {
    /// The cause as a clause that follows "because".
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Unanswered => "nobody approved it within 48 intervals",
            Self::Moved => "its segments have moved since it was proposed",
            Self::Migrating => "another migration of the volume has started",
            Self::Cooldown => "the volume has entered a cooldown since it was proposed",
            Self::Pinned => "an operator's move has pinned the volume",
            Self::ReaderLeft => "the program has left the host that the data would have moved to",
            Self::Unfollowed => "the volume no longer follows its program",
            Self::Replaced => "a decision against overload has replaced it",
            Self::ModeChanged => "the planner has left approve mode",
            Self::Deleted => "the volume was deleted",
            Self::Upgraded => "the cluster was upgraded",
        }
    }
}

impl DecisionRow {
    /// When the decision was carried out. Below feature level 6, the time of an approval is not stored.
    pub(crate) fn started_ms(&self) -> u64 {
        self.course.started.as_ref().map_or(self.created_ms, |act| act.at_ms)
    }
}

impl ClusterState {
    /// The change, if any, that has made a pending decision impossible.
    pub(crate) fn overtaken(&self, decision: &Recommendation, now_ms: u64) -> Option<Expiry> {
        let volume = decision.volume;
        let placement = |planned: &SegmentMove| {
            let record = self.segment(SegmentId { volume, index: planned.index });
            record.map(|record| placement_of(record)).unwrap_or_default()
        };
        let is_copy = !decision.is_handover();
        let mut moves = decision.moves.iter();
        // An approval hands over the primaries that are still in place, whereas a copy was sized as a whole.
        let has_moved = if is_copy {
            moves.any(|planned| !is_same_set(&placement(planned), &planned.source))
        } else {
            moves.all(|planned| {
                let servers = placement(planned);
                servers.first() != planned.source.first() || !servers.contains(&planned.target[0])
            })
        };
        let heeds_pins = is_copy || decision.reason == Reason::Proximity;
        let causes = [
            (self.volumes.get(&volume).is_none_or(|row| row.trashed.is_some()), Expiry::Deleted),
            (is_copy && self.migrations.running.contains(&volume), Expiry::Migrating),
            (has_moved, Expiry::Moved),
            (heeds_pins && self.migrations.homes.contains(&volume), Expiry::Pinned),
            (is_copy && self.cooldown_left_ms(volume, now_ms) > 0, Expiry::Cooldown),
        ];
        causes.into_iter().find_map(|(holds, cause)| holds.then_some(cause))
    }
}
