//! The leader's notifications and pings.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `tracker` | decides which findings to announce as raised or cleared (pure) |
//! | `message` | the body of a request (pure) |
//! | `request` | checks a URL, and sends a request to it |
//!
//! Three loops run independently, so a receiver that hangs delays only its own requests. None holds a lock while it
//! waits. A notification is delivered at least once: it leaves the queue only after the receiver has accepted it.

pub(crate) mod message;
pub(crate) mod request;
mod tracker;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidewater_proto::numeric::Backoff;
use tokio::time::{Instant, sleep};

use self::tracker::Tracker;
use super::health::Reviewer;
use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings},
    state::{
        command::Command,
        webhooks::{Hook, Kind, Op},
    },
    sync::lock,
};

/// Also the least time between two requests to one URL.
const TICK: Duration = Duration::from_secs(1);
const RETRIES: Backoff<Duration> = Backoff::new(TICK, Duration::from_mins(1));
/// Failures that last this long are a finding.
const FAILING_AFTER: Duration = Duration::from_mins(1);
/// The pause after a review, as a multiple of its duration. Reviews take long during a large outage.
const REVIEW_PAUSE_FACTOR: u32 = 4;
/// Notifications per request.
const BATCH: usize = 20;

/// The results of this node's requests to one URL.
#[derive(Clone, Debug, Default)]
pub(crate) struct Results {
    /// Unix time.
    pub(crate) last_success_ms: Option<u64>,
    /// The start of the current run of failures, and the cause of the latest.
    pub(crate) failure: Option<(Instant, String)>,
}

/// The results for each kind of webhook, while this node leads.
#[derive(Default)]
pub(crate) struct Deliveries(Mutex<BTreeMap<Kind, Results>>);

impl Deliveries {
    pub(crate) fn results(&self, kind: Kind) -> Results {
        lock(&self.0).get(&kind).cloned().unwrap_or_default()
    }

    fn record(&self, kind: Kind, outcome: Result<(), String>, wall_ms: u64) {
        let mut all = lock(&self.0);
        let results = all.entry(kind).or_default();
        match outcome {
            Ok(()) => *results = Results { last_success_ms: Some(wall_ms), failure: None },
            Err(cause) => {
                let since = results.failure.as_ref().map_or_else(Instant::now, |(since, _)| *since);
                results.failure = Some((since, cause));
            }
        }
    }

    fn warn(&self, warnings: &Warnings) {
        let all = lock(&self.0).clone();
        let failing = all.into_iter().filter_map(|(kind, results)| {
            let (_, cause) =
                results.failure.filter(|(since, _)| since.elapsed() >= FAILING_AFTER)?;
            Some((kind.name().to_owned(), format!("requests to the webhook fail: {cause}")))
        });
        warnings.set(Finding::WebhookFailing, failing);
    }
}

/// Runs on every meta node until it stops.
pub(crate) async fn run(
    consensus: &Consensus,
    reviewer: &Arc<Reviewer>,
    warnings: &Warnings,
    deliveries: &Deliveries,
) {
    let sender = |kind| Sender { consensus, warnings, deliveries, kind };
    tokio::join!(
        announce(consensus, reviewer),
        sender(Kind::Notifications).run(),
        sender(Kind::Ping).run()
    );
}

/// The term and the webhook, if this node leads and the webhook is set.
fn duty(consensus: &Consensus, kind: Kind) -> Option<(u64, Hook)> {
    let term = consensus.led_term()?;
    Some((term, consensus.view().state.monitoring.webhooks.hook(kind)?.clone()))
}

/// Queues the changes of the findings.
async fn announce(consensus: &Consensus, reviewer: &Arc<Reviewer>) {
    let mut current: Option<(u64, Tracker)> = None;
    loop {
        sleep(TICK).await;
        let term = duty(consensus, Kind::Notifications).map(|(term, _)| term);
        current.take_if(|(tracked, _)| Some(*tracked) != term);
        let Some(term) = term else { continue };
        let (_, tracker) = current.get_or_insert_with(|| (term, Tracker::new(consensus.now())));

        let began = Instant::now();
        let reviewer = Arc::clone(reviewer);
        let review = tokio::task::spawn_blocking(move || reviewer.review(None).groups());
        let Ok(groups) = review.await else { continue };
        let pause = began.elapsed() * REVIEW_PAUSE_FACTOR;
        let changes = tracker.changes(&consensus.view().state, &groups, consensus.now());
        if !changes.is_empty() {
            let command = Command::Webhooks(Op::Announce(changes));
            consensus.attempt(command, "cannot queue notifications").await;
        }
        sleep(pause.saturating_sub(TICK)).await;
    }
}

/// Makes the requests to one kind of webhook.
struct Sender<'a> {
    consensus: &'a Consensus,
    warnings: &'a Warnings,
    deliveries: &'a Deliveries,
    kind: Kind,
}

impl Sender<'_> {
    async fn run(self) {
        loop {
            sleep(TICK).await;
            if let Some(duty) = duty(self.consensus, self.kind) {
                self.serve(&duty).await;
                lock(&self.deliveries.0).remove(&self.kind);
                self.deliveries.warn(self.warnings);
            }
        }
    }

    /// Returns when the term ends or the webhook changes.
    async fn serve(&self, served: &(u64, Hook)) {
        let (_, hook) = served;
        let interval = Duration::from_millis(hook.every_ms);
        let mut due = Instant::now();
        let mut backoff = Duration::ZERO;
        while duty(self.consensus, self.kind).as_ref() == Some(served) {
            let began = Instant::now();
            if began >= due
                && let Some(outcome) = self.send(hook).await
            {
                backoff = if outcome.is_ok() { Duration::ZERO } else { RETRIES.after(backoff) };
                due = match (self.kind, &outcome) {
                    (_, Ok(())) => began + interval,
                    (Kind::Ping, Err(_)) => began + backoff.min(interval),
                    (Kind::Notifications, Err(_)) => Instant::now() + backoff,
                };
                self.deliveries.record(self.kind, outcome, self.consensus.wall_ms());
                self.deliveries.warn(self.warnings);
            }
            sleep(TICK).await;
        }
    }

    /// Returns `None` if there is nothing to send, or the cluster cannot decide. A leader without a quorum must neither
    /// repeat its successor's notifications, nor report by a ping that the cluster is alive.
    async fn send(&self, hook: &Hook) -> Option<Result<(), String>> {
        let consensus = self.consensus;
        if self.kind == Kind::Ping {
            consensus.authoritative().await.ok()?;
            return Some(request::send(&hook.url, None).await);
        }
        consensus.view().state.monitoring.webhooks.queue.keys().next()?;
        consensus.authoritative().await.ok()?;
        let (through, body) = {
            let state = &consensus.view().state;
            let tables = &state.monitoring.webhooks;
            let batch: Vec<_> =
                tables.queue.iter().take(BATCH).map(|(&id, one)| (id, one)).collect();
            let dropped = batch.first()?.0.saturating_sub(tables.position().delivered + 1);
            (batch.last()?.0, message::body(&state.cluster()?.uuid, &batch, dropped))
        };
        let outcome = request::send(&hook.url, Some(body)).await;
        if outcome.is_ok() {
            let command = Command::Webhooks(Op::Delivered { through });
            consensus.attempt(command, "cannot record a delivery").await;
        }
        Some(outcome)
    }
}
