//! I/O in the states that real volumes are in: just after a snapshot, as a clone, and beyond the caches. Other stores
//! can take turns with Tidewater.

mod database;
mod store;

use std::{collections::BTreeMap, path::PathBuf, thread, time::Duration};

use clap::ValueEnum;
use tidewater_chunkserver::store::JOURNAL_BYTES;
use tidewater_launcher::{Cluster, ClusterSpec, DeviceSpec, ScratchDir};

use self::store::Store;
use crate::{
    compare::{Ceph, CephSizes, order, settle},
    fio::{Device, Job},
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const WRITES: &str = "randwrite-4k-qd32";
const LARGE_WRITES: &str = "seqwrite-1m-qd8";
const READS: &str = "randread-4k-qd32";
/// Pause after deleting a clone or snapshot, so that space reclamation starts before the check for an idle machine.
const FREEING_DELAY: Duration = Duration::from_secs(3);
/// Longest wait for an idle machine before each run.
const SETTLE_MAX: Duration = Duration::from_secs(20);
/// Ratio of stored data to cache size on a 4 TB server whose caches get about 13 GiB of its 64 GiB of memory.
const DATA_PER_CACHE: u64 = 287;
const ANCESTORS: usize = 4;
/// The data that each layer of a chain of clones has of its own.
const LAYER_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// Writes to a plain volume, after a snapshot and to a fresh clone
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
    /// Length of each run; reads take a sixth of it
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Runs of each job, of which the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    repeat: u64,
    /// Lets a private Ceph cluster take turns with Tidewater
    #[arg(long)]
    ceph: bool,
    /// A program that manages another running store, which then takes turns with Tidewater. It is called as
    /// `create VOLUME GIB`, `remove VOLUME`, `snapshot VOLUME`, `unsnapshot VOLUME`, `clone VOLUME NEW`, and `fio VOLUME`,
    /// which prints the fio options that reach the volume. A volume has at most one snapshot
    #[arg(long, value_name = "PROGRAM")]
    peer: Option<PathBuf>,
}

/// The runs of each job and state, by store.
type Runs = BTreeMap<(&'static str, &'static str), BTreeMap<&'static str, Vec<Job>>>;

/// One store's turn on a group of jobs.
struct Turn<'a, 'b> {
    store: &'a mut Store<'b>,
    args: &'a Args,
    results: &'a mut Runs,
}

type Group = fn(&mut Turn<'_, '_>) -> anyhow::Result<()>;

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let runs = |case| args.cases.is_empty() || args.cases.contains(&case);
    let mut groups = Vec::<Group>::new();
    let mut results = Runs::new();
    if runs(Case::Reads) {
        groups.push(|turn| turn.reads(READS));
    }
    if runs(Case::Writes) {
        // Large writes run first, because they stay slow for a while after a clone is freed.
        groups.push(|turn| turn.writes(LARGE_WRITES));
        groups.push(|turn| turn.writes(WRITES));
    }
    let mut outcome = Ok(());
    if !groups.is_empty() {
        outcome = compare(args, None, &groups, &mut results);
    }
    if outcome.is_ok() && runs(Case::Caches) {
        let groups: [Group; 2] = [
            |turn| turn.measure(READS, "small caches", "base"),
            |turn| turn.measure(WRITES, "small caches", "base"),
        ];
        outcome = compare(args, Some((args.gib << 30) / DATA_PER_CACHE), &groups, &mut results);
    }
    if !results.is_empty() {
        print(&results);
    }
    outcome?;
    // Without arguments, the other cases must still work for an ordinary user.
    if args.cases.contains(&Case::Database) || args.cases.is_empty() && database::is_possible() {
        database::run(&start_cluster(args, None)?, args.seconds, args.repeat)?;
    }
    Ok(())
}

