//! The meta nodes that a client knows, and the route of its next call.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;
use tonic::transport::Channel;

use super::{
    MetaError,
    detour::Detour,
    endpoint, forwarding,
    membership::{self, ADDRESSES_MAX},
    memory::Memory,
    pace::Pace,
};
use crate::tls::{self, Credentials};

/// How long a node counts as unreached after an attempt that it did not answer.
const UNREACHED_FOR: Duration = Duration::from_secs(10);

/// Where an attempt is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) address: String,
    /// Whether a follower is asked to forward the call instead of redirecting it.
    pub(super) asks_to_forward: bool,
}

/// How an attempt failed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Miss<'a> {
    /// The connection failed, or the attempt timed out.
    Unreached,
    /// The node does not lead. It names the leader if it knows one.
    Redirected(Option<&'a str>),
    /// The node can neither serve nor forward the call now.
    Unavailable,
}

/// A channel's address and the words of its user agent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChannelKey {
    address: String,
    forwarding: Option<String>,
    cluster: Option<String>,
}

pub(super) struct Nodes {
    /// The configured addresses, which are the first `given` entries, followed by the discovered addresses.
    addresses: Vec<String>,
    given: usize,
    current: usize,
    channels: BTreeMap<ChannelKey, Channel>,
    /// The meta nodes that this process has learned. `None` if the client addresses the configured nodes rather than
    /// their whole cluster.
    memory: Option<Arc<Memory>>,
    /// The version of the memory that `addresses` reflects.
    version: Option<u64>,
    /// The cluster of each node that has just been checked, or named by a redirect. It is `None` if the redirecting
    /// node has joined no cluster.
    confirmed: BTreeMap<String, Option<String>>,
    pub(super) credentials: Option<Credentials>,
    /// The time of each node's latest unanswered attempt.
    unreached: BTreeMap<String, Instant>,
    /// Set while calls ask for forwarding.
    pub(super) detour: Option<Detour>,
    pub(super) pace: Pace,
}

impl Nodes {
    pub(super) fn new(addresses: Vec<String>, credentials: Option<Credentials>) -> Self {
        Self {
            given: addresses.len(),
            addresses,
            current: 0,
            channels: BTreeMap::new(),
            memory: None,
            version: None,
            confirmed: BTreeMap::new(),
            credentials,
            unreached: BTreeMap::new(),
            detour: None,
            pace: Pace::default(),
        }
    }

    /// Shares the nodes with the process's other clients and with its later runs.
    pub(super) fn remember(&mut self) {
        let memory = Memory::of(&self.addresses[..self.given]);
        let state = memory.state();
        let members = &state.known.members;
        // If the first configured node is not a member, start with a known member. Otherwise a new client could wait
        // for one timeout per replaced node.
        if state.known.is_settled && !members.contains(&self.addresses[0]) {
            let is_removed = !state.known.trusts(&self.addresses[0]);
            let member = members.first().filter(|_| is_removed);
            if let Some(address) = state.answered_by.as_ref().or(member) {
                self.select(address);
            }
        }
        drop(state);
        self.memory = Some(memory);
    }

    /// Adopts the members that any client of the process has learned since the last call.
    pub(super) fn catch_up(&mut self) {
        let Some(memory) = &self.memory else { return };
        let state = memory.state();
        if self.version.replace(state.version) == Some(state.version) {
            return;
        }
        self.confirmed.retain(|_, cluster| *cluster == state.known.cluster);
        drop(state);
        self.learned(std::iter::empty());
    }

    /// See [`Memory::answered`].
    pub(super) fn answered(&mut self, address: &str, cluster: &str, members: Option<Vec<String>>) {
        if let Some(memory) = &self.memory {
            memory.answered(address, cluster, members);
            self.catch_up();
        }
    }

    pub(super) fn is_configured(&self, address: &str) -> bool {
        self.addresses[..self.given].iter().any(|given| given == address)
    }

    /// The only cluster that may serve calls at `address`, or `None` if any may.
    pub(super) fn expected_cluster(&self, address: &str) -> Option<String> {
        let state = self.memory.as_ref()?.state();
        if self.is_configured(address) && state.known.trusts(address) {
            return None;
        }
        self.confirmed.get(address).unwrap_or(&state.known.cluster).clone()
    }

    /// The cluster that the node at `address` must confirm before it receives a call.
    pub(super) fn unconfirmed_cluster(&self, address: &str) -> Option<String> {
        self.expected_cluster(address).filter(|_| !self.confirmed.contains_key(address))
    }

    pub(super) fn mark_confirmed(&mut self, address: &str, cluster: Option<String>) {
        self.confirmed.retain(|known, _| self.addresses.contains(known));
        self.confirmed.insert(address.to_owned(), cluster);
    }

    pub(super) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    pub(super) fn route(&self) -> Route {
        let address = self.addresses[self.current].clone();
        Route { address, asks_to_forward: self.detour.is_some() }
    }

