//! Finds the gate that is open.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use tidewater_proto::{meta_client::MetaError, rpc};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

use super::{RedirectorConfig, state_file::Saved, subscription::subscribe};
use crate::{
    Cluster,
    relay::{cipher::Cipher, security::Security},
};

const LOOK_UP_EVERY: Duration = Duration::from_millis(500);
/// An address is kept this long after the leader last listed it, because a new leader knows no standbys at first.
const FORGET_AFTER: Duration = Duration::from_mins(1);

/// An open gate.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) generation: u64,
    pub(crate) gate: SocketAddr,
    /// The keys for datagrams, which end with the subscription. `None` if the gate does not speak TLS.
    pub(crate) cipher: Option<Weak<Cipher>>,
}

impl Route {
    /// Connections last for as long as this stays the same.
    pub(super) fn target(&self) -> (u64, SocketAddr) {
        (self.generation, self.gate)
    }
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
    security: Arc<Security>,
    route: watch::Sender<Option<Route>>,
) {
    let saved = config.state_file.as_deref().map(Saved::load).unwrap_or_default();
    if saved.requires_tls {
        security.learn(rpc::GateAccess::Certified);
    }
    let (found, mut addresses) = watch::channel(saved.gates.clone());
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
                        let task = subscribe(Arc::clone(&security), gate, announce.clone());
                        gates.entry(gate).or_insert_with(|| (None, AbortOnDropHandle::new(tokio::spawn(task))));
                    }
                }
                Some(news) = announced.recv() => {
                    gates.entry(news.gate).and_modify(|(latest, _)| *latest = Some(news));
                }
            }
            let all = gates.values().filter_map(|(latest, _)| latest.as_ref());
            let open = all.filter(|route| route.generation > 0).max_by_key(|route| route.target());
            if let Some(open) = open {
                // New keys take effect without waking the connections.
                route.send_if_modified(|current| {
                    let previous = current.replace(open.clone());
                    let is_new = !was_open || previous.is_none_or(|old| old.target() != open.target());
                    if is_new {
                        tracing::info!(open.generation, gate = %open.gate, "following an open gate");
                    }
                    is_new
                });
            } else if was_open {
                tracing::warn!("no open gate is reachable; new connections wait");
            }
            was_open = open.is_some();
        }
    };
    tokio::join!(discover(&cluster, &config, &security, saved, found), choose);
}

async fn discover(
    cluster: &Cluster,
    config: &RedirectorConfig,
    security: &Security,
    mut saved: Saved,
    found: watch::Sender<BTreeSet<SocketAddr>>,
) {
    let mut listed: BTreeMap<_, _> =
        saved.gates.iter().map(|&gate| (gate, Instant::now())).collect();
    let mut answering_since = Instant::now();
    let mut is_saving_failing = false;
    loop {
        let now = Instant::now();
        if let Ok(program) = look_up(cluster, &config.program).await {
            security.learn(program.gate_access());
            let agents = program.agents.iter().filter_map(|agent| agent.address.parse().ok());
            listed.extend(agents.map(|gate: SocketAddr| (gate, now)));
            listed.retain(|_, at| now.duration_since(answering_since.max(*at)) < FORGET_AFTER);
        } else {
            answering_since = now;
        }
        let gates: BTreeSet<_> = listed.keys().copied().collect();
        if *found.borrow() != gates {
            found.send_replace(gates.clone());
        }
        let current = Saved { requires_tls: saved.requires_tls || security.requires_tls(), gates };
        if let Some(path) = config.state_file.as_ref().filter(|_| current != saved) {
            let result = current.save(path).await;
            match &result {
                Ok(()) => saved = current,
                Err(_) if is_saving_failing => {}
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot save the agents' addresses");
                }
            }
            is_saving_failing = result.is_err();
        }
        sleep(LOOK_UP_EVERY).await;
    }
}
