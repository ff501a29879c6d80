#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Reports from the sessions of rate-limited volumes: their throttled time, and their usage, which determines each
//! session's share of the limit.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc,
};

use super::{Frame, collector::HOLD};
use crate::{fleet::Millis, state::ClusterState};

/// The newest report of each session. Only attached sessions are recorded, which bounds their number.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    newest: BTreeMap<SessionId, Reported>,
}

#[derive(Debug)]
struct Reported {
    at: Millis,
    volume: VolumeId,
    program: String,
    usage: rpc::SessionUsage,
}

impl Reported {
    fn is_recent(&self, now: Millis) -> bool {
        now.saturating_sub(self.at) < HOLD
    }
}

/// The sum of each session's reports in one interval.
#[derive(Debug, Default)]
pub(super) struct ThrottleWindow(BTreeMap<SessionId, Waits>);

#[derive(Debug)]
struct Waits {
    volume: VolumeId,
    program: String,
    elapsed_us: f64,
    throttled_us: f64,
}

impl ThrottleWindow {
    fn add(&mut self, Reported { volume, program, usage, .. }: &Reported) {
        let sum = self.0.entry(SessionId(usage.session)).or_insert_with(|| Waits {
            volume: *volume,
            program: program.clone(),
            elapsed_us: 0.0,
            throttled_us: 0.0,
        });
        sum.elapsed_us += usage.elapsed_us as f64;
        sum.throttled_us += usage.throttled_us as f64;
    }

    /// Records in `frame`, for each volume and program, the fraction of time that its most throttled session was throttled.
    pub(super) fn close(self, frame: &mut Frame) {
        for Waits { volume, program, elapsed_us, throttled_us } in self.0.into_values() {
            let raise = |known: &mut f64| *known = known.max((throttled_us / elapsed_us).min(1.0));
            raise(frame.throttled_volumes.entry(volume).or_default());
            raise(frame.throttled_programs.entry(program).or_default());
        }
    }
}

impl Sessions {
    pub(super) fn record(
        &mut self,
        state: &ClusterState,
        now: Millis,
        usage: rpc::SessionUsage,
        window: &mut ThrottleWindow,
    ) {
        let session = SessionId(usage.session);
        if let Some(row) = state.attachments.get(&session).filter(|_| usage.elapsed_us > 0) {
            let program = row.holder.program.clone();
            let reported = Reported { at: now, volume: row.volume, program, usage };
            window.add(&reported);
            self.newest.insert(session, reported);
        }
    }

    /// Adds the newest report of each live session that `window` lacks.
    pub(super) fn complete(&self, window: &mut ThrottleWindow, now: Millis) {
        for (session, reported) in &self.newest {
            if reported.is_recent(now) && !window.0.contains_key(session) {
                window.add(reported);
            }
        }
    }

    pub(super) fn prune(&mut self, now: Millis) {
        self.newest.retain(|_, reported| reported.is_recent(now));
    }

    fn of(
        &self,
        state: &ClusterState,
        volume: VolumeId,
        now: Millis,
    ) -> impl Iterator<Item = rpc::SessionUsage> {
        let reports = state.attachments_of(volume).filter_map(|row| self.newest.get(&row.session));
        reports.filter(move |reported| reported.is_recent(now)).map(|reported| reported.usage)
    }

    /// The throttled time of a volume's open sessions, or `None` if it has no limit.
    pub(super) fn throttling(
        &self,
        state: &ClusterState,
        volume: VolumeId,
        now: Millis,
    ) -> Option<rpc::Throttling> {
        state.limits_of(volume).filter(rpc::VolumeLimits::is_limited)?;
        let add = |sum: rpc::Throttling, usage: rpc::SessionUsage| rpc::Throttling {
            ratio: sum.ratio.max((usage.throttled_us as f64 / usage.elapsed_us as f64).min(1.0)),
            total_ms: sum.total_ms.saturating_add(usage.throttled_total_ms),
        };
        Some(self.of(state, volume, now).fold(rpc::Throttling::default(), add))
    }

    /// The fractions of its volume's limits that `session` may use, or `None` if the volume has no limits.
    pub(super) fn share(
        &self,
        state: &ClusterState,
        session: SessionId,
        now: Millis,
    ) -> Option<rpc::SessionShare> {
        let volume = state.attachments.get(&session)?.volume;
        let limits = state.limits_of(volume)?;
        let part = |limit: Option<u64>, used: fn(&rpc::SessionUsage) -> u64| {
            let others = self.of(state, volume, now).filter(|usage| usage.session != session.0);
            limit.map_or(1.0, |limit| {
                let rates = others.map(|usage| used(&usage) as f64 * 1e6 / usage.elapsed_us as f64);
                fair_share(rates.map(|rate| rate / limit as f64).collect())
            })
        };
        Some(rpc::SessionShare {
            session: session.0,
            iops: part(limits.iops, |usage| usage.operations),
            bandwidth: part(limits.bytes_per_second, |usage| usage.bytes),
        })
    }
}

/// Returns the max-min fair fraction of a limit for a session with unlimited demand. `others` lists the fractions that
/// the other sessions use.
///
/// Nothing is reserved for an idle session, so one that wakes up exceeds the limit until the others have reported.
fn fair_share(mut others: Vec<f64>) -> f64 {
    others.sort_by(f64::total_cmp);
    let mut left = 1.0;
    let mut rivals = others.len() as f64 + 1.0;
    for used in others {
        if used >= left / rivals {
            break;
        }
        left -= used;
        rivals -= 1.0;
    }
    left / rivals
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn a_session_gets_the_unused_limit_and_at_least_an_equal_share() {
        let shares =
            [vec![], vec![0.0, 0.0], vec![0.25], vec![1.0], vec![9.0, 0.25]].map(fair_share);
        assert_eq!(shares.map(|share| (share * 1e3) as u32), [1_000, 1_000, 750, 500, 375]);
    }

    proptest! {
        /// Each session in turn learns its share, and uses as much of it as it wants.
        #[test]
        fn sessions_reach_the_limit_within_three_heartbeats(sessions in vec((0.0..1.5_f64, 0.0..1.0_f64), 1..12)) {
            let (wanted, mut used): (Vec<_>, Vec<_>) = sessions.into_iter().unzip();
            for _ in 0..3 {
                for (session, wanted) in wanted.iter().enumerate() {
                    let mut others = used.clone();
                    others.remove(session);
                    used[session] = fair_share(others).min(*wanted);
                }
            }
            let (total, expected) = (used.iter().sum::<f64>(), wanted.iter().sum::<f64>().min(1.0));
            prop_assert!((total - expected).abs() < 1e-9, "{used:?} of {wanted:?}");
        }
    }
}
