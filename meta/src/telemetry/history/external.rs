//! An external time-series database: the HTTP client, and the buffer that bridges outages.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use serde::de::DeserializeOwned;
use ureq::{Agent, Body, RequestBuilder, http::Response, tls::TlsConfig, typestate::WithBody};

use super::{HistoryBackend, Query, Series, influx, prometheus, samples::Sample};

/// Distinguishes these series from the metrics that Prometheus scrapes from the servers.
pub(super) const PREFIX: &str = "tidewater_history_";
/// Lets several clusters share a database.
pub(super) const CLUSTER_LABEL: &str = "cluster";

const TIMEOUT: Duration = Duration::from_secs(5);
const REPLY_BYTES_MAX: u64 = 64 << 20;
const MESSAGE_CHARS_MAX: usize = 200;
/// Limit on unsent batches (INV-BOUND). The oldest are dropped first.
const BACKLOG_BYTES_MAX: usize = 16 << 20;
/// Samples per request.
const BATCH_SAMPLES: usize = 5_000;

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct HttpError {
    pub(super) status: Option<u16>,
    message: String,
}

impl HttpError {
    pub(super) fn new(status: Option<u16>, text: &str) -> Self {
        let text: String =
            text.chars().filter(|c| !c.is_control()).take(MESSAGE_CHARS_MAX).collect();
        let prefix = status.map(|status| format!("HTTP {status}: ")).unwrap_or_default();
        Self { status, message: prefix + &text }
    }

    /// Whether the server refused the samples themselves, so that sending them again cannot succeed.
    pub(super) fn is_final(&self) -> bool {
        matches!(self.status, Some(400 | 413 | 422))
    }
}

pub(super) struct Http {
    agent: Agent,
    url: String,
}

type Sent = Result<Response<Body>, ureq::Error>;

impl Http {
    fn new(url: &str) -> Self {
        #[expect(deprecated, reason = "ring is the only provider in the build")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = Agent::config_builder()
            .tls_config(TlsConfig::builder().unversioned_rustls_crypto_provider(provider).build())
            .timeout_global(Some(TIMEOUT))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None);
        Self { agent: config.build().new_agent(), url: url.trim_end_matches('/').to_owned() }
    }

    pub(super) fn post(&self, path: &str) -> RequestBuilder<WithBody> {
        self.agent.post(format!("{}{path}", self.url))
    }

    /// Returns the body of a successful response.
    pub(super) fn body(sent: Sent) -> Result<Vec<u8>, HttpError> {
        let failed = |error: ureq::Error| HttpError::new(None, &error.to_string());
        let mut response = sent.map_err(failed)?;
        let body = response.body_mut().with_config().limit(REPLY_BYTES_MAX).read_to_vec();
        let (status, body) = (response.status(), body.map_err(failed)?);
        if status.is_success() {
            return Ok(body);
        }
        Err(HttpError::new(Some(status.as_u16()), &String::from_utf8_lossy(&body)))
    }

    pub(super) fn json<T: DeserializeOwned>(sent: Sent) -> Result<T, HttpError> {
        serde_json::from_slice(&Self::body(sent)?)
            .map_err(|error| HttpError::new(None, &format!("unexpected reply: {error}")))
    }
}

/// A database client. Its calls block.
pub(super) enum External {
    Prometheus(Http),
    InfluxDb(Http, String),
}

impl External {
    pub(super) fn new(backend: &HistoryBackend) -> Option<Self> {
        match backend {
            HistoryBackend::Embedded => None,
            HistoryBackend::Prometheus { url } => Some(Self::Prometheus(Http::new(url))),
            HistoryBackend::InfluxDb { url, database } => {
                Some(Self::InfluxDb(Http::new(url), database.clone()))
            }
        }
    }

    /// Names the database in messages. The URL is left out because it may hold a password.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Prometheus(_) => "Prometheus",
            Self::InfluxDb(..) => "InfluxDB",
        }
    }

    pub(super) fn encode(&self, cluster: &str, time_ms: u64, samples: &[Sample]) -> Vec<Vec<u8>> {
        let encode = match self {
            Self::Prometheus(_) => prometheus::encode,
            Self::InfluxDb(..) => influx::encode,
        };
        samples.chunks(BATCH_SAMPLES).map(|batch| encode(cluster, time_ms, batch)).collect()
    }

    pub(super) fn write(&self, batch: &[u8]) -> Result<(), HttpError> {
        match self {
            Self::Prometheus(http) => prometheus::write(http, batch),
            Self::InfluxDb(http, database) => influx::write(http, database, batch),
        }
    }

    pub(super) fn query(&self, cluster: &str, query: &Query) -> Result<Vec<Series>, HttpError> {
        match self {
            Self::Prometheus(http) => prometheus::query(http, cluster, query),
            Self::InfluxDb(http, database) => influx::query(http, database, cluster, query),
        }
    }
}

/// Encoded batches that wait for the database, oldest first.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    batches: VecDeque<Vec<u8>>,
    pub(super) bytes: usize,
    /// Batches lost to the size limit since the backlog was last empty.
    pub(super) dropped: u64,
}

impl Backlog {
    pub(super) fn push(&mut self, mut batch: Vec<u8>) {
        batch.shrink_to_fit();
        self.bytes += batch.len();
        self.batches.push_back(batch);
        self.trim();
    }

    /// Returns a batch that could not be sent.
    pub(super) fn put_back(&mut self, batch: Vec<u8>) {
        self.bytes += batch.len();
        self.batches.push_front(batch);
        self.trim();
    }

    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        let Some(batch) = self.batches.pop_front() else {
            self.dropped = 0;
            return None;
        };
        self.bytes -= batch.len();
        Some(batch)
    }

    fn trim(&mut self) {
        while self.bytes > BACKLOG_BYTES_MAX && self.pop().is_some() {
            self.dropped += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_backlog_drops_its_oldest_batches() {
        let mut backlog = Backlog::default();
        (0..20).for_each(|fill| backlog.push(vec![fill; 1 << 20]));
        assert_eq!((backlog.bytes, backlog.dropped), (BACKLOG_BYTES_MAX, 4));
        let oldest = backlog.pop().expect("not empty");
        backlog.put_back(oldest);
        let fills: Vec<_> = std::iter::from_fn(|| backlog.pop()).map(|batch| batch[0]).collect();
        assert_eq!(fills, (4..20).collect::<Vec<_>>());
    }
}
