//! Decisions from the recent reports about the links between meta nodes.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::rpc::{self, MetaLinkFault};

/// The node that dials, and the node that is dialled.
pub(crate) type Link = (u64, u64);

/// What one node knows about all links.
#[derive(Debug, Default)]
pub(crate) struct Picture {
    pub(super) links: BTreeMap<Link, rpc::MetaLink>,
    /// This node, and the nodes from which it has recently received anything.
    pub(super) heard: BTreeSet<u64>,
    /// The nodes that answer this node's appends.
    pub(super) following: BTreeSet<u64>,
}

/// Whether a link has a fault that the latest probe has confirmed.
pub(super) fn is_broken(link: &rpc::MetaLink) -> bool {
    link.fault() != MetaLinkFault::None && !link.is_passing
}

impl Picture {
    fn is_broken(&self, link: Link) -> bool {
        self.links.get(&link).is_some_and(is_broken)
    }

    fn is_sound(&self, link: Link) -> bool {
        self.links.get(&link).is_some_and(|l| l.is_passing && l.fault() == MetaLinkFault::None)
    }

    /// The voter's own report may be missing, because reports are not relayed.
    fn could_follow(&self, voter: u64, leader: u64) -> bool {
        self.is_sound((leader, voter)) && !self.is_broken((voter, leader))
    }

    /// Whether `node` has working links with every other voter.
    pub(crate) fn connects(&self, node: u64, voters: &BTreeSet<u64>) -> bool {
        voters.iter().all(|&voter| voter == node || self.could_follow(voter, node))
    }

    /// The voters to which `leader` should hand over. Empty if it should stay: because a majority can dial it, or
    /// because no other voter is better placed.
    pub(crate) fn successors(&self, leader: u64, voters: &BTreeSet<u64>) -> Vec<u64> {
        let has_majority = |node: u64, supports: &dyn Fn(u64) -> bool| {
            let supporters = voters.iter().filter(|&&voter| voter == node || supports(voter));
            2 * supporters.count() > voters.len()
        };
        // A follower of an earlier release reports nothing, and so supports the leader.
        let supports_leader =
            |voter| self.following.contains(&voter) && !self.is_broken((voter, leader));
        let is_opposed = voters.iter().any(|&voter| self.is_broken((voter, leader)));
        if !is_opposed || has_majority(leader, &supports_leader) {
            return Vec::new();
        }
        let can_lead = |&node: &u64| has_majority(node, &|voter| self.could_follow(voter, node));
        voters.intersection(&self.following).copied().filter(can_lead).collect()
    }

    /// The faults of the network. A link to a node that shows no sign of life is left out, because the node is down.
    pub(crate) fn faults(&self) -> BTreeMap<Link, MetaLinkFault> {
        let passing = self.links.values().filter(|link| link.is_passing);
        let alive: BTreeSet<_> = passing.map(|link| link.to).chain(self.heard.clone()).collect();
        let faults = self.links.iter().map(|(&link, report)| (link, report.fault()));
        faults
            .filter(|(_, fault)| !matches!(fault, MetaLinkFault::None | MetaLinkFault::Other))
            .filter(|((_, to), _)| alive.contains(to))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The picture of leader 1, if `reporting` are up and exactly the links in `broken` or to other nodes fail.
    fn picture(voters: u64, reporting: &[u64], broken: &[Link]) -> Picture {
        let mut links = BTreeMap::new();
        for &from in reporting {
            for to in (1..=voters).filter(|&to| to != from) {
                let is_passing = reporting.contains(&to) && !broken.contains(&(from, to));
                let fault = if is_passing { MetaLinkFault::None } else { MetaLinkFault::Refused };
                links.insert((from, to), rpc::MetaLink { to, fault: fault.into(), is_passing });
            }
        }
        let heard: BTreeSet<_> = reporting.iter().copied().collect();
        let following = heard.iter().copied().filter(|&node| node != 1).collect();
        Picture { links, heard, following }
    }

    fn successors(voters: u64, reporting: &[u64], broken: &[Link]) -> Vec<u64> {
        picture(voters, reporting, broken).successors(1, &(1..=voters).collect())
    }

    #[test]
    fn a_leader_hands_over_if_no_majority_can_dial_it() {
        assert_eq!(successors(3, &[1, 2, 3], &[(2, 1), (3, 1)]), [2, 3]);
        assert_eq!(successors(5, &[1, 2, 3, 4], &[(2, 1), (3, 1)]), [2, 3, 4]);
        assert_eq!(successors(3, &[1, 2, 3], &[(2, 1)]), [0; 0]);
        assert_eq!(successors(5, &[1, 2, 3, 4, 5], &[(2, 1), (3, 1)]), [0; 0]);
    }

    #[test]
    fn a_leader_stays_if_no_other_node_can_lead() {
        assert_eq!(successors(3, &[1, 2], &[(2, 1)]), [0; 0]);
        assert_eq!(successors(3, &[1, 2, 3], &[(2, 1), (3, 1), (2, 3)]), [0; 0]);
    }

    #[test]
    fn followers_that_report_nothing_support_the_leader() {
        let mut picture = picture(3, &[1, 2, 3], &[(2, 1), (3, 1)]);
        picture.links.retain(|&(from, _), _| from != 3);
        assert_eq!(picture.successors(1, &BTreeSet::from([1, 2, 3])), [0; 0]);
    }

    #[test]
    fn a_successor_does_not_hand_over_again_whichever_links_are_broken() {
        let links = [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)];
        let voters = BTreeSet::from([1, 2, 3]);
        for mask in 0..1 << links.len() {
            let chosen = links.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 1);
            let broken: Vec<_> = chosen.map(|(_, &link)| link).collect();
            let mut picture = picture(3, &[1, 2, 3], &broken);
            for successor in picture.successors(1, &voters) {
                let reached = |&to: &u64| to != successor && !broken.contains(&(successor, to));
                picture.following = voters.iter().copied().filter(reached).collect();
                assert_eq!(picture.successors(successor, &voters), [0; 0], "{broken:?}");
            }
        }
    }

    #[test]
    fn a_witness_connects_the_hosts_unless_one_of_its_own_links_is_broken() {
        let connects = |broken| picture(3, &[1, 2, 3], &[broken]).connects(3, &[1, 2, 3].into());
        assert!(connects((1, 2)) && !connects((2, 3)) && !connects((3, 2)));
    }

    #[test]
    fn a_node_that_is_down_is_no_fault_of_the_network() {
        let faults = picture(3, &[1, 2], &[(1, 2)]).faults();
        assert_eq!(faults.into_keys().collect::<Vec<_>>(), [(1, 2)]);
    }
}
