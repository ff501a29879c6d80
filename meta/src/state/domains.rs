#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The cluster's failure domains, and the erasure-coding schemes that they can hold.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{erasure::Scheme, units::counted};

use super::{
    ClusterState,
    outcome::Rejected,
    rows::{ServerRow, Topology},
};

/// Whether the servers span more than one host. Dead servers count, but draining and unlabelled servers do not.
pub(crate) fn has_several_hosts(state: &ClusterState) -> bool {
    let staying = state.servers.iter().filter(|(_, row)| !row.draining);
    let hosts = staying.map(|(_, row)| &row.topology.host);
    let mut hosts = hosts.filter(|host| !host.is_empty());
    let first = hosts.next();
    hosts.any(|host| Some(host) != first)
}

/// Counts the distinct hosts of `servers`. As in placement, each server without a host label counts as a separate host.
pub(crate) fn count_hosts<'a>(servers: impl Iterator<Item = &'a ServerRow>) -> usize {
    let mut seen = BTreeSet::new();
    servers.filter(|&row| row.topology.host.is_empty() || seen.insert(&row.topology.host)).count()
}

pub(crate) fn zone(topology: &Topology) -> (&str, &str) {
    (&topology.region, &topology.zone)
}

/// The region, zone and rack, widest first. Each prefix of this array identifies a failure domain.
pub(crate) fn path(topology: &Topology) -> [&str; 3] {
    [&topology.region, &topology.zone, &topology.rack]
}

/// How many peers share the region, the zone and the rack of `at`. Less is better, and wider domains compare first.
pub(crate) fn shared_domains(at: &Topology, peers: &[&Topology]) -> [usize; 3] {
    let mut shared = [0; 3];
    for peer in peers {
        let common = path(peer).into_iter().zip(path(at)).take_while(|(a, b)| a == b).count();
        shared[..common].iter_mut().for_each(|count| *count += 1);
    }
    shared
}

/// The most fragments of one base that a zone may hold.
pub(crate) fn zone_limit(state: &ClusterState, scheme: Scheme, replicas: u8) -> usize {
    let mut zones =
        state.servers.iter().filter(|(_, row)| !row.draining).map(|(_, row)| zone(&row.topology));
    let first = zones.next();
    let spans_zones = replicas > 1 && zones.any(|other| Some(other) != first);
    if spans_zones { scheme.parity.into() } else { scheme.width() }
}

/// Fails with the reason if the uncordoned servers could not hold a base, even with all of them up and empty.
pub(crate) fn check_scheme(
    state: &ClusterState,
    scheme: Scheme,
    replicas: u8,
) -> Result<(), Rejected> {
    Scheme::new(scheme.data.into(), scheme.parity.into())
        .map_err(|error| Rejected::invalid(error.to_string()))?;
    let width = scheme.width();
    let parity = scheme.parity;
    let tolerated = replicas.saturating_sub(1);
    if parity < tolerated {
        return Err(Rejected::invalid(format!(
            "{scheme} survives fewer losses than the volume's {replicas} replicas; use at least \
             {}",
            counted(tolerated, "parity fragment")
        )));
    }
    let own_host = has_several_hosts(state);
    let mut zones = BTreeMap::<_, usize>::new();
    let mut seen = BTreeSet::new();
    for (_, row) in state.servers.iter().filter(|(_, row)| !row.cordoned) {
        let host = &row.topology.host;
        if !own_host || host.is_empty() || seen.insert(host) {
            *zones.entry(zone(&row.topology)).or_default() += 1;
        }
    }
    let hosts: usize = zones.values().sum();
    if hosts < width {
        let unit = if own_host { "hosts" } else { "chunkservers" };
        let advice = match hosts.saturating_sub(parity.into()) {
            data @ 2.. => format!("add {unit}, or use {data}+{parity}"),
            _ => format!("add {unit}"),
        };
        return Err(Rejected::conflict(format!(
            "{scheme} needs {width} {unit}, one per fragment, and {hosts} are available; {advice}"
        )));
    }
    let limit = zone_limit(state, scheme, replicas);
    let usable: usize = zones.values().map(|&hosts| hosts.min(limit)).sum();
    if usable < width {
        return Err(Rejected::conflict(format!(
            "{scheme} would not survive the loss of a zone: with at most {} per zone, the \
             {} zones hold {usable} of {width}; use fewer data fragments or more parity",
            counted(parity, "fragment"),
            zones.len()
        )));
    }
    Ok(())
}
