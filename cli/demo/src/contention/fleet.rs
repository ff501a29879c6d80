//! Equal, throttled servers with striped volumes whose hot segments collide.
//!
//! The last segment of each volume is hot: it receives most reads and all writes. A server sustains the peak of one
//! hot segment, but not of two. Programs 0 and 1 start with the same primary, as do 2 and 3, and so on. A handover
//! separates each of the first three pairs. The last four programs share three servers, so one of them needs a copy.

use std::time::Duration;

use anyhow::Context as _;
use tidewater_base::failure::{Code, Failure};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec};
use tidewater_proto::rpc;

use super::{Load, PLACEMENT_LIMIT, Program, Spec, VOLUME_BYTES, cordon, load::Mix, set_slo};
use crate::pattern::BLOCK_BYTES;

/// The number of chunkservers.
pub const SERVERS: usize = 6;
/// The limit on operations per second of each server's device.
pub const IOPS: u32 = 60;
/// The number of segments in each volume.
pub const SEGMENTS: u32 = 8;
/// The index of each volume's hot segment.
pub const HOT_SEGMENT: u32 = SEGMENTS - 1;
/// A request rate at which two hot segments overload their primary.
pub const PEAK_RATE: f64 = 40.0;
/// The request rate between peaks.
pub const QUIET_RATE: f64 = 2.0;
/// The p99 latency target of each program.
pub const SLO: Duration = Duration::from_millis(500);
/// The most programs in one run.
pub const PROGRAMS_MAX: usize = HOMES.len();

const SEGMENT_BYTES: u64 = VOLUME_BYTES / SEGMENTS as u64;
/// A client repeats an unanswered request about once a second. The requests of two programs must therefore number
/// well under [`IOPS`], or the repeats alone keep an overloaded server saturated.
const SLOTS: usize = 20;
const MIX: Mix = Mix {
    hot_start: (VOLUME_BYTES - SEGMENT_BYTES) as usize,
    hot_share: 0.9,
    write_every: 40,
    slots: SLOTS,
};
/// The chunkservers of each program's hot segment at the start, with the primary first.
const HOMES: [[usize; 3]; 10] = [
    [3, 4, 0],
    [3, 4, 0],
    [4, 5, 1],
    [4, 5, 1],
    [5, 3, 2],
    [5, 3, 2],
    [0, 1, 2],
    [0, 1, 2],
    [1, 2, 0],
    [1, 2, 0],
];

/// A program that peaks at [`PEAK_RATE`] during the steps `peak` of a day of `day` steps.
pub fn daily(name: &str, day: usize, peak: std::ops::Range<usize>) -> Program {
    let rate = |step| if peak.contains(&step) { PEAK_RATE } else { QUIET_RATE };
    Program { name: name.to_owned(), rates: (0..day).map(rate).collect() }
}

/// Starts the cluster and the load. The planner is off, with an interval of one step, a cooldown of two and a
/// probation of four.
///
/// # Errors
///
/// As [`prepare`].
pub fn start(spec: &Spec) -> Result<(Cluster, Load), Failure> {
    let (cluster, mut load) = prepare(spec)?;
    begin(&cluster, &mut load, spec.step)?;
    Ok((cluster, load))
}

/// Does what [`start`] does after [`prepare`].
pub(crate) fn begin(cluster: &Cluster, load: &mut Load, step: Duration) -> Result<(), Failure> {
    let step_ms = step.as_millis() as u64;
    let settings = rpc::SetPredictSettingsRequest {
        interval_ms: Some(step_ms),
        cooldown_ms: Some(2 * step_ms),
        probation_ms: Some(4 * step_ms),
        ..Default::default()
    };
    cluster.block_on(cluster.control().set_predict_settings(settings))?;
    load.begin();
    Ok(())
}

/// Starts the cluster and fills the volumes, but does not begin the load. The planner is off, and its other settings
/// are the defaults.
///
/// # Errors
///
/// Fails if there are more than [`PROGRAMS_MAX`] programs, the cluster does not start or a volume cannot be filled.
pub fn prepare(spec: &Spec) -> Result<(Cluster, Load), Failure> {
    if spec.programs.len() > PROGRAMS_MAX {
        let message = format!("a fleet runs at most {PROGRAMS_MAX} programs");
        return Err(Failure::new(Code::Usage, message));
    }
    let device = DeviceSpec { tier: rpc::Tier::Hdd, iops: Some(IOPS), ..DeviceSpec::default() };
    let mut cluster = Cluster::start_named(ClusterSpec {
        chunkservers: SERVERS,
        segment_bytes: SEGMENT_BYTES,
        devices: vec![device],
        ..super::cluster_spec(spec)
    })?;
    super::set_mode(&cluster, "off", false)?;
    let mut volumes = Vec::new();
    for (Program { name, .. }, home) in spec.programs.iter().zip(HOMES) {
        volumes.push(cluster.create_volume(name, VOLUME_BYTES, 3, rpc::Durability::Sync)?.id);
        place_hot_segment(&cluster, name, home)?;
        set_slo(&cluster, name, SLO)?;
    }
    let load = Load::with_mix(cluster.endpoints(), spec, MIX)?;
    for (volume, [primary, ..]) in volumes.into_iter().zip(HOMES) {
        cluster.await_full_redundancy(volume, PLACEMENT_LIMIT)?;
        let to_server = cluster.server_run(Daemon::Chunkserver(primary))?.server;
        let request =
            rpc::MovePrimaryRequest { volume, index: HOT_SEGMENT, to_server, ..Default::default() };
        cluster.await_condition("a hot segment's primary to move", PLACEMENT_LIMIT, |cluster| {
            let moved = cluster.block_on(cluster.control().move_primary(request.clone()));
            moved.map_err(|error| error.to_string())
        })?;
    }
    Ok((cluster, load))
}

/// Writes to the hot segment while only `home` accepts replicas. A migration would pin the volume.
fn place_hot_segment(cluster: &Cluster, volume: &str, home: [usize; 3]) -> Result<(), Failure> {
    let cordon_others = |cordoned| {
        let mut others = (0..SERVERS).filter(|index| !home.contains(index));
        others.try_for_each(|index| cordon(cluster, Daemon::Chunkserver(index), cordoned))
    };
    cordon_others(true)?;
    let written = cluster.block_on(async {
        let options = Open::exclusive().program(volume, "1").io_timeout(PLACEMENT_LIMIT);
        let opened = cluster.control().volume(volume).open(options).await?;
        opened.write_at(MIX.hot_start as u64, vec![1; BLOCK_BYTES]).await?;
        anyhow::Ok(opened.close().await?)
    });
    written.with_context(|| format!("cannot place the hot segment of volume {volume}"))?;
    cordon_others(false)
}
