//! Measures the write latency of a host with a slow system disk and a fast `--disk`, against a hand-made layout.

use std::{
    fs::{self, File},
    process::{Child, Command},
    time::Duration,
};

use anyhow::{Context as _, anyhow, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tidewater_client::{
    Cluster, Open, Volume,
    tls::{self, Credentials, Mode},
};
use tidewater_jepsen::disk::{Access, Effect, FaultyDisk, Rule, can_mount};
use tidewater_launcher::{PARENT_VARIABLE, Ports, ScratchDir, binary, wait_until};
use tidewater_proto::tls::HOST_ADMIN_DIR;
use tokio::runtime::Runtime;

use crate::{
    generator::{Mix, prefill, saturate},
    loop_device::LoopDevice,
    number::median,
    table::{self, RESULTS, print_row},
};

const DISK_BYTES: u64 = 4 << 30;
const SPAN_BYTES: u64 = 32 << 20;
const START_TIMEOUT: Duration = Duration::from_mins(2);
const ROUND: Duration = Duration::from_secs(1);

/// Each layout, the commands that prepare it, and its options of `setup`. The others are compared with the first.
const LAYOUTS: [(&str, &str, &str); 3] = [
    (
        "a hand-made layout",
        "mkfs.xfs -q $DISK; mkdir /srv/fast; mount -o noatime $DISK /srv/fast
         echo 'data-dir = \"/srv/fast/data\"' >> etc/chunkserver.toml",
        "--disk /srv/fast",
    ),
    ("`setup --disk DEVICE`", ":", "--disk $DISK"),
    ("`setup --disk DEVICE --journal system`", ":", "--disk $DISK --journal system"),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Rounds of one second for each layout
    #[arg(long, default_value_t = 11, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The delay of each sync of the system disk, in milliseconds
    #[arg(long, default_value_t = 5)]
    sync_ms: u64,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    can_mount().map_err(|reason| anyhow!(reason))?;
    let runtime = Runtime::new()?;
    let mut ports = Ports::claim()?;
    let mut hosts = Vec::new();
    for (_, preparation, options) in LAYOUTS {
        hosts.push(Host::start(preparation, options, &mut ports)?);
    }
    let effect = Effect::Delay(Duration::from_millis(args.sync_ms));
    for host in &hosts {
        host.system.add(Rule { access: Access::Sync, class: None, effect, one_in: 1 });
    }
    let mut samples = LAYOUTS.map(|_| Vec::new());
    for round in 0..args.rounds {
        for (host, samples) in hosts.iter().zip(&mut samples) {
            samples.push(runtime.block_on(host.median_write_us(round))?);
        }
    }
    let medians = samples.map(median);
    println!("{}", table::header(&RESULTS));
    for (index, (name, ..)) in LAYOUTS.into_iter().enumerate() {
        print_row![
            format!("median 4 KiB write with {name}"),
            format!("{:.0} µs, {:.0} %", medians[index], 100.0 * medians[index] / medians[0]),
            if index == 1 { "at most 120 %" } else { "-" }
        ];
    }
    Ok(())
}

/// A cluster of one host, which has its own `/var/lib` and `/srv`. The field order is the required drop order.
struct Host {
    setup: Child,
    endpoint: String,
    _disk: LoopDevice,
    system: FaultyDisk,
    directory: ScratchDir,
}

impl Host {
    fn start(preparation: &str, options: &str, ports: &mut Ports) -> anyhow::Result<Self> {
        let directory = ScratchDir::create(None)?;
        let root = directory.path();
        let system = FaultyDisk::mount_below(root, "system", 1)?;
        let disk = LoopDevice::create(&root.join("disk.img"), DISK_BYTES)?;
        let [meta, shard, console] = [ports.take()?, ports.take()?, ports.take()?];
        let endpoint = format!("127.0.0.1:{meta}");
        let script = format!(
            "mkdir etc srv; mount --bind srv /srv; mount --bind \"$SYSTEM\" /var/lib
             echo 'journal.size = \"128MiB\"' > etc/chunkserver.toml
             {preparation}
             exec \"$BINARY\" setup {options} --config-dir etc --name host --start foreground --timeout 1m \
                 --meta-listen {endpoint} --shard-listen 127.0.0.1:{shard} --console-listen 127.0.0.1:{console}"
        );
        let log = File::create(root.join("log"))?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", &script]).current_dir(root);
        command.env("DISK", disk.path()).env("SYSTEM", system.path()).env("BINARY", binary()?);
        command.env(PARENT_VARIABLE, std::process::id().to_string());
        let setup = command.stdout(log.try_clone()?).stderr(log).spawn()?;
        let host = Self { setup, endpoint, _disk: disk, system, directory };

        wait_until("`setup` to finish", START_TIMEOUT, || {
            let log = fs::read_to_string(host.directory.path().join("log")).unwrap_or_default();
            if log.contains("twjoin1_") { Ok(()) } else { Err(log) }
        })?;
        let mut create = Command::new(binary()?);
        create.env("TIDEWATER_CONFIG_DIR", host.directory.path().join("etc"));
        let ran = create
            .args("volume create v --size 1GiB --replicas 1 --timeout 1m".split(' '))
            .output()?;
        ensure!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
        Ok(host)
    }

    async fn open(&self) -> anyhow::Result<Volume> {
        let admin = self.directory.path().join("etc/tls").join(HOST_ADMIN_DIR);
        tls::install(Some(Credentials::load(admin, Mode::Require)?));
        let cluster = Cluster::builder().endpoints([&self.endpoint]).build()?;
        cluster.volume("v").open(Open::exclusive()).await.context("cannot open the volume")
    }

    async fn median_write_us(&self, round: u32) -> anyhow::Result<f64> {
        let volume = self.open().await?;
        if round == 0 {
            prefill(&volume, SPAN_BYTES).await?;
        }
        let latency_us =
            saturate(&volume, Mix::blocks(1, 0.0), SPAN_BYTES, ROUND, round.into()).await?;
        volume.close().await?;
        Ok(latency_us.value_at_quantile(0.5) as f64)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if kill_process(Pid::from_child(&self.setup), Signal::TERM).is_ok() {
            drop(self.setup.wait());
        }
    }
}
