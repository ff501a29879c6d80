//! Probes the links from this node to the other meta nodes.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tidewater_proto::{meta_client::forwarding, rpc::MetaLinkFault, tls};
use tokio::{
    net::{TcpStream, lookup_host},
    time::{Instant, sleep, timeout},
};

use crate::consensus::Consensus;

const PAUSE: Duration = Duration::from_secs(1);
/// Replaces [`PAUSE`] while a link is in doubt.
const DOUBT_PAUSE: Duration = Duration::from_millis(300);
/// An exchange that takes this much longer than the fastest may have waited for a retransmission.
const RETRANSMISSION: Duration = Duration::from_millis(150);
/// Connections opened to measure loss. At 20 % loss, [`LOST_MIN`] of them fail in 97 % of all bursts.
const BURST: usize = 32;
const LOST_MIN: usize = 3;
/// How long a burst without losses stays valid. Load delays every exchange, and further bursts would add to it.
const CLEAN_FOR: Duration = Duration::from_secs(6);
/// Below the second after which TCP repeats a lost SYN.
const DIAL_TIMEOUT: Duration = Duration::from_millis(800);

/// Runs on every meta node until it stops.
pub(super) async fn run(consensus: &Consensus) {
    let mut probed = BTreeSet::new();
    let mut probers = FuturesUnordered::new();
    loop {
        for (&node, _) in consensus.members().membership().nodes() {
            if node != consensus.id && probed.insert(node) {
                probers.push(async move {
                    probe_while_member(consensus, node).await;
                    node
                });
            }
        }
        tokio::select! {
            Some(removed) = probers.next() => {
                probed.remove(&removed);
                consensus.forget_removed_peers();
            }
            () = sleep(PAUSE) => {}
        }
    }
}

async fn probe_while_member(consensus: &Consensus, node: u64) {
    let links = &consensus.peers.links;
    let mut fastest = None;
    let mut loss = LossTest::default();
    while let Some(address) = consensus.address_of(node) {
        let began = Instant::now();
        let exchanged = exchange(consensus, &address).await;
        let took = began.elapsed();
        let may_lose_packets = match exchanged {
            Ok(()) => {
                let fastest = fastest.insert(took.min(fastest.unwrap_or(took)));
                links.is_in_doubt(node) || took > *fastest + RETRANSMISSION
            }
            Err(fault) => fault == MetaLinkFault::NoAnswer,
        };
        let is_lossy = may_lose_packets && loss.loses_packets(&address).await;
        links.probed(node, began, if is_lossy { Err(MetaLinkFault::Lossy) } else { exchanged });
        sleep(if links.is_in_doubt(node) { DOUBT_PAUSE } else { PAUSE }).await;
    }
}

async fn exchange(consensus: &Consensus, address: &str) -> Result<(), MetaLinkFault> {
    let credentials = tls::current().map_err(|_| MetaLinkFault::Other)?;
    let report = Some(consensus.link_report());
    if let Some(report) = forwarding::probe(address, credentials.as_ref(), report).await? {
        consensus.take_link_report(report);
    }
    Ok(())
}

/// Tells packet loss from load, which both delay an exchange. The peer's kernel completes a TCP handshake however busy
/// the process is, so only a lost packet delays one by a second.
#[derive(Default)]
struct LossTest {
    /// When a burst last lost no connection.
    clean_at: Option<Instant>,
}

impl LossTest {
    async fn loses_packets(&mut self, address: &str) -> bool {
        if self.clean_at.is_some_and(|at| at.elapsed() < CLEAN_FOR) {
            return false;
        }
        let Ok(Ok(resolved)) = timeout(DIAL_TIMEOUT, lookup_host(address)).await else {
            return false;
        };
        let resolved: Vec<_> = resolved.collect();
        let dial =
            || async { timeout(DIAL_TIMEOUT, TcpStream::connect(&resolved[..])).await.is_err() };
        let timed_out = join_all((0..BURST).map(|_| dial())).await;
        let lost = timed_out.into_iter().filter(|&is_lost| is_lost).count();
        self.clean_at = (lost == 0).then(Instant::now);
        // If none succeeds, the link is down, which the next exchange shows.
        (LOST_MIN..BURST).contains(&lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_successful_probe_burst_skips_the_next_bursts_to_a_busy_peer() {
        let peer = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        peer.set_nonblocking(true).expect("a socket");
        let address = peer.local_addr().expect("bound").to_string();
        let mut test = LossTest::default();
        for _ in 0..3 {
            assert!(!test.loses_packets(&address).await);
        }
        assert!((1..=BURST).contains(&peer.incoming().map_while(Result::ok).count()));
    }
}
