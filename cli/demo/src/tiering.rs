//! `demo --scenario tiering`: a range on an emulated HDD becomes hot, moves to NVMe and gets faster.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_base::{
    chart::draw_heat,
    failure::{Code, Failure},
};
use tidewater_launcher::{Cluster, ClusterSpec, DeviceSpec, ExportSpec, nbd_client::NbdClient};
use tidewater_proto::{rpc, units::Span};

use super::{
    Options, VOLUME,
    pattern::{BLOCK_BYTES, fill},
    report::Screen,
    slow_tier::{HDD_LATENCY, hard_disk},
};

const MIB: u64 = 1 << 20;
const VOLUME_CHUNKS: u64 = 128;
const NVME_BYTES: u64 = 32 * MIB;
const HOT_CHUNKS: std::ops::Range<u64> = 72..88;
/// Slow enough to watch the range move.
const MOVE_BYTES_PER_SECOND: u64 = 8 * MIB;
/// Large enough to bypass the block cache, so that every read reaches a device.
const READ_BYTES: usize = 64 << 10;
const STEP_LIMIT: Duration = Duration::from_secs(45);

pub(super) fn run(args: &Options, screen: &Screen) -> Result<(), Failure> {
    let seed = args.seed.unwrap_or_else(rand::random);
    tidewater_launcher::stop_at_signal()?;
    screen.print_line("tidewater demo: hot data moves from HDD to NVMe; every read is checked");
    let nvme = DeviceSpec { name: "nvme".into(), capacity_bytes: NVME_BYTES, ..Default::default() };
    let mut cluster = Cluster::start_named(ClusterSpec {
        metas: 1,
        chunkservers: 3,
        segment_bytes: VOLUME_CHUNKS * MIB,
        journal_bytes: 64 * MIB,
        parent: args.dir.clone(),
        devices: vec![nvme, hard_disk()],
        ..ClusterSpec::default()
    })?;
    screen.print_line(&format!(
        "started    3 chunkservers, each with {}MiB of NVMe and an HDD with one arm that seeks in {}",
        NVME_BYTES / MIB,
        Span(HDD_LATENCY)
    ));
    let _console = super::announce(args, &cluster, screen)?;
    cluster.create_volume(VOLUME, VOLUME_CHUNKS * MIB, 3, rpc::Durability::Sync)?;
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive(VOLUME)])?;
    let nbd =
        NbdClient::connect(cluster.address(gateway), VOLUME, STEP_LIMIT).context("connect")?;
    let mut demo = Demo { cluster, nbd, screen, seed, random: StdRng::seed_from_u64(seed) };
    demo.store_on_hdd()?;
    demo.promote()
}

struct Demo<'a> {
    cluster: Cluster,
    nbd: NbdClient,
    screen: &'a Screen,
    seed: u64,
    random: StdRng,
}

