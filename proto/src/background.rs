//! Limits on background work that the meta leader and the chunkservers share.

use std::time::Duration;

/// Longest time for which work waits for a forecast trough. It bounds the effect of a wrong forecast.
pub const DEFERRAL_MAX: Duration = Duration::from_hours(18);
