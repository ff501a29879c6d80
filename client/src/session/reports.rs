//! Passes the findings of an attachment's watchdogs to the heartbeat thread, and the heartbeats' results back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use tidewater_proto::{
    ids::{ServerId, SessionId, VolumeId},
    rpc,
};
use tokio::sync::{Notify, watch};

use super::waits::Stuck;

/// Notified when a server enters or leaves a report, which the leader should learn before the next heartbeat.
pub(super) static CHANGED: Notify = Notify::const_new();

#[derive(Default)]
struct Report {
    stuck: Stuck,
    unreachable: BTreeSet<ServerId>,
}

/// The reports about an attached volume and its ancestors.
#[derive(Default)]
pub(crate) struct Reports {
    volumes: Mutex<BTreeMap<VolumeId, Report>>,
    is_confirmed: AtomicBool,
    /// The address of the meta node that answered the latest heartbeat.
    leader: watch::Sender<Option<Arc<str>>>,
}

impl Reports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Report>> {
        self.volumes.lock().unwrap_or_else(PoisonError::into_inner)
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
            CHANGED.notify_waiters();
        }
        report.stuck = stuck;
    }

    pub(super) fn set_unreachable(&self, volume: VolumeId, servers: &BTreeSet<ServerId>) {
        let mut reports = self.lock();
        let report = reports.entry(volume).or_default();
        if report.unreachable != *servers {
            report.unreachable.clone_from(servers);
            CHANGED.notify_waiters();
        }
    }

    pub(super) fn clear(&self, volume: VolumeId) {
        self.lock().remove(&volume);
    }

    pub(super) fn add_to(
        &self,
        request: &mut rpc::SessionHeartbeats,
        SessionId(session): SessionId,
    ) {
        for (&VolumeId(volume), Report { stuck, unreachable }) in &*self.lock() {
            request.stuck.extend(stuck.iter().map(|(server, &(oldest, requests))| {
                let is_cut = server.is_some_and(|server| unreachable.contains(&server));
                let cause = if is_cut { rpc::StuckCause::Unreachable } else { oldest.cause };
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
            let entry = |&ServerId(server)| rpc::UnreachableServer { session, volume, server };
            request.unreachable.extend(unreachable.iter().map(entry));
        }
    }
}
