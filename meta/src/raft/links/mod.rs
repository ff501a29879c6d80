//! Which meta nodes can dial each other. Raft needs only the leader's outgoing connections, but every client needs a
//! path to the leader. See `docs/internals/meta-reachability.md`.

mod picture;
mod shortages;
mod verdict;

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use prost::Message as _;
use tidewater_proto::rpc::{self, CpuShortage, MetaLinkFault};
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};

use self::{shortages::Shortage, verdict::LinkAssessment};
use crate::sync::lock;

pub(crate) use self::picture::{Link, Picture};

/// Metadata key for a follower's report in its reply to an append.
const REPORT: &str = "tidewater-links-bin";
/// How long a peer's report counts. Each probe, in either direction, renews it.
pub(crate) const REPORT_LIFETIME: Duration = Duration::from_secs(4);
/// A link counts as faulty once its probes have failed for this multiple of the Raft leader's lease time. A node that
/// merely stalls for that long would cause an election anyway.
const FAULT_LEASES: u32 = 2;
/// After this many leader leases without a leader, a node also supports a candidate that it cannot dial.
const LAST_RESORT_LEASES: u32 = 5;

/// This node's probes, its peers' reports and its recent Raft traffic. All maps are by node id.
#[derive(Default)]
pub(crate) struct Links {
    /// The duration of the leader lease, which is the longest election timeout.
    lease: Duration,
    state: Mutex<LinkObservations>,
}

#[derive(Default)]
struct LinkObservations {
    verdicts: BTreeMap<u64, LinkAssessment>,
    reports: BTreeMap<u64, (Instant, rpc::MetaLinks)>,
    /// When each node last acted as the leader.
    led: BTreeMap<u64, Instant>,
    /// When each node last answered an append of this node.
    followed: BTreeMap<u64, Instant>,
    own_shortage: Shortage,
    shortages: BTreeMap<u64, Shortage>,
}

impl LinkObservations {
    fn can_dial(&self, node: u64) -> bool {
        self.verdicts.get(&node).is_none_or(LinkAssessment::is_passing)
    }

    fn own_links(&self) -> Vec<rpc::MetaLink> {
        self.verdicts.iter().map(|(&to, verdict)| verdict.report(to)).collect()
    }

    fn fresh_reports(&self) -> impl Iterator<Item = (u64, Instant, &rpc::MetaLinks)> {
        let reports = self.reports.iter().map(|(&node, (at, report))| (node, *at, report));
        reports.filter(|(_, at, _)| at.elapsed() < REPORT_LIFETIME)
    }
}

impl Links {
    pub(super) fn new(lease: Duration) -> Self {
        Self { lease, state: Mutex::default() }
    }

    /// Records a probe of node `to` that has just ended.
    pub(crate) fn probed(&self, to: u64, began: Instant, outcome: Result<(), MetaLinkFault>) {
        let mut state = lock(&self.state);
        // A node that lacks CPU time misses its own deadlines.
        if outcome.is_err_and(|fault| fault != MetaLinkFault::Refused)
            && state.own_shortage.latest != CpuShortage::None
        {
            return;
        }
        let verdict = state.verdicts.entry(to).or_default();
        verdict.record(
            outcome,
            began.into_std(),
            Instant::now().into_std(),
            FAULT_LEASES * self.lease,
        );
    }

    /// Whether the link to node `to` has a fault, or its latest probe failed.
    pub(crate) fn is_in_doubt(&self, to: u64) -> bool {
        lock(&self.state).verdicts.get(&to).is_some_and(LinkAssessment::is_in_doubt)
    }

    /// This node's verdicts, for a report.
    pub(crate) fn own(&self) -> Vec<rpc::MetaLink> {
        lock(&self.state).own_links()
    }

    /// Records the report of a member.
    pub(crate) fn received(&self, report: rpc::MetaLinks) {
        let mut state = lock(&self.state);
        let now = Instant::now();
        state
            .shortages
            .entry(report.node)
            .or_default()
            .record(report.cpu_shortage(), now.into_std());
        state.reports.insert(report.node, (now, report));
    }

    /// Records this node's latest measurement of its CPU time.
    pub(crate) fn set_own_shortage(&self, shortage: CpuShortage) {
        lock(&self.state).own_shortage.record(shortage, Instant::now().into_std());
    }

    pub(crate) fn own_shortage(&self) -> CpuShortage {
        lock(&self.state).own_shortage.latest
    }

    /// Whether this node lacks CPU time, or did so recently enough to explain timeouts.
    pub(crate) fn was_starved(&self) -> bool {
        lock(&self.state).own_shortage.explains_timeouts(Instant::now().into_std())
    }

    /// The peers for which the same holds, each with its latest report.
    pub(crate) fn starved_peers(&self) -> BTreeMap<u64, CpuShortage> {
        let state = lock(&self.state);
        let now = Instant::now().into_std();
        let starved =
            state.shortages.iter().filter(|(_, shortage)| shortage.explains_timeouts(now));
        starved.map(|(&node, shortage)| (node, shortage.latest)).collect()
    }

    /// Whether `node` has recently sent a report, and so is running.
    pub(crate) fn has_report_of(&self, node: u64) -> bool {
        lock(&self.state).fresh_reports().any(|(sender, ..)| sender == node)
    }

