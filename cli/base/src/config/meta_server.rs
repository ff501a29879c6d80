//! Converts a meta node's file to the configuration structs of its server.

use tidewater_meta::{HistoryBackend, MetaConfig, TelemetryConfig};
use tidewater_proto::units::Span;

use super::{HistoryName, MetaFile, required};
use crate::failure::Failure;

const DEFAULT_LISTEN: ([u8; 4], u16) = ([127, 0, 0, 1], 7400);
const DEFAULT_DATABASE: &str = "tidewater";

impl MetaFile {
    /// Converts to a [`MetaConfig`], filling in defaults.
    ///
    /// # Errors
    ///
    /// `Usage` if a key is missing.
    pub fn config(self) -> Result<MetaConfig, Failure> {
        let node = required(self.id, "id")?;
        let dir = required(self.data_dir, "data-dir")?;
        let listen = self.listen.unwrap_or_else(|| DEFAULT_LISTEN.into());
        let mut config = MetaConfig::new(node, listen, dir);
        config.host = self.host;
        config.advertise = self.advertise;
        config.cluster = self.cluster;
        let ms = |span: Span| span.0.as_millis() as u64;
        config.heartbeat_ms = self.heartbeat_interval.map_or(config.heartbeat_ms, ms);
        config.election_min_ms = self.election_timeout_min.map_or(config.election_min_ms, ms);
        config.election_max_ms = self.election_timeout_max.map_or(config.election_max_ms, ms);
        config.server_dead_after_ms =
            self.server_dead_after.map_or(config.server_dead_after_ms, ms);
        config.repair_delay_ms = self.repair_delay.map_or(config.repair_delay_ms, ms);
        config.witness = self.witness.unwrap_or(config.witness);
        config.witness_lead_after_ms =
            self.witness_lead_after.map_or(config.witness_lead_after_ms, ms);
        config.place_by_load = self.place_by_load.unwrap_or(config.place_by_load);
        config.prefer_redundancy = self.prefer_redundancy.unwrap_or(config.prefer_redundancy);
        config.slow_after_ms = self.slow_after.map_or(config.slow_after_ms, ms);
        if let Some(span) = self.slow_floor {
            config.slow_floor_us = span.0.as_micros() as u64;
        }
        config.slow_hold_ms = self.slow_hold.map_or(config.slow_hold_ms, ms);
        if let Some(entries) = self.snapshot_entries {
            config.snapshot_entries = entries;
        }
        config.snapshot_interval_ms =
            self.snapshot_interval.map_or(config.snapshot_interval_ms, ms);
        Ok(config)
    }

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
