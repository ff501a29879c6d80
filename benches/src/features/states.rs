//! I/O in the states that real volumes are in: just after a snapshot, as a clone, and beyond the caches. Other stores
//! can take turns with Tidewater.

mod cost;
mod database;
mod results;

use std::{path::PathBuf, time::Duration};

use clap::ValueEnum;
use tidewater_chunkserver::store::JOURNAL_BYTES;
use tidewater_launcher::{Cluster, ClusterSpec, DeviceSpec, ScratchDir};

use self::{
    cost::Cost,
    results::{Life, PLAIN, Results, Run},
};
use super::store::Store;
use crate::{
    compare::{Ceph, CephSizes, drain::Until, order, settle, usage::Meter},
    fio::Device,
};

const WRITES: &str = "randwrite-4k-qd32";
const LARGE_WRITES: &str = "seqwrite-1m-qd8";
const READS: &str = "randread-4k-qd32";
/// fio options that write no block twice, because only the first write after a snapshot preserves data. The job ends
/// after one pass at the latest, and the LFSR generates each random offset once.
pub(super) const FIRST_WRITES_ONLY: &str = "--time_based=0 --random_generator=lfsr";
/// Ratio of stored data to cache size on a 4 TB server whose caches get about 13 GiB of its 64 GiB of memory.
const DATA_PER_CACHE: u64 = 287;
const ANCESTORS: usize = 4;
/// The data that each layer of a chain of clones has of its own.
const LAYER_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// Writes to a plain volume and after a snapshot, and the cost of taking and deleting that snapshot
    Snapshots,
    /// The same as `snapshots`, and writes to a fresh clone
    Writes,
    /// Reads of a plain volume, and of clones with one and four ancestors
    Reads,
    /// Reads and writes with caches that cover as little of the data as on a 4 TB server; a peer's stay unchanged
    Caches,
    /// pgbench on a mount, with and without snapshots; needs root and PostgreSQL
    Database,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The cases to run; all by default
    cases: Vec<Case>,
    /// Size of the filled volume, in GiB
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=1_024))]
    gib: u64,
    /// Size of the filled part of the volume, in MiB, instead of --gib
    #[arg(long, conflicts_with = "gib", value_parser = clap::value_parser!(u64).range(16..=1 << 20))]
    mib: Option<u64>,
    /// The jobs of the cases `snapshots` and `writes`, separated by commas; both by default
    #[arg(long, value_delimiter = ',', value_parser = [LARGE_WRITES, WRITES])]
    jobs: Vec<String>,
    /// Length of each run; reads take a sixth of it, and writes end early once they have covered the volume
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Rounds of each job; the tables show their median and range
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    repeat: u64,
    /// Longest wait before each run for other programs to leave the machine idle
    #[arg(long, default_value_t = 20, value_name = "SECONDS")]
    settle_seconds: u64,
    /// Lets a private Ceph cluster take turns with Tidewater
    #[arg(long)]
    ceph: bool,
    /// A program that manages another running store, which then takes turns with Tidewater. It is called as
    /// `create VOLUME GIB`, `remove VOLUME`, `snapshot VOLUME`, `unsnapshot VOLUME`, `clone VOLUME NEW`, and `fio VOLUME`,
    /// which prints the fio options that reach the volume. A volume has at most one snapshot, and `unsnapshot` must keep
    /// the writes since. The optional verb `pids` prints the servers' process ids, without which the store's CPU time,
    /// disk bytes and deferred work are not measured
    #[arg(long, value_name = "PROGRAM")]
    peer: Option<PathBuf>,
}

impl Args {
    fn selects(&self, case: Case) -> bool {
        self.cases.is_empty() || self.cases.contains(&case)
    }

    fn selects_write_job(&self, job: &str) -> bool {
        let is_listed = self.jobs.is_empty() || self.jobs.iter().any(|listed| listed == job);
        is_listed && (self.selects(Case::Snapshots) || self.selects(Case::Writes))
    }

    fn filled_bytes(&self) -> u64 {
        self.mib.map_or(self.gib << 30, |mib| mib << 20)
    }

    /// A peer's program creates only volumes of whole GiB.
    fn volume_gib(&self) -> u64 {
        self.filled_bytes().div_ceil(1 << 30)
    }

    fn settle_max(&self) -> Duration {
        Duration::from_secs(self.settle_seconds)
    }
}

