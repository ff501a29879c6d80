//! An external time-series database: its HTTP client, and the meaning of its errors.

use std::{error::Error, io::Read as _, sync::OnceLock, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use percent_encoding::percent_decode_str;
use reqwest::{
    blocking::{Client, RequestBuilder},
    redirect,
};
use serde::de::DeserializeOwned;

use super::{
    HistoryBackend, Query, Series, config::split_credentials, influx, prometheus, samples::Sample,
};
use crate::https;

/// Distinguishes these series from the metrics that Prometheus scrapes from the servers.
pub(super) const PREFIX: &str = "tidewater_history_";
/// Lets several clusters share a database.
pub(super) const CLUSTER_LABEL: &str = "cluster";

const TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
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

    fn unanswered(error: impl Error) -> Self {
        Self::new(None, &https::root_cause(&error))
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

/// The process's client. It is created on first use, because creating and dropping a client both block.
///
/// It ignores the environment's proxies and follows no redirects.
fn client() -> Result<&'static Client, HttpError> {
    static CLIENT: OnceLock<Client> = OnceLock::new();
    if let Some(client) = CLIENT.get() {
        return Ok(client);
    }
    let tls = https::tls_config().map_err(HttpError::unanswered)?;
    let client = Client::builder()
        .tls_backend_preconfigured(tls)
        .user_agent("tidewater")
        .pool_idle_timeout(IDLE_TIMEOUT)
        .redirect(redirect::Policy::none())
        .no_proxy()
        .build()
        .map_err(HttpError::unanswered)?;
    Ok(CLIENT.get_or_init(|| client))
}

pub(super) struct Http {
    /// Has no credentials, so that no error or log line can reveal them.
    url: String,
    authorization: Option<String>,
}

impl Http {
    fn new(url: &str) -> Self {
        let (url, credentials) = split_credentials(url.trim_end_matches('/'));
        let authorization = credentials.map(|credentials| {
            let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
            let pair: Vec<u8> = percent_decode_str(&format!("{user}:{password}")).collect();
            format!("Basic {}", BASE64_STANDARD.encode(pair))
        });
        Self { url, authorization }
    }

    pub(super) fn post(&self, path: &str) -> Result<RequestBuilder, HttpError> {
        let request = client()?.post(format!("{}{path}", self.url)).timeout(TIMEOUT);
        Ok(match &self.authorization {
            Some(value) => request.header("authorization", value),
            None => request,
        })
    }

    /// Sends the request, and returns the body of a successful response.
    pub(super) fn body(request: RequestBuilder) -> Result<Vec<u8>, HttpError> {
        let response = request.send().map_err(HttpError::unanswered)?;
        let status = response.status();
        let mut body = Vec::new();
        response.take(REPLY_BYTES_MAX + 1).read_to_end(&mut body).map_err(HttpError::unanswered)?;
        if body.len() as u64 > REPLY_BYTES_MAX {
            return Err(HttpError::new(
                None,
                &format!("the reply exceeds {REPLY_BYTES_MAX} bytes"),
            ));
        }
        if status.is_success() {
            return Ok(body);
        }
        Err(HttpError::new(Some(status.as_u16()), &String::from_utf8_lossy(&body)))
    }

    pub(super) fn json<T: DeserializeOwned>(request: RequestBuilder) -> Result<T, HttpError> {
        serde_json::from_slice(&Self::body(request)?)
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
