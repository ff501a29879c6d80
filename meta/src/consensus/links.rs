//! This node's place among the [links](crate::raft::links) of its group.

use openraft::async_runtime::watch::WatchReceiver as _;
use tidewater_proto::rpc;

use super::Consensus;

impl Consensus {
    /// Whether this node has left all work to the others, because its disk hangs.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.disk.withdrawal.borrow().is_some()
    }

    /// The leader of the latest term that this node knows. It may have failed since.
    pub(crate) fn known_leader(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().current_leader
    }

    /// The address at which a member is dialled.
    pub(crate) fn address_of(&self, node: u64) -> Option<String> {
        let members = self.members();
        Some(self.peers.address(node, &members.membership().get_node(&node)?.addr))
    }

    /// The report that this node's probes and its answers to probes carry.
    pub(crate) fn link_report(&self) -> rpc::MetaLinks {
        let links = &self.peers.links;
        let leader = self.known_leader().filter(|&leader| links.reaches(leader));
        rpc::MetaLinks {
            cluster: self.live.cluster_id().unwrap_or_default().to_owned(),
            node: self.id,
            leader: leader.filter(|_| !self.is_withdrawn()).unwrap_or_default(),
            links: links.own(),
            cpu_shortage: links.own_shortage().into(),
        }
    }

    /// Records a report, unless it is from outside the group. Clusters reuse node ids and addresses.
    pub(crate) fn take_link_report(&self, report: rpc::MetaLinks) {
        let is_peer = report.node != self.id && self.address_of(report.node).is_some();
        if is_peer && report.cluster == self.live.cluster_id().unwrap_or_default() {
            self.peers.links.received(report);
        }
    }
}
