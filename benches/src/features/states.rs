//! Random I/O in the states that real volumes are in: just after a snapshot, and as a clone. Another store can take
//! turns with Tidewater.

mod database;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use tidewater_launcher::{Cluster, ClusterSpec, DeviceSpec, ExportSpec};

use super::tidewater;
use crate::{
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
/// Time for a store to free the space of a deleted clone or snapshot, which would disturb the next run.
const SETTLE: Duration = Duration::from_secs(6);
const ANCESTORS: usize = 4;
/// The data that each layer of a chain of clones has of its own.
const LAYER_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// Writes to a plain volume, after a snapshot and to a fresh clone
    Writes,
    /// Reads of a plain volume, and of clones with one and four ancestors
    Reads,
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
    /// Length of each fio run; pgbench runs four times as long
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Runs of each job, of which the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    repeat: u64,
    /// A program that manages another running store, which then takes turns with Tidewater. It is called as
    /// `create VOLUME GIB`, `remove VOLUME`, `snapshot VOLUME`, `unsnapshot VOLUME`, `clone VOLUME NEW`, and `fio VOLUME`,
    /// which prints the fio options that reach the volume. A volume has at most one snapshot
    #[arg(long, value_name = "PROGRAM")]
    peer: Option<PathBuf>,
}

/// The runs of each job and state, by store.
type Runs = BTreeMap<(&'static str, &'static str), [Vec<Job>; 2]>;

/// Tidewater, or with `peer` the other store.
struct Store<'a> {
    cluster: &'a mut Cluster,
    peer: Option<&'a Path>,
    args: &'a Args,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let device = DeviceSpec { capacity_bytes: (8 * args.gib).max(16) << 30, ..Default::default() };
    let mut cluster = Cluster::start(ClusterSpec {
        metas: 1,
        chunkservers: 3,
        shards: 1,
        segment_bytes: 1 << 30,
        journal_bytes: tidewater_chunkserver::store::JOURNAL_BYTES,
        devices: vec![device],
        scrub_bytes_per_second: Some(0),
        ..Default::default()
    })?;
    let runs = |case| args.cases.is_empty() || args.cases.contains(&case);
    if runs(Case::Writes) || runs(Case::Reads) {
        let mut results = Runs::new();
        let mut each = |work: &mut dyn FnMut(&mut Store<'_>) -> anyhow::Result<()>| {
            let mut peers = [None].into_iter().chain(args.peer.as_deref().map(Some));
            peers.try_for_each(|peer| work(&mut Store { cluster: &mut cluster, peer, args }))
        };
        each(&mut |store| {
            store.manage(&["create", "base", &args.gib.to_string()])?;
            store.on_device("base", args.gib << 30, Device::fill)
        })?;
        for _ in 0..args.repeat {
            if runs(Case::Reads) {
                each(&mut |store| store.reads(&mut results))?;
            }
        }
        // Large writes run first, because freeing a clone slows them for longer than `SETTLE`.
        for job in [LARGE_WRITES, WRITES].into_iter().filter(|_| runs(Case::Writes)) {
            for _ in 0..args.repeat {
                each(&mut |store| store.writes(&mut results, job))?;
            }
        }
        each(&mut |store| store.manage(&["remove", "base"]).map(drop))?;
        print(&results);
    }
    // Without arguments, the other cases must still work for an ordinary user.
    if args.cases.contains(&Case::Database) || args.cases.is_empty() && database::is_possible() {
        database::run(&cluster, 4 * args.seconds, args.repeat)?;
    }
    Ok(())
}

fn print(results: &Runs) {
    let iops = |runs: &[Job]| median(runs.iter().map(|run| run.iops));
    let p99_ms = |runs: &[Job]| median(runs.iter().map(|run| run.latency_us[0][1])) / 1e3;
    let names = ["IOPS", "of plain", "p99 ms", "of plain", "peer's IOPS", "peer's p99 ms"];
    let columns: Vec<_> =
        [Left("job"), Left("state")].into_iter().chain(names.map(Right)).collect();
    println!("{}", table::header(&columns));
    for (&(job, state), [own, peer]) in results {
        let [plain, _] = &results[&(job, "plain")];
        let of_peer =
            |cell: &dyn Fn() -> String| if peer.is_empty() { String::new() } else { cell() };
        print_row![
            job,
            state,
            format!("{:.0}", iops(own)),
            format!("{:.2}", iops(own) / iops(plain)),
            format!("{:.1}", p99_ms(own)),
            format!("{:.2}", p99_ms(own) / p99_ms(plain)),
            of_peer(&|| format!("{:.0}", iops(peer))),
            of_peer(&|| format!("{:.1}", p99_ms(peer)))
        ];
    }
}

