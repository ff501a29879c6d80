//! Enforces the published revocation lists in a meta node's own process.

use std::sync::Arc;

use tidewater_proto::tls::{self, Credentials};

use crate::{consensus::Consensus, raft::live::Live};

/// Adopts the lists in the applied state unless their hash is `known`, and returns their hash.
pub(super) fn adopt(credentials: &Credentials, live: &Live, known: u64) -> u64 {
    let (hash, pem) = {
        let lists = &live.read().state.security.revocations;
        if lists.hash() == known {
            return known;
        }
        (lists.hash(), lists.pem().to_owned())
    };
    if let Err(error) = credentials.adopt(&pem) {
        tracing::error!(%error, "cannot enforce the published revocation lists");
    }
    hash
}

/// Runs on every meta node until it stops.
pub(super) async fn run(consensus: &Consensus) {
    let Ok(Some(credentials)) = tls::current() else { return };
    let mut applied = consensus.live.watch();
    let mut known = 0;
    loop {
        if consensus.view().state.security.revocations.hash() != known {
            // Caching a revocation list calls fsync, which must not block the async runtime.
            let credentials = credentials.clone();
            let live = Arc::clone(&consensus.live);
            let adopted = tokio::task::spawn_blocking(move || adopt(&credentials, &live, known));
            known = adopted.await.unwrap_or(known);
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}
