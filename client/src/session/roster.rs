//! The sessions that share a heartbeat: when it is due, what it carries, and what its reply changes.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join;
use tidewater_proto::{
    ids::{SessionId, VolumeId},
    record::ServerAddress,
    rpc,
};
use tokio::{
    sync::futures::Notified,
    time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until},
};

use super::reports::{Reports, Signals};
use crate::throttle::Meter;

pub(super) const PERIOD: Duration = Duration::from_secs(2);
/// The least time between a heartbeat and an early one.
const EARLY_GAP: Duration = Duration::from_millis(200);
/// The shorter heartbeat interval while an I/O request is overdue, so that probe orders reach the session promptly.
const WAITING_GAP: Duration = Duration::from_millis(500);

/// Why a heartbeat is due.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    Periodic,
    Early,
}

/// Decides when a [`Roster`] sends its next heartbeat.
pub(super) struct Schedule<'a> {
    signals: &'a Signals,
    periods: Interval,
    /// Also receives the changes that happen while a heartbeat is being sent.
    changed: Pin<Box<Notified<'a>>>,
    sent_at: Instant,
}

impl<'a> Schedule<'a> {
    pub(super) fn new(signals: &'a Signals) -> Self {
        let now = Instant::now();
        let mut periods = interval_at(now + PERIOD, PERIOD);
        periods.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { signals, periods, changed: Box::pin(signals.changed.notified()), sent_at: now }
    }

    /// Waits until the next heartbeat is due.
    pub(super) async fn next(&mut self) -> Occasion {
        let changed = join(&mut self.changed, sleep_until(self.sent_at + EARLY_GAP));
        let waiting =
            join(self.signals.waiting.notified(), sleep_until(self.sent_at + WAITING_GAP));
        let occasion = tokio::select! {
            biased;
            _ = self.periods.tick() => Occasion::Periodic,
            _ = changed => Occasion::Early,
            _ = waiting => Occasion::Early,
        };
        self.changed.set(self.signals.changed.notified());
        self.sent_at = Instant::now();
        occasion
    }
}

pub(super) struct Registered {
    pub(super) session: SessionId,
    /// An expiring session's flag, to set when its attachment has ended.
    pub(super) ended: Option<Arc<AtomicBool>>,
    /// Set once the session has lost writes.
    pub(super) loss: Option<Arc<AtomicBool>>,
    pub(super) meter: Arc<Meter>,
    pub(super) reports: Arc<Reports>,
}

#[derive(Default)]
pub(super) struct Roster {
    /// Session ids cannot be the keys, because an attachment can be adopted again.
    sessions: BTreeMap<u64, Registered>,
    pub(super) signals: Arc<Signals>,
}

impl Roster {
    pub(super) fn insert(&mut self, key: u64, session: Registered) {
        session.reports.connect(&self.signals);
        self.sessions.insert(key, session);
    }

    pub(super) fn remove(&mut self, key: u64) {
        self.sessions.remove(&key);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    pub(super) fn request(&self, cluster: &str, occasion: Occasion) -> rpc::SessionHeartbeats {
        let mut request = rpc::SessionHeartbeats {
            cluster: cluster.to_owned(),
            takes_probe_orders: true,
            ..Default::default()
        };
        for Registered { session, loss, meter, reports, .. } in self.sessions.values() {
            request.sessions.push(session.0);
            // Usage is measured over whole periods.
            if occasion == Occasion::Periodic {
                request.usage.extend(meter.report(*session));
            }
            if loss.as_ref().is_some_and(|loss| loss.load(Ordering::Relaxed)) {
                request.lost_writes.push(session.0);
            }
            reports.add_to(&mut request, *session);
        }
        request
    }

    pub(super) fn set_leader(&self, leader: Option<&Arc<str>>) {
        for each in self.sessions.values() {
            each.reports.set_leader(leader.cloned());
        }
    }

    /// Passes on the sessions' shares and orders, and forgets the sessions that have ended.
    pub(super) fn take_reply(&mut self, reply: rpc::SessionHeartbeatsReply) {
        let rpc::SessionHeartbeatsReply { mut ended, shares, probes } = reply;
        let mut orders = BTreeMap::<_, Vec<_>>::new();
        for order in probes {
            if let Some(Ok(server)) = order.server.as_ref().map(ServerAddress::try_from) {
                orders.entry(order.session).or_default().push((VolumeId(order.volume), server));
            }
        }
        let shares: BTreeMap<_, _> =
            shares.iter().map(|s| (s.session, [s.iops, s.bandwidth])).collect();
        ended.sort_unstable();
        self.sessions.retain(|_, Registered { session, ended: flag, meter, reports, .. }| {
            if let Some(&shares) = shares.get(&session.0) {
                meter.set_shares(shares);
            }
            for (volume, server) in orders.remove(&session.0).unwrap_or_default() {
                reports.order_probe(volume, server);
            }
            let has_ended = ended.binary_search(&session.0).is_ok();
            reports.set_confirmed(!has_ended);
            if let Some(flag) = flag.as_ref().filter(|_| has_ended) {
                flag.store(true, Ordering::Relaxed);
            }
            !has_ended
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_confirms_each_remaining_attachment_once() {
        let mut roster = Roster::default();
        let reports = [1, 2].map(|id| {
            let reports = Arc::<Reports>::default();
            let session = Registered {
                session: SessionId(id),
                ended: None,
                loss: None,
                meter: Arc::default(),
                reports: Arc::clone(&reports),
            };
            roster.insert(id, session);
            reports
        });
        let confirmed = || reports.each_ref().map(|reports| reports.take_confirmation());
        for ended in [vec![], vec![2]] {
            roster.take_reply(rpc::SessionHeartbeatsReply { ended, ..Default::default() });
        }
        assert_eq!(confirmed(), [true, false]);
        assert_eq!(confirmed(), [false; 2], "no heartbeat has been answered since");
    }
}
