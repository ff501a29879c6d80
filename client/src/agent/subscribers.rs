//! What a gate knows about the redirectors that follow it.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::{Duration, Instant},
};

use tidewater_proto::gate_lease::{LEASE_MS, REPORTED_REDIRECTORS_MAX};

use crate::relay::cipher::Cipher;

/// A redirector that is refused tries again well within this time.
const FORGET_AFTER: Duration = Duration::from_millis(LEASE_MS);

/// The datagram keys of each redirector, by its id. The subscription owns the keys, so they end with it.
#[derive(Default)]
pub(super) struct Ciphers(Mutex<HashMap<u64, Weak<Cipher>>>);

impl Ciphers {
    pub(super) fn insert(&self, redirector: u64, cipher: &Arc<Cipher>) {
        let mut ciphers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        ciphers.retain(|_, cipher| cipher.strong_count() > 0);
        ciphers.insert(redirector, Arc::downgrade(cipher));
    }

    pub(super) fn get(&self, redirector: u64) -> Option<Arc<Cipher>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&redirector)?.upgrade()
    }
}

/// The hosts whose redirectors have recently subscribed without TLS, or tried to, although the gate has a certificate.
#[derive(Default)]
pub(super) struct PlaintextHosts(Mutex<BTreeMap<IpAddr, Instant>>);

impl PlaintextHosts {
    pub(super) fn heard(&self, host: IpAddr) {
        let mut hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.retain(|_, heard| heard.elapsed() < FORGET_AFTER);
        let has_room = hosts.len() < REPORTED_REDIRECTORS_MAX || hosts.contains_key(&host);
        if has_room && hosts.insert(host, Instant::now()).is_none() {
            tracing::warn!(
                %host,
                "a redirector does not use TLS, which a finalized cluster requires; \
                 restart it with this release and the program's certificate"
            );
        }
    }

    pub(super) fn list(&self) -> Vec<String> {
        let hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = hosts.iter().filter(|(_, heard)| heard.elapsed() < FORGET_AFTER);
        recent.map(|(host, _)| host.to_string()).collect()
    }
}
