#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The planner's settings, decisions and limits. Table tags 30 to 39 are reserved for them.
//!
//! Models and forecasts are not replicated. `apply` sees only integers, and enforces the byte budget and the
//! cooldown whatever a leader proposes (INV-PLAN).

use std::{collections::BTreeMap, ops::RangeInclusive};

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    feature_level,
    ids::{ServerId, VolumeId},
};

use super::{
    State,
    migration::{Reason, Start},
    table::{Single, tables},
};
use crate::predict::planner::cooldown_seconds;

pub(crate) const DAY_MS: u64 = 24 * 3_600_000;
pub(crate) const INTERVALS_MS: RangeInclusive<u64> = 100..=3_600_000;
const INTERVAL_DEFAULT_MS: u64 = 300_000;
const COOLDOWN_DEFAULT_STEPS: u64 = 24;
const PROBATION_DEFAULT_STEPS: u64 = 2;
const BUDGET_DEFAULT_BYTES: u64 = 4 << 40;

tables! {
    settings: Single => Choices = 30,
    decisions: u64 => DecisionRow = 31,
    standings: VolumeId => Standing = 32,
    totals: Single => Totals = 33,
}

/// What happens to a move that the planner recommends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Mode {
    /// The planner does not run. Forecasts and scores continue.
    Off,
    /// The decision is recorded and nothing moves.
    Shadow,
    /// The decision waits for an operator.
    Approve,
    /// The migration starts at once.
    Auto,
}

impl Mode {
    pub(crate) const ALL: [Self; 4] = [Self::Off, Self::Shadow, Self::Approve, Self::Auto];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Shadow => "shadow",
            Self::Approve => "approve",
            Self::Auto => "auto",
        }
    }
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
    /// The part of the budget in use at `spent_ms`. It drains by one budget per day.
    pub(crate) spent_bytes: u64,
    pub(crate) spent_ms: u64,
}

/// The planner's record of one volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Standing {
    /// When a move was last started or vetoed.
    pub(crate) acted_ms: Option<u64>,
    /// When a move was last recorded in shadow mode.
    pub(crate) shadowed_ms: Option<u64>,
    /// Consecutive moves that did not pay.
    pub(crate) strikes: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Status {
    Shadow,
    Pending,
    Started,
    Vetoed,
    Expired,
}

impl Status {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Shadow => "shadow",
            Self::Pending => "pending",
            Self::Started => "started",
            Self::Vetoed => "vetoed",
            Self::Expired => "expired",
        }
    }
}

/// A move that the planner recommends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recommendation {
    pub(crate) volume: VolumeId,
    pub(crate) reason: Reason,
    /// With the primary first.
    pub(crate) sources: Vec<ServerId>,
    /// With the primary first.
    pub(crate) targets: Vec<ServerId>,
    pub(crate) bytes: u64,
    /// The evidence as JSON. It contains floats, so `apply` treats it as opaque text.
    pub(crate) evidence: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DecisionRow {
    pub(crate) id: u64,
    pub(crate) recommendation: Recommendation,
    /// The name at the time of the decision; the history outlives the volume.
    pub(crate) volume_name: String,
    pub(crate) status: Status,
    pub(crate) created_ms: u64,
    pub(crate) migration: Option<u64>,
    /// The measured outcome as JSON, once the decision is settled.
    pub(crate) outcome: Option<String>,
    pub(crate) paid: Option<bool>,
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
    /// Records a decision. In auto mode it also starts the migration.
    Decide {
        recommendation: Recommendation,
        start: Box<Start>,
    },
    Approve {
        id: u64,
        start: Box<Start>,
    },
    Veto {
        id: u64,
        actor: String,
    },
    /// Enters the outcome in the ledger. A decision that is still pending expires.
    Settle {
        id: u64,
        outcome: String,
        paid: Option<bool>,
    },
}

impl Op {
    pub(super) fn required_level(&self) -> u32 {
        match self {
            Self::Set { .. }
            | Self::Retrain { .. }
            | Self::Decide { .. }
            | Self::Approve { .. }
            | Self::Veto { .. }
            | Self::Settle { .. } => feature_level::DATA_SERVICES,
        }
    }
}

/// The time between two logged times. After a large clock step in either direction, waits end instead of lasting
/// as long as the step.
pub(crate) fn elapsed_ms(since_ms: u64, now_ms: u64) -> u64 {
    now_ms.abs_diff(since_ms)
}

impl State {
    pub(crate) fn predict_settings(&self) -> Settings {
        let chosen = self.predict.settings.get(&Single).copied().unwrap_or_default();
        let is_new = self.level.get(&Single).is_some_and(|level| !level.upgraded);
        let interval_ms = chosen.interval_ms.unwrap_or(INTERVAL_DEFAULT_MS);
        Settings {
            mode: chosen.mode.unwrap_or(if is_new { Mode::Auto } else { Mode::Shadow }),
            interval_ms,
            cooldown_ms: chosen.cooldown_ms.unwrap_or(COOLDOWN_DEFAULT_STEPS * interval_ms),
            probation_ms: chosen.probation_ms.unwrap_or(PROBATION_DEFAULT_STEPS * interval_ms),
            budget_bytes_per_day: chosen.budget_bytes_per_day.unwrap_or(BUDGET_DEFAULT_BYTES),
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
        let rows = self.migrations.history.iter().map(|(_, row)| row);
        let moves = rows.filter(|row| row.spec.reason != Reason::Rebalance);
        moves.filter_map(|row| Some((row.spec.volume, row.ended_ms()?))).collect()
    }

    /// The start of the volume's cooldown. `moved_ms` is its entry in [`Self::last_moves`].
    pub(crate) fn resting_since(&self, volume: VolumeId, moved_ms: Option<u64>) -> Option<u64> {
        let standing = self.standing(volume);
        let shadowed =
            standing.shadowed_ms.filter(|_| self.predict_settings().mode == Mode::Shadow);
        moved_ms.max(standing.acted_ms).max(shadowed)
    }

    /// The time until the planner may move `volume` again.
    pub(crate) fn cooldown_left_ms(&self, volume: VolumeId, now_ms: u64) -> u64 {
        let base_ms = self.predict_settings().cooldown_ms;
        // The doubling does not depend on the unit.
        let cooldown_ms = cooldown_seconds(base_ms, self.standing(volume).strikes);
        let since = self.resting_since(volume, self.last_moves().get(&volume).copied());
        since.map_or(0, |since| cooldown_ms.saturating_sub(elapsed_ms(since, now_ms)))
    }

    pub(crate) fn pending_decisions(&self) -> impl Iterator<Item = &DecisionRow> {
        let rows = self.predict.decisions.iter().map(|(_, row)| row);
        rows.filter(|row| row.status == Status::Pending)
    }
}
