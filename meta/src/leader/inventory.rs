//! Records the processes' metrics addresses and disks in Raft, so that every meta node knows them, also while a process
//! is down.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use tidewater_proto::{feature_level::RELEASE_0_5, health, ids::MetaId, rpc};

use super::health::peers::Probed;
use crate::{
    consensus::Consensus,
    fleet::Millis,
    reports::{Clients, Fleet},
    state::{
        ClusterState,
        command::Command,
        inventory::{Disk, Entry, Op, Role},
    },
};

const TICK: Duration = Duration::from_secs(1);
/// Gateways are not registered, so only a long silence shows that one has been retired.
const GATEWAY_KEPT: Millis = 3_600_000;
/// Entries per log entry.
const CHANGES_MAX: usize = 64;

/// The entry that each process should have. `None` keeps the entry of a process that has not reported.
type Wanted = BTreeMap<String, Option<Entry>>;

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, fleet: &Fleet, clients: &Clients, probed: &Probed) {
    let mut silent_since = BTreeMap::new();
    loop {
        tokio::time::sleep(TICK).await;
        if consensus.led_term().is_none() {
            silent_since.clear();
            continue;
        }
        let meta_nodes = meta_nodes(consensus, probed);
        let now = consensus.now();
        let gateways = clients.processes().gateway_metrics(now);
        let own_address = consensus.address_of(consensus.id).unwrap_or_default();
        let changes = {
            let state = &consensus.view().state;
            if state.feature_level() < RELEASE_0_5 || state.restoring().is_some() {
                continue;
            }
            let mut wanted = meta_nodes;
            wanted.extend(chunkservers(state, fleet));
            for (host, listen) in gateways {
                wanted.extend(gateway(state, host, listen, &own_address));
            }
            keep_silent_gateways(state, &mut wanted, &mut silent_since, now);
            changes(state, wanted)
        };
        if !changes.is_empty() {
            let command = Command::Inventory(Op::Record(changes));
            consensus.attempt(command, "cannot record the inventory").await;
        }
    }
}

fn meta_nodes(consensus: &Consensus, probed: &Probed) -> Wanted {
    let reports = probed.reports().into_iter().map(|(id, report)| (id, report.metrics_address));
    let mut addresses: BTreeMap<_, _> = reports.collect();
    addresses.insert(MetaId(consensus.id), health::metrics_address());
    let members = consensus.members();
    let state = &consensus.view().state;
    let nodes = members.membership().nodes().map(|(&id, member)| {
        let entry = addresses.get(&MetaId(id)).map(|listen| Entry {
            role: Role::Meta,
            host: state.meta_host(id).unwrap_or_default().to_owned(),
            metrics: listen.parse().ok().and_then(|listen| target(listen, &member.addr)),
            disks: Vec::new(),
        });
        (MetaId(id).to_string(), entry)
    });
    nodes.collect()
}

fn chunkservers(state: &ClusterState, fleet: &Fleet) -> Wanted {
    let overview = fleet.overview();
    let servers = state.servers.iter().map(|(&id, row)| {
        let entry = overview.detector.beat(id).map(|beat| {
            let listen = beat.health.metrics_address.parse().ok();
            Entry {
                role: Role::Chunkserver,
                host: row.topology.host.clone(),
                metrics: listen.and_then(|listen| target(listen, &row.address.control.to_string())),
                disks: beat.health.disks.iter().map(Disk::from).collect(),
            }
        });
        (id.to_string(), entry)
    });
    servers.collect()
}

/// A gateway has no address in the cluster, so it borrows that of a chunkserver on its host, or else the host's name.
fn gateway(
    state: &ClusterState,
    host: String,
    listen: SocketAddr,
    leader_address: &str,
) -> Option<(String, Option<Entry>)> {
    let neighbour = state.servers.values().find(|row| row.topology.host == host);
    let reached_at = match neighbour {
        _ if listen.ip().is_loopback() => leader_address.to_owned(),
        Some(row) => row.address.control.to_string(),
        None => format!("{host}:0"),
    };
    let address = target(listen, &reached_at)?;
    let metrics = Some(address.clone());
    Some((address, Some(Entry { role: Role::Gateway, host, metrics, disks: Vec::new() })))
}

