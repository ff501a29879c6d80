#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The forecast troughs of each server, for the work that can wait for them.

use std::collections::BTreeMap;

use tidewater_predict::balancer::Troughs;
use tidewater_proto::{ids::ServerId, rpc};

use crate::health::detector::Millis;

/// Troughs per heartbeat reply.
const TROUGHS_MAX: usize = 8;

/// The troughs that one planning round found.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    pub(super) planned_at: Millis,
    pub(super) step_ms: u64,
    /// A server whose load is level is absent.
    pub(super) servers: BTreeMap<ServerId, Troughs>,
}

impl Schedule {
    /// The server's troughs relative to `now`. The order is empty without a current forecast.
    pub(super) fn order(&self, server: ServerId, now: Millis) -> rpc::BackgroundOrder {
        let Some(found) = self.servers.get(&server) else { return rpc::BackgroundOrder::default() };
        let ms = |step: usize| (self.planned_at + step as u64 * self.step_ms).saturating_sub(now);
        let all =
            found.steps.iter().map(|s| rpc::Trough { start_ms: ms(s.start), end_ms: ms(s.end) });
        let mut coming = all.filter(|trough| trough.end_ms > 0);
        let troughs = coming.by_ref().take(TROUGHS_MAX).collect();
        let horizon_ms = coming.next().map_or(ms(found.horizon), |omitted| omitted.start_ms);
        rpc::BackgroundOrder { troughs, horizon_ms, urgent_migration: false }
    }

    pub(super) fn is_peak(&self, server: ServerId, now: Millis) -> bool {
        let order = self.order(server, now);
        order.horizon_ms > 0 && order.troughs.first().is_none_or(|next| next.start_ms > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn troughs_are_relative_to_the_reply_and_expire() {
        let (server, mut troughs) = (ServerId(1), Troughs::default());
        troughs.steps = (0..10).map(|cycle| 4 * cycle + 1..4 * cycle + 3).collect();
        troughs.horizon = 40;
        let schedule =
            Schedule { planned_at: 500, step_ms: 10, servers: [(server, troughs)].into() };
        let order = schedule.order(server, 515);
        assert_eq!(order.troughs[0], rpc::Trough { start_ms: 0, end_ms: 15 });
        assert_eq!((order.troughs.len(), order.horizon_ms), (TROUGHS_MAX, 315));
        let peaks = [500, 510, 530, 899, 900].map(|now| schedule.is_peak(server, now));
        assert_eq!(peaks, [true, false, true, true, false]);
        assert!(!schedule.is_peak(ServerId(2), 500));
    }
}