fn start_cluster(args: &Args, cache_bytes: Option<u64>) -> anyhow::Result<Cluster> {
    let device = DeviceSpec { capacity_bytes: (8 * args.gib).max(16) << 30, ..Default::default() };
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
    results: &mut Runs,
) -> anyhow::Result<()> {
    let scratch = ScratchDir::create(None)?;
    let bytes = args.gib << 30;
    let mut stores = vec![Store::Tidewater(Box::new(start_cluster(args, cache_bytes)?))];
    if args.ceph {
        let usual = CephSizes::new(bytes, 1, JOURNAL_BYTES);
        let sizes = match cache_bytes {
            Some(cache_bytes) => CephSizes { cache_bytes, ..usual },
            None => CephSizes { snapshot_bytes: bytes, ..usual },
        };
        stores.push(Store::Ceph(Box::new(Ceph::start(scratch.path(), sizes)?)));
    }
    if let Some(program) = &args.peer {
        stores.push(Store::Peer { program, scratch: scratch.path() });
    }
    for store in &mut stores {
        store.manage(&["create", "base", &args.gib.to_string()])?;
        store.on_device("base", bytes, Device::fill)?;
    }
    for group in groups {
        for index in order(stores.len(), args.repeat as usize) {
            group(&mut Turn { store: &mut stores[index], args, results })?;
        }
    }
    stores.iter().try_for_each(|store| store.manage(&["remove", "base"]))
}

fn print(results: &Runs) {
    let iops = |runs: &Vec<Job>| median(runs.iter().map(|run| run.iops));
    let p99_ms = |runs: &[Job]| median(runs.iter().map(|run| run.latency_us[0][1])) / 1e3;
    let figures = ["IOPS", "of plain", "Tidewater / store", "p99 ms"].map(Right);
    let columns: Vec<_> = ["job", "state", "store"].map(Left).into_iter().chain(figures).collect();
    println!("{}", table::header(&columns));
    for (&(job, state), stores) in results {
        for (store, runs) in stores {
            let plain = results.get(&(job, "plain")).and_then(|plain| plain.get(store));
            let cell = |ratio: Option<f64>| ratio.map_or_else(String::new, |it| format!("{it:.2}"));
            print_row![
                job,
                state,
                store,
                format!("{:.0}", iops(runs)),
                cell(plain.map(|plain| iops(runs) / iops(plain))),
                cell(stores.get("Tidewater").map(|own| iops(own) / iops(runs))),
                format!("{:.1}", p99_ms(runs))
            ];
        }
    }
}

impl Turn<'_, '_> {
    fn measure(
        &mut self,
        job: &'static str,
        state: &'static str,
        volume: &str,
    ) -> anyhow::Result<()> {
        let seconds = if job == READS { self.args.seconds.div_ceil(6) } else { self.args.seconds };
        let store = self.store.name();
        let bytes = self.args.gib << 30;
        let label = format!("{store}, {state}");
        settle(SETTLE_MAX)?;
        let run = self.store.on_device(volume, bytes, |it| it.measure(&label, job, seconds))?;
        self.results.entry((job, state)).or_default().entry(store).or_default().push(run);
        Ok(())
    }

    fn writes(&mut self, job: &'static str) -> anyhow::Result<()> {
        self.measure(job, "plain", "base")?;
        self.store.manage(&["snapshot", "base"])?;
        self.measure(job, "just after a snapshot", "base")?;
        self.store.manage(&["unsnapshot", "base"])?;
        if job == WRITES {
            // Cloning a new snapshot, after the overwritten one is deleted, keeps space use within twice the volume's size.
            self.store.manage(&["snapshot", "base"])?;
            self.store.manage(&["clone", "base", "child"])?;
            thread::sleep(FREEING_DELAY);
            self.measure(job, "fresh clone", "child")?;
            self.store.manage(&["remove", "child"])?;
            self.store.manage(&["unsnapshot", "base"])?;
        }
        thread::sleep(FREEING_DELAY);
        Ok(())
    }

    fn reads(&mut self, job: &'static str) -> anyhow::Result<()> {
        self.measure(job, "plain", "base")?;
        let layers = (1..=ANCESTORS).map(|depth| format!("layer{depth}"));
        let names: Vec<_> = ["base".to_owned()].into_iter().chain(layers).collect();
        for [parent, clone] in names.array_windows() {
            self.store.manage(&["snapshot", parent])?;
            self.store.manage(&["clone", parent, clone])?;
            self.store.on_device(clone, LAYER_BYTES, Device::fill)?;
        }
        self.measure(job, "clone", &names[1])?;
        self.measure(job, "clone with four ancestors", &names[ANCESTORS])?;
        for [parent, clone] in names.array_windows().rev() {
            self.store.manage(&["remove", clone])?;
            self.store.manage(&["unsnapshot", parent])?;
        }
        Ok(())
    }
}
