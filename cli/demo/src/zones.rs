//! `demo --scenario zones`: data follows three programs to their zones, by a copy, after an attach, and after an
//! announced move.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_base::failure::{Code, Failure};
use tidewater_client::{Handover, Open, Volume, blocking};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, is_interrupted};
use tidewater_proto::{rpc, units::counted};

use super::{
    Options, REPLICAS,
    links::Links,
    pattern::{BLOCK_BYTES, fill},
    report::Screen,
};

const ZONES: usize = 4;
/// The zone that starts without replicas. Its server has no relay, so local reads there cost what they really cost.
const EMPTY_ZONE: usize = ZONES - 1;
const SEGMENTS: usize = 10;
const SEGMENT_BYTES: u64 = 1 << 20;
const SEGMENT_BLOCKS: u64 = SEGMENT_BYTES / BLOCK_BYTES as u64;
const BLOCKS: u64 = SEGMENTS as u64 * SEGMENT_BLOCKS;
/// The planner's interval while a copy is awaited.
const STEP: Duration = Duration::from_secs(1);
const MEASUREMENT: Duration = Duration::from_secs(2);
/// The time between two looks at the primaries.
const POLL: Duration = Duration::from_millis(100);
/// The pause between reads, which leaves one server enough headroom for all of them.
const PAUSE: Duration = Duration::from_millis(2);
const STAY_LIMIT: Duration = Duration::from_mins(3);

