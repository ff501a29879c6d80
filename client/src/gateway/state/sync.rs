//! Exchanges the marks of clients with the meta leader, so that they outlast the gateway and its state directory.
//!
//! No connection waits for a mark to be replicated. A change is saved in the state directory at once, and
//! reaches the leader one commit later.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::{Rc, Weak},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use tidewater_proto::{
    meta_client::{CallTimeouts, MetaError},
    rpc::{self, attachments_client::AttachmentsClient},
};
use tokio::{
    sync::{Mutex, Notify},
    time::{MissedTickBehavior, interval, timeout},
};

use super::StateStore;
use crate::session::shared_meta;

const BACKGROUND: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(3), total: Duration::from_secs(10) };
/// How long a handshake or a shutdown waits for the leader.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Interval at which failed exchanges are repeated, and the marks of exited processes removed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const EXCHANGES_MAX: usize = 16;

/// The exports whose marks the leader may lack.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    changed: RefCell<BTreeSet<String>>,
    has_changed: Notify,
    failed: RefCell<BTreeSet<String>>,
    is_stopping: Cell<bool>,
    /// Orders the exchanges of each export.
    turns: RefCell<BTreeMap<String, Weak<Mutex<()>>>>,
}

impl Backlog {
    pub(super) fn add(&self, export: &str) {
        self.changed.borrow_mut().insert(export.to_owned());
        self.has_changed.notify_one();
    }

    fn turn(&self, export: &str) -> Rc<Mutex<()>> {
        let mut turns = self.turns.borrow_mut();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(export).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(export.to_owned(), Rc::downgrade(&turn));
        turn
    }
}

impl StateStore {
    /// Sends the export's marks, and fetches those that other gateways have stored for `volume`.
    pub(crate) async fn exchange(
        &self,
        export: &str,
        volume: &str,
        timeouts: CallTimeouts,
    ) -> Result<rpc::SyncClientsReply, MetaError> {
        let turn = self.backlog.turn(export);
        let _turn = turn.lock().await;
        let is_stopping = self.backlog.is_stopping.get();
        let request = self.read(export, |record| rpc::SyncClientsRequest {
            kept_session: record.kept_session(is_stopping).unwrap_or(0),
            is_stopping,
            ..record.request(volume)
        });
        // Mark the exchange as failed in advance, so that it is also retried if the caller drops this future.
        if !request.marks.is_empty() || !request.removed.is_empty() {
            self.backlog.failed.borrow_mut().insert(export.to_owned());
        }
        let call = |channel| {
            let request = request.clone();
            async move { AttachmentsClient::new(channel).sync_clients(request).await }
        };
        let reply = shared_meta::client(&self.endpoints)?.call_service(timeouts, call).await?;
        if is_stopping && request.kept_session != 0 {
            tracing::info!(export, "the volume stays reserved for a client that may reconnect");
        }
        if self.with_record(export, |record| record.merge(&request, &reply)) {
            self.update(export, |_| ());
        }
        let is_stored = |sent: &rpc::ClientMark| reply.marks.iter().any(|mark| mark.id == sent.id);
        if request.marks.iter().all(is_stored) {
            self.backlog.failed.borrow_mut().remove(export);
        } else if reply.is_accepted {
            tracing::error!(
                export,
                "the cluster has no room for more marks of clients; clear stale ones with `tidewater attach forget`"
            );
        }
        Ok(reply)
    }

    async fn sync(&self, export: &str) {
        let volume = self.read(export, |record| record.volume.clone());
        if !volume.is_empty()
            && let Err(error) = self.exchange(export, &volume, BACKGROUND).await
        {
            tracing::debug!(export, %error, "cannot store the marks of clients; will retry");
        }
    }

    /// Brings the export's marks up to date, unless the leader takes too long.
    pub(crate) async fn refresh(&self, export: &str) {
        timeout(WAIT_MAX, self.sync(export)).await.unwrap_or_default();
    }

    async fn sync_changed(&self) {
        let exports = stream::iter(self.backlog.changed.take());
        let sync = async |export: String| self.sync(&export).await;
        exports.for_each_concurrent(EXCHANGES_MAX, sync).await;
    }

    /// Queues the exports whose silent attachments the leader must not take for those of a dead host.
    fn add_kept(&self) {
        for (export, record) in &*self.records.borrow() {
            if record.kept_session(self.backlog.is_stopping.get()).is_some() {
                self.backlog.changed.borrow_mut().insert(export.clone());
            }
        }
    }

    /// Sends every change to the leader, for as long as the gateway runs.
    pub(crate) async fn keep_in_sync(self: Rc<Self>) {
        // The earlier run may have been killed before it sent a change.
        for record in self.saved_records() {
            self.backlog.add(&record.export);
        }
        let mut retry = interval(RETRY_INTERVAL);
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.backlog.has_changed.notified() => {}
                _ = retry.tick() => {
                    self.prune_all();
                    self.add_kept();
                    self.backlog.changed.borrow_mut().extend(self.backlog.failed.take());
                }
            }
            self.sync_changed().await;
        }
    }

    /// Sends the last changes at a shutdown, unless the leader takes too long.
    pub(crate) async fn flush(&self) {
        self.backlog.is_stopping.set(true);
        self.add_kept();
        self.backlog.changed.borrow_mut().extend(self.backlog.failed.take());
        timeout(WAIT_MAX, self.sync_changed()).await.unwrap_or_default();
    }
}
