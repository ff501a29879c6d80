//! Describes lasting network faults, with one finding per cause.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{ids::ServerId, rpc::PathFault};

use super::meta_paths;
use crate::{
    diagnosis::{Observations, Problem},
    fleet::{
        Detector, Liveness, Millis, Statuses,
        paths::{
            Picture,
            picture::{Fault, Pair},
        },
    },
    state::ClusterState,
};

/// Servers or ports named in one list.
const NAMED_MAX: usize = 8;
/// How long a server must have missed its heartbeats before frames from it show that it is still running.
const STILL_HEARD_AFTER: Millis = 3_000;
pub(super) const CORRUPTED: &str = "data is corrupted in transit";
pub(super) const HARDWARE: &str = "the cables, network cards and switch ports";

type Servers = BTreeSet<ServerId>;

pub(crate) fn faults(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let mut found = of_chunkservers(state, &observed.detector, observed.now);
    let mut paths = observed.meta_paths.clone();
    for (server, _) in observed.servers.iter().filter(|(_, status)| status.speed.is_starved()) {
        paths.callers.remove(&server.to_string());
    }
    found.extend(meta_paths::describe(&paths, observed.leader));
    found.extend(of_clients(state, &observed.detector));
    found
}

/// The faults between chunkservers, and from chunkservers to the meta nodes.
pub(crate) fn of_chunkservers(
    state: &ClusterState,
    detector: &Detector,
    now: Millis,
) -> Vec<Problem> {
    let picture = detector.paths.picture();
    let mut found = isolated_hosts(state, picture);
    found.extend(broken_links(state, picture));
    found.extend(unable_to_reach_meta(state, detector, now));
    found
}

/// One finding per host whose clients cannot reach servers, apart from those that [`of_chunkservers`] names.
fn of_clients(state: &ClusterState, detector: &Detector) -> Vec<Problem> {
    let explained = detector.paths.picture().affected();
    let mut found = Vec::new();
    for (host, (unreached, is_corrupting)) in detector.clients.broken_by_host(state) {
        let servers = &unreached - &explained;
        if servers.is_empty() {
            continue;
        }
        let rows = servers.iter().filter_map(|server| state.servers.get(server));
        let ports: BTreeSet<_> =
            rows.flat_map(|row| &row.address.shards).map(std::net::SocketAddr::port).collect();
        let (symptom, check) = if is_corrupting {
            (CORRUPTED, HARDWARE)
        } else {
            ("probes fail", "the firewalls, the routes and the MTU")
        };
        let message = format!(
            "from the clients on host {host:?} to {} on port {}, {symptom}; check {check}",
            with_hosts(state, &servers),
            list(ports)
        );
        found.push((host.to_owned(), message));
    }
    found
}

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let mut names: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    let omitted = names.split_off(names.len().min(NAMED_MAX)).len();
    let names = names.join(", ");
    if omitted > 0 { format!("{names} and {omitted} more") } else { names }
}

fn host(state: &ClusterState, server: ServerId) -> &str {
    state.servers.get(&server).map_or("", |row| &row.topology.host)
}

/// Lists servers with their hosts, such as `s1, s2 (host a)`.
fn with_hosts(state: &ClusterState, servers: &Servers) -> String {
    let hosts: BTreeSet<_> =
        servers.iter().map(|&id| host(state, id)).filter(|host| !host.is_empty()).collect();
    match hosts.len() {
        0 => list(servers),
        1 => format!("{} (host {})", list(servers), list(hosts)),
        _ => format!("{} (hosts {})", list(servers), list(hosts)),
    }
}

/// Describes the paths of `faults`, all of which lead in one direction.
fn describe_direction(state: &ClusterState, faults: &[(Pair, Fault)]) -> Option<String> {
    let (_, first) = faults.first()?;
    let from = faults.iter().map(|((from, _), _)| *from).collect();
    let to = faults.iter().map(|((_, to), _)| *to).collect();
    let ports: BTreeSet<_> = faults.iter().map(|(_, fault)| fault.port).collect();
    let is_corrupting = faults.iter().any(|(_, fault)| fault.kind == PathFault::Corrupt);
    let symptom = match if is_corrupting { PathFault::Corrupt } else { first.kind } {
        PathFault::Corrupt => CORRUPTED,
        _ if faults.iter().any(|(_, fault)| fault.is_lossy) => "packets are lost",
        PathFault::Refused => "connections are refused",
        PathFault::NoReply => "connections open, but a large handshake gets no reply",
        PathFault::OtherServer => "another server answers",
        PathFault::NoConnection | PathFault::None => "connections time out",
    };
    let from = with_hosts(state, &from);
    let to = with_hosts(state, &to);
    Some(format!("from {from} to {to} on port {}, {symptom}", list(ports)))
}

