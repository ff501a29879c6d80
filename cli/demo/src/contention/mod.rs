//! A cluster in which programs contend for scarce fast storage, for the demo, tests and benchmarks of the planner.
//!
//! Three slow servers hold every volume at the start. One fast server has room for one volume. The slow servers are
//! slow through device limits and the request rates are low, so a busy machine does not change the picture.
//!
//! [`fleet`] runs the same kind of load on equal servers.

pub mod fleet;
mod load;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

pub use load::{Load, Report, Timing};
use tidewater_base::failure::Failure;
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec};
use tidewater_proto::rpc;

/// The size of each volume.
pub const VOLUME_BYTES: u64 = 16 << 20;
/// The limit on operations per second of a slow server's device.
pub const SLOW_IOPS: u32 = 80;
/// A request rate that overloads a slow server.
pub const PEAK_RATE: f64 = 125.0;
/// The request rate between peaks.
pub const QUIET_RATE: f64 = 12.0;
/// The p99 latency target of each program.
pub const SLO: Duration = Duration::from_millis(250);
/// The fast server.
pub const FAST: Daemon = Daemon::Chunkserver(3);

/// The lowest request rate that counts as a peak.
pub(crate) const OVERLOAD_RATE: f64 = 1.2 * SLOW_IOPS as f64;
const PLACEMENT_LIMIT: Duration = Duration::from_mins(2);

/// A program, which uses one volume of the same name.
#[derive(Clone, Debug)]
pub struct Program {
    /// The name of the program and of its volume.
    pub name: String,
    /// Requests per second in each step. The list repeats, and must not be empty.
    pub rates: Vec<f64>,
}

impl Program {
    /// A program that peaks during the steps `peak` of a day of `day` steps.
    pub fn daily(name: &str, day: usize, peak: std::ops::Range<usize>) -> Self {
        let rate = |step| if peak.contains(&step) { PEAK_RATE } else { QUIET_RATE };
        Self { name: name.to_owned(), rates: (0..day).map(rate).collect() }
    }

    /// The request rate in `step`.
    pub fn rate(&self, step: usize) -> f64 {
        self.rates[step % self.rates.len()]
    }

    /// Whether the load in `step` is more than a slow server sustains.
    pub fn is_peak(&self, step: usize) -> bool {
        self.rate(step) >= OVERLOAD_RATE
    }

    /// The first step of each peak that starts before step `end`.
    pub fn peaks(&self, end: usize) -> impl Iterator<Item = usize> {
        (0..end).filter(|&step| self.is_peak(step) && (step == 0 || !self.is_peak(step - 1)))
    }
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Spec {
    /// The number of meta nodes.
    pub metas: usize,
    /// Parent of the cluster's directory. Defaults to `TMPDIR`.
    pub parent: Option<PathBuf>,
    /// The length of a step of the load, and the planner's interval.
    pub step: Duration,
    /// The programs.
    pub programs: Vec<Program>,
    /// Determines the data and the offsets.
    pub seed: u64,
}

/// Starts the cluster, fills the volumes on the slow servers and starts the load. The planner is in shadow mode,
/// with a cooldown of two steps and a probation of one.
///
/// # Errors
///
/// Fails if the cluster does not start or a volume cannot be filled.
pub fn start(spec: &Spec) -> Result<(Cluster, Load), Failure> {
    let slow = DeviceSpec { tier: rpc::Tier::Hdd, iops: Some(SLOW_IOPS), ..DeviceSpec::default() };
    // Migrations leave a tenth of a server free, so a second volume does not fit.
    let fast = DeviceSpec { capacity_bytes: 2 * VOLUME_BYTES, ..DeviceSpec::default() };
    let mut cluster = Cluster::start_named(ClusterSpec {
        chunkservers: 4,
        segment_bytes: VOLUME_BYTES,
        devices: vec![slow],
        devices_of: BTreeMap::from([(3, vec![fast])]),
        ..cluster_spec(spec)
    })?;
    let step_ms = spec.step.as_millis() as u64;
    let settings = rpc::SetPredictSettingsRequest {
        mode: Some("shadow".to_owned()),
        interval_ms: Some(step_ms),
        cooldown_ms: Some(2 * step_ms),
        probation_ms: Some(step_ms),
        ..Default::default()
    };
    cluster.block_on(cluster.control().set_predict_settings(settings))?;

    cordon(&cluster, FAST, true)?;
    let mut volumes = Vec::new();
    for Program { name, .. } in &spec.programs {
        volumes.push(cluster.create_volume(name, VOLUME_BYTES, 3, rpc::Durability::Sync)?.id);
    }
    let mut load = Load::prepare(cluster.endpoints(), spec)?;
    for (volume, Program { name, .. }) in volumes.into_iter().zip(&spec.programs) {
        cluster.await_full_redundancy(volume, PLACEMENT_LIMIT)?;
        set_slo(&cluster, name, SLO)?;
    }
    cordon(&cluster, FAST, false)?;
    load.begin();
    Ok((cluster, load))
}

/// The settings that do not depend on the servers' devices.
fn cluster_spec(spec: &Spec) -> ClusterSpec {
    ClusterSpec {
        metas: spec.metas,
        journal_bytes: 64 << 20,
        repair_delay: Duration::from_mins(1),
        slow_hold: Some(Duration::from_secs(3)),
        scrub_bytes_per_second: Some(0),
        parent: spec.parent.clone(),
        ..ClusterSpec::default()
    }
}

fn set_slo(cluster: &Cluster, program: &str, p99: Duration) -> Result<(), Failure> {
    let p99_us = Some(p99.as_micros() as u64);
    let slo = Some(rpc::Slo { program: program.to_owned(), p99_us, ..Default::default() });
    cluster
        .block_on(cluster.control().set_slo(rpc::SetSloRequest { slo, ..Default::default() }))?;
    Ok(())
}

fn cordon(cluster: &Cluster, daemon: Daemon, cordoned: bool) -> Result<(), Failure> {
    let server = cluster.server_run(daemon)?.server;
    let request = rpc::SetServerRequest { server, cordoned: Some(cordoned), draining: None };
    cluster.block_on(cluster.control().set_server(request))?;
    Ok(())
}

/// Sets the planner's mode, and whether it ignores forecasts.
///
/// # Errors
///
/// Fails if the cluster refuses the mode or does not answer.
pub fn set_mode(cluster: &Cluster, mode: &str, react_only: bool) -> Result<(), Failure> {
    let mode = Some(mode.to_owned());
    let react_only = Some(react_only);
    let request = rpc::SetPredictSettingsRequest { mode, react_only, ..Default::default() };
    cluster.block_on(cluster.control().set_predict_settings(request))?;
    Ok(())
}
