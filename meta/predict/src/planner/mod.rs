#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The terms in which the planner reads load and explains its decisions.

mod demand;
mod explain;

use tidewater_proto::numeric::Backoff;

pub use demand::{Demand, Objective};
pub use explain::{
    CandidateVerdict, Destination, Explanation, Hold, Obstacle, Reason, ScoreEffect, Trigger,
};

/// The utilisation above which a server counts as overloaded.
pub const UTILISATION_MAX: f64 = 0.8;
const DOUBLINGS_MAX: u32 = 5;

/// Returns the cooldown of a volume whose last `strikes` moves did not achieve enough of their expected gain.
pub fn cooldown_seconds(base_seconds: u64, strikes: u32) -> u64 {
    Backoff::with_doublings(base_seconds, DOUBLINGS_MAX).nth(strikes)
}
