//! One run of a load generator. Runs are short, so a sample omits the generator's start and exit.

use std::{fs, process::Command, time::Duration};

use anyhow::Context as _;
use hdrhistogram::Histogram;
use serde_json::Value;

use crate::{
    fio::{self, Device},
    generator::Mix,
    machine::own_cpu_seconds,
};

/// Reports all devices, reads and writes as one job.
const FIO_OPTIONS: &str = "--time_based=1 --random_generator=tausworthe64 --group_reporting=1 --disk_util=0 \
                           --unified_rw_reporting=1 --lat_percentiles=1 --percentile_list=99";

#[derive(Debug, PartialEq)]
pub(super) struct Sample {
    pub(super) requests: f64,
    /// Requests per second.
    pub(super) rate: f64,
    pub(super) p99_us: f64,
    /// CPU time of the generator, with the client library in it.
    pub(super) cpu_seconds: f64,
}

impl Sample {
    /// Runs `job` on all `devices` at once. `options` override fio's other options.
    pub(super) fn of_fio(
        devices: &[Device],
        job: Mix,
        time: Duration,
        options: &str,
    ) -> anyhow::Result<Self> {
        let kind = if job.sequential { "--rw=rw" } else { "--rw=randrw" };
        let block = format!("--bs={}", job.block_bytes);
        let depth = format!("--iodepth={}", job.depth);
        let options = format!(
            "--rwmixread={:.0} --runtime={}ms {FIO_OPTIONS} {options}",
            100.0 * job.read_ratio,
            time.as_millis()
        );
        let report = devices[0].scratch.join("fio.json");
        let mut command = Command::new("fio");
        command.arg("--output-format=json").arg("--output").arg(&report);
        for device in devices {
            command.args(device.command([kind, &block, &depth]).get_args());
            command.args(options.split_whitespace());
        }
        fio::run(&mut command, &devices[0].servers)?;
        let text = fs::read_to_string(report)?;
        Self::parse(&text).with_context(|| format!("fio reports no completed request: {text}"))
    }

    fn parse(report: &str) -> Option<Self> {
        // An engine's messages may precede the results.
        let results: Value = serde_json::from_str(&report[report.find('{')?..]).ok()?;
        let number = |path| results["jobs"][0].pointer(path)?.as_f64();
        let cpu_percent = number("/usr_cpu")? + number("/sys_cpu")?;
        Some(Self {
            requests: number("/mixed/total_ios").filter(|&requests| requests > 0.0)?,
            rate: number("/mixed/iops")?,
            p99_us: number("/mixed/lat_ns/percentile/99.000000")? / 1e3,
            cpu_seconds: cpu_percent / 100.0 * number("/job_runtime")? / 1e3,
        })
    }

    /// Measures a generator in this process, which starts requests for `time` and returns their latencies.
    pub(super) fn of_own(
        job: Mix,
        time: Duration,
        generate: impl FnOnce() -> anyhow::Result<Histogram<u64>>,
    ) -> anyhow::Result<Self> {
        let cpu_before = own_cpu_seconds();
        let latency_us = generate()?;
        let requests = latency_us.len() as f64;
        Ok(Self {
            requests,
            // The last request of each worker completes after the time is up.
            rate: (requests - job.depth as f64) / time.as_secs_f64(),
            p99_us: latency_us.value_at_quantile(0.99) as f64,
            cpu_seconds: own_cpu_seconds() - cpu_before,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fio_report_yields_cpu_seconds_and_needs_a_request() {
        let report = r#"fio: connected
            {"jobs": [{"job_runtime": 2000, "usr_cpu": 5.0, "sys_cpu": 20.0,
            "mixed": {"total_ios": 800, "iops": 400.0, "lat_ns": {"percentile": {"99.000000": 7000}}}}]}"#;
        let expected = Sample { requests: 800.0, rate: 400.0, p99_us: 7.0, cpu_seconds: 0.5 };
        assert_eq!(Sample::parse(report), Some(expected));
        assert_eq!(Sample::parse(&report.replace("800", "0")), None);
    }
}
