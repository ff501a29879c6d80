//! The meta nodes that a client knows, and the route of its next call.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use tonic::transport::Channel;

use super::{MetaError, detour::Detour, endpoint, forwarding, pace::Pace};
use crate::tls::{self, Credentials};

/// Limit on the number of addresses learned from redirects and membership lists.
const ADDRESSES_MAX: usize = 64;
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

pub(super) struct Nodes {
    /// The `given` configured addresses, followed by discovered ones.
    addresses: Vec<String>,
    given: usize,
    current: usize,
    /// By address, and by the user agent that asks for forwarding.
    channels: BTreeMap<(String, Option<String>), Channel>,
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
            credentials,
            unreached: BTreeMap::new(),
            detour: None,
            pace: Pace::default(),
        }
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
        let agent = route.asks_to_forward.then(|| forwarding::user_agent(unreachable));
        let key = (route.address.clone(), agent);
        if let Some(channel) = self.channels.get(&key) {
            return Ok(channel.clone());
        }
        let mut endpoint = endpoint(&route.address)?;
        if let Some(agent) = &key.1 {
            endpoint = endpoint.user_agent(agent).expect("a valid address is a valid header");
        }
        let channel = tls::grpc::channel(&endpoint, self.credentials.as_ref());
        self.channels.insert(key, channel.clone());
        Ok(channel)
    }

    pub(super) fn mark_unreached(&mut self, address: &str) {
        self.unreached.retain(|_, at| at.elapsed() < UNREACHED_FOR);
        self.unreached.insert(address.to_owned(), Instant::now());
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
        if endpoint(address).is_err() || self.addresses.len() >= ADDRESSES_MAX {
            return false;
        }
        self.current = self.addresses.len();
        self.addresses.push(address.to_owned());
        true
    }

    /// Sends the next calls straight to `leader`.
    pub(super) fn go_direct(&mut self, leader: &str) {
        // A leader that was only stalled would get a TLS handshake from every client at once, and stall again.
        let was_stalled = self.detour.as_ref().is_some_and(|detour| detour.is_for_stall_of(leader));
        if self.unreached.remove(leader).is_some() && !was_stalled {
            // After an outage, the old connection may wait a minute for its next retransmission.
            self.channels.remove(&(leader.to_owned(), None));
        }
        if self.select(leader) && self.detour.take().is_some() && !was_stalled {
            self.channels.retain(|(_, agent), _| agent.is_none());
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
                // A node that the leader cannot dial does not know it, but may know a node that does.
                None => self.addresses.iter().any(|address| self.is_unreached(address)),
            };
            if is_leader_unreached && !failed.asks_to_forward {
                self.detour = Some(Detour::default());
                return false;
            }
            // A node redirects in spite of that request if it or the leader is of an earlier release.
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

    /// Replaces the discovered addresses with the current membership. Keeps the node in use and skips invalid
    /// addresses.
    pub(super) fn learned(&mut self, nodes: impl Iterator<Item = String>) {
        let nodes = nodes.filter(|address| endpoint(address).is_ok());
        let current = self.addresses[self.current].clone();
        self.addresses.truncate(self.given);
        for address in nodes.take(ADDRESSES_MAX).chain([current.clone()]) {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
        self.current = self.addresses.iter().position(|a| *a == current).unwrap_or_default();
        self.channels.retain(|(address, _), _| self.addresses.contains(address));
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
