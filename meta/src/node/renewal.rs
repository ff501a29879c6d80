//! Renews a meta node's own certificates, as every other process does.

use std::time::Duration;

use tidewater_proto::{
    ids::MetaId,
    meta_client::MetaClient,
    tls::{self, renewal::Renewer},
};

use crate::consensus::Consensus;

const TICK: Duration = Duration::from_secs(1);

/// Runs on every meta node until it stops.
pub(super) async fn run(consensus: &Consensus) {
    let Ok(Some(credentials)) = tls::current() else { return };
    credentials.add_user(MetaId(consensus.id).to_string());
    let mut renewer = Renewer::new(credentials);
    let mut endpoints = Vec::new();
    let mut client = None;
    loop {
        tokio::time::sleep(TICK).await;
        if !consensus.view().state.security.certificates.has_issuer() {
            continue;
        }
        let current = addresses(consensus);
        if current != endpoints {
            client = MetaClient::new(&current).ok();
            endpoints = current;
        }
        if let Some(client) = &client {
            renewer.tick(client).await;
        }
    }
}

fn addresses(consensus: &Consensus) -> Vec<String> {
    let members = consensus.members();
    members
        .membership()
        .nodes()
        .map(|(&id, node)| consensus.peers.address(id, &node.addr))
        .collect()
}
