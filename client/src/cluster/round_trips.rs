//! Measures round-trip times to the chunkservers, which the planner uses to place data near its program.
//!
//! The meta leader hands each server to one client per host and minute. A round trip is a TCP handshake, so it
//! covers servers that hold none of the client's data, and excludes their queues.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    net::{SocketAddr, TcpStream},
    rc::{Rc, Weak},
    thread,
    time::{Duration, Instant},
};

use tidewater_proto::rpc;
use tokio::{sync::oneshot, task::spawn_local, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use super::Cluster;

/// Delay before the first call, so that a short-lived attachment measures nothing.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const PERIOD: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The fastest of this many handshakes counts.
const HANDSHAKES: usize = 3;

/// The endpoints of a cluster, and the host's name in it.
type Key = (Vec<String>, String);

thread_local! {
    static TASKS: RefCell<BTreeMap<Key, Weak<AbortOnDropHandle<()>>>> = RefCell::default();
}

/// Measures and reports while any volume on this thread keeps the result.
pub(super) fn keep_measuring(endpoints: Vec<String>, host: String) -> Rc<AbortOnDropHandle<()>> {
    TASKS.with_borrow_mut(|tasks| {
        tasks.retain(|_, task| task.strong_count() > 0);
        let shared = tasks.entry((endpoints.clone(), host.clone())).or_default();
        let start = || Rc::new(AbortOnDropHandle::new(spawn_local(run(endpoints, host))));
        let task = shared.upgrade().unwrap_or_else(start);
        *shared = Rc::downgrade(&task);
        task
    })
}

/// Measures and reports until dropped.
pub(crate) async fn run(endpoints: Vec<String>, host: String) {
    sleep(FIRST_DELAY).await;
    let Ok(cluster) = Cluster::builder().endpoints(endpoints).timeout(CONNECT_TIMEOUT).build()
    else {
        return;
    };
    let mut round_trips = Vec::new();
    loop {
        let report = rpc::RoundTripReport { host: host.clone(), round_trips };
        let servers = cluster.report_round_trips(report).await.unwrap_or_default().measure;
        round_trips = if servers.is_empty() {
            sleep(PERIOD).await;
            Vec::new()
        } else {
            measure_all(servers).await
        };
    }
}

/// Uses a thread of its own. On the session's thread, the times would include the session's other work, and in the
/// runtime's blocking pool, an unreachable server would delay the end of the session.
async fn measure_all(servers: Vec<rpc::ServerAddress>) -> Vec<rpc::RoundTrip> {
    let (sender, receiver) = oneshot::channel();
    let work = move || drop(sender.send(servers.iter().filter_map(measure).collect()));
    // Without a thread, the sender is dropped and nothing is reported.
    drop(thread::Builder::new().name("round-trips".to_owned()).spawn(work));
    receiver.await.unwrap_or_default()
}

fn measure(server: &rpc::ServerAddress) -> Option<rpc::RoundTrip> {
    let address: SocketAddr = server.shards.first()?.parse().ok()?;
    let mut fastest = CONNECT_TIMEOUT;
    for _ in 0..HANDSHAKES {
        let start = Instant::now();
        let _connection = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).ok()?;
        fastest = fastest.min(start.elapsed());
    }
    Some(rpc::RoundTrip { server: server.server, micros: fastest.as_micros() as u64 })
}
