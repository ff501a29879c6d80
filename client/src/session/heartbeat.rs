//! Sends the heartbeats of all sessions of this process, in one call per [`Caller`] and period.
//!
//! Each `Caller` has its own thread, so that a busy or blocked program does not look dead. The thread also repeats
//! the detaches that failed, and exits when it has nothing left to do. The heartbeat of a limited session carries its
//! usage, and the reply carries its share of the limits. A change in the sessions' reports causes an early heartbeat.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    meta_client::{CallTimeouts, MetaClient},
    record::ServerAddress,
    rpc::{self, attachments_client::AttachmentsClient},
    tls,
};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

use super::reports::{CHANGED, Reports, WAITING};
use crate::throttle::Meter;

const PERIOD: Duration = Duration::from_secs(2);
/// The least time between a heartbeat and an early one.
const EARLY_GAP: Duration = Duration::from_millis(200);
/// The interval between heartbeats while a request waits.
const WAITING_GAP: Duration = Duration::from_millis(500);
/// A hung node must leave time to reach another one well before an attachment expires.
const CALL: CallTimeouts = CallTimeouts { per_try: PERIOD, total: Duration::from_secs(4) };
/// An unanswered heartbeat is also sent through the followers after this time, because it may report a broken link.
const HEDGE: Duration = Duration::from_millis(500);
/// Heartbeats between refreshes of the list of meta nodes.
const REFRESH_PERIODS: u64 = 15;
/// Failed detaches kept per cluster. The holders of any others are reported as dead.
const DETACHES_MAX: usize = 10_000;
/// Failed detaches repeated per period.
const DETACHES_AT_ONCE: usize = 32;

/// A cluster's id and the configured addresses of its meta nodes.
pub(super) type Target = (String, Vec<String>);

/// A [`Target`], and the directory and mode of the sessions' credentials. A certificate may vouch only for its own sessions.
type Caller = (String, Vec<String>, Option<(PathBuf, u8)>);

/// Must run on the session's thread, to which its credentials are scoped.
fn caller((cluster, endpoints): Target) -> Caller {
    let own = tls::current().ok().flatten();
    (cluster, endpoints, own.map(|own| (own.directory().to_owned(), own.mode() as u8)))
}

type Sessions = BTreeMap<u64, Registered>;

struct Registered {
    session: SessionId,
    /// An expiring session's flag, to set when its attachment has ended.
    ended: Option<Arc<AtomicBool>>,
    /// Set once the session has lost writes.
    loss: Option<Arc<AtomicBool>>,
    meter: Arc<Meter>,
    reports: Arc<Reports>,
}

/// Holds an entry for exactly those clusters whose thread is running.
static CLUSTERS: Mutex<Clusters> =
    Mutex::new(Clusters { next: 0, sessions: BTreeMap::new(), detaches: BTreeMap::new() });

struct Clusters {
    /// The key of the next registration. Session ids cannot be keys, because an attachment can be adopted again.
    next: u64,
    sessions: BTreeMap<Caller, Sessions>,
    detaches: BTreeMap<Caller, Vec<rpc::DetachRequest>>,
}

impl Clusters {
    /// Returns the sessions of `target`, after starting its thread if necessary.
    fn running(&mut self, target: &Caller) -> Option<&mut Sessions> {
        if !self.sessions.contains_key(target)
            && let Err(error) = spawn(target.clone())
        {
            tracing::warn!(%error, "cannot send heartbeats; the holder will appear dead");
            return None;
        }
        Some(self.sessions.entry(target.clone()).or_default())
    }
}

/// Repeats a detach that got no answer, for as long as this process runs. Otherwise an attachment that nobody uses
/// would block the volume, even for its former holder.
pub(super) fn detach_later(target: &Target, request: rpc::DetachRequest) {
    queue_detach(&caller(target.clone()), request);
}

fn queue_detach(target: &Caller, request: rpc::DetachRequest) {
    let mut clusters = clusters();
    if clusters.running(target).is_some() {
        let detaches = clusters.detaches.entry(target.clone()).or_default();
        if detaches.len() < DETACHES_MAX {
            detaches.push(request);
        }
    }
}

