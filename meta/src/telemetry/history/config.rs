//! Where a meta node keeps its history.

use std::{fmt, time::Duration};

const BYTES_MIN: u64 = 1 << 20;

/// The database that holds the history of load measurements.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum HistoryBackend {
    /// A store in the meta node's data directory.
    #[default]
    Embedded,
    /// A Prometheus server with its remote write receiver enabled.
    Prometheus {
        /// The server's base URL.
        url: String,
    },
    /// A server with the InfluxDB 1.x API.
    InfluxDb {
        /// The server's base URL.
        url: String,
        /// The database, which is created if it is missing.
        database: String,
    },
}

/// Leaves out the credentials.
impl fmt::Debug for HistoryBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Embedded => f.write_str("Embedded"),
            Self::Prometheus { url } => write!(f, "Prometheus({})", split_credentials(url).0),
            Self::InfluxDb { url, database } => {
                write!(f, "InfluxDb({}, {database})", split_credentials(url).0)
            }
        }
    }
}

/// Returns a URL without its `user:password@`, and those credentials, still percent-encoded.
pub(super) fn split_credentials(url: &str) -> (String, Option<&str>) {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + 3));
    match rest.rsplit_once('@') {
        Some((credentials, rest)) => (format!("{scheme}{rest}"), Some(credentials)),
        None => (url.to_owned(), None),
    }
}

/// A meta node's history settings.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryConfig {
    /// The database.
    pub backend: HistoryBackend,
    /// Limit on the embedded store's tables.
    pub bytes_max: u64,
    /// How long the embedded store keeps its coarsest roll-up.
    pub retention: Duration,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        let retention = Duration::from_hours(400 * 24);
        Self { backend: HistoryBackend::Embedded, bytes_max: 1 << 30, retention }
    }
}

impl HistoryConfig {
    /// Returns a description of the first invalid setting.
    pub fn validate(&self) -> Result<(), &'static str> {
        if self.bytes_max < BYTES_MIN {
            return Err("history-max-size must be at least 1MiB");
        }
        if self.retention < Duration::from_hours(1) {
            return Err("history-retention must be at least 1h");
        }
        let url = match &self.backend {
            HistoryBackend::Embedded => return Ok(()),
            HistoryBackend::InfluxDb { database, .. }
                if database.is_empty() || database.contains(char::is_control) =>
            {
                return Err("history-database must be a printable name");
            }
            HistoryBackend::Prometheus { url } | HistoryBackend::InfluxDb { url, .. } => url,
        };
        let (url, credentials) = split_credentials(url);
        if credentials.is_some_and(|credentials| credentials.contains(['/', '?', '#'])) {
            return Err(
                "history-url must encode /, ? and # in a password as %2F, %3F and %23, and @ in a path as %40",
            );
        }
        let is_valid = url.parse::<http::Uri>().is_ok_and(|uri| {
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.host().is_some_and(|host| !host.is_empty())
                && !url.contains(['?', '#'])
        });
        is_valid.then_some(()).ok_or("history-url must be a base URL, such as http://host:9090")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_never_shown_and_must_not_end_the_authority() {
        for (password, is_valid) in [("se%23cret", true), ("se@cret", true), ("se/cret", false)] {
            let backend =
                HistoryBackend::Prometheus { url: format!("http://tw:{password}@db:9090") };
            let config = HistoryConfig { backend, ..HistoryConfig::default() };
            assert_eq!(config.validate().is_ok(), is_valid, "{password}");
            assert!(!format!("{config:?}").contains("cret"));
        }
    }
}
