//! Measures how long requests wait for a sick or slow disk, what a pause costs, and whether saturated but sound disks are blamed.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Context as _;
use tidewater_client::{Open, Volume};
use tidewater_jepsen::disk::{Access, Class, Effect, FaultyDisk, Rule};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, ScratchDir, scrape};
use tidewater_proto::rpc::{self, Tier};

use crate::{
    generator::{Mix, prefill, saturate},
    table::{self, RESULTS, print_row},
};

const SERVERS: usize = 3;
const VOLUME_BYTES: u64 = 96 << 20;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Instead of injecting faults, saturate slow disks for this many minutes
    #[arg(long)]
    soak_minutes: Option<u64>,
}

/// A filled volume on faulty disks, with production settings. The field order is the required drop order.
struct Scene {
    volume: Volume,
    cluster: Cluster,
    disks: Vec<FaultyDisk>,
    id: u64,
    _directory: ScratchDir,
}

impl Scene {
    fn start(devices: Vec<DeviceSpec>) -> anyhow::Result<Self> {
        let directory = ScratchDir::create(None)?;
        let mount = |server| FaultyDisk::mount_below(directory.path(), server, 1);
        let disks = (0..SERVERS).map(mount).collect::<Result<Vec<_>, _>>()?;
        let cluster = Cluster::start(ClusterSpec {
            chunkservers: SERVERS,
            segment_bytes: 16 << 20,
            cache_bytes: Some(4 << 20),
            devices,
            folders: (0..)
                .map(Daemon::Chunkserver)
                .zip(disks.iter().map(|disk| disk.path().to_path_buf()))
                .collect(),
            ..ClusterSpec::default()
        })?;
        let id = cluster.create_volume("v", VOLUME_BYTES, 3, rpc::Durability::Sync)?.id;
        let volume = cluster.block_on(async {
            let volume = cluster.control().volume("v").open(Open::exclusive()).await?;
            prefill(&volume, VOLUME_BYTES).await?;
            anyhow::Ok(volume)
        })?;
        cluster.destage()?;
        Ok(Self { volume, cluster, disks, id, _directory: directory })
    }

