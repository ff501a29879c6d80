//! Decides each login and discovery from what the host knows, so that neither needs the meta nodes.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::BoxFuture;
use tidewater_proto::rpc::ProgramPhase;
use tokio::time::{Instant, timeout};

use super::{Shared, portals, serving::Serving, target::Target};
use crate::{Directory, Listing, Peer, Refusal, Route};

/// How long a login waits for a failover to finish. A refused initiator would pause for seconds before it retries.
const HOLD: Duration = Duration::from_secs(3);
/// An older list of targets shows that this host has lost the leader.
const CURRENT: Duration = Duration::from_secs(6);

impl Target {
    /// The generation that this host is serving, while its lease holds.
    fn serving(&self) -> Option<Arc<Serving>> {
        self.state.borrow().serving.clone().filter(|serving| serving.lease.is_open())
    }
}

impl Shared {
    fn target(&self, iqn: &str) -> Option<Arc<Target>> {
        self.known.borrow().targets.get(iqn).cloned()
    }

    fn has_leader(&self) -> bool {
        self.known.borrow().as_of.is_some_and(|as_of| as_of.elapsed() < CURRENT)
    }

    /// Whether waiting would not change the answer to a login that arrived at `since`.
    fn is_settled(&self, iqn: &str, peer: &Peer, since: Instant) -> bool {
        let target = self.target(iqn);
        if !self.has_leader() || target.as_ref().is_some_and(|target| target.serving().is_some()) {
            return true;
        }
        let is_decided = |target: Arc<Target>| {
            let listed = &target.state.borrow().listed;
            let program = listed.program.as_ref();
            program
                .is_some_and(|program| !program.enabled && program.phase() != ProgramPhase::Serving)
                || portals::of_active(listed, &self.config.instance, peer.portal).is_some()
        };
        self.known.borrow().as_of >= Some(since) && target.is_none_or(is_decided)
    }
}

impl Directory for Shared {
    fn discover(&self, peer: &Peer) -> Vec<Listing> {
        let listing = |target: &Arc<Target>| {
            let access = target.access.borrow();
            let credentials = access.1.initiators.get(&peer.initiator)?.credentials(&target.iqn);
            let portals = portals::advertised(&target.state.borrow().listed, peer.portal);
            Some(Listing { target: target.iqn.clone(), portals, credentials })
        };
        self.known.borrow().targets.values().filter_map(listing).collect()
    }

    fn settle<'a>(&'a self, target: &'a str, peer: &'a Peer) -> BoxFuture<'a, ()> {
        let since = Instant::now();
        let mut known = self.known.subscribe();
        let settled = async move {
            while !self.is_settled(target, peer, since) {
                self.wanted.notify_one();
                known.changed().await.expect("the host owns the sender");
            }
        };
        Box::pin(async { timeout(HOLD, settled).await.unwrap_or_default() })
    }

    fn route(&self, target: &str, peer: &Peer) -> Route {
        // Linux stops reconnecting after "not found", so only the leader's word justifies that answer.
        let Some(target) = self.target(target) else {
            let refusal = if self.has_leader() { Refusal::NotFound } else { Refusal::Unavailable };
            return Route::Refused(refusal);
        };
        if let Some(serving) = target.serving() {
            return match target.access.borrow().1.initiators.get(&peer.initiator) {
                Some(permission) if !serving.is_stale(&peer.initiator, permission) => Route::Here {
                    unit: serving.unit.clone(),
                    credentials: permission.credentials(&target.iqn),
                },
                _ => Route::Refused(Refusal::Forbidden),
            };
        }
        let has_leader = self.has_leader();
        let listed = &target.state.borrow().listed;
        let own = &self.config.instance;
        let portal = if has_leader {
            portals::of_active(listed, own, peer.portal)
        } else {
            portals::of_any_other(listed, own, peer.portal, self.guesses.fetch_add(1, Relaxed))
        };
        portal.map_or(Route::Refused(Refusal::Unavailable), Route::Moved)
    }

    fn admit<'a>(&'a self, target: &'a str, peer: &'a Peer) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(async move {
            let target = self.target(target).ok_or(Refusal::Unavailable)?;
            let serving = target.serving().ok_or(Refusal::Unavailable)?;
            let initiator = peer.initiator.clone();
            // The generation may have changed since the login was routed, and the record would clear the stale mark.
            let permission = target.access.borrow().1.initiators.get(&initiator).cloned();
            if permission.is_none_or(|permission| serving.is_stale(&initiator, &permission)) {
                return Err(Refusal::Forbidden);
            }
            // A login that times out must not abandon the write.
            let recorded = tokio::spawn(async move {
                serving.record_login(&target, initiator).await.inspect_err(|error| {
                    tracing::warn!(target = target.name, %error, "cannot record a login");
                })
            });
            recorded.await.ok().and_then(Result::ok).ok_or(Refusal::Unavailable)
        })
    }
}
