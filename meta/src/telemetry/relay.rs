//! Forwards reports from the leader to the other meta nodes, so that each has the history that a leader needs.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tidewater_proto::{
    meta_client::{CallTimeouts, MetaClient},
    rpc::{self, telemetry_client::TelemetryClient},
};
use tokio::sync::Semaphore;

/// Reports in flight to one node (INV-BOUND). Further reports to it are dropped.
const IN_FLIGHT_MAX: usize = 256;
const TIMEOUTS: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(1), total: Duration::from_secs(1) };

struct Peer {
    client: MetaClient,
    slots: Arc<Semaphore>,
}

/// Connections to the other meta nodes, by address.
#[derive(Default)]
pub(super) struct Relay(Mutex<BTreeMap<String, Arc<Peer>>>);

impl Relay {
    /// Sends `report` to `addresses` in the background.
    pub(super) fn send(&self, addresses: &[String], report: &rpc::RelayedReport) {
        let mut peers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        peers.retain(|address, _| addresses.contains(address));
        for address in addresses {
            if !peers.contains_key(address)
                && let Ok(client) = MetaClient::new(std::slice::from_ref(address))
            {
                let slots = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
                peers.insert(address.clone(), Arc::new(Peer { client, slots }));
            }
        }
        for peer in peers.values() {
            let Ok(slot) = Arc::clone(&peer.slots).try_acquire_owned() else { continue };
            let peer = Arc::clone(peer);
            let report = report.clone();
            tokio::spawn(async move {
                // A failure counts as an answer, because retrying would only add load while a node is down.
                let call = |channel| {
                    let report = report.clone();
                    async move {
                        let sent = TelemetryClient::new(channel).relay_report(report).await;
                        Ok(tonic::Response::new(sent.is_ok()))
                    }
                };
                if peer.client.call_service(TIMEOUTS, call).await != Ok(true) {
                    tracing::trace!("telemetry report was not relayed");
                }
                drop(slot);
            });
        }
    }
}
