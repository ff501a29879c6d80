#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The planner's settings, decisions and limits. Table tags 30 to 39 are reserved for them.
//!
//! Models and forecasts are not replicated. `apply` sees only integers, and enforces the byte budget, the
//! cooldown and the rate of handovers whatever a leader proposes (INV-PLAN).

use std::{collections::BTreeMap, ops::RangeInclusive};

use serde::{Deserialize, Serialize};
use tidewater_predict::balancer::defaults;
use tidewater_proto::ids::{ServerId, VolumeId};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    ClusterState,
    decision::Course,
    migration::{Reason, Start},
    named::named,
    rows::is_default,
    table::{Single, tables},
};
use crate::predict::planner::cooldown_seconds;

pub(crate) const DAY_MS: u64 = 24 * 3_600_000;
pub(crate) const INTERVALS_MS: RangeInclusive<u64> = 100..=3_600_000;
const INTERVAL_DEFAULT_MS: u64 = 300_000;
/// The planner may hand over this many primaries at once, and after that one per `HANDOVER_REFILL_MS`.
pub(crate) const HANDOVERS_BURST: u64 = 1_024;
const HANDOVER_REFILL_MS: u64 = 50;
/// A volume's count of relocations is reset after this long without a copy that follows its program to a host.
const RELOCATIONS_REMEMBERED_MS: u64 = 7 * DAY_MS;
/// The number of days for which the report has records.
pub(crate) const DAYS_MAX: u64 = 90;

tables! {
    settings: Single => Choices = 30,
    decisions: u64 => DecisionRow = 31,
    standings: VolumeId => Standing = 32,
    totals: Single => Totals = 33,
    handovers: Single => HandoverUse = 34,
    /// By the number of days since the Unix epoch.
    days: u64 => Day = 35,
}

named! {
    /// What happens to a move that the planner recommends.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum Mode {
        /// The planner does not run. Forecasts and scores continue.
        Off = "off",
        /// The decision is recorded and nothing moves.
        Shadow = "shadow",
        /// The decision waits for an operator.
        Approve = "approve",
        /// The decision is carried out at once.
        Auto = "auto",
    }
}

impl Mode {
    pub(crate) const ALL: [Self; 4] = [Self::Off, Self::Shadow, Self::Approve, Self::Auto];
}

/// The settings that an operator has chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Choices {
    pub(crate) mode: Option<Mode>,
    pub(crate) interval_ms: Option<u64>,
    pub(crate) cooldown_ms: Option<u64>,
    pub(crate) probation_ms: Option<u64>,
    pub(crate) budget_bytes_per_day: Option<u64>,
    pub(crate) react_only: Option<bool>,
}

impl Choices {
    /// Fills the settings that are not chosen from `earlier`.
    pub(crate) fn or(self, earlier: Self) -> Self {
        Self {
            mode: self.mode.or(earlier.mode),
            interval_ms: self.interval_ms.or(earlier.interval_ms),
            cooldown_ms: self.cooldown_ms.or(earlier.cooldown_ms),
            probation_ms: self.probation_ms.or(earlier.probation_ms),
            budget_bytes_per_day: self.budget_bytes_per_day.or(earlier.budget_bytes_per_day),
            react_only: self.react_only.or(earlier.react_only),
        }
    }
}

/// The settings in effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) mode: Mode,
    /// The length of one step of the forecasts and the planner.
    pub(crate) interval_ms: u64,
    pub(crate) cooldown_ms: u64,
    pub(crate) probation_ms: u64,
    pub(crate) budget_bytes_per_day: u64,
    pub(crate) react_only: bool,
}

/// Cluster-wide counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Totals {
    /// The last decision id issued.
    pub(crate) decisions: u64,
    /// Requests to retrain. Each meta node retrains when it sees the count change.
    pub(crate) retrains: u64,
    /// The part of the byte budget in use at `spent_ms`. It decreases at a rate of `budget_bytes_per_day`.
    pub(crate) spent_bytes: u64,
    pub(crate) spent_ms: u64,
}

