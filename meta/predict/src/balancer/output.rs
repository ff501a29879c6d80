//! The result of a planning round.

use super::Members;
use crate::planner::{Explanation, Hold, Reason};

/// The change of one segment's replica set or primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The segment's position in [`Volume::segments`](super::Volume::segments).
    pub segment: usize,
    /// The servers afterwards, with the primary first.
    pub target: Members,
}

/// Moves of one volume that the planner recommends: either handovers or one migration.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    /// The volume's index.
    pub volume: usize,
    /// In the order of the volume's segments.
    pub moves: Vec<Move>,
    /// The bytes to copy. Zero if only primaries move.
    pub bytes: u64,
    /// The servers that give up load, the one that gives up most first.
    pub sources: Vec<usize>,
    /// The servers that take load, the one that takes most first.
    pub targets: Vec<usize>,
    /// The cause.
    pub reason: Reason,
    /// The evidence.
    pub explanation: Explanation,
}

/// What is forecast for one server if nothing moves.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Outlook {
    /// The highest utilisation that is expected in the coming period.
    pub peak: f32,
    /// The utilisation above which the server counts as overloaded.
    pub limit: f32,
}

/// The result of a planning round.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BalancingPlan {
    /// What to start now. A volume has at most one handover proposal, followed by at most one migration.
    pub proposals: Vec<Proposal>,
    /// The volumes that remain at risk of overload, with the cause.
    pub held: Vec<(usize, Hold)>,
    /// By server index.
    pub servers: Vec<Outlook>,
}
