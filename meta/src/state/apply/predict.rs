#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Placeholder for applying predict commands.

use tidewater_proto::ids::VolumeId;

use super::Step;
use crate::state::{outcome::Outcome, predict::Op};

pub(super) fn apply(_step: &mut Step<'_>, op: &Op) -> Outcome {
    match *op {}
}

/// Drops the rows that refer to a purged volume.
pub(super) fn forget_volume(_step: &mut Step<'_>, _volume: VolumeId) {}
