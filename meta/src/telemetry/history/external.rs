//! An external time-series database: its HTTP client, and the meaning of its errors.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use ureq::{Agent, Body, RequestBuilder, http::Response, tls::TlsConfig, typestate::WithBody};

use super::{
    HistoryBackend, Query, Series, config::split_credentials, influx, prometheus, samples::Sample,
};

/// Distinguishes these series from the metrics that Prometheus scrapes from the servers.
pub(super) const PREFIX: &str = "tidewater_history_";
/// Lets several clusters share a database.
pub(super) const CLUSTER_LABEL: &str = "cluster";

const TIMEOUT: Duration = Duration::from_secs(5);
const REPLY_BYTES_MAX: u64 = 64 << 20;
const MESSAGE_CHARS_MAX: usize = 200;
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
        // The excepted codes concern the credentials, the server's settings or its load.
        self.status.is_some_and(|status| {
            (400..500).contains(&status) && !matches!(status, 401..=408 | 421 | 425 | 429)
        })
    }

    /// Whether the server is unreachable or asks for a pause, so that no other batch would fare better.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self.status, None | Some(429 | 503))
    }
}

pub(super) struct Http {
    agent: Agent,
    /// Has no credentials, so that no error or log line can reveal them.
    url: String,
    authorization: Option<String>,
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
        let (url, credentials) = split_credentials(url.trim_end_matches('/'));
        let authorization = credentials.map(|credentials| {
            let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
            let pair: Vec<u8> = percent_decode_str(&format!("{user}:{password}")).collect();
            format!("Basic {}", BASE64_STANDARD.encode(pair))
        });
        Self { agent: config.build().new_agent(), url, authorization }
    }

    pub(super) fn post(&self, path: &str) -> RequestBuilder<WithBody> {
        let request = self.agent.post(format!("{}{path}", self.url));
        match &self.authorization {
            Some(value) => request.header("authorization", value),
            None => request,
        }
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

    /// Names the database in messages.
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