/// The address at which to scrape a process that the cluster reaches at `reached_at`, which is `host:port`.
fn target(listen: SocketAddr, reached_at: &str) -> Option<String> {
    let (host, _) = reached_at.rsplit_once(':')?;
    if listen.ip().is_unspecified() {
        return Some(format!("{host}:{}", listen.port()));
    }
    // A loopback address is of use only if the whole cluster runs on one machine.
    let is_local = host == "localhost"
        || reached_at.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback());
    (is_local || !listen.ip().is_loopback()).then(|| listen.to_string())
}

fn keep_silent_gateways(
    state: &ClusterState,
    wanted: &mut Wanted,
    silent_since: &mut BTreeMap<String, Millis>,
    now: Millis,
) {
    let recorded = &state.monitoring.inventory.processes;
    silent_since.retain(|key, _| recorded.contains(key) && !wanted.contains_key(key));
    for (key, entry) in recorded.iter() {
        if entry.role == Role::Gateway && !wanted.contains_key(key) {
            let since = *silent_since.entry(key.clone()).or_insert(now);
            if now.saturating_sub(since) < GATEWAY_KEPT {
                wanted.insert(key.clone(), None);
            }
        }
    }
}

fn changes(state: &ClusterState, wanted: Wanted) -> Vec<(String, Option<Entry>)> {
    let recorded = &state.monitoring.inventory.processes;
    let gone = recorded.keys().filter(|key| !wanted.contains_key(*key));
    let mut changes: Vec<_> = gone.map(|key| (key.clone(), None)).collect();
    for (key, entry) in wanted {
        let Some(entry) = entry else { continue };
        let entry = Some(entry).filter(|entry| entry.metrics.is_some() || !entry.disks.is_empty());
        if recorded.get(&key) != entry.as_ref() {
            changes.push((key, entry));
        }
    }
    changes.truncate(CHANGES_MAX);
    changes
}

impl From<&rpc::DiskReport> for Disk {
    fn from(report: &rpc::DiskReport) -> Self {
        let rpc::DiskReport { device, path, node, model, serial, .. } = report.clone();
        Self { device, path, node, model, serial }
    }
}

impl From<&Disk> for rpc::DiskReport {
    fn from(disk: &Disk) -> Self {
        let Disk { device, path, node, model, serial } = disk.clone();
        Self { device, path, node, model, serial, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    #[test]
    fn a_wildcard_takes_the_cluster_address_and_loopback_is_listed_only_on_one_machine() {
        for (listen, reached_at, expected) in [
            ("10.1.0.1:7490", "10.0.0.1:7400", Some("10.1.0.1:7490")),
            ("0.0.0.0:7490", "meta-0.svc:7400", Some("meta-0.svc:7490")),
            ("[::]:7490", "[fd00::1]:7400", Some("[fd00::1]:7490")),
            ("127.0.0.1:7490", "10.0.0.1:7400", None),
            ("127.0.0.1:7490", "127.0.0.1:7400", Some("127.0.0.1:7490")),
        ] {
            let listen = listen.parse().expect("an address");
            assert_eq!(target(listen, reached_at).as_deref(), expected, "{listen}");
        }
    }

    #[test]
    fn a_silent_gateway_stays_for_an_hour() {
        let mut world = World::new(0);
        let listen = "0.0.0.0:7492".parse().expect("an address");
        let entry =
            gateway(&world.state, "client".into(), listen, "10.0.0.1:7400").expect("listed");
        world.run(Command::Inventory(Op::Record(vec![entry]))).expect("recorded");
        let mut silent_since = BTreeMap::new();
        let mut changes_at = |now| {
            let mut wanted = Wanted::new();
            keep_silent_gateways(&world.state, &mut wanted, &mut silent_since, now);
            changes(&world.state, wanted)
        };
        assert_eq!(changes_at(5), []);
        assert_eq!(changes_at(GATEWAY_KEPT), []);
        assert_eq!(changes_at(GATEWAY_KEPT + 5), [("client:7492".to_owned(), None)]);
    }
}
