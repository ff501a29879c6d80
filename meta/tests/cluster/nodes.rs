//! Meta nodes in this process, and how a test talks to them.

use std::{
    collections::BTreeMap,
    fs::{File, TryLockError},
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::atomic::{AtomicU16, Ordering},
    time::{Duration, Instant},
};

use tidewater_meta::{MetaConfig, MetaNode};
use tidewater_proto::{
    meta_client::{CallTimeouts, MetaClient, MetaCode},
    rpc::{self, meta_client::MetaClient as Grpc, volumes_client::VolumesClient},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, tcp},
    sync::{mpsc, watch},
};
use tonic::{Status, transport::Channel};

use crate::MIB;

/// A generous deadline for conditions that normally hold almost immediately.
pub(crate) const DEADLINE: Duration = Duration::from_mins(1);
/// Timeouts for an RPC, allowing for leader changes.
pub(crate) const CALL: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(20), total: DEADLINE };
/// Free space needed to run several test clusters.
const ROOM_BYTES: u64 = 1 << 30;

pub(crate) type Client = Grpc<Channel>;

/// Loopback addresses unique to this process, so that a restarted node can bind its address again.
fn addresses(count: usize) -> Vec<SocketAddr> {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(7_000);
    // Ids of processes have 22 bits.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, 128 | high, middle, low);
    let port = || NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    std::iter::repeat_with(|| SocketAddr::from((host, port()))).take(count).collect()
}

/// Creates a temporary directory, in memory if possible. These tests need no durability, and a busy disk can
/// stall for seconds.
fn directory() -> tempfile::TempDir {
    let shm = Path::new("/dev/shm");
    let room = rustix::fs::statvfs(shm).map_or(0, |fs| fs.f_bavail * fs.f_frsize);
    let created = if room < ROOM_BYTES { tempfile::tempdir() } else { tempfile::tempdir_in(shm) };
    created.expect("a directory")
}

pub(crate) fn config(node: u64, listen: SocketAddr, root: &Path) -> MetaConfig {
    MetaConfig {
        // A stall of the test machine must not count as the failure of a fake server.
        server_dead_after_ms: 3_000,
        repair_delay_ms: 300,
        snapshot_entries: 40,
        keep_entries: 5,
        ..MetaConfig::new(node, listen, root.join(format!("m{node}")))
    }
}

/// Sets long election timeouts, so that a stall on the test machine does not change the leader.
pub(crate) fn calm(config: &mut MetaConfig) {
    config.election_min_ms = 10_000;
    config.election_max_ms = 15_000;
}

/// Adjusts the configuration of the node at the given index.
type Configure = fn(usize, &mut MetaConfig);

/// An in-process meta cluster whose nodes can be stopped and restarted.
pub(crate) struct Cluster {
    pub(crate) root: tempfile::TempDir,
    pub(crate) listen: Vec<SocketAddr>,
    /// Proxies through which peers reach each node, if enabled.
    pub(crate) gates: BTreeMap<usize, Gate>,
    pub(crate) nodes: Vec<Option<MetaNode>>,
    configure: Configure,
}

/// A TCP proxy that can cut a node's inbound connections.
pub(crate) struct Gate {
    address: SocketAddr,
    pub(crate) open: watch::Sender<bool>,
}

impl Gate {
    async fn to(node: SocketAddr, delay: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (open, is_open) = watch::channel(true);
        tokio::spawn(async move {
            while let Ok((from, _)) = listener.accept().await {
                let mut is_open = is_open.clone();
                tokio::spawn(async move {
                    // A connection costs one round trip.
                    tokio::time::sleep(2 * delay).await;
                    let Ok(to) = TcpStream::connect(node).await else { return };
                    drop((from.set_nodelay(true), to.set_nodelay(true)));
                    let from = from.into_split();
                    let to = to.into_split();
                    let both = async {
                        tokio::join!(relay(from.0, to.1, delay), relay(to.0, from.1, delay))
                    };
                    tokio::select! {
                        ((), ()) = both => {}
                        cut = is_open.wait_for(|open| !open) => drop(cut),
                    }
                });
            }
        });
        Self { address, open }
    }
}

/// Forwards bytes after `delay`, without limiting the throughput.
async fn relay(mut from: tcp::OwnedReadHalf, mut to: tcp::OwnedWriteHalf, delay: Duration) {
    let (sender, mut queue) = mpsc::channel(1024);
    let read = async move {
        loop {
            let mut bytes = Vec::with_capacity(64 << 10);
            let Ok(1..) = from.read_buf(&mut bytes).await else { return };
            let Ok(()) = sender.send((Instant::now() + delay, bytes)).await else { return };
        }
    };
    let write = async move {
        while let Some((due, bytes)) = queue.recv().await {
            tokio::time::sleep_until(Instant::into(due)).await;
            let Ok(()) = to.write_all(&bytes).await else { return };
        }
    };
    tokio::join!(read, write);
}

impl Cluster {
    /// Starts a cluster of `voters` nodes and reserves an address for one more.
    pub(crate) async fn start(voters: usize) -> Self {
        Self::start_with(voters, |_, _| {}).await
    }

    /// Like [`Self::start`], with adjusted configurations.
    pub(crate) async fn start_with(voters: usize, configure: Configure) -> Self {
        Self::form(voters, addresses(voters + 1), BTreeMap::new(), configure).await
    }

    /// Like [`Self::start_with`], with each node behind a [`Gate`].
    pub(crate) async fn start_gated(voters: usize, configure: Configure) -> Self {
        Self::start_distant(voters, Duration::ZERO, configure).await
    }

