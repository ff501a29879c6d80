//! Finds the gate that is open.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::SocketAddr,
    path::Path,
    time::Duration,
};

use tidewater_proto::{gate_lease::LEASE_MS, meta_client::MetaError, rpc};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::RedirectorConfig;
use crate::{
    Cluster,
    relay::wire::{Header, Kind},
};

const LOOK_UP_EVERY: Duration = Duration::from_millis(500);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
/// A gate that is silent for this long counts as shut.
const SILENCE: Duration = Duration::from_millis(LEASE_MS);
/// An address is kept this long after the leader last listed it, because a new leader knows no standbys at first.
const FORGET_AFTER: Duration = Duration::from_mins(1);

/// An open gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) generation: u64,
    pub(crate) gate: SocketAddr,
}

pub(super) async fn look_up(
    cluster: &Cluster,
    name: &str,
) -> Result<rpc::SupervisedProgram, MetaError> {
    let request = rpc::SupervisedProgramsRequest { name: name.to_owned() };
    Ok(cluster.list_supervised_programs(request).await?.programs.pop().unwrap_or_default())
}

/// Keeps `route` at the highest open generation. While no gate is open the route stays, so that connections
/// survive a lapse of the lease.
pub(super) async fn follow(
    cluster: Cluster,
    config: RedirectorConfig,
    route: watch::Sender<Option<Route>>,
) {
    let saved = config.state_file.as_deref().map(load).unwrap_or_default();
    let (found, mut addresses) = watch::channel(saved);
    addresses.mark_changed();
    let choose = async {
        let (announce, mut announced) = mpsc::channel::<Route>(64);
        let mut gates = BTreeMap::new();
        let mut was_open = false;
        loop {
            tokio::select! {
                Ok(()) = addresses.changed() => {
                    let addresses = addresses.borrow_and_update().clone();
                    gates.retain(|gate, _| addresses.contains(gate));
                    for gate in addresses {
                        let task = subscribe(config.program.clone(), gate, announce.clone());
                        gates.entry(gate).or_insert_with(|| (0, AbortOnDropHandle::new(tokio::spawn(task))));
                    }
                }
                Some(news) = announced.recv() => {
                    gates.entry(news.gate).and_modify(|(generation, _)| *generation = news.generation);
                }
            }
            let all = gates.iter().map(|(&gate, &(generation, _))| Route { generation, gate });
            let open = all.filter(|route| route.generation > 0).max();
            match open {
                Some(open) if *route.borrow() != Some(open) || !was_open => {
                    tracing::info!(open.generation, gate = %open.gate, "following an open gate");
                    route.send_replace(Some(open));
                }
                None if was_open => {
                    tracing::warn!("no open gate is reachable; new connections wait");
                }
                _ => {}
            }
            was_open = open.is_some();
        }
    };
    tokio::join!(discover(&cluster, &config, found), choose);
}

async fn discover(
    cluster: &Cluster,
    config: &RedirectorConfig,
    found: watch::Sender<BTreeSet<SocketAddr>>,
) {
    let mut listed: BTreeMap<_, _> =
        found.borrow().iter().map(|&gate| (gate, Instant::now())).collect();
    let mut answering_since = Instant::now();
    loop {
        let now = Instant::now();
        if let Ok(program) = look_up(cluster, &config.program).await {
            let agents = program.agents.iter().filter_map(|agent| agent.address.parse().ok());
            listed.extend(agents.map(|gate: SocketAddr| (gate, now)));
            listed.retain(|_, at| now.duration_since(answering_since.max(*at)) < FORGET_AFTER);
        } else {
            answering_since = now;
        }
        let gates: BTreeSet<_> = listed.keys().copied().collect();
        if *found.borrow() != gates {
            found.send_replace(gates.clone());
            if let Some(path) = &config.state_file
                && let Err(error) = save(path, &gates).await
            {
                tracing::warn!(path = %path.display(), %error, "cannot save the agents' addresses");
            }
        }
        sleep(LOOK_UP_EVERY).await;
    }
}

/// Reports the generation that a gate announces, and 0 whenever the gate is unreachable.
async fn subscribe(program: String, gate: SocketAddr, announce: mpsc::Sender<Route>) {
    let header = Header {
        kind: Kind::Status,
        generation: 0,
        flow: 0,
        client: gate,
        contacted: gate,
        name: program,
    };
    loop {
        let listen = async {
            let mut stream = timeout(SILENCE, TcpStream::connect(gate)).await??;
            stream.write_all(&header.encode()).await?;
            loop {
                let generation = timeout(SILENCE, stream.read_u64()).await??;
                announce.send(Route { generation, gate }).await.map_err(io::Error::other)?;
            }
        };
        let Err::<std::convert::Infallible, io::Error>(error) = listen.await;
        tracing::debug!(%gate, %error, "gate is unreachable");
        let _ = announce.send(Route { generation: 0, gate }).await;
        sleep(RECONNECT_PAUSE).await;
    }
}

/// Reads one address per line. The file is only a hint, so a missing or damaged one is not an error.
fn load(path: &Path) -> BTreeSet<SocketAddr> {
    fs::read_to_string(path).unwrap_or_default().lines().filter_map(|l| l.parse().ok()).collect()
}

async fn save(path: &Path, gates: &BTreeSet<SocketAddr>) -> io::Result<()> {
    let lines: Vec<_> = gates.iter().map(|gate| format!("{gate}\n")).collect();
    let staged = path.with_added_extension("new");
    let mut file = tokio::fs::File::create(&staged).await?;
    file.write_all(lines.concat().as_bytes()).await?;
    file.sync_all().await?;
    tokio::fs::rename(staged, path).await
}
