//! Compares the iSCSI target with the NBD gateway and with `tgt` over a raw device, all over TCP. Needs root.

use std::{
    net::TcpStream,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use tidewater_launcher::{Cluster, ClusterSpec, Companion, ExportSpec, Ports, wait_until};
use tidewater_proto::{iscsi, rpc::Durability};

use super::tidewater;
use crate::{
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const VOLUMES: [&str; 3] = ["nbd", "iscsi", "tgt"];
const INITIATOR: &str = "iqn.2026-01.example:bench";
const TGT_NAME: &str = "iqn.2026-01.example:tgt";
/// A measurement with 4 KiB requests covers this fraction of the volume.
const SMALL_SHARE: u64 = 4;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Size of each volume in MiB, which a measurement with 1 MiB requests covers once
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(4..=1 << 20))]
    mib: u64,
    /// Measurements of each job
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
}

#[derive(Clone, Copy)]
struct Job {
    is_write: bool,
    bytes: u64,
    depth: u32,
    count: u64,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let mut cluster =
        Cluster::start(ClusterSpec { metas: 1, chunkservers: 3, ..ClusterSpec::default() })?;
    for name in VOLUMES {
        cluster.create_volume(name, args.mib << 20, 3, Durability::Sync)?;
    }
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("nbd")])?;
    let mut ports = Ports::claim()?;
    let [own_portal, tgt_portal] =
        [ports.take()?, ports.take()?].map(|port| format!("127.0.0.1:{port}"));
    let created = tidewater(&cluster, &["iscsi", "create", "iscsi", "iscsi"])?;
    tidewater(&cluster, &["iscsi", "allow", "iscsi", INITIATOR, "--no-chap"])?;
    let _host =
        Companion::start(&cluster, "iscsi", &["iscsi", "run", "--listen", &own_portal], None)?;
    cluster.await_serving(&iscsi::program("iscsi"), 0, 0)?;
    let _tgt = Tgt::start(&cluster, &tgt_portal)?;
    let disks = [
        cluster.nbd_uri(gateway, "nbd"),
        disk(&own_portal, created["iqn"].as_str().context("no target name")?, 0),
        disk(&tgt_portal, TGT_NAME, 1),
    ];

    let large = Job { is_write: true, bytes: 1 << 20, depth: 8, count: args.mib };
    let small = Job { bytes: 4096, depth: 32, count: args.mib * 256 / SMALL_SHARE, ..large };
    // Reads must find data, and no measured write should allocate.
    disks.iter().try_for_each(|disk| large.measure(disk).map(drop))?;
    let columns = [
        Left("job"),
        Right("NBD IOPS"),
        Right("iSCSI IOPS"),
        Right("tgt IOPS"),
        Right("of NBD"),
        Right("of tgt"),
    ];
    println!("{}", table::header(&columns));
    for job in [Job { is_write: false, ..large }, Job { is_write: false, ..small }, large, small] {
        let mut samples = [Vec::new(), Vec::new(), Vec::new()];
        for round in 0..usize::from(args.rounds) {
            for side in (0..disks.len()).map(|turn| (round + turn) % disks.len()) {
                samples[side].push(job.measure(&disks[side])?);
            }
        }
        let [nbd, own, tgt] = samples.map(median);
        let verb = if job.is_write { "write" } else { "read" };
        let name = format!("{verb} {} KiB, depth {}", job.bytes >> 10, job.depth);
        let [of_nbd, of_tgt] = [nbd, tgt].map(|other| format!("{:.0} %", 100.0 * own / other));
        print_row![
            name,
            format!("{nbd:.0}"),
            format!("{own:.0}"),
            format!("{tgt:.0}"),
            of_nbd,
            of_tgt
        ];
    }
    Ok(())
}

fn disk(portal: &str, target: &str, lun: u8) -> String {
    let file = serde_json::json!({
        "driver": "iscsi", "transport": "tcp", "portal": portal, "target": target, "lun": lun, "initiator-name": INITIATOR,
    });
    format!("json:{}", serde_json::json!({ "file": file }))
}

fn tool(program: &str) -> Command {
    let mut command = Command::new(crate::fio::files().join("../scripts/iscsi-tool.sh"));
    command.arg(program);
    command
}

fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

impl Job {
    /// Returns the requests per second.
    fn measure(self, disk: &str) -> anyhow::Result<f64> {
        let Self { is_write, bytes, depth, count } = self;
        let write = if is_write { "-w --pattern 90" } else { "" };
        let options = format!("bench -f raw -t none -c {count} -d {depth} -s {bytes} {write}");
        let report = output(tool("qemu-img").args(options.split_whitespace()).arg(disk))?;
        let seconds = report.split_whitespace().skip_while(|&word| word != "completed").nth(2);
        Ok(count as f64
            / seconds.with_context(|| format!("no duration in {report:?}"))?.parse::<f64>()?)
    }
}

/// A `tgtd` that serves the raw device of the volume `tgt` as LUN 1.
struct Tgt<'a> {
    cluster: &'a Cluster,
    device: String,
    daemon: Option<Child>,
}

impl<'a> Tgt<'a> {
    fn start(cluster: &'a Cluster, portal: &str) -> anyhow::Result<Self> {
        let attached = tidewater(cluster, &["volume", "device", "attach", "tgt"])?;
        let device = attached["device"].as_str().context("no device")?.to_owned();
        let mut tgt = Self { cluster, device, daemon: None };
        // The first use unpacks the tools.
        output(tgt.command("tgtadm").arg("--version"))?;
        let mut daemon = tgt.command("tgtd");
        daemon.args(["--foreground", "--iscsi", &format!("portal={portal}")]).stderr(Stdio::null());
        tgt.daemon = Some(daemon.spawn()?);
        wait_until("tgtd", Duration::from_mins(1), || {
            TcpStream::connect(portal).map_err(|error| error.to_string())?;
            tgt.configure("target --op show").map_err(|error| error.to_string())
        })?;
        tgt.configure(&format!("target --op new --tid 1 --targetname {TGT_NAME}"))?;
        tgt.configure(&format!(
            "logicalunit --op new --tid 1 --lun 1 --bstype aio --backing-store {}",
            tgt.device
        ))?;
        // The same lengths as Tidewater's target, instead of tgt's small defaults.
        for key in ["MaxRecvDataSegmentLength", "MaxXmitDataSegmentLength", "FirstBurstLength"] {
            tgt.configure(&format!("target --op update --tid 1 --name {key} --value 262144"))?;
        }
        tgt.configure("target --op bind --tid 1 --initiator-address 127.0.0.1")?;
        Ok(tgt)
    }

    /// The control socket is private, so that a `tgtd` of the machine is left alone.
    fn command(&self, program: &str) -> Command {
        let mut command = tool(program);
        command.env("TGT_IPC_SOCKET", self.cluster.directory().join("tgt"));
        command
    }

    fn configure(&self, mode_and_options: &str) -> anyhow::Result<()> {
        output(
            self.command("tgtadm")
                .args(["--lld", "iscsi", "--mode"])
                .args(mode_and_options.split(' ')),
        )
        .map(drop)
    }
}

impl Drop for Tgt<'_> {
    fn drop(&mut self) {
        if let Some(daemon) = &mut self.daemon {
            drop(daemon.kill().and_then(|()| daemon.wait()));
        }
        if let Err(error) = tidewater(self.cluster, &["volume", "device", "detach", &self.device]) {
            eprintln!("cannot detach {}: {error}", self.device);
        }
    }
}
