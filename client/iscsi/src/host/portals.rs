//! Chooses the addresses that an initiator is given.
//!
//! Hosts may have a portal in each of several subnets, of which an initiator reaches only some. It evidently reaches the
//! portal that it has contacted, so the best address is the one that shares the longest prefix with that portal.

use std::net::{IpAddr, SocketAddr};

use tidewater_proto::rpc::{IscsiHost, IscsiTarget, ProgramPhase};

/// The portal of the host that is serving `target`, unless that is `own` or there is none.
pub(super) fn of_active(
    target: &IscsiTarget,
    own: &str,
    contacted: SocketAddr,
) -> Option<SocketAddr> {
    let program = target.program.as_ref()?;
    // The leader waits if the active host is silent and no standby is ready yet.
    let is_serving = program.phase() == ProgramPhase::Serving && program.waiting.is_empty();
    let mut others = target.hosts.iter().filter(|host| is_serving && host.instance != own);
    closest(others.find(|host| host.instance == program.active_instance)?, contacted)
}

/// For a host that has lost the leader, and so may have missed a failover: the portal of each other host in turn.
/// That host serves the target, or redirects again.
pub(super) fn of_any_other(
    target: &IscsiTarget,
    own: &str,
    contacted: SocketAddr,
    turn: usize,
) -> Option<SocketAddr> {
    let others = target.hosts.iter().filter(|host| host.instance != own);
    let portals: Vec<_> = others.filter_map(|host| closest(host, contacted)).collect();
    portals.get(turn.checked_rem(portals.len())?).copied()
}

/// The portals for a discovery, closest first. Floating portals replace the hosts' own, which fail with their host.
pub(super) fn advertised(target: &IscsiTarget, contacted: SocketAddr) -> Vec<SocketAddr> {
    let all = |list: fn(&IscsiHost) -> &[String]| -> Vec<_> {
        target.hosts.iter().flat_map(|host| parsed(list(host))).collect()
    };
    let mut portals = all(|host| &host.floating_portals);
    if portals.is_empty() {
        portals = all(|host| &host.portals);
        portals.push(contacted);
    }
    portals.sort_by_key(|&portal| (portal != contacted, distance(portal, contacted), portal));
    portals.dedup();
    portals
}

fn parsed(portals: &[String]) -> impl Iterator<Item = SocketAddr> {
    portals.iter().filter_map(|portal| portal.parse().ok())
}

fn closest(host: &IscsiHost, contacted: SocketAddr) -> Option<SocketAddr> {
    parsed(&host.portals).min_by_key(|&portal| distance(portal, contacted))
}

/// The number of bits from the first difference between two addresses to their end.
fn distance(a: SocketAddr, b: SocketAddr) -> u32 {
    match (a.ip().to_canonical(), b.ip().to_canonical()) {
        (IpAddr::V4(a), IpAddr::V4(b)) => u32::BITS - (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => u128::BITS - (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => u32::MAX,
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::rpc::SupervisedProgram;

    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    /// Hosts 1 to 3 in three subnets. Host 2 is active.
    fn target(phase: ProgramPhase) -> IscsiTarget {
        let host = |number: u8| IscsiHost {
            instance: number.to_string(),
            portals: vec![
                format!("10.0.1.{number}:3260"),
                format!("10.0.2.{number}:3260"),
                format!("[fd00::{number}]:3260"),
            ],
            ..Default::default()
        };
        let active_instance = "2".to_owned();
        let program =
            SupervisedProgram { phase: phase.into(), active_instance, ..Default::default() };
        IscsiTarget {
            program: Some(program),
            hosts: [1, 2, 3].map(host).into(),
            ..Default::default()
        }
    }

    #[test]
    fn a_redirect_stays_in_the_subnet_of_the_contacted_portal() {
        let serving = target(ProgramPhase::Serving);
        for (contacted, expected) in [
            ("10.0.1.1:3260", "10.0.1.2:3260"),
            ("10.0.2.200:3260", "10.0.2.2:3260"),
            ("[fd00::1]:3260", "[fd00::2]:3260"),
        ] {
            assert_eq!(of_active(&serving, "1", address(contacted)), Some(address(expected)));
        }
        let contacted = address("10.0.1.2:3260");
        assert_eq!(of_active(&serving, "2", contacted), None, "a host never redirects to itself");
        assert_eq!(of_active(&target(ProgramPhase::Fencing), "1", contacted), None);
    }

    #[test]
    fn a_host_without_the_leader_tries_each_other_host() {
        let mut target = target(ProgramPhase::Serving);
        let contacted = address("10.0.2.1:3260");
        let tried = [0, 1].map(|turn| of_any_other(&target, "1", contacted, turn));
        assert_eq!(tried, ["10.0.2.2:3260", "10.0.2.3:3260"].map(|text| Some(address(text))));
        target.hosts.truncate(1);
        assert_eq!(of_any_other(&target, "1", contacted, 0), None);
    }

    #[test]
    fn discovery_lists_only_floating_portals_if_there_are_any() {
        let mut target = target(ProgramPhase::Serving);
        let contacted = address("10.0.2.3:3260");
        let listed = advertised(&target, contacted);
        assert_eq!((listed.len(), listed[0]), (9, contacted));
        for host in &mut target.hosts {
            host.floating_portals = vec!["10.0.2.9:3260".to_owned()];
        }
        assert_eq!(advertised(&target, contacted), [address("10.0.2.9:3260")]);
    }
}
