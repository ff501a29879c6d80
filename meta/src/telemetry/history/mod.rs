//! The history of load measurements. It is separate from the Raft state, and no failure here reaches consensus or
//! I/O: samples are dropped, and `tidewater health` shows a warning.
//!
//! Every meta node writes its own embedded store. With an external database, only the leader writes.

mod backlog;
mod config;
mod embedded;
mod external;
mod influx;
mod local;
mod prometheus;
pub(crate) mod reload;
mod samples;

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tokio::{
    sync::{Notify, Semaphore},
    task::spawn_blocking,
};

use self::{
    backlog::{Backlog, Sender, Sent},
    external::External,
    local::Local,
    samples::Sampler,
};
use super::{Estimator, Telemetry};
use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings},
    sync::lock,
};

pub use self::config::{HistoryBackend, HistoryConfig};

/// Limits of one query: steps per series, and points in all.
const STEPS_MAX: u64 = 11_000;
const POINTS_MAX: usize = 2_000_000;
const STEPS_MS: std::ops::RangeInclusive<u64> = 10..=366 * 24 * 3_600_000;
/// Queries that run at a time. Others wait.
const QUERIES_MAX: usize = 4;
const LABELS: [&str; 7] =
    ["volume", "volume_id", "segment", "program", "instance", "server", "device"];
/// Pause before an external database is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long `health` reports samples that an external database never received.
const LOSS_WARNING_TIME: Duration = Duration::from_mins(5);

pub(crate) type Labels = BTreeMap<String, String>;

/// Selects the series of one metric, from `from_ms` up to but excluding `to_ms`.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    pub(crate) metric: String,
    /// Labels that a series must have.
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) from_ms: u64,
    pub(crate) to_ms: u64,
    pub(crate) step_ms: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Series {
    pub(crate) labels: Labels,
    /// The Unix time in milliseconds at which a step starts, and the mean of its samples. Gaps have no point.
    pub(crate) points: Vec<(u64, f64)>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("unknown metric {0:?}; use {known}", known = samples::metrics().join(", "))]
    UnknownMetric(String),
    #[error("the result has more than {POINTS_MAX} points; add a label or use a longer step")]
    TooLarge,
    #[error("the history is unavailable: {0}")]
    Unavailable(String),
    #[error("the history store failed: {0}")]
    Store(#[from] rocksdb::Error),
}

impl Query {
    /// Validates the query and aligns its start. Metric and label names become safe to use in query languages.
    fn checked(self) -> Result<Self, Error> {
        let invalid = |message: String| Err(Error::Invalid(message));
        if !samples::metrics().contains(&self.metric) {
            return Err(Error::UnknownMetric(self.metric));
        }
        if let Some((name, _)) = self.labels.iter().find(|(name, _)| !LABELS.contains(&&**name)) {
            return invalid(format!("unknown label {name:?}; use {}", LABELS.join(", ")));
        }
        if !STEPS_MS.contains(&self.step_ms) {
            return invalid("the step must be from 10ms to 366d".to_owned());
        }
        if self.from_ms >= self.to_ms || self.to_ms > i64::MAX as u64 / 1_000_000 {
            return invalid("the time range is empty or ends too far in the future".to_owned());
        }
        if (self.to_ms - self.from_ms) / self.step_ms >= STEPS_MAX {
            return invalid(format!(
                "the time range has {STEPS_MAX} steps or more; use a longer step"
            ));
        }
        Ok(Self { from_ms: self.from_ms - self.from_ms % self.step_ms, ..self })
    }
}

enum Database {
    Local(Box<Mutex<Local>>),
    External(External),
}

pub(crate) struct History {
    database: Arc<Database>,
    queries: Arc<Semaphore>,
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    spawn_blocking(work).await.map_err(|error| Error::Unavailable(error.to_string()))
}

impl History {
    /// Opens nothing yet. `dir` is the meta node's data directory.
    pub(crate) fn new(dir: &Path, config: HistoryConfig) -> Self {
        let database = match External::new(&config.backend) {
            Some(external) => Database::External(external),
            None => Database::Local(Box::new(Mutex::new(Local::new(dir.join("history"), config)))),
        };
        Self { database: Arc::new(database), queries: Arc::new(Semaphore::new(QUERIES_MAX)) }
    }

    pub(super) async fn close(&self) {
        let database = Arc::clone(&self.database);
        let closed = blocking(move || {
            if let Database::Local(local) = &*database {
                lock(local).close();
            }
        });
        if let Err(error) = closed.await {
            tracing::warn!(%error, "cannot close the history");
        }
    }
}