fn clusters() -> MutexGuard<'static, Clusters> {
    CLUSTERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps a session's heartbeats going until dropped.
pub(super) struct Heartbeat {
    target: Caller,
    key: u64,
}

impl Heartbeat {
    /// Starts the heartbeats of `session`. `ended` is set if the leader reports that the attachment has ended.
    pub(super) fn start(
        target: Target,
        session: SessionId,
        ended: Option<Arc<AtomicBool>>,
        loss: Option<Arc<AtomicBool>>,
        meter: Arc<Meter>,
        reports: Arc<Reports>,
    ) -> Self {
        let target = caller(target);
        let mut clusters = clusters();
        clusters.next += 1;
        let key = clusters.next;
        if let Some(sessions) = clusters.running(&target) {
            sessions.insert(key, Registered { session, ended, loss, meter, reports });
        }
        Self { target, key }
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        if let Some(sessions) = clusters().sessions.get_mut(&self.target) {
            sessions.remove(&self.key);
        }
    }
}

fn spawn(target: Caller) -> std::io::Result<()> {
    // This captures the calling session's credentials. The new thread would see only the process's default.
    let meta = MetaClient::new(&target.1).map_err(std::io::Error::other)?;
    let (started, result) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new().name("tw-heartbeat".to_owned()).spawn(move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                drop(started.send(Ok(())));
                runtime.block_on(run(&meta, &target));
            }
            Err(error) => drop(started.send(Err(error))),
        }
    })?;
    result.recv().map_err(std::io::Error::other)?
}

async fn run(meta: &MetaClient, target: &Caller) {
    let mut periods = interval_at(Instant::now() + PERIOD, PERIOD);
    periods.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut changed, mut earliest) = (CHANGED.notified(), Instant::now());
    for period in 0_u64.. {
        // The configured nodes may all fail or be replaced while the sessions last.
        if period % REFRESH_PERIODS == 0 {
            meta.refresh_nodes(CallTimeouts { total: PERIOD, ..CALL }).await;
        }
        let is_early = tokio::select! {
            biased;
            _ = periods.tick() => false,
            _ = futures::future::join(changed, sleep_until(earliest)) => true,
            _ = futures::future::join(WAITING.notified(), sleep_until(earliest + WAITING_GAP.saturating_sub(EARLY_GAP))) => true,
        };
        (changed, earliest) = (CHANGED.notified(), Instant::now() + EARLY_GAP);
        let Some(mut request) = request_or_exit(target, is_early) else { return };
        for each in clusters().sessions.get(target).into_iter().flat_map(Sessions::values) {
            each.reports.add_to(&mut request, each.session);
        }
        request.resources = Some(tidewater_proto::resources::current());
        let call = |channel| {
            let request = request.clone();
            async move { AttachmentsClient::new(channel).send_heartbeats(request).await }
        };
        let answer = meta.call_hedged(CALL, HEDGE, call).await;
        // A follower can forward heartbeats even while its own state, and so its watches, fall behind.
        let is_from_leader = answer.is_ok() && !meta.is_forwarded();
        let leader = is_from_leader.then(|| Arc::<str>::from(meta.current_node()));
        for each in clusters().sessions.get(target).into_iter().flat_map(Sessions::values) {
            each.reports.set_leader(leader.clone());
        }
        match answer {
            Ok(reply) => {
                take_reply(target, reply);
                // Only the heartbeat shows that these addresses still belong to the same cluster.
                repeat_detaches(meta, target).await;
            }
            // This includes meta nodes of an earlier release, which may be upgraded at any time.
            Err(error) => {
                tracing::debug!(%error, "cannot send the heartbeats of attachments");
                if !error.is_transient() {
                    clusters().detaches.remove(target);
                }
            }
        }
    }
}

