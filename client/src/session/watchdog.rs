//! Reports and logs a session's stuck requests, and probes the servers that leave requests unanswered.
//!
//! A late reply does not distinguish a broken link from a busy device. A probe does, because it needs no disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use futures::future::join_all;
use tidewater_proto::{
    ids::{SegmentId, ServerId},
    rpc::StuckCause,
};
use tokio::time::sleep;

use super::{dial::Dial, router::Router};

/// Interval between checks while requests wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The age of an unanswered request at which its primary is probed, and the pause between probes.
const PROBE_AFTER: Duration = Duration::from_millis(500);
/// Leaves time for a failed heartbeat before the leader must raise `REQUEST_STUCK`.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// Servers to probe, each with a segment that selects the shard.
type Targets = BTreeMap<ServerId, SegmentId>;

pub(super) struct Watchdog<D: Dial> {
    pub(super) name: String,
    pub(super) router: Rc<Router<D>>,
}

impl<D: Dial> Watchdog<D> {
    /// Runs until dropped. It has no timer while all requests succeed at once.
    pub(super) async fn run(self) {
        futures::join!(self.watch_requests(), self.watch_links(), self.follow_orders());
    }

    async fn watch_requests(&self) {
        let volume = &self.name;
        let mut logged = BTreeSet::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let primary = |index| Some(self.router.map.route(index)?.primary);
            if !self.router.waits.stuck(PROBE_AFTER, primary).is_empty() {
                self.router.reports.signal_wait();
            }
            let stuck = self.router.waits.stuck(REPORT_AFTER, primary);
            for (server, (oldest, requests)) in
                stuck.iter().filter(|(server, _)| logged.insert(**server))
            {
                let server = server.map(tracing::field::display);
                let waited = oldest.since.elapsed();
                let segment = oldest.segment;
                let cause = oldest.cause;
                tracing::warn!(
                    volume,
                    segment,
                    server,
                    requests,
                    ?waited,
                    ?cause,
                    "requests are stuck"
                );
            }
            if stuck.is_empty() && !std::mem::take(&mut logged).is_empty() {
                tracing::info!(volume, "requests are no longer stuck");
            }
            self.router.reports.set_stuck(self.router.lock.volume, stuck);
            self.router.waits.any().await;
        }
    }

    async fn watch_links(&self) {
        let Router { map, waits, lock, reports, .. } = &*self.router;
        let mut unreachable = Targets::new();
        loop {
            if unreachable.is_empty() {
                waits.any().await;
            }
            let mut targets = self.silent_primaries();
            if targets.is_empty() && unreachable.is_empty() {
                sleep(CHECK_INTERVAL).await;
                continue;
            }
            // Stay with the shard that failed, because a firewall may block a single port.
            targets.extend(unreachable.iter().filter(|(server, _)| map.uses(**server)));
            let mut failed = self.probe(&targets, &unreachable).await;
            // The leader needs to know whether another member would be a better primary.
            let new = failed.iter().filter(|(server, _)| !unreachable.contains_key(server));
            let mut others = Targets::new();
            for route in new.filter_map(|(_, segment)| map.route(segment.index)) {
                let servers = route.servers.iter().filter(|server| !targets.contains_key(server));
                others.extend(servers.map(|&server| (server, route.segment)));
            }
            failed.extend(self.probe(&others, &unreachable).await);
            unreachable = failed;
            reports.set_unreachable(lock.volume, &unreachable.keys().copied().collect());
            sleep(PROBE_AFTER).await;
        }
    }

    /// Probes the servers that the leader asks about, to find the session's side of a partition.
    async fn follow_orders(&self) {
        let Router { links, lock, reports, .. } = &*self.router;
        loop {
            let targets = reports.ordered_probes(lock.volume).await;
            let probes = targets.iter().map(|target| async move {
                let shards = target.shards.iter().enumerate();
                let shards =
                    shards.map(|(shard, &address)| links.probe((target.server, shard), address));
                let is_reached = join_all(shards).await.iter().all(Result::is_ok);
                reports.set_probed(lock.volume, target.server, is_reached);
            });
            join_all(probes).await;
        }
    }

    fn silent_primaries(&self) -> Targets {
        let silent = self.router.waits.requests().into_iter().filter(|wait| {
            matches!(wait.cause, StuckCause::Unreachable | StuckCause::Unanswered)
                && wait.since.elapsed() >= PROBE_AFTER
        });
        let routes = silent.filter_map(|wait| self.router.map.route(wait.segment));
        routes.map(|route| (route.primary, route.segment)).collect()
    }

    /// Returns the unreachable `targets`, and logs how they differ from the `known` ones.
    async fn probe(&self, targets: &Targets, known: &Targets) -> Targets {
        let probes = targets.iter().map(|(&server, &segment)| async move {
            let volume = &self.name;
            let (key, address) = self.router.map.shard(server, segment)?;
            let has_replied = self.router.links.watch_replies(key);
            match (self.router.links.probe(key, address).await, known.contains_key(&server)) {
                (Ok(()), false) => None,
                (Ok(()), true) => {
                    tracing::info!(volume, %server, "the chunkserver is reachable again");
                    None
                }
                (Err(_), true) => Some((server, segment)),
                // The link or the shard is only busy.
                (Err(_), false) if has_replied() => None,
                (Err(error), false) => {
                    tracing::warn!(volume, %server, %address, %error, "cannot reach a chunkserver");
                    Some((server, segment))
                }
            }
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}

/// The session of an ancestor ends before its clone's when the clone is flattened.
impl<D: Dial> Drop for Watchdog<D> {
    fn drop(&mut self) {
        self.router.reports.clear(self.router.lock.volume);
    }
}