/// One store's turn on a group of jobs.
struct Turn<'a, 'b> {
    store: &'a mut Store<'b>,
    args: &'a Args,
    results: &'a mut Results,
}

type Group = fn(&mut Turn<'_, '_>) -> anyhow::Result<()>;

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let mut groups = Vec::<Group>::new();
    let mut results = Results::default();
    if args.selects(Case::Reads) {
        groups.push(|turn| turn.reads(READS));
    }
    // Large writes run first, because they stay slow for a while after a clone is freed.
    if args.selects_write_job(LARGE_WRITES) {
        groups.push(|turn| turn.writes(LARGE_WRITES));
    }
    if args.selects_write_job(WRITES) {
        groups.push(|turn| turn.writes(WRITES));
    }
    let mut outcome = Ok(());
    if !groups.is_empty() {
        outcome = compare(args, None, &groups, &mut results);
    }
    if outcome.is_ok() && args.selects(Case::Caches) {
        let groups: [Group; 2] = [
            |turn| turn.measure(READS, "small caches", "base").map(drop),
            |turn| turn.measure(WRITES, "small caches", "base").map(drop),
        ];
        outcome = compare(args, Some(args.filled_bytes() / DATA_PER_CACHE), &groups, &mut results);
    }
    print!("{results}");
    outcome?;
    // Without arguments, the other cases must still work for an ordinary user.
    if args.cases.contains(&Case::Database) || args.cases.is_empty() && database::is_possible() {
        database::run(&start_cluster(args, None)?, args.seconds, args.repeat, args.settle_max())?;
    }
    Ok(())
}

fn start_cluster(args: &Args, cache_bytes: Option<u64>) -> anyhow::Result<Cluster> {
    let device =
        DeviceSpec { capacity_bytes: (8 * args.volume_gib()).max(16) << 30, ..Default::default() };
    Ok(Cluster::start(ClusterSpec {
        metas: 1,
        chunkservers: 3,
        shards: 1,
        segment_bytes: 1 << 30,
        journal_bytes: JOURNAL_BYTES,
        devices: vec![device],
        scrub_bytes_per_second: Some(0),
        cache_bytes,
        ..Default::default()
    })?)
}

/// Starts the stores, fills a volume in each, and lets them take turns on each of `groups`.
fn compare(
    args: &Args,
    cache_bytes: Option<u64>,
    groups: &[Group],
    results: &mut Results,
) -> anyhow::Result<()> {
    let scratch = ScratchDir::create(None)?;
    let bytes = args.filled_bytes();
    let mut stores = vec![Store::Tidewater(Box::new(start_cluster(args, cache_bytes)?))];
    if args.ceph {
        let usual = CephSizes::new(bytes, 1, JOURNAL_BYTES);
        let sizes = match cache_bytes {
            Some(cache_bytes) => CephSizes { cache_bytes, ..usual },
            // Ceph may still be freeing the last snapshot's space while a clone fills, and aborts if an OSD is full.
            None => CephSizes { snapshot_bytes: 3 * bytes, ..usual },
        };
        stores.push(Store::Ceph(Box::new(Ceph::start(scratch.path(), sizes)?)));
    }
    if let Some(program) = &args.peer {
        stores.push(Store::peer(program, scratch.path()));
    }
    for store in &mut stores {
        store.manage(&["create", "base", &args.volume_gib().to_string()])?;
        store.on_device("base", bytes, Device::fill)?;
        cost::deferred(store, Until::DRAINED)?;
    }
    for group in groups {
        for index in order(stores.len(), args.repeat as usize) {
            group(&mut Turn { store: &mut stores[index], args, results })?;
        }
    }
    stores.iter().try_for_each(|store| store.manage(&["remove", "base"]))
}

