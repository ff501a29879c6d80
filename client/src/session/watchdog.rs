//! Reports and logs a session's stuck requests, and probes the servers whose requests go unanswered or are corrupted.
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
    units::Span,
};
use tokio::time::sleep;

use super::{dial::Dial, links::ConnectError, router::Router};

/// Interval between checks while requests wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The age of an unanswered request at which its primary is probed, and the pause between probes.
const PROBE_AFTER: Duration = Duration::from_millis(500);
/// Leaves time for a failed heartbeat before the leader must raise `REQUEST_STUCK`.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// Consecutive thorough probes that clear a path of corruption. A single probe often survives such a path.
const CLEAN_RUN: u8 = 20;

/// A server whose last probe failed, or whose path has not yet been cleared of corruption.
#[derive(Clone, Copy)]
struct Failure {
    /// Selects the shard.
    segment: SegmentId,
    /// The successes that must follow the last corrupt probe, or 0 if no probe was corrupt.
    probes_owed: u8,
}

type Failures = BTreeMap<ServerId, Failure>;

/// Servers to probe, each with a segment that selects the shard.
type Targets = BTreeMap<ServerId, SegmentId>;

fn explain(cause: StuckCause) -> &'static str {
    match cause {
        StuckCause::Unreachable => "the server is unreachable",
        StuckCause::Unanswered => "the server does not answer",
        StuckCause::Refused => "the server keeps refusing them",
        StuckCause::Corrupted => "the network corrupts them",
        StuckCause::NoSpace => "there is no space",
        StuckCause::Unspecified => "the segment cannot be looked up or placed",
    }
}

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
                let waited = Span(Duration::from_secs(oldest.since.elapsed().as_secs()));
                let segment = format!("{volume}#{}", oldest.segment);
                let cause = explain(oldest.cause);
                tracing::warn!(segment, server, requests, %waited, "requests are stuck: {cause}");
            }
            if stuck.is_empty() && !std::mem::take(&mut logged).is_empty() {
                tracing::info!(volume, "requests are no longer stuck");
            }
            self.router.reports.set_stuck(self.router.lock.volume, stuck);
            self.router.waits.any().await;
        }
    }

    async fn watch_links(&self) {
        let Router { map, waits, lock, links, reports, .. } = &*self.router;
        let mut known = Failures::new();
        loop {
            if known.is_empty() && links.doubted.borrow().is_empty() {
                waits.any().await;
            }
            let doubted = self.doubted_primaries();
            let mut targets = self.silent_primaries();
            if targets.is_empty() && doubted.is_empty() && known.is_empty() {
                sleep(CHECK_INTERVAL).await;
                continue;
            }
            // Stay with the shard that failed, because a firewall may block a single port.
            let used = known.iter().filter(|(server, _)| map.uses(**server));
            targets.extend(used.map(|(&server, failure)| (server, failure.segment)));
            let is_thorough = !doubted.is_empty() || known.values().any(|f| f.probes_owed > 0);
            let all = doubted.into_iter().chain(targets.clone()).collect();
            let mut failed = self.probe(&all, &known, is_thorough).await;
            // A server that has only closed a connection may be restarting, which is no reason to report it.
            failed.retain(|server, f| f.probes_owed > 0 || targets.contains_key(server));
            // The leader needs to know whether another member would be a better primary.
            let new = failed.iter().filter(|(server, _)| !known.contains_key(server));
            let mut others = Targets::new();
            for route in new.filter_map(|(_, failure)| map.route(failure.segment.index)) {
                let servers = route.servers.iter().filter(|server| !all.contains_key(server));
                others.extend(servers.map(|&server| (server, route.segment)));
            }
            failed.extend(self.probe(&others, &known, is_thorough).await);
            known = failed;
            let causes = known.iter().map(|(&server, failure)| (server, failure.probes_owed > 0));
            reports.set_unreachable(lock.volume, causes.collect());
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
                let shards = shards
                    .map(|(shard, &address)| links.probe((target.server, shard), address, false));
                let is_reached = join_all(shards).await.iter().all(Result::is_ok);
                reports.set_probed(lock.volume, target.server, is_reached);
            });
            join_all(probes).await;
        }
    }

    fn doubted_primaries(&self) -> Targets {
        let doubted = self.router.links.doubted.take();
        if doubted.is_empty() {
            return Targets::new();
        }
        let primaries = self.router.map.primaries();
        doubted.iter().filter_map(|key| Some((key.0, *primaries.get(key)?))).collect()
    }

    fn silent_primaries(&self) -> Targets {
        let silent = self.router.waits.requests().into_iter().filter(|wait| {
            matches!(wait.cause, StuckCause::Unreachable | StuckCause::Unanswered)
                && wait.since.elapsed() >= PROBE_AFTER
        });
        let routes = silent.filter_map(|wait| self.router.map.route(wait.segment));
        routes.map(|route| (route.primary, route.segment)).collect()
    }

    /// Returns the `targets` that fail, and logs how they differ from the `known` ones.
    async fn probe(&self, targets: &Targets, known: &Failures, is_thorough: bool) -> Failures {
        let probes = targets.iter().map(|(&server, &segment)| async move {
            let volume = &self.name;
            let (key, address) = self.router.map.shard(server, segment)?;
            let has_replied = self.router.links.watch_replies(key);
            let result = self.router.links.probe(key, address, is_thorough).await;
            let probes_owed = match (result, known.get(&server).map(|f| f.probes_owed)) {
                (Ok(()), None) => return None,
                (Ok(()), Some(0 | 1)) => {
                    tracing::info!(volume, %server, "the chunkserver is reachable again");
                    return None;
                }
                (Ok(()), Some(owed)) => owed - 1,
                (Err(ConnectError::Corrupting), owed) => {
                    if owed.unwrap_or(0) == 0 {
                        tracing::warn!(volume, %server, %address, "the link to a chunkserver corrupts data");
                    }
                    CLEAN_RUN
                }
                (Err(_), Some(owed)) => owed,
                // The link or the shard is only busy.
                (Err(_), None) if has_replied() => return None,
                (Err(error), None) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(volume, %server, %address, error, "cannot reach a chunkserver");
                    0
                }
            };
            Some((server, Failure { segment, probes_owed }))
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