/// The part of the handover allowance that was in use at `at_ms`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HandoverUse {
    pub(crate) used: u64,
    pub(crate) at_ms: u64,
}

/// What the planner did and achieved on one day, or in a part of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Day {
    /// The number of server overloads that the planner's moves prevented.
    pub(crate) prevented: u64,
    pub(crate) prevented_ms: u64,
    /// Time for which servers were overloaded, summed over servers.
    pub(crate) overloaded_ms: u64,
    pub(crate) handovers: u64,
    pub(crate) migrations: u64,
    pub(crate) bytes: u64,
    /// The highest forecast utilisation in percent, and its server.
    pub(crate) peak: Option<(u32, ServerId)>,
}

impl Day {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            prevented: self.prevented.saturating_add(other.prevented),
            prevented_ms: self.prevented_ms.saturating_add(other.prevented_ms),
            overloaded_ms: self.overloaded_ms.saturating_add(other.overloaded_ms),
            handovers: self.handovers.saturating_add(other.handovers),
            migrations: self.migrations.saturating_add(other.migrations),
            bytes: self.bytes.saturating_add(other.bytes),
            peak: self.peak.max(other.peak),
        }
    }
}

/// The planner's record of one volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Standing {
    /// When a migration was last started, or any decision vetoed.
    pub(crate) acted_ms: Option<u64>,
    /// When a migration was last recorded in shadow mode.
    pub(crate) shadowed_ms: Option<u64>,
    /// The number of consecutive migrations that failed to deliver their expected benefit. Each one lengthens the cooldown.
    pub(crate) strikes: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) vetoed_ms: Option<u64>,
    /// When a handover was last recorded in shadow mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shadowed_handover_ms: Option<u64>,
    /// The volume has opted out of following its program.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) stays: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) followed: Option<Followed>,
}

/// The last time that the planner copied a volume's data closer to the host of its program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Followed {
    /// The hash of the host's name.
    host: u64,
    /// The number of such copies whose host differed from the host of the previous copy.
    relocations: u32,
    at_ms: u64,
}

impl Standing {
    /// The value that [`Followed::relocations`] would have after a copy for `host` at `now_ms`.
    pub(crate) fn relocations(&self, host: &str, now_ms: u64) -> u32 {
        let last =
            self.followed.filter(|last| elapsed_ms(last.at_ms, now_ms) < RELOCATIONS_REMEMBERED_MS);
        last.map_or(0, |last| {
            last.relocations.saturating_add((last.host != xxh3_64(host.as_bytes())).into())
        })
    }

    pub(crate) fn record_copy_for(&mut self, host: &str, at_ms: u64) {
        let relocations = self.relocations(host, at_ms);
        self.followed = Some(Followed { host: xxh3_64(host.as_bytes()), relocations, at_ms });
    }
}

named! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum Status {
        Shadow = "shadow",
        Pending = "pending",
        Started = "started",
        Vetoed = "vetoed",
        Expired = "expired",
    }
}

/// A move that the planner recommends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recommendation {
    pub(crate) volume: VolumeId,
    pub(crate) reason: Reason,
    /// The servers that lose load, in descending order of the load lost.
    pub(crate) sources: Vec<ServerId>,
    /// The servers that gain load, in descending order of the load gained.
    pub(crate) targets: Vec<ServerId>,
    pub(crate) bytes: u64,
    /// The evidence as JSON. It contains floats, so `apply` treats it as opaque text.
    pub(crate) evidence: String,
    /// In ascending order of segment index. Empty in the whole-volume decisions of feature level 1.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) moves: Vec<SegmentMove>,
    /// If the reason is proximity, the host that the moves bring the data closer to.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) host: String,
}

impl Recommendation {
    /// Whether only primaries change, which needs no migration.
    pub(crate) fn is_handover(&self) -> bool {
        let keeps_members = |step: &SegmentMove| is_same_set(&step.source, &step.target);
        !self.moves.is_empty() && self.moves.iter().all(keeps_members)
    }
}

