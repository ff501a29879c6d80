//! Compares a FUSE mount with the NBD gateway, and kills the mount's server under a verified load. Needs root.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tidewater_launcher::{Cluster, ClusterSpec, ExportSpec, isolate_mounts, wait_until};
use tidewater_proto::rpc::Durability;

use crate::{
    fio::Device,
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const SPAN_BYTES: u64 = 512 << 20;
const JOBS: [&str; 4] =
    ["randread-4k-qd32", "seqread-1m-qd8", "seqwrite-1m-qd8", "randwrite-4k-qd32"];
/// Time under load between two kills.
const SERVING: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Shorter and fewer runs
    #[arg(long)]
    quick: bool,
    /// Kills of the mount's server
    #[arg(long, default_value_t = 50)]
    kills: usize,
}

struct Mounted<'a> {
    cluster: &'a Cluster,
    directory: PathBuf,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let spec = ClusterSpec { metas: 1, chunkservers: 3, ..ClusterSpec::default() };
    let mut cluster = Cluster::start(spec)?;
    isolate_mounts(cluster.directory()).context("mounting needs root")?;
    for name in ["exported", "mounted"] {
        cluster.create_volume(name, 2 * SPAN_BYTES, 3, Durability::Sync)?;
    }
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("exported")])?;
    let uri = cluster.nbd_unix_uri(gateway, "exported").context("the socket's path is too long")?;
    let mounted = Mounted { cluster: &cluster, directory: cluster.directory().join("mnt") };
    let point = mounted.directory.display().to_string();
    mounted.volume(&["mount", "mounted", &point, "--format", "--driver", "fuse"])?;

    let engines = [
        ["--ioengine=nbd".to_owned(), format!("--uri={uri}")],
        ["--ioengine=libaio".to_owned(), format!("--filename={point}/speed")],
    ];
    let sides = engines.map(|engine| Device {
        engine: engine.into(),
        variables: Vec::new(),
        bytes: SPAN_BYTES,
        servers: cluster.pids(),
        scratch: cluster.directory().to_path_buf(),
    });
    compare(&sides, args.quick)?;

    let pauses = mounted.kill_under_load(args.kills)?;
    mounted.volume(&["unmount", &point])?;
    let attached = mounted.volume(&["device", "attach", "mounted"])?;
    let device = attached["device"].as_str().context("no device")?;
    let checked = Command::new("/sbin/e2fsck").args(["-fn", device]).output();
    mounted.volume(&["device", "detach", device])?;
    ensure!(checked?.status.success(), "e2fsck found errors");
    println!("\n{} kills under fio verify: no I/O error, and e2fsck is clean", args.kills);
    let middle = median(pauses.until_serving);
    let longest = pauses.longest_io;
    println!(
        "median time until a new server serves: {middle:.2} s; slowest request: {longest:.2} s"
    );
    Ok(())
}

fn compare(sides: &[Device; 2], quick: bool) -> anyhow::Result<()> {
    let (rounds, seconds) = if quick { (3, 2) } else { (5, 5) };
    sides.iter().try_for_each(Device::fill)?;
    let columns = [Left("job"), Right("gateway IOPS"), Right("mount IOPS"), Right("ratio")];
    println!("{}", table::header(&columns));
    for job in JOBS {
        let mut samples = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for side in [round % 2, 1 - round % 2] {
                samples[side].push(sides[side].measure("mount", job, seconds)?.iops);
            }
        }
        let [gateway, mount] = samples.map(median);
        let ratio = format!("{:.0} %", 100.0 * mount / gateway);
        print_row![job, format!("{gateway:.0}"), format!("{mount:.0}"), ratio];
    }
    Ok(())
}

/// In seconds.
struct Pauses {
    until_serving: Vec<f64>,
    longest_io: f64,
}

impl Mounted<'_> {
    /// Runs a `tidewater volume` command, and returns its output.
    fn volume(&self, args: &[&str]) -> anyhow::Result<Value> {
        super::tidewater(self.cluster, &[&["volume"], args].concat())
    }

    /// Waits for a server other than `old`, and returns its process id.
    fn server(&self, old: i64) -> anyhow::Result<i64> {
        let serving = || {
            let listed = self.volume(&["device", "list"]).map_err(|error| error.to_string())?;
            let mut devices = listed["items"].as_array().into_iter().flatten();
            let own =
                devices.find(|device| device["directory"].as_str() == self.directory.to_str());
            let pid = own
                .filter(|own| own["state"] == "serving")
                .and_then(|own| own["serverPid"].as_i64());
            pid.filter(|&pid| pid != old).ok_or_else(|| listed.to_string())
        };
        Ok(wait_until("a new server", Duration::from_mins(1), serving)?)
    }

    fn kill_under_load(&self, kills: usize) -> anyhow::Result<Pauses> {
        let report = self.cluster.directory().join("verify.json");
        let mut fio = Command::new("fio");
        fio.current_dir(&self.directory).arg("--output").arg(&report).stdout(Stdio::null());
        let job = "--output-format=json --name=verify --thread --ioengine=libaio --direct=1 --iodepth=32 --rw=randwrite \
             --bsrange=4k-128k --size=128m --loops=100000 --fsync=256 --verify=crc32c --verify_backlog=256 \
             --verify_fatal=1 --verify_state_save=0";
        let mut fio = fio.args(job.split_whitespace()).spawn()?;
        let mut server = self.server(0)?;
        let mut until_serving = Vec::new();
        for _ in 0..kills {
            thread::sleep(SERVING);
            ensure!(fio.try_wait()?.is_none(), "fio has failed");
            let began = Instant::now();
            kill_process(Pid::from_raw(server as i32).context("no process id")?, Signal::KILL)?;
            server = self.server(server)?;
            until_serving.push(began.elapsed().as_secs_f64());
        }
        thread::sleep(SERVING);
        kill_process(Pid::from_child(&fio), Signal::INT)?;
        fio.wait()?;
        // fio reports the signal before its results.
        let text = std::fs::read_to_string(report)?;
        let results: Value = serde_json::from_str(&text[text.find('{').context("no results")?..])?;
        let job = &results["jobs"][0];
        ensure!(job["error"] == 0 && job["read"]["io_bytes"] != 0, "fio has failed: {text}");
        let slowest = ["read", "write", "sync"]
            .map(|kind| job[kind]["lat_ns"]["max"].as_f64().unwrap_or(0.0));
        Ok(Pauses { until_serving, longest_io: slowest.into_iter().fold(0.0, f64::max) / 1e9 })
    }
}

impl Drop for Mounted<'_> {
    /// After a failure, the mount's processes would otherwise outlive the cluster.
    fn drop(&mut self) {
        drop(self.volume(&["unmount", "--force", &self.directory.display().to_string()]));
    }
}