impl Store<'_> {
    fn manage(&self, words: &[&str]) -> anyhow::Result<String> {
        if let Some(peer) = self.peer {
            let ran = Command::new(peer).args(words).output().context("cannot run --peer")?;
            ensure!(
                ran.status.success(),
                "--peer {words:?}: {}",
                String::from_utf8_lossy(&ran.stderr)
            );
            return Ok(String::from_utf8(ran.stdout)?);
        }
        let run = |args: &[&str]| tidewater(self.cluster, args);
        let (volume, snapshot) = (words[1], &format!("{}@s", words[1]));
        match words[0] {
            "create" => run(&["volume", "create", volume, "--size", &format!("{}GiB", words[2])]),
            "snapshot" => run(&["snapshot", "create", snapshot]),
            "unsnapshot" => run(&["snapshot", "delete", snapshot, "--confirm", volume]),
            "clone" => run(&["snapshot", "clone", snapshot, words[2]]),
            _ => {
                let id = run(&["volume", "show", volume])?["id"].to_string();
                run(&["volume", "delete", volume, "--yes"])?;
                run(&["volume", "trash", "purge", &id, "--confirm", volume])
            }
        }?;
        Ok(String::new())
    }

    fn on_device<T>(
        &mut self,
        volume: &str,
        bytes: u64,
        work: impl FnOnce(&Device) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let exports = [ExportSpec::exclusive(volume)];
        let gateway =
            self.peer.is_none().then(|| self.cluster.add_gateway(&exports)).transpose()?;
        let engine = if let Some(gateway) = gateway {
            let uri = self.cluster.nbd_unix_uri(gateway, volume);
            vec![
                "--ioengine=nbd".to_owned(),
                format!("--uri={}", uri.context("the socket's path is too long")?),
            ]
        } else {
            self.manage(&["fio", volume])?.split_whitespace().map(str::to_owned).collect()
        };
        let (servers, scratch) = (self.cluster.pids(), self.cluster.directory().to_path_buf());
        let result = work(&Device { engine, variables: Vec::new(), bytes, servers, scratch });
        if let Some(gateway) = gateway {
            self.cluster.stop(gateway)?;
            // The next run must not pay for this one's writes.
            self.cluster.destage()?;
        }
        result
    }

    fn measure(
        &mut self,
        results: &mut Runs,
        (job, state): (&'static str, &'static str),
        volume: &str,
    ) -> anyhow::Result<()> {
        // Each large write is a first write only during one pass over the volume.
        let seconds = if job == WRITES { self.args.seconds } else { self.args.seconds.div_ceil(3) };
        let run =
            self.on_device(volume, self.args.gib << 30, |d| d.measure("states", job, seconds))?;
        results.entry((job, state)).or_default()[usize::from(self.peer.is_some())].push(run);
        Ok(())
    }

    fn writes(&mut self, results: &mut Runs, job: &'static str) -> anyhow::Result<()> {
        self.measure(results, (job, "plain"), "base")?;
        self.manage(&["snapshot", "base"])?;
        self.measure(results, (job, "just after a snapshot"), "base")?;
        if job == WRITES {
            self.manage(&["clone", "base", "child"])?;
            self.measure(results, (job, "fresh clone"), "child")?;
            self.manage(&["remove", "child"])?;
        }
        self.manage(&["unsnapshot", "base"])?;
        thread::sleep(SETTLE);
        Ok(())
    }

    fn reads(&mut self, results: &mut Runs) -> anyhow::Result<()> {
        self.measure(results, (READS, "plain"), "base")?;
        let layers = (1..=ANCESTORS).map(|depth| format!("layer{depth}"));
        let names: Vec<_> = ["base".to_owned()].into_iter().chain(layers).collect();
        for [parent, clone] in names.array_windows() {
            self.manage(&["snapshot", parent])?;
            self.manage(&["clone", parent, clone])?;
            self.on_device(clone, LAYER_BYTES, Device::fill)?;
        }
        self.measure(results, (READS, "clone"), &names[1])?;
        self.measure(results, (READS, "clone with four ancestors"), &names[ANCESTORS])?;
        for [parent, clone] in names.array_windows().rev() {
            self.manage(&["remove", clone])?;
            self.manage(&["unsnapshot", parent])?;
        }
        Ok(())
    }
}
