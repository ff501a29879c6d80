//! Measures round-trip times to the chunkservers, which the planner uses to place data near its program.
//!
//! The meta leader hands each server to one client per host and minute. A round trip is a TCP handshake, so it
//! covers servers that hold none of the client's data, and excludes their queues.

use std::{net::SocketAddr, time::Duration};

use tidewater_proto::rpc;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use super::Cluster;

/// Delay before the first call, so that a short-lived attachment measures nothing.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const PERIOD: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The fastest of this many handshakes counts.
const HANDSHAKES: usize = 3;

/// Measures and reports until dropped.
pub(super) async fn run(endpoints: Vec<String>, host: String) {
    sleep(FIRST_DELAY).await;
    let Ok(cluster) = Cluster::builder().endpoints(endpoints).timeout(CONNECT_TIMEOUT).build()
    else {
        return;
    };
    let mut round_trips = Vec::new();
    loop {
        let report = rpc::RoundTripReport { host: host.clone(), round_trips };
        let servers = cluster.report_round_trips(report).await.unwrap_or_default().measure;
        round_trips = Vec::new();
        if servers.is_empty() {
            sleep(PERIOD).await;
        }
        for server in servers {
            round_trips.extend(measure(&server).await);
        }
    }
}

async fn measure(server: &rpc::ServerAddress) -> Option<rpc::RoundTrip> {
    let address: SocketAddr = server.shards.first()?.parse().ok()?;
    let mut fastest = CONNECT_TIMEOUT;
    for _ in 0..HANDSHAKES {
        let start = Instant::now();
        let _connection = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.ok()?.ok()?;
        fastest = fastest.min(start.elapsed());
    }
    Some(rpc::RoundTrip { server: server.server, micros: fastest.as_micros() as u64 })
}