/// Reads from the configured database. The series are sorted by their labels.
pub(crate) async fn query(
    consensus: &Consensus,
    telemetry: &Telemetry,
    query: Query,
) -> Result<Vec<Series>, Error> {
    let query = query.checked()?;
    let history = &telemetry.history;
    let cluster = consensus.view().state.cluster().map(|row| row.uuid.clone()).unwrap_or_default();
    let slot = Arc::clone(&history.queries).acquire_owned().await;
    let database = Arc::clone(&history.database);
    let mut series = blocking(move || {
        let _slot = slot;
        match &*database {
            Database::Local(local) => lock(local).query(&query),
            Database::External(external) => external
                .query(&cluster, &query)
                .map_err(|error| Error::Unavailable(format!("{}: {error}", external.name()))),
        }
    })
    .await??;
    if series.iter().map(|series| series.points.len()).sum::<usize>() > POINTS_MAX {
        return Err(Error::TooLarge);
    }
    series.sort_by(|a, b| a.labels.cmp(&b.labels));
    Ok(series)
}

fn warn(consensus: &Consensus, warnings: &Warnings, finding: Finding, message: Option<String>) {
    warnings.set(finding, message.map(|message| (format!("meta node {}", consensus.id), message)));
}

/// Writes each frame to the database. Never returns.
pub(super) async fn record(
    consensus: &Consensus,
    telemetry: &Telemetry,
    warnings: &Warnings,
    estimates: &Estimator<'_>,
) {
    let backlog = Arc::default();
    let queued = Notify::new();
    tokio::select! {
        () = sample(consensus, telemetry, warnings, estimates, &backlog, &queued) => {}
        () = send(consensus, telemetry, warnings, &backlog, &queued) => {}
    }
}

async fn sample(
    consensus: &Consensus,
    telemetry: &Telemetry,
    warnings: &Warnings,
    estimates: &Estimator<'_>,
    backlog: &Arc<Mutex<Backlog>>,
    queued: &Notify,
) {
    let sampler = Arc::new(Mutex::new(Sampler::default()));
    let mut frames = telemetry.subscribe();
    loop {
        // A database that falls behind loses frames.
        let Ok(frame) = frames.recv().await else { continue };
        let database = Arc::clone(&telemetry.history.database);
        let is_local = matches!(*database, Database::Local(_));
        let writes = is_local || consensus.check_leads().is_ok();
        if frame.servers.is_empty() || !writes {
            continue;
        }
        let mut names = lock(&sampler).names(&consensus.view().state, &frame);
        names.estimates = estimates();
        let sampler = Arc::clone(&sampler);
        let backlog = Arc::clone(backlog);
        let written = blocking(move || {
            let samples = lock(&sampler).samples(&frame, &names);
            match &*database {
                Database::Local(local) => lock(local).append(frame.time_ms, &samples),
                Database::External(external) => {
                    let batches = external.encode(&names.cluster, frame.time_ms, &samples);
                    for batch in batches {
                        lock(&backlog).push(batch);
                    }
                    Ok(0)
                }
            }
        });
        let problem = match written.await.flatten() {
            Ok(0) => None,
            Ok(dropped) => Some(format!(
                "{dropped} series exceed the embedded store's limit; use Prometheus or InfluxDB"
            )),
            Err(error) => Some(error.to_string()),
        };
        if is_local {
            warn(consensus, warnings, Finding::HistoryIncomplete, problem);
        } else {
            queued.notify_one();
        }
    }
}

/// Sends the backlog to the external database, in order.
async fn send(
    consensus: &Consensus,
    telemetry: &Telemetry,
    warnings: &Warnings,
    backlog: &Arc<Mutex<Backlog>>,
    queued: &Notify,
) {
    let Database::External(external) = &*telemetry.history.database else {
        return std::future::pending().await;
    };
    let name = external.name();
    let sender = Arc::new(Mutex::new(Sender::default()));
    let mut last_loss: Option<(Instant, String)> = None;
    let warn = |finding, message| warn(consensus, warnings, finding, message);
    loop {
        let database = Arc::clone(&telemetry.history.database);
        let sender = Arc::clone(&sender);
        let shared = Arc::clone(backlog);
        let sent = blocking(move || match &*database {
            Database::External(external) => lock(&sender).send(&shared, |b| external.write(b)),
            Database::Local(_) => Sent::Nothing,
        });
        let sent = sent.await.unwrap_or(Sent::Nothing);
        let (kib, dropped) = {
            let backlog = lock(backlog);
            (backlog.bytes.div_ceil(1024), backlog.dropped)
        };
        if let Sent::Refused(error) = &sent {
            last_loss = Some((Instant::now(), format!("{name} refused samples: {error}")));
        } else if dropped > 0 {
            let message = format!("{dropped} batches did not fit in the buffer for {name}");
            last_loss = Some((Instant::now(), message));
        }
        last_loss.take_if(|(at, _)| at.elapsed() > LOSS_WARNING_TIME);
        warn(Finding::HistoryIncomplete, last_loss.as_ref().map(|(_, message)| message.clone()));
        match sent {
            Sent::Nothing => queued.notified().await,
            Sent::Accepted => warn(Finding::HistoryUnreachable, None),
            Sent::Refused(error) => {
                warn(Finding::HistoryUnreachable, Some(format!("{name} refused samples: {error}")));
            }
            Sent::Failed(error) => {
                let message = format!(
                    "cannot write to {name}: {error}; {kib} KiB buffered, {dropped} batches dropped"
                );
                warn(Finding::HistoryUnreachable, Some(message));
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}