    /// Records that `leader`, which may be this node, acts as the leader.
    pub(crate) fn led_by(&self, leader: u64) {
        lock(&self.state).led.insert(leader, Instant::now());
    }

    /// Adds this node's verdicts to its reply to an append. That connection works even if the leader cannot be dialled.
    pub(super) fn sign(&self, reply: &mut MetadataMap) {
        let cpu_shortage = self.own_shortage().into();
        let report = rpc::MetaLinks { links: self.own(), cpu_shortage, ..Default::default() };
        reply.insert_bin(REPORT, MetadataValue::from_bytes(&report.encode_to_vec()));
    }

    /// Records the reply of `follower` to an append.
    pub(super) fn followed_by(&self, follower: u64, reply: &MetadataMap) {
        lock(&self.state).followed.insert(follower, Instant::now());
        let encoded = reply.get_bin(REPORT).and_then(|value| value.to_bytes().ok());
        if let Some(Ok(report)) = encoded.map(rpc::MetaLinks::decode) {
            self.received(rpc::MetaLinks { node: follower, ..report });
        }
    }

    /// Whether this node refuses its pre-vote to `candidate`, because it cannot dial the candidate and another node may
    /// still be elected.
    pub(super) fn opposes(&self, candidate: u64) -> bool {
        let state = lock(&self.state);
        let link = state.verdicts.get(&candidate).map(|verdict| verdict.report(candidate));
        link.as_ref().is_some_and(picture::is_broken)
            && state.led.values().any(|at| at.elapsed() < LAST_RESORT_LEASES * self.lease)
    }

    /// Whether the appends of `leader` arrive, which keeps this node's state current.
    pub(crate) fn hears(&self, leader: u64) -> bool {
        lock(&self.state).led.get(&leader).is_some_and(|at| at.elapsed() < self.lease)
    }

    /// Whether this node can forward a call straight to `leader`.
    pub(crate) fn reaches(&self, leader: u64) -> bool {
        self.hears(leader) && lock(&self.state).can_dial(leader)
    }

    /// A peer that this node can dial, and that leads or reaches the leader.
    pub(crate) fn relay(&self) -> Option<u64> {
        let state = lock(&self.state);
        // A report from before the leader fell silent does not show that the peer still reaches it.
        let lease_end = state.led.values().max().map(|&at| at + self.lease);
        let lost_at = lease_end.filter(|&end| end <= Instant::now());
        let usable = state.fresh_reports().filter(|&(node, at, report)| {
            report.leader != 0 && state.can_dial(node) && lost_at.is_none_or(|lost| lost < at)
        });
        let best = usable.min_by_key(|&(node, _, report)| (report.leader != node, node));
        best.map(|(node, ..)| node)
    }

    /// Combines the verdicts of this node, whose id is `own`, with the recent reports.
    pub(crate) fn picture(&self, own: u64) -> Picture {
        let state = lock(&self.state);
        let mut picture = Picture::default();
        let own_links = state.own_links();
        let reports = state.fresh_reports().map(|(node, _, report)| (node, &report.links));
        for (from, links) in reports.chain([(own, &own_links)]) {
            picture.heard.insert(from);
            picture.links.extend(links.iter().map(|link| ((from, link.to), *link)));
        }
        let following = state.followed.iter().filter(|(_, at)| at.elapsed() < REPORT_LIFETIME);
        picture.following.extend(following.map(|(&node, _)| node));
        picture.heard.extend(&picture.following);
        picture
    }

    pub(super) fn retain(&self, is_member: impl Fn(u64) -> bool) {
        let mut state = lock(&self.state);
        state.verdicts.retain(|&node, _| is_member(node));
        state.reports.retain(|&node, _| is_member(node));
        state.led.retain(|&node, _| is_member(node));
        state.followed.retain(|&node, _| is_member(node));
        state.shortages.retain(|&node, _| is_member(node));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const LEASE: Duration = Duration::from_millis(700);

    fn report(node: u64, leader: u64) -> rpc::MetaLinks {
        rpc::MetaLinks { node, leader, ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn an_undiallable_candidate_is_supported_only_as_a_last_resort() {
        let links = Links::new(LEASE);
        for _ in 0..2 {
            let began = Instant::now();
            advance(LEASE).await;
            links.probed(1, began, Err(MetaLinkFault::NoConnection));
        }
        links.led_by(3);
        assert!(links.opposes(1) && !links.opposes(3));
        advance(LAST_RESORT_LEASES * LEASE).await;
        assert!(!links.opposes(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_lost_the_leader_relays_only_after_a_newer_peer_report() {
        let links = Links::new(LEASE);
        links.led_by(1);
        links.received(report(1, 1));
        links.received(report(3, 1));
        assert!(links.reaches(1));
        advance(2 * LEASE).await;
        assert!(!links.reaches(1));
        assert_eq!(links.relay(), None);
        links.received(report(3, 1));
        assert_eq!(links.relay(), Some(3));
        links.probed(3, Instant::now(), Err(MetaLinkFault::Refused));
        assert_eq!(links.relay(), None);
    }
}