impl Demo<'_> {
    fn store_on_hdd(&mut self) -> Result<(), Failure> {
        self.set_policy(rpc::TierPolicy { pin: rpc::Tier::Hdd.into(), ..Default::default() })?;
        self.screen.print_line(&format!(
            "writing    {VOLUME_CHUNKS}MiB, pinned to HDD   seed {}",
            self.seed
        ));
        for offset in (0..VOLUME_CHUNKS).map(|chunk| chunk * MIB) {
            check_interrupt()?;
            self.nbd.write(offset, &self.content(offset, MIB as usize), false).context("write")?;
        }
        self.cluster.await_condition("the volume to reach the HDD", STEP_LIMIT, |cluster| {
            let map = heat_map(cluster).map_err(|error| error.message)?;
            let on_hdd: u64 = map.cells.iter().map(|cell| cell.tier_chunks[2]).sum();
            (on_hdd == VOLUME_CHUNKS).then_some(()).ok_or(format!("{on_hdd} MiB are there"))
        })?;
        Ok(())
    }

    fn promote(&mut self) -> Result<(), Failure> {
        let first = HOT_CHUNKS.start;
        let end = HOT_CHUNKS.end;
        self.screen.print_line(&format!("reading    at random between {first}MiB and {end}MiB"));
        let (before, _) = self.read_for_a_second()?;
        self.read_for_a_second()?;
        self.draw()?;
        let move_bytes_per_second = Some(MOVE_BYTES_PER_SECOND);
        self.set_policy(rpc::TierPolicy { move_bytes_per_second, ..Default::default() })?;
        self.screen.print_line("policy     automatic");
        let deadline = Instant::now() + STEP_LIMIT;
        while self.read_for_a_second()?.1 < end - first {
            if Instant::now() > deadline {
                self.cluster.keep_directory();
                return Err(Failure::new(Code::TimedOut, "the hot range did not reach NVMe")
                    .hint(format!("the logs are in {}", self.cluster.directory().display())));
            }
        }
        let (after, _) = self.read_for_a_second()?;
        self.draw()?;
        self.screen.print_line(&format!(
            "result     the hot range is on NVMe; mean read latency went from {before:.2} ms to {after:.2} ms"
        ));
        Ok(())
    }

    /// Returns the mean latency in milliseconds, and the hot chunks that are on NVMe.
    fn read_for_a_second(&mut self) -> Result<(f64, u64), Failure> {
        let mut spent = Duration::ZERO;
        let mut reads = 0;
        let mut found = vec![0; READ_BYTES];
        while spent < Duration::from_secs(1) {
            check_interrupt()?;
            let size = READ_BYTES as u64;
            let range = HOT_CHUNKS.start * MIB / size..HOT_CHUNKS.end * MIB / size;
            let offset = self.random.random_range(range) * size;
            let began = Instant::now();
            self.nbd.read(offset, &mut found).context("read")?;
            spent += began.elapsed();
            reads += 1;
            if found != self.content(offset, READ_BYTES) {
                self.cluster.keep_directory();
                return Err(Failure::new(
                    Code::Unhealthy,
                    format!("wrong data at offset {offset}"),
                ));
            }
        }
        let map = heat_map(&self.cluster)?;
        let hot = map.cells.iter().filter(|cell| HOT_CHUNKS.contains(&cell.index.into()));
        let promoted = hot.map(|cell| cell.tier_chunks[0]).sum();
        let mean_ms = spent.as_secs_f64() * 1e3 / f64::from(reads);
        self.screen.print_line(&format!(
            "           {reads:5} reads/s   mean {mean_ms:5.2} ms   {promoted:2} of {} MiB on NVMe",
            HOT_CHUNKS.count()
        ));
        Ok((mean_ms, promoted))
    }

    fn content(&self, offset: u64, bytes: usize) -> Vec<u8> {
        let mut data = vec![0; bytes];
        for (number, block) in (offset / BLOCK_BYTES as u64..).zip(data.chunks_mut(BLOCK_BYTES)) {
            fill(block, self.seed, number, 1);
        }
        data
    }

    fn set_policy(&self, policy: rpc::TierPolicy) -> Result<(), Failure> {
        let request =
            rpc::SetTierPolicyRequest { scope: None, policy: Some(policy), actor: "demo".into() };
        self.cluster.block_on(self.cluster.control().set_tier_policy(request))?;
        Ok(())
    }

    fn draw(&self) -> Result<(), Failure> {
        for row in draw_heat(&heat_map(&self.cluster)?) {
            self.screen.print_line(&row);
        }
        Ok(())
    }
}

fn heat_map(cluster: &Cluster) -> Result<rpc::HeatMap, Failure> {
    let request = rpc::HeatMapRequest { volume: VOLUME.into(), cells: VOLUME_CHUNKS as u32 };
    Ok(cluster.block_on(cluster.control().get_heat_map(request))?)
}

fn check_interrupt() -> Result<(), Failure> {
    if tidewater_launcher::is_interrupted() {
        Err(Failure::new(Code::Interrupted, "interrupted"))
    } else {
        Ok(())
    }
}
