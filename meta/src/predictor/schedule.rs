#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The forecast troughs of each server, for the work that can wait for them.

use std::collections::BTreeMap;

use tidewater_predict::balancer::Troughs;
use tidewater_proto::{ids::ServerId, rpc};

use crate::fleet::Millis;

/// Troughs per heartbeat reply.
const TROUGHS_MAX: usize = 8;
/// A forecast peak is overruled once the server's load has been that of a trough for this long.
const QUIET: Millis = 5_000;

/// The troughs that the last planning round found, and the measurements that can overrule them.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    pub(super) planned_at: Millis,
    pub(super) step_ms: u64,
    /// A server whose load is level is absent.
    pub(super) servers: BTreeMap<ServerId, Troughs>,
    /// The first of the consecutive measurements in which each server has been quiet.
    pub(super) quiet_since: BTreeMap<ServerId, Millis>,
}

impl Schedule {
    /// Records the servers' measured utilisations.
    pub(super) fn measure(&mut self, utilisations: &BTreeMap<ServerId, f32>, now: Millis) {
        let quiet = self.servers.iter().filter_map(|(id, troughs)| {
            let is_quiet = 1e3 * utilisations.get(id)? <= troughs.limit_permille as f32;
            is_quiet.then(|| (*id, self.quiet_since.get(id).copied().unwrap_or(now)))
        });
        self.quiet_since = quiet.collect();
    }

    /// The server's troughs relative to `now`. The order is empty without a current forecast.
    pub(super) fn order(&self, server: ServerId, now: Millis) -> rpc::BackgroundOrder {
        let Some(found) = self.servers.get(&server) else { return rpc::BackgroundOrder::default() };
        let ms = |step: usize| (self.planned_at + step as u64 * self.step_ms).saturating_sub(now);
        let all =
            found.steps.iter().map(|s| rpc::Trough { start_ms: ms(s.start), end_ms: ms(s.end) });
        let mut coming = all.filter(|trough| trough.end_ms > 0);
        let mut troughs: Vec<_> = coming.by_ref().take(TROUGHS_MAX).collect();
        let horizon_ms = coming.next().map_or(ms(found.horizon), |omitted| omitted.start_ms);
        if self.quiet_since.get(&server).is_some_and(|&since| now >= since + QUIET) {
            match troughs.first_mut() {
                Some(next) => next.start_ms = 0,
                None => troughs.push(rpc::Trough { start_ms: 0, end_ms: horizon_ms }),
            }
        }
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
        let server = ServerId(1);
        let mut troughs = Troughs::default();
        troughs.steps = (0..10).map(|cycle| 4 * cycle + 1..4 * cycle + 3).collect();
        troughs.horizon = 40;
        let servers = [(server, troughs)].into();
        let schedule = Schedule { planned_at: 500, step_ms: 10, servers, ..Schedule::default() };
        let order = schedule.order(server, 515);
        assert_eq!(order.troughs[0], rpc::Trough { start_ms: 0, end_ms: 15 });
        assert_eq!((order.troughs.len(), order.horizon_ms), (TROUGHS_MAX, 315));
        let peaks = [500, 510, 530, 899, 900].map(|now| schedule.is_peak(server, now));
        assert_eq!(peaks, [true, false, true, true, false]);
        assert!(!schedule.is_peak(ServerId(2), 500));
    }

    #[test]
    fn a_lasting_low_load_overrules_a_forecast_peak_until_the_load_arrives() {
        let server = ServerId(1);
        let mut troughs = Troughs::default();
        troughs.steps.push(8..9);
        troughs.horizon = 20;
        troughs.limit_permille = 200;
        let servers = [(server, troughs)].into();
        let mut schedule = Schedule { step_ms: QUIET, servers, ..Schedule::default() };
        let loads = [Some(0.1), Some(0.2), Some(0.3), Some(0.1), Some(0.1), None];
        let peaks = (0..).zip(loads).map(|(step, load)| {
            schedule.measure(&load.map(|load| (server, load)).into_iter().collect(), step * QUIET);
            schedule.is_peak(server, step * QUIET)
        });
        assert_eq!(peaks.collect::<Vec<_>>(), [true, false, true, true, false, true]);
    }
}