/// Describes the lasting faults between `side` and other servers, among those that `includes` accepts.
fn both_directions(
    state: &ClusterState,
    picture: &Picture,
    side: &Servers,
    includes: impl Fn(Pair) -> bool,
) -> Option<String> {
    let crosses = |(from, to): Pair| side.contains(&from) != side.contains(&to);
    let faults = picture.faults.iter().map(|(&path, &fault)| (path, fault));
    let faults =
        faults.filter(|&(path, fault)| fault.is_lasting && crosses(path) && includes(path));
    let (inbound, outbound): (Vec<_>, Vec<_>) = faults.partition(|((_, to), _)| side.contains(to));
    let has = |holds: fn(&Fault) -> bool| inbound.iter().chain(&outbound).any(|(_, f)| holds(f));
    let check = if has(|fault| fault.is_lossy || fault.kind == PathFault::Corrupt) {
        HARDWARE
    } else if has(|fault| fault.kind == PathFault::NoReply) {
        "the MTU, and the TLS certificates if there are any"
    } else {
        "the firewalls, the routes and the advertised addresses"
    };
    let parts: Vec<_> = [&inbound, &outbound]
        .into_iter()
        .filter_map(|faults| describe_direction(state, faults))
        .collect();
    (!parts.is_empty()).then(|| format!("{}; check {check}", parts.join("; ")))
}

fn isolated_hosts(state: &ClusterState, picture: &Picture) -> Vec<Problem> {
    let mut hosts = BTreeMap::<_, Servers>::new();
    for &server in picture.isolated.keys() {
        let label = host(state, server);
        hosts.entry((label, label.is_empty().then_some(server))).or_default().insert(server);
    }
    let describe = |servers: Servers| {
        let faults = both_directions(state, picture, &servers, |_| true)?;
        Some((list(&servers), format!("no other host can work with it: {faults}")))
    };
    hosts.into_values().filter_map(describe).collect()
}

/// Combines the servers that cannot reach the same peers, so that a split between two sites is one finding.
fn broken_links(state: &ClusterState, picture: &Picture) -> Vec<Problem> {
    let mut unreachable = BTreeMap::<ServerId, Servers>::new();
    for (&(from, to), fault) in &picture.faults {
        if fault.is_lasting && !picture.is_isolated(from) && !picture.is_isolated(to) {
            unreachable.entry(from).or_default().insert(to);
            unreachable.entry(to).or_default().insert(from);
        }
    }
    let mut found = Vec::new();
    // Start with the server that has the most broken links, so that few findings cover all links.
    while let Some(others) = unreachable.values().rev().max_by_key(|others| others.len()).cloned() {
        let side: Servers =
            unreachable.extract_if(.., |_, own| *own == others).map(|(id, _)| id).collect();
        unreachable.retain(|server, own| {
            own.retain(|other| !(others.contains(server) && side.contains(other)));
            !own.is_empty()
        });
        let includes = |(from, to): Pair| others.contains(&from) || others.contains(&to);
        let subject = format!("{} / {}", list(&side), list(&others));
        found.extend(both_directions(state, picture, &side, includes).map(|text| (subject, text)));
    }
    found
}

/// The servers that send no heartbeats, although other servers receive their frames.
fn unable_to_reach_meta(state: &ClusterState, detector: &Detector, now: Millis) -> Vec<Problem> {
    let servers = Statuses::of_all(state, detector, now);
    let is_silent = |server: ServerId| matches!(servers[server].liveness, Liveness::Dead { since } if now >= since + STILL_HEARD_AFTER);
    let live = state.servers.keys().filter(|&&id| servers[id].liveness == Liveness::Alive);
    let heard = live.filter_map(|&id| detector.beat(id)).flat_map(|beat| &beat.hears);
    let running: Servers = heard
        .copied()
        .filter(|&id| {
            state.servers.contains(&id) && is_silent(id) && !servers[id].speed.is_starved()
        })
        .collect();
    let describe = |server| {
        let message = format!(
            "{} exchanges data with other servers, but its heartbeats reach no meta node; check the firewalls and \
             routes from it to the meta nodes' port",
            with_hosts(state, &Servers::from([server]))
        );
        (server.to_string(), message)
    };
    running.into_iter().map(describe).collect()
}