    pub(super) fn channel(&mut self, route: &Route) -> Result<Channel, MetaError> {
        let unreachable = self.detour.as_ref().and_then(Detour::unreachable).unwrap_or_default();
        let key = ChannelKey {
            address: route.address.clone(),
            forwarding: route.asks_to_forward.then(|| forwarding::user_agent(unreachable)),
            // Every call names the expected cluster, because a channel may reconnect by itself to a node that was not confirmed.
            cluster: self.expected_cluster(&route.address).as_deref().map(membership::user_agent),
        };
        if let Some(channel) = self.channels.get(&key) {
            return Ok(channel.clone());
        }
        let mut endpoint = endpoint(&route.address)?;
        let words: Vec<_> = key.forwarding.iter().chain(&key.cluster).map(String::as_str).collect();
        if !words.is_empty() {
            endpoint =
                endpoint.user_agent(words.join(" ")).expect("addresses and ids are validated");
        }
        let channel = tls::grpc::channel(&endpoint, self.credentials.as_ref());
        self.channels.insert(key, channel.clone());
        Ok(channel)
    }

    pub(super) fn mark_unreached(&mut self, address: &str) {
        self.unreached.retain(|_, at| at.elapsed() < UNREACHED_FOR);
        self.unreached.insert(address.to_owned(), Instant::now());
        self.confirmed.remove(address);
    }

    pub(super) fn is_unreached(&self, address: &str) -> bool {
        self.unreached.get(address).is_some_and(|at| at.elapsed() < UNREACHED_FOR)
    }

    /// Makes `address` the current node. Returns false if it is malformed, or too many nodes are known.
    pub(super) fn select(&mut self, address: &str) -> bool {
        if let Some(known) = self.addresses.iter().position(|known| known == address) {
            self.current = known;
            return true;
        }
        if endpoint(address).is_err() || self.addresses.len() >= self.given + 2 * ADDRESSES_MAX {
            return false;
        }
        self.current = self.addresses.len();
        self.addresses.push(address.to_owned());
        true
    }

    /// Sends the next calls straight to `leader`.
    pub(super) fn go_direct(&mut self, leader: &str) {
        // Keep the connections if the leader was only stalled. Otherwise every client would start a TLS handshake at
        // once, and stall the leader again.
        let was_stalled = self.detour.as_ref().is_some_and(|detour| detour.is_for_stall_of(leader));
        if self.unreached.remove(leader).is_some() && !was_stalled {
            // After an outage, the old connection may wait a minute for its next retransmission.
            self.channels.retain(|key, _| key.address != leader || key.forwarding.is_some());
        }
        if self.select(leader) && self.detour.take().is_some() && !was_stalled {
            self.channels.retain(|key, _| key.forwarding.is_none());
        }
    }

    /// Chooses the route that follows `failed`, unless a concurrent call has already done so. Returns true if the
    /// caller should pause, because the rotation has wrapped around or the only node redirects to itself.
    pub(super) fn fail_over(&mut self, failed: &Route, miss: Miss<'_>) -> bool {
        if matches!(miss, Miss::Unreached) {
            self.mark_unreached(&failed.address);
        }
        if self.route() != *failed {
            return false;
        }
        if let Miss::Redirected(leader) = miss {
            let is_leader_unreached = match leader {
                Some(leader) => self.is_unreached(leader),
                // A node that the leader cannot connect to does not know the leader, but may be able to forward through
                // a node that does.
                None => self.addresses.iter().any(|address| self.is_unreached(address)),
            };
            if is_leader_unreached && !failed.asks_to_forward {
                self.detour = Some(Detour::default());
                return false;
            }
            // Follow the redirect if the leader is reachable, or if the node has declined to forward.
            if let Some(leader) = leader
                && leader != failed.address
                && self.select(leader)
            {
                if !is_leader_unreached {
                    self.go_direct(leader);
                }
                return false;
            }
        }
        self.current = (self.current + 1) % self.addresses.len();
        self.current == 0
    }

