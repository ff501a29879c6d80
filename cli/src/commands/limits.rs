//! The flags that set a volume's limits and weight, and their output.

use std::{fmt, time::Duration};

use serde::Serialize;
use tidewater_proto::{
    limits::{BURST_DEFAULT_MS, WEIGHT_DEFAULT},
    rpc::{self, LimitChange, LimitSetting},
};

use crate::units::{ByteSize, Span};

// Negative numbers reach the parsers, which explain the range.
#[derive(Debug, clap::Args)]
pub(crate) struct LimitArgs {
    /// Requests per second, such as 5000 or 5k; "none" removes the limit
    #[arg(long, value_name = "IOPS", group = "setting", allow_negative_numbers = true)]
    #[arg(value_parser = |text: &str| LimitSetting::Iops.parse(text))]
    iops_limit: Option<LimitChange>,
    /// Bytes read and written per second, such as 100MiB/s; "none" removes the limit
    #[arg(long, value_name = "RATE", group = "setting", allow_negative_numbers = true)]
    #[arg(value_parser = |text: &str| LimitSetting::Bandwidth.parse(text))]
    bandwidth_limit: Option<LimitChange>,
    /// How much unused time under its limits the volume may save; "default" is 100ms
    #[arg(long, value_name = "DURATION", group = "setting", allow_negative_numbers = true)]
    #[arg(value_parser = |text: &str| LimitSetting::Burst.parse(text))]
    burst: Option<LimitChange>,
    /// The volume's relative share of a busy server, from 1 to 10000; "default" is 100
    #[arg(long, group = "setting", allow_negative_numbers = true)]
    #[arg(value_parser = |text: &str| LimitSetting::Weight.parse(text))]
    weight: Option<LimitChange>,
}

impl LimitArgs {
    pub(super) fn changes(&self) -> Vec<LimitChange> {
        [self.iops_limit, self.bandwidth_limit, self.burst, self.weight]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Warns if these flags gave `volume` a burst that has no effect.
    pub(super) fn warn_of_idle_burst(&self, volume: &rpc::Volume) {
        let sets_burst = self.burst.is_some_and(|burst| burst.value.is_some());
        if sets_burst && !volume.limits.is_some_and(|limits| limits.is_limited()) {
            eprintln!("warning: --burst has no effect without --iops-limit or --bandwidth-limit");
        }
    }
}

/// A volume's settings, with the defaults filled in.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LimitsView {
    iops: Option<u64>,
    bytes_per_second: Option<u64>,
    burst_seconds: f64,
    weight: u64,
    /// The part of the last two seconds in which requests waited for a limit.
    throttled_ratio: Option<f64>,
    /// The total over the open attachments.
    throttled_seconds: Option<f64>,
}

impl LimitsView {
    /// Returns `None` if the volume has no setting.
    pub(super) fn of(volume: &rpc::Volume) -> Option<Self> {
        let rpc::VolumeLimits { iops, bytes_per_second, burst_ms, weight } = volume.limits?;
        Some(Self {
            iops,
            bytes_per_second,
            burst_seconds: burst_ms.unwrap_or(BURST_DEFAULT_MS) as f64 / 1e3,
            weight: weight.unwrap_or(WEIGHT_DEFAULT.into()),
            throttled_ratio: volume.throttling.map(|throttling| throttling.ratio),
            throttled_seconds: volume.throttling.map(|throttling| throttling.total_ms as f64 / 1e3),
        })
    }
}

impl fmt::Display for LimitsView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = [
            self.iops.map(|iops| format!("{iops} IOPS")),
            self.bytes_per_second.map(|bytes| format!("{}/s", ByteSize(bytes))),
        ];
        let limits: Vec<_> = limits.into_iter().flatten().collect();
        if limits.is_empty() {
            return write!(f, "no limits; weight {}", self.weight);
        }
        let burst = Span(Duration::from_millis((self.burst_seconds * 1e3).round() as u64));
        write!(
            f,
            "limited to {}, with a burst of {burst}; weight {}",
            limits.join(" and "),
            self.weight
        )?;
        if let Some((ratio, seconds)) = self.throttled_ratio.zip(self.throttled_seconds) {
            let percent = ratio * 100.0;
            write!(
                f,
                "\nthrottled {percent:.0}% of the time now, and for {seconds:.1}s in its open attachments"
            )?;
        }
        Ok(())
    }
}