/// The servers of one segment before and after a decision, each with the primary first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SegmentMove {
    pub(crate) index: u32,
    pub(crate) source: Vec<ServerId>,
    pub(crate) target: Vec<ServerId>,
}

pub(crate) fn is_same_set(left: &[ServerId], right: &[ServerId]) -> bool {
    left.len() == right.len() && left.iter().all(|server| right.contains(server))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DecisionRow {
    pub(crate) id: u64,
    pub(crate) recommendation: Recommendation,
    /// The volume's name at the time of the decision. It is stored here because the history outlives the volume.
    pub(crate) volume_name: String,
    pub(crate) status: Status,
    pub(crate) created_ms: u64,
    pub(crate) migration: Option<u64>,
    /// The measured outcome as JSON, once the decision is settled.
    pub(crate) outcome: Option<String>,
    pub(crate) paid: Option<bool>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) course: Course,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// Changes the settings that `choices` names.
    Set {
        choices: Choices,
        actor: String,
    },
    Retrain {
        actor: String,
    },
    /// Lets a volume follow its program, or opts it out.
    SetFollowing {
        volume: String,
        follows: bool,
        actor: String,
    },
    /// Records a decision. In auto mode it also starts the migration.
    Decide {
        recommendation: Recommendation,
        start: Box<Start>,
    },
    Approve {
        id: u64,
        start: Box<Start>,
    },
    /// Records a decision that only hands over primaries. In auto mode, also performs the handovers.
    HandOver {
        recommendation: Recommendation,
    },
    ApproveHandover {
        id: u64,
        actor: String,
    },
    /// Adds the leader's measurements to the current day's record.
    Tally(Day),
    Veto {
        id: u64,
        actor: String,
    },
    /// Records the measured outcome of a decision. A decision that is still pending expires.
    Settle {
        id: u64,
        outcome: String,
        paid: Option<bool>,
    },
}

/// The absolute difference between two times from the Raft log. After a large clock step in either direction, a
/// cooldown therefore ends instead of lasting as long as the step.
pub(crate) fn elapsed_ms(since_ms: u64, now_ms: u64) -> u64 {
    now_ms.abs_diff(since_ms)
}

impl ClusterState {
    pub(crate) fn predict_settings(&self) -> Settings {
        let chosen = self.predict.settings.get(&Single).copied().unwrap_or_default();
        let is_new = self.header.level.get(&Single).is_some_and(|level| !level.upgraded);
        let interval_ms = chosen.interval_ms.unwrap_or(INTERVAL_DEFAULT_MS);
        Settings {
            mode: chosen.mode.unwrap_or(if is_new { Mode::Auto } else { Mode::Shadow }),
            interval_ms,
            cooldown_ms: chosen.cooldown_ms.unwrap_or(defaults::COOLDOWN_STEPS * interval_ms),
            probation_ms: chosen.probation_ms.unwrap_or(defaults::PROBATION_STEPS * interval_ms),
            budget_bytes_per_day: chosen.budget_bytes_per_day.unwrap_or(defaults::BUDGET_BYTES),
            react_only: chosen.react_only.unwrap_or(false),
        }
    }

    pub(crate) fn predict_totals(&self) -> Totals {
        self.predict.totals.get(&Single).copied().unwrap_or_default()
    }

    pub(crate) fn standing(&self, volume: VolumeId) -> Standing {
        self.predict.standings.get(&volume).copied().unwrap_or_default()
    }

    /// The part of the byte budget that is in use at `now_ms`.
    pub(crate) fn budget_spent(&self, now_ms: u64) -> u64 {
        let totals = self.predict_totals();
        let elapsed = elapsed_ms(totals.spent_ms, now_ms);
        let rate = self.predict_settings().budget_bytes_per_day;
        let drained = u128::from(rate) * u128::from(elapsed) / u128::from(DAY_MS);
        totals.spent_bytes.saturating_sub(u64::try_from(drained).unwrap_or(u64::MAX))
    }

