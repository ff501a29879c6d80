//! Sends the heartbeats of all sessions of this process, in one call per [`Caller`] and period.
//!
//! Each `Caller` has its own thread, so that a busy or blocked program does not look dead. The thread also repeats
//! the detaches that failed, and exits when it has nothing left to do. The heartbeat of a limited session carries its
//! usage, and the reply carries its share of the limits. A change in the sessions' reports causes an early heartbeat.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tidewater_proto::{
    meta_client::{CallTimeouts, MetaClient},
    rpc::{self, attachments_client::AttachmentsClient},
    tls,
};

use super::{
    reports::Signals,
    roster::{Occasion, PERIOD, Registered, Roster, Schedule},
};
use crate::event_loop;

/// Short enough that, if one meta node hangs, the heartbeat reaches another well before an attachment expires.
pub(super) const CALL: CallTimeouts =
    CallTimeouts { per_try: PERIOD, total: Duration::from_secs(4) };
/// An unanswered heartbeat is also sent through the followers after this time, because it may report a broken link.
const HEDGE: Duration = Duration::from_millis(500);
/// The most failed detaches that are kept for retry per cluster. Beyond that, the attachment stays and its holder is
/// reported as dead.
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

/// Holds an entry for exactly those clusters whose thread is running.
static CLUSTERS: Mutex<Clusters> =
    Mutex::new(Clusters { next: 0, sessions: BTreeMap::new(), detaches: BTreeMap::new() });

struct Clusters {
    /// The key of the next registration.
    next: u64,
    sessions: BTreeMap<Caller, Roster>,
    detaches: BTreeMap<Caller, Vec<rpc::DetachRequest>>,
}

impl Clusters {
    /// Returns the sessions of `target`, after starting its thread if necessary.
    fn running(&mut self, target: &Caller) -> Option<&mut Roster> {
        if !self.sessions.contains_key(target) {
            let roster = Roster::default();
            if let Err(error) = spawn(target.clone(), Arc::clone(&roster.signals)) {
                tracing::warn!(%error, "cannot send heartbeats; the holder will appear dead");
                return None;
            }
            self.sessions.insert(target.clone(), roster);
        }
        self.sessions.get_mut(target)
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
    pub(super) fn start(target: Target, session: Registered) -> Self {
        let target = caller(target);
        let mut clusters = clusters();
        clusters.next += 1;
        let key = clusters.next;
        if let Some(sessions) = clusters.running(&target) {
            sessions.insert(key, session);
        }
        Self { target, key }
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        with_roster(&self.target, |roster| roster.remove(self.key));
    }
}

fn spawn(target: Caller, signals: Arc<Signals>) -> std::io::Result<()> {
    // This captures the calling session's credentials. The new thread would see only the process's default.
    let meta = MetaClient::for_cluster(&target.1).map_err(std::io::Error::other)?;
    let main = async move || run(&meta, &target, &signals).await;
    event_loop::start("tw-heartbeat", tls::Choice::Unset, main).map(drop)
}

async fn run(meta: &MetaClient, target: &Caller, signals: &Signals) {
    let mut schedule = Schedule::new(signals);
    loop {
        let occasion = schedule.next().await;
        let Some(mut request) = request_or_exit(target, occasion) else { return };
        request.resources = Some(tidewater_proto::resources::current());
        let call = |channel| {
            let request = request.clone();
            async move { AttachmentsClient::new(channel).send_heartbeats(request).await }
        };
        let answer = meta.call_hedged(CALL, HEDGE, call).await;
        // A follower can forward heartbeats even while its own state, and so its watches, fall behind.
        let is_from_leader = answer.is_ok() && !meta.is_forwarded();
        let leader = is_from_leader.then(|| Arc::<str>::from(meta.current_node()));
        with_roster(target, |roster| roster.set_leader(leader.as_ref()));
        match answer {
            Ok(reply) => {
                with_roster(target, |roster| roster.take_reply(reply));
                // Retry detaches only after a successful heartbeat, which shows that these addresses still belong to the
                // same cluster.
                repeat_detaches(meta, target).await;
            }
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
fn request_or_exit(target: &Caller, occasion: Occasion) -> Option<rpc::SessionHeartbeats> {
    let mut clusters = clusters();
    let roster = clusters.sessions.get(target)?;
    if roster.is_empty() && clusters.detaches.get(target).is_none_or(Vec::is_empty) {
        clusters.detaches.remove(target);
        clusters.sessions.remove(target);
        return None;
    }
    Some(roster.request(&target.0, occasion))
}

fn with_roster(target: &Caller, change: impl FnOnce(&mut Roster)) {
    if let Some(roster) = clusters().sessions.get_mut(target) {
        change(roster);
    }
}