    /// Returns the longest request in seconds, and the codes that `health` reported meanwhile.
    fn load(&self, mix: Mix, time: Duration) -> anyhow::Result<(f64, BTreeSet<String>)> {
        let mut codes = BTreeSet::new();
        let poll = async {
            loop {
                let health = self.cluster.control().get_health(rpc::Empty {}).await?;
                codes.extend(health.groups.into_iter().map(|group| group.code));
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        };
        let latency_us = self.cluster.block_on(async {
            tokio::select! {
                found = saturate(&self.volume, mix, VOLUME_BYTES, time, 1) => found,
                error = poll => error,
            }
        })?;
        Ok((latency_us.max() as f64 / 1e6, codes))
    }

    /// The bytes that all servers have read for learners.
    fn copied_bytes(&self) -> anyhow::Result<f64> {
        let copied = |server| {
            let text = scrape::metrics(self.cluster.metrics_address(Daemon::Chunkserver(server)))?;
            scrape::total(&text, "tidewater_rebuild_bytes_total").context("no metric of rebuilds")
        };
        (0..SERVERS).map(copied).sum()
    }

    fn epochs(&self) -> anyhow::Result<u64> {
        Ok(self.cluster.segments(self.id)?.iter().map(|segment| segment.epoch).sum())
    }
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    println!("{}", table::header(&RESULTS));
    if let Some(minutes) = args.soak_minutes {
        return soak(minutes);
    }
    let reads = &[Access::Read][..];
    let all = &[Access::Read, Access::Write, Access::Sync][..];
    for (fault, tier, accesses, class, effect) in [
        ("every read fails", Tier::Nvme, reads, Some(Class::Slots), Effect::Fail(5)),
        ("reads hang", Tier::Nvme, reads, Some(Class::Slots), Effect::Hang),
        ("the device and the journal hang", Tier::Nvme, all, None, Effect::Hang),
        ("an HDD hangs", Tier::Hdd, all, Some(Class::Slots), Effect::Hang),
    ] {
        let scene = Scene::start(vec![DeviceSpec { tier, ..DeviceSpec::default() }])?;
        for &access in accesses {
            scene.disks[0].add(Rule { access, class, effect, one_in: 1 });
        }
        let found = scene.load(Mix::blocks(4, 0.7), Duration::from_secs(8));
        scene.disks[0].heal();
        let (longest, codes) = found?;
        let most = if tier == Tier::Hdd { 10 } else { 3 };
        print_row![
            format!("longest request when {fault}"),
            format!("{longest:.1} s, {codes:?}"),
            format!("at most {most} s")
        ];
    }
    // Only a device with a primary delays reads, and the server chooses the devices.
    pause(0)?;
    pause(1)?;
    beside_a_stream()
}

/// Pauses one of a server's two devices under reads.
fn pause(device: u8) -> anyhow::Result<()> {
    let second = DeviceSpec { name: "d1".to_owned(), ..DeviceSpec::default() };
    let mut scene = Scene::start(vec![DeviceSpec::default(), second])?;
    for access in [Access::ReadDevice(device), Access::WriteDevice(device)] {
        scene.disks[0].add(Rule { access, class: None, effect: Effect::Hang, one_in: 1 });
    }
    let found = scene.load(Mix::blocks(4, 1.0), Duration::from_secs(20));
    scene.disks[0].heal();
    let (longest, codes) = found?;
    anyhow::ensure!(codes.contains("DEVICE_SICK"), "no read has reached the paused device");
    scene.cluster.await_full_redundancy(scene.id, Duration::from_mins(2))?;
    print_row![
        format!("longest request when device {device} of two pauses for 20 s"),
        format!("{longest:.1} s, {codes:?}"),
        "at most 3 s"
    ];
    let share = scene.copied_bytes()? / (VOLUME_BYTES / 2) as f64;
    print_row![
        "share of that device's data that is copied",
        format!("{:.1} %", 100.0 * share),
        "under 1 %"
    ];
    Ok(())
}

/// Measures one volume's small writes while another saturates the disks, which also hold the journals.
fn beside_a_stream() -> anyhow::Result<()> {
    const SPAN_BYTES: u64 = 16 << 20;
    // A p99 needs about 1,000 samples, and each small write takes some 50 ms.
    const TIME: Duration = Duration::from_mins(1);
    let scene = Scene::start(vec![DeviceSpec::default()])?;
    scene.cluster.create_volume("stream", SPAN_BYTES, 3, rpc::Durability::Sync)?;
    for disk in &scene.disks {
        disk.add(Rule {
            access: Access::Write,
            class: None,
            effect: Effect::Throttle(40 << 20),
            one_in: 1,
        });
    }
    let large = Mix { sequential: true, ..Mix::random("", 1 << 20, 16, 0.0) };
    let (small, large) = scene.cluster.block_on(async {
        let stream = scene.cluster.control().volume("stream").open(Open::exclusive()).await?;
        tokio::try_join!(
            saturate(&scene.volume, Mix::blocks(1, 0.0), VOLUME_BYTES, TIME, 1),
            saturate(&stream, large, SPAN_BYTES, TIME, 2),
        )
    })?;
    print_row![
        "p99 of 4 KiB writes beside a stream, on disks of 40 MiB/s",
        format!(
            "{} ms (median {}, longest {}, of {}), at {} MiB/s",
            small.value_at_quantile(0.99) / 1_000,
            small.value_at_quantile(0.5) / 1_000,
            small.max() / 1_000,
            small.len(),
            large.len() / TIME.as_secs()
        ),
        "under 100 ms"
    ];
    Ok(())
}

fn soak(minutes: u64) -> anyhow::Result<()> {
    let scene = Scene::start(vec![DeviceSpec {
        tier: Tier::Hdd,
        iops: Some(100),
        bytes_per_second: Some(20 << 20),
        ..DeviceSpec::default()
    }])?;
    let effect = Effect::Delay(Duration::from_millis(8));
    for disk in &scene.disks {
        for access in [Access::Read, Access::Write] {
            disk.add(Rule { access, class: None, effect, one_in: 1 });
        }
    }
    let before = scene.epochs()?;
    let (longest, codes) =
        scene.load(Mix::random("", 16 << 10, 32, 0.5), Duration::from_mins(minutes))?;
    print_row![
        format!("{minutes} minutes of saturating load on slow disks"),
        format!(
            "{} set changes, findings {codes:?}, longest request {longest:.1} s",
            scene.epochs()? - before
        ),
        "no change, no false finding"
    ];
    Ok(())
}