    pub(crate) fn budget_left(&self, now_ms: u64) -> u64 {
        self.predict_settings().budget_bytes_per_day.saturating_sub(self.budget_spent(now_ms))
    }

    /// When each volume's last migration ended. Rebalancing does not count.
    pub(crate) fn last_moves(&self) -> BTreeMap<VolumeId, u64> {
        let rows = self.migrations.history.values();
        let moves = rows.filter(|row| row.spec.reason != Reason::Rebalance);
        moves.filter_map(|row| Some((row.spec.volume, row.ended_ms()?))).collect()
    }

    /// The start of the volume's cooldown. `moved_ms` is its entry in [`Self::last_moves`].
    fn cooldown_start(&self, volume: VolumeId, moved_ms: Option<u64>) -> Option<u64> {
        let standing = self.standing(volume);
        let shadowed =
            standing.shadowed_ms.filter(|_| self.predict_settings().mode == Mode::Shadow);
        moved_ms.max(standing.acted_ms).max(shadowed)
    }

    /// The number of primaries that the planner may hand over at `now_ms`.
    pub(crate) fn handovers_left(&self, now_ms: u64) -> u64 {
        let last = self.predict.handovers.get(&Single).copied().unwrap_or_default();
        let used = last.used.saturating_sub(elapsed_ms(last.at_ms, now_ms) / HANDOVER_REFILL_MS);
        HANDOVERS_BURST.saturating_sub(used)
    }

    /// The record of the allowance after `count` more handovers.
    pub(crate) fn handover_use(&self, count: u64, now_ms: u64) -> HandoverUse {
        HandoverUse { used: HANDOVERS_BURST - self.handovers_left(now_ms) + count, at_ms: now_ms }
    }

    /// Whether a decision about `volume` was vetoed less than one cooldown ago, so that the planner must skip the volume.
    pub(crate) fn is_vetoed(&self, volume: VolumeId, now_ms: u64) -> bool {
        self.is_within_cooldown(self.standing(volume).vetoed_ms, now_ms)
    }

    /// Whether shadow mode has recorded a handover of `volume` within the cooldown. Nothing moves in that mode, so
    /// every round would repeat the decision.
    pub(crate) fn has_shadowed_handover(&self, volume: VolumeId, now_ms: u64) -> bool {
        self.predict_settings().mode == Mode::Shadow
            && self.is_within_cooldown(self.standing(volume).shadowed_handover_ms, now_ms)
    }

    fn is_within_cooldown(&self, since_ms: Option<u64>, now_ms: u64) -> bool {
        since_ms
            .is_some_and(|since| elapsed_ms(since, now_ms) < self.predict_settings().cooldown_ms)
    }

    /// The time until the planner may migrate `volume` again.
    pub(crate) fn cooldown_left_ms(&self, volume: VolumeId, now_ms: u64) -> u64 {
        self.cooldown_after(volume, self.last_moves().get(&volume).copied(), now_ms)
    }

    /// Like [`Self::cooldown_left_ms`], given the volume's entry in [`Self::last_moves`].
    pub(crate) fn cooldown_after(
        &self,
        volume: VolumeId,
        moved_ms: Option<u64>,
        now_ms: u64,
    ) -> u64 {
        let base_ms = self.predict_settings().cooldown_ms;
        // `cooldown_seconds` only doubles its argument for each strike, so it also works with milliseconds.
        let cooldown_ms = cooldown_seconds(base_ms, self.standing(volume).strikes);
        let since = self.cooldown_start(volume, moved_ms);
        since.map_or(0, |since| cooldown_ms.saturating_sub(elapsed_ms(since, now_ms)))
    }

    pub(crate) fn pending_decisions(&self) -> impl Iterator<Item = &DecisionRow> {
        let rows = self.predict.decisions.values();
        rows.filter(|row| row.status == Status::Pending)
    }
}
