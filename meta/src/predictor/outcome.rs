#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! What the ledger has measured about a decision, and its verdict.

use serde::{Deserialize, Serialize};

use crate::state::{decision::Expiry, predict::DecisionRow};

/// The worst load of a volume and of a decision's servers during some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Measured {
    pub(crate) p99_seconds: Option<f32>,
    pub(crate) utilisation: Option<f32>,
}

impl Measured {
    pub(super) fn or_worse(self, other: Self) -> Self {
        let higher = |a: Option<f32>, b| a.into_iter().chain(b).reduce(f32::max);
        Self {
            p99_seconds: higher(self.p99_seconds, other.p99_seconds),
            utilisation: higher(self.utilisation, other.utilisation),
        }
    }
}

/// What a decision has achieved so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Effect {
    NotMoved,
    Copying,
    Measuring,
    /// The migration was rolled back or cancelled.
    Abandoned,
    /// The move achieved enough of its expected gain.
    Helped,
    /// The same, but one of its servers was overloaded nevertheless.
    StillOverloaded,
    FellShort,
    /// A server was overloaded, and the old placement would have had less overload.
    Harmed,
    /// No gain was expected, and no harm was done.
    Harmless,
    /// Too little was measured.
    Inconclusive,
}

impl Effect {
    /// Whether a measured move counts for or against its volume's cooldown.
    pub(super) fn paid(self) -> Option<bool> {
        match self {
            Self::Helped | Self::StillOverloaded => Some(true),
            Self::FellShort | Self::Harmed => Some(false),
            _ => None,
        }
    }
}

/// The measurements of a settled decision, stored with it as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outcome {
    pub(crate) effective_ms: Option<u64>,
    /// By how much the steps of the promise were postponed, because the move took effect too late for them.
    pub(crate) delay_ms: u64,
    /// The start of the first frame that was measured, and the end of the last.
    pub(crate) measured_ms: Option<(u64, u64)>,
    /// The volume's measured load at each step of the promise, where observed.
    pub(crate) actual: Vec<Option<f32>>,
    /// The overload, or the waiting for round trips, that the old placement would have added under the measured load.
    pub(crate) realised_gain_seconds: f64,
    /// The load at the end of a wait for approval. It replaces the load at the time of the proposal.
    pub(crate) before: Option<Measured>,
    pub(crate) after: Option<Measured>,
    /// The highest utilisation that the measured load would have caused with the old placement.
    pub(crate) utilisation_if_undone: Option<f32>,
    pub(crate) effect: Option<Effect>,
    pub(crate) expiry: Option<Expiry>,
}

impl Outcome {
    /// The stored outcome, or an empty one until the decision is settled.
    pub(crate) fn of(row: &DecisionRow) -> Self {
        row.outcome.as_ref().and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }
}