impl Turn<'_, '_> {
    /// Runs and records a job, and waits until the store has finished the work that it deferred.
    fn measure(
        &mut self,
        job: &'static str,
        state: &'static str,
        volume: &str,
    ) -> anyhow::Result<Run> {
        let seconds = if job == READS { self.args.seconds.div_ceil(6) } else { self.args.seconds };
        // Plain writes get the same options, so that only the state differs.
        let options = if job == READS { "" } else { FIRST_WRITES_ONLY };
        // Only small writes leave work that a store postpones until it is idle.
        let until = if job == WRITES { Until::IDLE } else { Until::DRAINED };
        let store = self.store.name();
        let label = format!("{store}, {state}");
        let pids = self.store.pids();
        if job == READS {
            self.store.await_no_contention();
        }
        settle(self.args.settle_max())?;

        let mut meter = Meter::start(&pids)?;
        let (figures, during) =
            self.store.on_device(volume, self.args.filled_bytes(), |device| {
                if job == READS {
                    device.warm_up_reads()?;
                }
                let figures = device.measure_with(&label, job, seconds, options)?;
                Ok((figures, meter.lap()?))
            })?;
        // The servers keep working while the client detaches.
        let detaching = Cost::from(meter.lap()?);
        let deferred = cost::deferred(self.store, until)?;
        let total = Cost::of_job(&figures, during.written_bytes) + detaching + deferred;

        let run = Run { job: figures, cost: (!pids.is_empty()).then_some(total) };
        self.results.add_run(job, state, store, run.clone());
        Ok(run)
    }

    fn writes(&mut self, job: &'static str) -> anyhow::Result<()> {
        self.measure(job, PLAIN, "base")?;
        self.snapshot_life(job)?;
        if job == WRITES && self.args.selects(Case::Writes) {
            // Cloning a new snapshot, after the overwritten one is deleted, keeps space use within twice the volume's size.
            self.store.manage(&["snapshot", "base"])?;
            cost::command(self.store, &["clone", "base", "child"], Until::DRAINED)?;
            self.measure(job, "fresh clone", "child")?;
            self.store.manage(&["remove", "child"])?;
            cost::command(self.store, &["unsnapshot", "base"], Until::RECLAIMED)?;
        }
        Ok(())
    }

    /// Some stores pay for a snapshot on the first writes and others on its deletion, so all steps are measured.
    fn snapshot_life(&mut self, job: &'static str) -> anyhow::Result<()> {
        let taking = cost::command(self.store, &["snapshot", "base"], Until::DRAINED)?;
        let run = self.measure(job, "just after a snapshot", "base")?;
        let deleting = cost::command(self.store, &["unsnapshot", "base"], Until::RECLAIMED)?;
        if let Some(writing) = run.cost {
            let block_bytes = if job == LARGE_WRITES { 1 << 20 } else { 4 << 10 };
            let client_bytes = run.job.writes * f64::from(block_bytes);
            let life = Life { client_bytes, taking, writing, deleting };
            self.results.add_life(job, self.store.name(), life);
        }
        Ok(())
    }

    fn reads(&mut self, job: &'static str) -> anyhow::Result<()> {
        self.measure(job, PLAIN, "base")?;
        let layers = (1..=ANCESTORS).map(|depth| format!("layer{depth}"));
        let names: Vec<_> = ["base".to_owned()].into_iter().chain(layers).collect();
        for [parent, clone] in names.array_windows() {
            self.store.manage(&["snapshot", parent])?;
            self.store.manage(&["clone", parent, clone])?;
            self.store.on_device(clone, LAYER_BYTES, Device::fill)?;
            self.store.destage()?;
        }
        self.measure(job, "clone", &names[1])?;
        self.measure(job, "clone with four ancestors", &names[ANCESTORS])?;
        for [parent, clone] in names.array_windows().rev() {
            self.store.manage(&["remove", clone])?;
            self.store.manage(&["unsnapshot", parent])?;
        }
        cost::deferred(self.store, Until::RECLAIMED)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        args: Args,
    }

    fn parse(line: &str) -> Args {
        CommandLine::try_parse_from(line.split(' ')).expect("valid arguments").args
    }

    #[test]
    fn cases_and_jobs_select_the_writes() {
        let selected = |line| [LARGE_WRITES, WRITES].map(|job| parse(line).selects_write_job(job));
        assert_eq!(selected("states"), [true, true]);
        assert_eq!(selected("states writes"), [true, true]);
        assert_eq!(selected("states snapshots --jobs seqwrite-1m-qd8"), [true, false]);
        assert_eq!(selected("states reads"), [false, false]);
    }

    #[test]
    fn volume_is_the_filled_size_rounded_up_to_whole_gib() {
        assert_eq!(parse("states --gib 3").volume_gib(), 3);
        assert_eq!(parse("states --mib 1025").volume_gib(), 2);
        assert_eq!(parse("states --mib 64").filled_bytes(), 64 << 20);
    }
}
