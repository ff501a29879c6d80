//! Describes the broken paths that lead to meta nodes.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{ids::MetaId, rpc::MetaLinkFault};

use crate::{
    diagnosis::{Problem, observations::MetaPathFaults},
    raft::links::Link,
};

/// Callers that a finding names.
const NAMED_MAX: usize = 8;

pub(super) fn describe(faults: &MetaPathFaults, MetaId(leader): MetaId) -> Vec<Problem> {
    let address = |node| faults.addresses.get(&node).cloned().unwrap_or_default();
    let mut found = of_links(faults.links.clone(), &address);
    found.extend(of_callers(&faults.callers, leader, &address(leader)));
    found
}

/// Blames the node with the most broken links for all of them, and repeats that with the remaining links.
fn of_links(
    mut faults: BTreeMap<Link, MetaLinkFault>,
    address: &dyn Fn(u64) -> String,
) -> Vec<Problem> {
    let mut found = Vec::new();
    loop {
        let involving = |node| faults.keys().filter(|l| l.0 == node || l.1 == node).count();
        // `max_by_key` returns the last of equals, so a single broken link is attributed to the dialled node.
        let ends = faults.keys().flat_map(|&(from, to)| [from, to]);
        let Some(blamed) = ends.max_by_key(|&node| involving(node)) else { return found };
        let mut diallers = BTreeMap::<_, Vec<_>>::new();
        faults.retain(|&(from, to), fault| {
            let is_blamed = from == blamed || to == blamed;
            if is_blamed {
                diallers.entry((to != blamed, to, *fault)).or_default().push(name(from));
            }
            !is_blamed
        });
        let mut parts = Vec::new();
        let mut checks = BTreeSet::new();
        for ((_, to, fault), from) in diallers {
            let (symptom, check) = explain(fault);
            let from = from.join(", ");
            parts.push(format!("{from} cannot dial {} at {} ({symptom})", name(to), address(to)));
            checks.insert(check);
        }
        let checks = Vec::from_iter(checks).join(", and ");
        found.push((name(blamed), format!("{}; check {checks}", parts.join("; "))));
    }
}

/// The symptom of a fault, and what to check.
fn explain(fault: MetaLinkFault) -> (&'static str, &'static str) {
    match fault {
        MetaLinkFault::Refused => {
            ("connections are refused", "the firewall and the listen address")
        }
        MetaLinkFault::NoAnswer => {
            ("it connects, but large packets get no answer", "the MTU along the path")
        }
        MetaLinkFault::Lossy => ("packets are lost", "the interface, cable and switch port"),
        MetaLinkFault::NoConnection | MetaLinkFault::Other | MetaLinkFault::None => {
            ("connections time out", "the firewall and the routes")
        }
    }
}

fn of_callers(callers: &BTreeMap<String, u64>, leader: u64, address: &str) -> Option<Problem> {
    if callers.is_empty() {
        return None;
    }
    let mut named: Vec<_> = callers.keys().take(NAMED_MAX).cloned().collect();
    if callers.len() > NAMED_MAX {
        named.push(format!("and {} more", callers.len() - NAMED_MAX));
    }
    let via: BTreeSet<_> = callers.values().map(|&via| name(via)).collect();
    let message = format!(
        "{} cannot dial the meta leader {} at {address}, so calls go through {}; check the firewall, the routes and \
         the MTU on that path",
        named.join(", "),
        name(leader),
        Vec::from_iter(via).join(", "),
    );
    Some((name(leader), message))
}

fn name(node: u64) -> String {
    MetaId(node).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(links: &[Link], fault: MetaLinkFault) -> Vec<String> {
        let faults = links.iter().map(|&link| (link, fault)).collect();
        let found = of_links(faults, &|node| format!("h{node}:7400"));
        found.into_iter().map(|(subject, message)| format!("{subject}: {message}")).collect()
    }

    #[test]
    fn a_finding_names_the_direction_and_the_port() {
        assert_eq!(
            findings(&[(2, 1), (3, 1)], MetaLinkFault::NoConnection),
            [
                "m1: m2, m3 cannot dial m1 at h1:7400 (connections time out); check the firewall and the routes"
            ]
        );
        assert!(
            findings(&[(3, 2)], MetaLinkFault::Refused)[0].starts_with("m2: m3 cannot dial m2")
        );
    }

    #[test]
    fn all_links_of_a_faulty_host_are_one_finding() {
        for links in [&[(1, 2), (2, 1), (2, 3), (3, 2)][..], &[(2, 1), (2, 3)]] {
            let found = findings(links, MetaLinkFault::Lossy);
            assert!(matches!(&found[..], [only] if only.starts_with("m2: ")), "{found:?}");
        }
    }
}
