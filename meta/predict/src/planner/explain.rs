//! The evidence for a proposal.

use serde::{Deserialize, Serialize};

use crate::{affinity::Affinity, forecast::Quantiles};

/// Why a volume is moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Reason {
    /// An overload is forecast.
    Predicted,
    /// An overload has begun and is expected to last.
    Reactive,
    /// The volume is quiet and another volume needs its place.
    MakeRoom,
    /// Another server is nearer to the program.
    Proximity,
}

/// The inputs and intermediate results of a proposal. Steps count from the time of the decision.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Explanation {
    /// The terms of the volume's affinity score.
    pub affinity: Affinity,
    /// What the scores changed about the proposal, if that was examined.
    pub score_effect: Option<ScoreEffect>,
    /// The overload that the proposal answers. Absent for proximity.
    pub trigger: Option<Trigger>,
    /// The volume that needs the room, for a move that makes room.
    pub room_for: Option<String>,
    /// The length of a step.
    pub step_seconds: f64,
    /// The first step of the overload.
    pub peak_step: usize,
    /// The expected duration of the migration.
    pub duration_steps: usize,
    /// The first step over which the gain is counted.
    pub first_step: usize,
    /// The volume's load at the time of the decision.
    pub current_load: f32,
    /// The volume's forecast load from `first_step` on.
    pub forecast: Vec<Quantiles>,
    /// The latency target.
    pub slo_p99_seconds: Option<f64>,
    /// The forecast utilisation of the busiest source without the move.
    pub source_utilisation: f64,
    /// The overload that the move is expected to prevent, weighted by its depth.
    pub promised_gain_seconds: f64,
    /// The index of the segment for which the destinations were assessed.
    pub assessed_segment: Option<u32>,
    /// The chosen servers and the closest alternatives.
    pub destinations: Vec<Destination>,
    /// The number of further servers, all of which ranked lower.
    pub destinations_omitted: usize,
}

/// How a proposal differs from the plan of a round in which every volume has the score 50.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ScoreEffect {
    /// That plan has the same proposal.
    Unchanged,
    /// That plan moves other segments of the volume, or chooses other servers.
    Altered,
    /// That plan has no such proposal for the volume.
    Decisive,
}

/// The server whose overload a proposal answers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Trigger {
    /// The server's name.
    pub server: String,
    /// The utilisation above which the server counts as overloaded.
    pub limit: f64,
    /// Earlier periods had overloads at varying times, so the time of the next one is a guess.
    pub is_irregular: bool,
}

/// One server's assessment as a destination.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Destination {
    /// The server's name.
    pub server: String,
    /// Forecast peak utilisation with the volume.
    pub utilisation: f64,
    /// The result.
    pub verdict: CandidateVerdict,
}

/// Why a server was or was not chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
#[expect(missing_docs, reason = "`describe` documents the variants")]
pub enum CandidateVerdict {
    Primary,
    Secondary,
    Unavailable,
    Migrating,
    Vacating,
    NoSpace,
    NoHeadroom,
    SameHost,
    LessHeadroom,
    SharedDomain,
    Farther,
    NeedsCopy,
    Tied,
    NarrowsStripe,
    Slower,
    LessGain,
    Crowded,
    NoReserve,
    Relieved,
}

impl CandidateVerdict {
    /// Whether release 0.4.0 can decode the verdict.
    pub fn is_known_at_level_5(self) -> bool {
        !matches!(self, Self::LessGain | Self::Crowded | Self::NoReserve | Self::Relieved)
    }

    /// Returns the verdict in words.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Primary => "chosen as primary",
            Self::Secondary => "chosen as secondary",
            Self::Unavailable => "down, cordoned or draining",
            Self::Migrating => "busy with other moves",
            Self::Vacating => "needed for the busier volume",
            Self::NoSpace => "not enough free space",
            Self::NoHeadroom => "would be overloaded or miss the latency target",
            Self::SameHost => "shares a host with a chosen server",
            Self::LessHeadroom => "less forecast headroom",
            Self::SharedDomain => "shares a failure domain with a chosen server",
            Self::Farther => "farther from the program",
            Self::NeedsCopy => "would need more data copied",
            Self::Tied => "no better than the chosen servers",
            Self::NarrowsStripe => "would leave the volume on fewer servers",
            Self::Slower => "so slow that it would cost more than the shorter way saves",
            Self::LessGain => "would gain less, counting its limit and its load at other times",
            Self::Crowded => "already holds more of the volume's segments",
            Self::NoReserve => "would exceed half of its limit or miss the latency target",
            Self::Relieved => {
                "the segment was moved for load or by an operator within the cooldown"
            }
        }
    }
}

/// Why an operator's request cannot bring any segment nearer to its reader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The move needs the server with this name, which is ruled out.
    Server(String, CandidateVerdict),
    /// A limit on migrations applies.
    Held(Hold),
    /// None of the distant segments may change now.
    Fixed,
}

/// Why a volume that is at risk of overload, or far from its program, stays where it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
#[expect(missing_docs, reason = "`describe` documents the variants")]
pub enum Hold {
    Cooldown,
    Budget,
    TooEarly,
    NoDestination,
    NoPayback,
    AwaitingRoom,
    Queued,
    Pinned,
    AwaitingApproval,
    Unsettled,
}

impl Hold {
    /// Returns the cause in words.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Cooldown => "in cooldown",
            Self::Budget => "the byte budget does not cover the move",
            Self::TooEarly => "the move can wait",
            Self::NoDestination => "no destination has both space and headroom",
            Self::NoPayback => "the move would gain too little",
            Self::AwaitingRoom => "waiting for a quiet volume to make room",
            Self::Queued => "waiting for other migrations",
            Self::Pinned => "pinned by an operator's move; `volume unpin` lets replicas move",
            Self::AwaitingApproval => "a decision is waiting for approval",
            Self::Unsettled => "the program has not stayed on its host for long enough",
        }
    }
}
