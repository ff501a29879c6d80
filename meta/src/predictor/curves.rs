#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The forecast utilisation of each server over time.

use std::collections::BTreeMap;

use tidewater_proto::ids::ServerId;

/// One planning round's forecast, for up to a day.
#[derive(Debug, Default)]
pub(crate) struct Curves {
    /// The start of the first step.
    pub(super) start_ms: u64,
    pub(super) step_ms: u64,
    pub(super) servers: BTreeMap<ServerId, Vec<Option<f32>>>,
}

impl Curves {
    /// The start and the utilisation of each step that has a forecast.
    pub(crate) fn of(&self, server: ServerId) -> impl Iterator<Item = (u64, f32)> {
        let steps = (0_u64..).zip(self.servers.get(&server).into_iter().flatten());
        steps.filter_map(|(step, value)| Some((self.start_ms + step * self.step_ms, (*value)?)))
    }
}