    /// Like [`Self::start_gated`], with a delay between the nodes.
    pub(crate) async fn start_distant(
        voters: usize,
        round_trip: Duration,
        configure: Configure,
    ) -> Self {
        let listen = addresses(voters + 1);
        let mut gates = BTreeMap::new();
        for (index, &node) in listen.iter().enumerate() {
            gates.insert(index, Gate::to(node, round_trip / 2).await);
        }
        Self::form(voters, listen, gates, configure).await
    }

    async fn form(
        voters: usize,
        listen: Vec<SocketAddr>,
        gates: BTreeMap<usize, Gate>,
        configure: Configure,
    ) -> Self {
        let nodes = (0..=voters).map(|_| None).collect();
        let mut cluster = Self { root: directory(), listen, gates, nodes, configure };
        for index in 0..voters {
            cluster.restart(index).await;
        }
        let nodes = (0..voters).map(|index| cluster.member(index)).collect();
        let request = rpc::InitClusterRequest { nodes, segment_bytes: MIB };
        let nodes = cluster.anybody();
        let created = nodes.call(CALL, |mut meta: Client| {
            let request = request.clone();
            async move { meta.init_cluster(request).await }
        });
        // `Unknown` means that an earlier attempt succeeded but its reply was lost.
        let created = created.await.map_err(|error| error.code);
        assert!(matches!(created, Ok(_) | Err(MetaCode::Unknown)), "{created:?}");
        cluster
    }

    pub(crate) fn member(&self, index: usize) -> rpc::MetaNode {
        let address = self.gates.get(&index).map_or(self.listen[index], |gate| gate.address);
        rpc::MetaNode {
            id: index as u64 + 1,
            address: address.to_string(),
            ..rpc::MetaNode::default()
        }
    }

    pub(crate) async fn restart(&mut self, index: usize) {
        let mut config = config(index as u64 + 1, self.listen[index], self.root.path());
        (self.configure)(index, &mut config);
        self.nodes[index] = Some(MetaNode::start(config).await.expect("starts"));
    }

    pub(crate) async fn stop(&mut self, index: usize) {
        self.nodes[index].take().expect("runs").stop().await;
    }

    pub(crate) fn client(&self, index: usize) -> Client {
        Client::new(self.channel(index))
    }

    pub(crate) fn channel(&self, index: usize) -> Channel {
        let address = format!("http://{}", self.listen[index]);
        Channel::from_shared(address).expect("address").connect_lazy()
    }

    /// A client that follows leader redirects, as production clients do.
    pub(crate) fn anybody(&self) -> MetaClient {
        let running = self.running().into_iter().map(|index| self.listen[index].to_string());
        MetaClient::new(&running.collect::<Vec<_>>()).expect("a node runs")
    }

    pub(crate) fn is_open(&self, index: usize) -> bool {
        is_open(self.root.path(), index)
    }

    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&index| self.nodes[index].is_some()).collect()
    }

    /// Index of a running node that leads and has a quorum.
    pub(crate) async fn leader(&self) -> usize {
        until("a leader", async || {
            for index in self.running() {
                if self.client(index).list_programs(rpc::Empty {}).await.is_ok() {
                    return Some(index);
                }
            }
            None
        })
        .await
    }

    pub(crate) async fn status(&self, index: usize) -> rpc::StatusReply {
        self.client(index).status(rpc::StatusRequest {}).await.expect("status").into_inner()
    }

    /// Waits until all running nodes have applied the same entries; INV-META.
    pub(crate) async fn assert_equal_states(&self) {
        let leader = self.leader().await;
        until("all nodes at one index", async || {
            let want = self.status(leader).await;
            for index in self.running() {
                let have = self.status(index).await;
                if have.applied != want.applied {
                    return None;
                }
                assert_eq!(
                    have.state_hash, want.state_hash,
                    "INV-META: node {index} at {}",
                    have.applied
                );
            }
            Some(())
        })
        .await;
    }
}

/// Whether a node's database is open, judged by its directory lock.
pub(crate) fn is_open(root: &Path, index: usize) -> bool {
    let path = root.join(format!("m{}", index + 1)).join("lock");
    let lock = File::open(path).expect("a node ran there");
    match lock.try_lock() {
        Ok(()) => false,
        Err(TryLockError::WouldBlock) => true,
        Err(TryLockError::Error(error)) => panic!("{error}"),
    }
}

/// Polls until there is an answer.
pub(crate) async fn until<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + DEADLINE;
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(Instant::now() < deadline, "no {what} within {DEADLINE:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) async fn create(
    channel: Channel,
    name: &str,
    size_bytes: u64,
) -> Result<rpc::Volume, Status> {
    let name = name.to_owned();
    let volume = rpc::CreateVolumeRequest { name, size_bytes, ..Default::default() };
    let request = rpc::NewVolumeRequest { volume: Some(volume), ..Default::default() };
    VolumesClient::new(channel).create_volume(request).await.map(tonic::Response::into_inner)
}

/// Creates a volume, retrying across leader changes.
pub(crate) async fn make(cluster: &MetaClient, name: &str, size_bytes: u64) {
    let created = cluster.call_service(CALL, |channel| async move {
        create(channel, name, size_bytes).await.map(tonic::Response::new)
    });
    // `Unknown` means that an earlier attempt succeeded but its reply was lost.
    let created = created.await.map_err(|error| error.code);
    assert!(matches!(created, Ok(_) | Err(MetaCode::Unknown)), "{created:?}");
}