async fn repeat_detaches(meta: &MetaClient, target: &Caller) {
    let due = match clusters().detaches.get_mut(target) {
        Some(all) => all.split_off(all.len().saturating_sub(DETACHES_AT_ONCE)),
        None => return,
    };
    let repeat = |request: rpc::DetachRequest| async move {
        let call = |mut client: rpc::meta_client::MetaClient<_>| {
            let request = request.clone();
            async move { client.detach(request).await }
        };
        let answer = meta.call(CallTimeouts { total: PERIOD, ..CALL }, call).await;
        if answer.is_err_and(|error| error.is_transient()) {
            queue_detach(target, request);
        }
    };
    futures::future::join_all(due.into_iter().map(repeat)).await;
}

/// Returns the heartbeats for `target`. If it has no work left, removes its entry, and the thread must exit.
fn request_or_exit(target: &Caller, is_early: bool) -> Option<rpc::SessionHeartbeats> {
    let mut clusters = clusters();
    let registered = clusters.sessions.get(target)?;
    let sessions: Vec<_> = registered.values().map(|each| each.session.0).collect();
    // Usage is measured over whole periods.
    let metered = registered.values().filter(|_| !is_early);
    let usage = metered.filter_map(|each| each.meter.report(each.session)).collect();
    let has_lost =
        |each: &&Registered| each.loss.as_ref().is_some_and(|l| l.load(Ordering::Relaxed));
    let lost_writes = registered.values().filter(has_lost).map(|each| each.session.0).collect();
    if sessions.is_empty() && clusters.detaches.get(target).is_none_or(Vec::is_empty) {
        clusters.detaches.remove(target);
        clusters.sessions.remove(target);
        return None;
    }
    Some(rpc::SessionHeartbeats {
        cluster: target.0.clone(),
        sessions,
        usage,
        lost_writes,
        takes_probe_orders: true,
        ..Default::default()
    })
}

/// Passes on the sessions' shares and orders, and forgets the sessions that have ended.
fn take_reply(target: &Caller, reply: rpc::SessionHeartbeatsReply) {
    let rpc::SessionHeartbeatsReply { mut ended, shares, probes } = reply;
    let mut orders = BTreeMap::<_, Vec<_>>::new();
    for order in probes {
        if let Some(Ok(server)) = order.server.as_ref().map(ServerAddress::try_from) {
            orders.entry(order.session).or_default().push((VolumeId(order.volume), server));
        }
    }
    let shares: BTreeMap<_, _> =
        shares.iter().map(|s| (s.session, [s.iops, s.bandwidth])).collect();
    ended.sort_unstable();
    if let Some(sessions) = clusters().sessions.get_mut(target) {
        sessions.retain(|_, Registered { session, ended: flag, meter, reports, .. }| {
            if let Some(&shares) = shares.get(&session.0) {
                meter.set_shares(shares);
            }
            for (volume, server) in orders.remove(&session.0).unwrap_or_default() {
                reports.order_probe(volume, server);
            }
            let has_ended = ended.binary_search(&session.0).is_ok();
            reports.set_confirmed(!has_ended);
            if let Some(flag) = flag.as_ref().filter(|_| has_ended) {
                flag.store(true, Ordering::Relaxed);
            }
            !has_ended
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_confirms_each_remaining_attachment_once() {
        let target: Target = ("confirmations".to_owned(), Vec::new());
        // With an entry in place, no thread starts.
        clusters().sessions.insert(caller(target.clone()), Sessions::new());
        let sessions = [1, 2].map(|id| {
            let (reports, meter) = (Arc::<Reports>::default(), Arc::default());
            (
                Arc::clone(&reports),
                Heartbeat::start(target.clone(), SessionId(id), None, None, meter, reports),
            )
        });
        let confirmed = || sessions.each_ref().map(|(reports, _)| reports.take_confirmation());
        for ended in [vec![], vec![2]] {
            take_reply(
                &caller(target.clone()),
                rpc::SessionHeartbeatsReply { ended, ..Default::default() },
            );
        }
        assert_eq!(confirmed(), [true, false]);
        assert_eq!(confirmed(), [false; 2], "no heartbeat has been answered since");
    }
}
