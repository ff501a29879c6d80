//! Passes the findings of an attachment's watchdogs to the heartbeat thread, and the heartbeats' results back.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use tidewater_proto::{
    ids::{ServerId, SessionId, VolumeId},
    record::ServerAddress,
    rpc,
};
use tokio::sync::{Notify, watch};

use super::waits::Stuck;

/// Asks the sender of heartbeats for an early one.
#[derive(Default)]
pub(super) struct Signals {
    /// Notified when a server enters or leaves a report, which the leader should learn before the next heartbeat.
    pub(super) changed: Notify,
    /// Notified while a request is waiting, because the leader may need the session to probe before it can decide.
    pub(super) waiting: Notify,
}

#[derive(Default)]
struct Report {
    stuck: Stuck,
    /// The servers that have failed their probes, and whether corruption was the cause.
    unreachable: BTreeMap<ServerId, bool>,
    /// The servers that the leader wants probed.
    ordered: BTreeMap<ServerId, ServerAddress>,
    /// Whether those probes have reached their servers, until a heartbeat takes the results.
    probed: BTreeMap<ServerId, bool>,
}

/// The reports about an attached volume and its ancestors.
#[derive(Default)]
pub(crate) struct Reports {
    volumes: Mutex<BTreeMap<VolumeId, Report>>,
    /// Set once the attachment has heartbeats.
    signals: OnceLock<Arc<Signals>>,
    is_confirmed: AtomicBool,
    /// Wakes the watchdogs when there are orders.
    orders: Notify,
    /// The address of the meta node that answered the latest heartbeat.
    leader: watch::Sender<Option<Arc<str>>>,
}

impl Reports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Report>> {
        self.volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn connect(&self, signals: &Arc<Signals>) {
        self.signals.get_or_init(|| Arc::clone(signals));
    }

    fn signal_change(&self) {
        if let Some(signals) = self.signals.get() {
            signals.changed.notify_waiters();
        }
    }

    pub(super) fn signal_wait(&self) {
        if let Some(signals) = self.signals.get() {
            signals.waiting.notify_waiters();
        }
    }

    /// Records whether the latest heartbeat has found the attachment.
    pub(super) fn set_confirmed(&self, is_confirmed: bool) {
        self.is_confirmed.store(is_confirmed, Ordering::Relaxed);
    }

    /// Whether the latest heartbeat has found the attachment, and was answered since the last call.
    pub(crate) fn take_confirmation(&self) -> bool {
        self.is_confirmed.swap(false, Ordering::Relaxed)
    }

    pub(super) fn leader(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.leader.subscribe()
    }

    /// Wakes the session only if the leader has changed.
    pub(super) fn set_leader(&self, leader: Option<Arc<str>>) {
        self.leader.send_if_modified(|known| std::mem::replace(known, leader) != *known);
    }

    pub(super) fn set_stuck(&self, volume: VolumeId, stuck: Stuck) {
        let mut reports = self.lock();
        let report = reports.entry(volume).or_default();
        if !report.stuck.keys().eq(stuck.keys()) {
            self.signal_change();
        }
        report.stuck = stuck;
    }

    pub(super) fn set_unreachable(&self, volume: VolumeId, servers: BTreeMap<ServerId, bool>) {
        let mut reports = self.lock();
        let report = reports.entry(volume).or_default();
        if report.unreachable != servers {
            report.unreachable = servers;
            self.signal_change();
        }
    }

    pub(super) fn order_probe(&self, volume: VolumeId, server: ServerAddress) {
        self.lock().entry(volume).or_default().ordered.insert(server.server, server);
        self.orders.notify_waiters();
    }

    /// Waits until the leader has ordered probes for `volume`, and returns their targets.
    pub(super) async fn ordered_probes(&self, volume: VolumeId) -> Vec<ServerAddress> {
        loop {
            let ordered = self.orders.notified();
            let targets = self.lock().get(&volume).map(|report| report.ordered.clone());
            if let Some(targets) = targets.filter(|targets| !targets.is_empty()) {
                return targets.into_values().collect();
            }
            ordered.await;
        }
    }

    /// Records a result. It also answers any order that arrived while the probe ran.
    pub(super) fn set_probed(&self, volume: VolumeId, server: ServerId, is_reached: bool) {
        let mut reports = self.lock();
        let report = reports.entry(volume).or_default();
        report.ordered.remove(&server);
        report.probed.insert(server, is_reached);
        self.signal_change();
    }

    pub(super) fn clear(&self, volume: VolumeId) {
        self.lock().remove(&volume);
    }

    pub(super) fn add_to(
        &self,
        request: &mut rpc::SessionHeartbeats,
        SessionId(session): SessionId,
    ) {
        for (&VolumeId(volume), Report { stuck, unreachable, probed, .. }) in &mut *self.lock() {
            for (ServerId(server), reached) in std::mem::take(probed) {
                request.probed.push(rpc::SessionProbeResult { session, volume, server, reached });
            }
            request.stuck.extend(stuck.iter().map(|(server, &(oldest, requests))| {
                let cause = match server.and_then(|server| unreachable.get(&server)) {
                    Some(true) => rpc::StuckCause::Corrupted,
                    Some(false) => rpc::StuckCause::Unreachable,
                    None => oldest.cause,
                };
                rpc::StuckRequests {
                    session,
                    volume,
                    index: oldest.segment,
                    server: server.map_or(0, |server| server.0),
                    waited_ms: oldest.since.elapsed().as_millis() as u64,
                    requests,
                    cause: cause.into(),
                }
            }));
            for (&ServerId(server), &is_corrupting) in &*unreachable {
                let entry = rpc::UnreachableServer { session, volume, server };
                request.unreachable.push(entry);
                request.corrupting.extend(is_corrupting.then_some(entry));
            }
        }
    }
}