    /// Replaces the discovered addresses with the remembered members and `nodes`. Keeps the node in use and skips
    /// invalid addresses.
    pub(super) fn learned(&mut self, nodes: impl Iterator<Item = String>) {
        let members = self.memory.as_ref().map(|memory| memory.state().known.members.clone());
        let nodes = members.into_iter().flatten().chain(nodes);
        let nodes = nodes.filter(|address| endpoint(address).is_ok());
        let current = self.addresses[self.current].clone();
        self.addresses.truncate(self.given);
        for address in nodes.take(ADDRESSES_MAX).chain([current.clone()]) {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
        self.current = self.addresses.iter().position(|a| *a == current).unwrap_or_default();
        self.channels.retain(|key, _| self.addresses.contains(&key.address));
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{MetaClient, MetaCode},
        *,
    };

    fn nodes() -> Nodes {
        Nodes::new(["a:1", "b:1", "c:1"].map(str::to_owned).to_vec(), None)
    }

    fn direct(address: &str) -> Route {
        Route { address: address.to_owned(), asks_to_forward: false }
    }

    fn through(address: &str) -> Route {
        Route { address: address.to_owned(), asks_to_forward: true }
    }

    /// Fails an attempt on the current route, and returns the next route.
    fn after(nodes: &mut Nodes, miss: Miss<'_>) -> Route {
        nodes.fail_over(&nodes.route(), miss);
        nodes.route()
    }

    /// Every configured node may eventually be replaced, leaving none to redirect to the leader.
    #[test]
    fn discovered_nodes_are_added_to_the_configured_nodes() {
        let mut nodes = nodes();
        assert!(!nodes.fail_over(&direct("a:1"), Miss::Redirected(Some("d:1"))));
        nodes.learned(["d:1", "a:1", "e:1"].map(str::to_owned).into_iter());
        assert_eq!(nodes.addresses, ["a:1", "b:1", "c:1", "d:1", "e:1"]);
        nodes.learned(["e:1", "f:1"].map(str::to_owned).into_iter());
        assert_eq!(nodes.addresses, ["a:1", "b:1", "c:1", "e:1", "f:1", "d:1"]);
        assert_eq!(nodes.route(), direct("d:1"), "the node in use is kept");
    }

    #[test]
    fn clients_share_members_and_confine_them_to_their_cluster() {
        let client = || {
            let mut nodes = Nodes::new(vec!["shared:1".to_owned()], None);
            nodes.remember();
            nodes
        };
        let mut busy = client();
        let mut idle = client();
        busy.answered("shared:1", "x", Some(vec!["shared:1".to_owned(), "b:1".to_owned()]));
        idle.catch_up();
        assert_eq!(idle.addresses, ["shared:1", "b:1"]);
        assert_eq!(idle.expected_cluster("shared:1"), None);

        idle.mark_confirmed("b:1", idle.unconfirmed_cluster("b:1"));
        assert_eq!(idle.unconfirmed_cluster("b:1"), None);
        assert_eq!(idle.expected_cluster("b:1").as_deref(), Some("x"));
        idle.mark_unreached("b:1");
        assert_eq!(idle.unconfirmed_cluster("b:1").as_deref(), Some("x"));

        busy.answered("b:1", "x", Some(vec!["b:1".to_owned()]));
        assert_eq!(idle.expected_cluster("shared:1").as_deref(), Some("x"));
        assert_eq!(client().route(), direct("b:1"));
    }

    #[test]
    fn an_unusable_address_is_refused_and_never_learned() {
        for address in ["fd00::2:7404", "a", "", "a b:1"] {
            let given = MetaClient::new(&["a:1".to_owned(), address.to_owned()]);
            assert_eq!(given.err().map(|error| error.code), Some(MetaCode::Invalid), "{address}");
            let mut nodes = nodes();
            nodes.learned(["d:1", address].map(str::to_owned).into_iter());
            after(&mut nodes, Miss::Redirected(Some(address)));
            assert_eq!(nodes.addresses, ["a:1", "b:1", "c:1", "d:1"]);
        }
        assert!(MetaClient::new(&["[fd00::2]:7404".to_owned()]).is_ok());
    }

    #[test]
    fn a_named_leader_is_followed_even_if_it_was_unknown() {
        let mut nodes = nodes();
        assert!(!nodes.fail_over(&direct("a:1"), Miss::Redirected(Some("c:1"))));
        assert_eq!(nodes.route(), direct("c:1"));
        assert!(!nodes.fail_over(&direct("c:1"), Miss::Redirected(Some("d:1"))));
        assert_eq!(nodes.route(), direct("d:1"));
    }

    #[test]
    fn without_a_leader_nodes_are_tried_in_rotation() {
        let mut nodes = nodes();
        let miss = Miss::Redirected(None);
        assert!(!nodes.fail_over(&direct("a:1"), miss));
        assert!(!nodes.fail_over(&direct("a:1"), miss), "another call already switched nodes");
        assert!(!nodes.fail_over(&direct("b:1"), miss));
        assert!(nodes.fail_over(&direct("c:1"), miss), "the round is over");
    }

    #[test]
    fn each_follower_is_asked_to_forward_to_an_unreached_leader() {
        let mut nodes = nodes();
        assert_eq!(after(&mut nodes, Miss::Unreached), direct("b:1"));
        assert_eq!(after(&mut nodes, Miss::Redirected(Some("a:1"))), through("b:1"));
        assert_eq!(after(&mut nodes, Miss::Unavailable), through("c:1"));
        assert_eq!(after(&mut nodes, Miss::Redirected(Some("b:1"))), direct("b:1"));
    }

    #[test]
    fn the_redirect_of_a_node_that_does_not_forward_is_followed() {
        let mut nodes = nodes();
        after(&mut nodes, Miss::Unreached);
        after(&mut nodes, Miss::Redirected(Some("a:1")));
        assert_eq!(after(&mut nodes, Miss::Redirected(Some("a:1"))).address, "a:1");
    }
}
