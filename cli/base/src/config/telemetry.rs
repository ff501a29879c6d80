//! Converts a meta node's telemetry and history keys.

use serde::{Deserialize, Serialize};
use tidewater_meta::{HistoryBackend, TelemetryConfig};

use super::{MetaFile, required};
use crate::failure::Failure;

const DEFAULT_DATABASE: &str = "tidewater";

/// Value of the `history` key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "clap would print the comments in --help")]
pub enum HistoryName {
    Embedded,
    Prometheus,
    Influxdb,
}

impl MetaFile {
    /// Converts to a [`TelemetryConfig`], filling in defaults.
    pub fn telemetry_config(&self) -> Result<TelemetryConfig, Failure> {
        let mut config = TelemetryConfig::default();
        config.enabled = self.telemetry.unwrap_or(config.enabled);
        let history = &mut config.history;
        let url = || required(self.history_url.clone(), "history-url");
        history.backend = match self.history.unwrap_or(HistoryName::Embedded) {
            HistoryName::Embedded if self.history_url.is_some() => {
                return Err(Failure::config("history-url needs history = prometheus or influxdb"));
            }
            HistoryName::Embedded => HistoryBackend::Embedded,
            HistoryName::Prometheus => HistoryBackend::Prometheus { url: url()? },
            HistoryName::Influxdb => {
                let database = self.history_database.as_deref().unwrap_or(DEFAULT_DATABASE);
                HistoryBackend::InfluxDb { url: url()?, database: database.to_owned() }
            }
        };
        history.bytes_max = self.history_max_size.map_or(history.bytes_max, |size| size.0);
        history.retention = self.history_retention.map_or(history.retention, |span| span.0);
        history.validate().map_err(Failure::config)?;
        Ok(config)
    }
}