pub(super) fn run(args: &Options, link_delay: Duration, screen: &Screen) -> Result<(), Failure> {
    tidewater_launcher::stop_at_signal()?;
    screen.print_line(
        "tidewater demo: data follows its program to another zone; every read is checked",
    );
    let links = Arc::new(Links::calibrated(link_delay).context("measure the delayed links")?);
    let mut cluster = Cluster::start_named(ClusterSpec {
        metas: 1,
        chunkservers: ZONES,
        segment_bytes: SEGMENT_BYTES,
        journal_bytes: 64 << 20,
        parent: args.dir.clone(),
        zones: (0..ZONES).map(|i| (i, format!("z{}", i + 1))).collect(),
        hosts: (0..EMPTY_ZONE).map(|i| (Daemon::Chunkserver(i), Links::host(i))).collect(),
        relay: Some(Arc::<Links>::clone(&links)),
        slow_after: Some(Duration::ZERO),
        ..ClusterSpec::default()
    })?;
    let seed = args.seed.unwrap_or_else(rand::random);
    screen.print_line(&format!(
        "started    {ZONES} chunkservers in {ZONES} zones; a link adds {:.2} ms to a round trip, as measured   seed {seed}",
        millis(links.added)
    ));
    let _console = super::announce(args, &cluster, screen)?;
    let random = StdRng::seed_from_u64(seed);
    match (Demo { cluster: &cluster, screen, links: &links, seed, random, shown: 0 }).run() {
        Err(_) if is_interrupted() => Err(Failure::new(Code::Interrupted, "interrupted")),
        Err(error) => {
            cluster.keep_directory();
            Err(Failure::new(Code::Unhealthy, format!("{error:#}"))
                .hint(format!("the logs are in {}", cluster.directory().display())))
        }
        Ok(()) => Ok(()),
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// A running program. Its volume has the same name.
struct Program {
    disk: blocking::Disk<Volume>,
    volume: u64,
    zone: usize,
}

struct Demo<'a> {
    cluster: &'a Cluster,
    screen: &'a Screen,
    links: &'a Links,
    seed: u64,
    random: StdRng,
    /// The id of the last decision that was printed.
    shown: u64,
}

impl Demo<'_> {
    fn run(&mut self) -> anyhow::Result<()> {
        let usual =
            self.cluster.block_on(self.cluster.control().get_predict_status(rpc::Empty {}))?;
        self.set_interval(STEP.as_millis() as u64)?;
        self.cordon_empty_zone(true)?;
        for (name, zone) in [("db", 0), ("web", 2), ("vm", 0)] {
            self.create(name, zone)?;
        }
        self.cordon_empty_zone(false)?;
        let [far, near, copied] = self.move_to_empty_zone()?;
        // Handovers do not wait for the planning loop, so they are timed at its default interval.
        self.set_interval(usual.interval_ms)?;
        let attached = self.start_beside_replicas()?;
        let announced = self.move_as_announced()?;
        self.screen.print_line(&format!(
            "result     mean read latency: {:.2} ms far, {:.2} ms near ({:.2}x)",
            millis(far),
            millis(near),
            near.div_duration_f64(far)
        ));
        for (time, event) in [
            (attached, "an attach beside a replica"),
            (announced, "an announced move"),
            (copied, "opting in, by a copy at a planner interval of 1 s"),
        ] {
            let seconds = time.as_secs_f64();
            self.screen
                .print_line(&format!("           90 % local reads {seconds:.1} s after {event}"));
        }
        Ok(())
    }

    /// Returns the mean latency before and after the volume may follow, and the time until it has.
    fn move_to_empty_zone(&mut self) -> anyhow::Result<[Duration; 3]> {
        self.screen.print_line(
            "db         moves to zone z4, which has no replica; its volume has opted out",
        );
        self.set_following("db", false)?;
        let program = self.start("db", EMPTY_ZONE)?;
        let far = self.measure(&program, "far", 0)?;
        self.screen.print_line("db         opts in");
        self.set_following("db", true)?;
        let copied = self.read_until_local(&program, Instant::now())?;
        let near = self.measure(&program, "near", SEGMENTS)?;
        program.disk.close()?;
        Ok([far, near, copied])
    }

    fn start_beside_replicas(&mut self) -> anyhow::Result<Duration> {
        self.screen
            .print_line("web        starts in zone z1, which has a replica of every segment");
        let began = Instant::now();
        let program = self.start("web", 0)?;
        let time = self.read_until_local(&program, began)?;
        program.disk.close()?;
        Ok(time)
    }

    fn move_as_announced(&mut self) -> anyhow::Result<Duration> {
        self.screen.print_line("vm         moves from zone z1 to z2 after an announcement");
        let source = self.start("vm", 0)?;
        self.cluster
            .block_on(self.cluster.control().announce_handover("vm", &Handover::to("h2")))?;
        let began = Instant::now();
        let destination = self.start("vm", 1)?;
        // The lock moves with the destination's first write.
        destination.disk.write_at(0, self.content(0).to_vec())?;
        let time = self.read_until_local(&destination, began)?;
        drop(source);
        destination.disk.close()?;
        Ok(time)
    }

    fn set_interval(&self, interval_ms: u64) -> anyhow::Result<()> {
        let settings =
            rpc::SetPredictSettingsRequest { interval_ms: Some(interval_ms), ..Default::default() };
        self.cluster.block_on(self.cluster.control().set_predict_settings(settings))?;
        Ok(())
    }

    fn set_following(&self, volume: &str, follows: bool) -> anyhow::Result<()> {
        let request = rpc::SetFollowingRequest {
            volume: volume.to_owned(),
            follows,
            actor: "demo".to_owned(),
        };
        self.cluster.block_on(self.cluster.control().set_following(request))?;
        Ok(())
    }

    fn cordon_empty_zone(&self, cordoned: bool) -> anyhow::Result<()> {
        let server = self.cluster.server_run(Daemon::Chunkserver(EMPTY_ZONE))?.server;
        let request = rpc::SetServerRequest { server, cordoned: Some(cordoned), draining: None };
        self.cluster.block_on(self.cluster.control().set_server(request))?;
        Ok(())
    }

    fn create(&self, name: &str, zone: usize) -> anyhow::Result<()> {
        let bytes = SEGMENTS as u64 * SEGMENT_BYTES;
        self.cluster.create_volume(name, bytes, REPLICAS, rpc::Durability::Sync)?;
        let Program { disk, .. } = self.start(name, zone)?;
        for first in (0..BLOCKS).step_by(SEGMENT_BLOCKS as usize) {
            let data: Vec<_> =
                (first..first + SEGMENT_BLOCKS).flat_map(|block| self.content(block)).collect();
            disk.write_at(first * BLOCK_BYTES as u64, data)?;
        }
        Ok(disk.close()?)
    }

    fn start(&self, name: &str, index: usize) -> anyhow::Result<Program> {
        let [host, zone] = ['h', 'z'].map(|prefix| format!("{prefix}{}", index + 1));
        self.links.set_near(index);
        let options = Open::exclusive().accepting_handover().program(name, &host);
        let options = options.topology(rpc::Topology { zone, host, ..Default::default() });
        let request = rpc::GetVolumeRequest { name: name.to_owned() };
        let volume = self.cluster.block_on(self.cluster.control().get_volume(request))?.id;
        let disk = blocking::Cluster::connect(self.cluster.endpoints())?.open(name, options)?;
        Ok(Program { disk, volume, zone: index })
    }

    /// The number of segments whose primary is in the program's zone.
    fn local_segments(&self, program: &Program) -> anyhow::Result<usize> {
        let led = self.cluster.led(program.volume)?;
        Ok(led.get(&Daemon::Chunkserver(program.zone)).map_or(0, Vec::len))
    }

    /// Returns the mean latency of a phase, throughout which `local` segments must be served in the program's zone.
    fn measure(
        &mut self,
        program: &Program,
        phase: &str,
        local: usize,
    ) -> anyhow::Result<Duration> {
        // Both phases start with open connections and with every block read once.
        for segment in 0..SEGMENTS as u64 {
            program.disk.read_at(segment * SEGMENT_BYTES, SEGMENT_BYTES as u32).context("read")?;
        }
        let before = self.local_segments(program)?;
        let mean = self.read_for(program, MEASUREMENT)?;
        let after = self.local_segments(program)?;
        ensure!(
            [before, after] == [local; 2],
            "{before} and then {after} segments were local in the {phase} phase, instead of {local}"
        );
        self.screen.print_line(&format!(
            "{phase:10} mean {:.2} ms with {local} of {SEGMENTS} segments served in the program's zone",
            millis(mean)
        ));
        Ok(mean)
    }

    /// Reads until all segments are local. Returns the time from `began` until 90 % of them had served reads locally.
    fn read_until_local(&mut self, program: &Program, began: Instant) -> anyhow::Result<Duration> {
        let mut reached = None;
        loop {
            let local = self.local_segments(program)?;
            self.read_for(program, POLL)?;
            // Reads are uniform, so the share of local segments is the share of local reads.
            if 10 * local >= 9 * SEGMENTS {
                reached.get_or_insert_with(|| began.elapsed());
            }
            self.show_decisions()?;
            if let Some(time) = reached.filter(|_| local == SEGMENTS) {
                return Ok(time);
            }
            ensure!(began.elapsed() < STAY_LIMIT, "the data did not follow the program");
        }
    }

    /// Checks random blocks for `time`, and returns their mean latency.
    fn read_for(&mut self, program: &Program, time: Duration) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let mut spent = Duration::ZERO;
        let mut reads = 0;
        while reads == 0 || began.elapsed() < time {
            ensure!(!is_interrupted(), "interrupted");
            let block = self.random.random_range(0..BLOCKS);
            let start = Instant::now();
            let found = program
                .disk
                .read_at(block * BLOCK_BYTES as u64, BLOCK_BYTES as u32)
                .context("read")?;
            spent += start.elapsed();
            reads += 1;
            ensure!(found[..] == self.content(block), "wrong data in block {block}");
            thread::sleep(PAUSE);
        }
        Ok(spent / reads)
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
