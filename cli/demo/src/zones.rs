//! `demo --scenario zones`: a program moves to another zone, its data follows, and its reads get faster again.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_base::failure::{Code, Failure};
use tidewater_client::{Open, Volume, blocking};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, is_interrupted};
use tidewater_proto::{
    rpc,
    units::{ByteSize, Span, counted},
};

use super::{
    Options, REPLICAS, VOLUME,
    links::{Links, ROUND_TRIP},
    pattern::{BLOCK_BYTES, fill},
    report::Screen,
};

/// One more than there are replicas, so that some segments need a copy.
const ZONES: usize = 4;
const SEGMENTS: usize = 12;
const SEGMENT_BYTES: u64 = 2 << 20;
const BLOCKS: u64 = SEGMENTS as u64 * SEGMENT_BYTES / BLOCK_BYTES as u64;
const STEP: Duration = Duration::from_secs(1);
/// The pause between reads, which leaves one server enough headroom for all of them.
const PAUSE: Duration = Duration::from_millis(3);
const STAY_LIMIT: Duration = Duration::from_mins(3);

pub(super) fn run(args: &Options, screen: &Screen) -> Result<(), Failure> {
    tidewater_launcher::stop_at_signal()?;
    screen.print_line(
        "tidewater demo: data follows its program to another zone; every read is checked",
    );
    let links = Arc::new(Links::default());
    let mut cluster = Cluster::start_named(ClusterSpec {
        metas: 1,
        chunkservers: ZONES,
        segment_bytes: SEGMENT_BYTES,
        journal_bytes: 64 << 20,
        // A stated capacity keeps other work on this machine's disk from making the servers look busy.
        devices: vec![DeviceSpec { iops: Some(50_000), ..DeviceSpec::default() }],
        parent: args.dir.clone(),
        zones: (0..ZONES).map(|i| (i, format!("z{}", i + 1))).collect(),
        hosts: (0..ZONES).map(|i| (Daemon::Chunkserver(i), Links::host(i))).collect(),
        relay: Some(Arc::<Links>::clone(&links)),
        slow_after: Some(Duration::ZERO),
        ..ClusterSpec::default()
    })?;
    screen.print_line(&format!(
        "started    {ZONES} chunkservers in {ZONES} zones; a round trip out of the program's zone takes {} more",
        Span(ROUND_TRIP)
    ));
    let _console = super::announce(args, &cluster, screen)?;
    let step_ms = STEP.as_millis() as u64;
    let settings = rpc::SetPredictSettingsRequest {
        interval_ms: Some(step_ms),
        cooldown_ms: Some(2 * step_ms),
        probation_ms: Some(step_ms),
        ..Default::default()
    };
    cluster.block_on(cluster.control().set_predict_settings(settings))?;
    let bytes = SEGMENTS as u64 * SEGMENT_BYTES;
    let volume = cluster.create_volume(VOLUME, bytes, REPLICAS, rpc::Durability::Sync)?.id;
    let seed = args.seed.unwrap_or_else(rand::random);
    screen.print_line(&format!(
        "volume     {}, {REPLICAS} replicas per segment   seed {seed}",
        ByteSize(bytes)
    ));
    let mut demo = Demo { cluster: &cluster, screen, links: &links, volume, seed, shown: 0 };
    match demo.run() {
        Err(_) if is_interrupted() => Err(Failure::new(Code::Interrupted, "interrupted")),
        Err(error) => {
            cluster.keep_directory();
            Err(Failure::new(Code::Unhealthy, format!("{error:#}"))
                .hint(format!("the logs are in {}", cluster.directory().display())))
        }
        Ok(()) => Ok(()),
    }
}

struct Demo<'a> {
    cluster: &'a Cluster,
    screen: &'a Screen,
    links: &'a Links,
    volume: u64,
    seed: u64,
    /// The id of the last decision that was printed.
    shown: u64,
}

impl Demo<'_> {
    fn run(&mut self) -> anyhow::Result<()> {
        let disk = self.start_program(0)?;
        let per_write = 256;
        for first in (0..BLOCKS).step_by(per_write) {
            let data: Vec<_> =
                (first..).take(per_write).flat_map(|block| self.content(block)).collect();
            disk.write_at(first * BLOCK_BYTES as u64, data)?;
        }
        self.read_until_local(&disk, 0)?;
        disk.close()?;
        let disk = self.start_program(ZONES - 1)?;
        let [before, after] = self.read_until_local(&disk, ZONES - 1)?;
        disk.close()?;
        self.screen.print_line(&format!(
            "result     all reads are local again; mean read latency went from {before:.2} ms to {after:.2} ms"
        ));
        Ok(())
    }

    fn start_program(&self, index: usize) -> anyhow::Result<blocking::Disk<Volume>> {
        let [host, zone] = ['h', 'z'].map(|prefix| format!("{prefix}{}", index + 1));
        self.screen.print_line(&format!("program    starts on host {host} in zone {zone}"));
        self.links.set_near(index);
        let options = Open::exclusive().program("db", &host);
        let options = options.topology(rpc::Topology { zone, host, ..Default::default() });
        Ok(blocking::Cluster::connect(self.cluster.endpoints())?.open(VOLUME, options)?)
    }

    /// Reads until the server with this index has led all segments for one step. Returns the mean latency in the
    /// first step and in that last one, in milliseconds.
    fn read_until_local(
        &mut self,
        disk: &blocking::Disk<Volume>,
        index: usize,
    ) -> anyhow::Result<[f64; 2]> {
        let (began, mut random) = (Instant::now(), StdRng::seed_from_u64(self.seed));
        let mut first = None;
        loop {
            let led = self.cluster.led(self.volume)?;
            let local = led.get(&Daemon::Chunkserver(index)).map_or(0, Vec::len);
            let (step, mut spent, mut reads) = (Instant::now(), Duration::ZERO, 0);
            while step.elapsed() < STEP {
                let (block, start) = (random.random_range(0..BLOCKS), Instant::now());
                let found =
                    disk.read_at(block * BLOCK_BYTES as u64, BLOCK_BYTES as u32).context("read")?;
                (spent, reads) = (spent + start.elapsed(), reads + 1);
                ensure!(found[..] == self.content(block), "wrong data in block {block}");
                thread::sleep(PAUSE);
            }
            let mean_ms = spent.as_secs_f64() * 1e3 / f64::from(reads);
            self.screen.print_line(&format!(
                "           mean {mean_ms:5.2} ms   {local:2} of {SEGMENTS} segments served in the program's zone"
            ));
            self.show_decisions()?;
            let first = *first.get_or_insert(mean_ms);
            if local == SEGMENTS {
                return Ok([first, mean_ms]);
            }
            ensure!(!is_interrupted(), "interrupted");
            ensure!(began.elapsed() < STAY_LIMIT, "the data did not follow the program");
        }
    }

    fn show_decisions(&mut self) -> anyhow::Result<()> {
        let all =
            self.cluster.block_on(self.cluster.control().list_decisions(rpc::Empty {}))?.decisions;
        for rpc::Decision { id, action, segments, proximity, .. } in all {
            if let Some(proximity) = proximity.filter(|_| id > self.shown) {
                self.shown = id;
                let segments = counted(segments, "segment");
                self.screen.print_line(&format!(
                    "{action:10} decision {id}: {segments} towards {}",
                    proximity.host
                ));
            }
        }
        Ok(())
    }

    fn content(&self, block: u64) -> [u8; BLOCK_BYTES] {
        let mut data = [0; BLOCK_BYTES];
        fill(&mut data, self.seed, block, 1);
        data
    }
}
