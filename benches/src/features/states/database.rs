//! pgbench on a mounted volume, with and without snapshots.

use std::{
    fs,
    os::unix::{fs::chown, process::CommandExt as _},
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use tidewater_launcher::{Cluster, ScratchDir, isolate_mounts};
use tidewater_proto::numeric::{Rank, percentile};

use crate::{
    compare::{
        drain::{self, Until},
        order, settle,
        usage::Meter,
    },
    features::tidewater,
    number::{median_with_range, ratio_with_range},
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;
const SCALE: &str = "60";
/// The states, each with the number of snapshots that are taken during a run, at equal intervals from its start.
const STATES: [(&str, u64); 3] =
    [("no snapshot", 0), ("just after a snapshot", 1), ("six snapshots per run", 6)];

/// The directory of the newest PostgreSQL that Debian has installed.
fn programs() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten().map(|entry| entry.path());
    versions.map(|version| version.join("bin")).filter(|bin| bin.join("initdb").exists()).max()
}

pub(super) fn is_possible() -> bool {
    rustix::process::geteuid().is_root() && programs().is_some()
}

/// The result of one run of pgbench.
struct Sample {
    transactions_per_second: f64,
    p99_ms: f64,
    /// The data that the snapshots hold on each replica.
    snapshot_mib: f64,
}

struct Database<'a> {
    cluster: &'a Cluster,
    programs: PathBuf,
    /// Holds the socket, the logs and the mount point.
    home: &'a Path,
    /// Longest wait for an idle machine before each run.
    settle_max: Duration,
}

pub(super) fn run(
    cluster: &Cluster,
    seconds: u64,
    rounds: u64,
    settle_max: Duration,
) -> anyhow::Result<()> {
    let programs = programs().context("PostgreSQL is not installed")?;
    let scratch = ScratchDir::create(Some(Path::new("/tmp")))?;
    let database = Database { cluster, programs, home: scratch.path(), settle_max };
    isolate_mounts(cluster.directory()).context("mounting needs root")?;
    let point = database.home.join("mnt").display().to_string();
    tidewater(cluster, &["volume", "create", "db", "--size", "8GiB"])?;
    tidewater(cluster, &["volume", "mount", "db", &point, "--format", "--driver", "fuse"])?;
    let result = database.measure(seconds, rounds);
    drop(database.call("pg_ctl", &["stop", "--mode", "immediate"]));
    tidewater(cluster, &["volume", "unmount", &point])?;
    result
}

impl Database<'_> {
    fn call(&self, name: &str, args: &[&str]) -> anyhow::Result<()> {
        let mut command = Command::new(self.programs.join(name));
        command.args(args).current_dir(self.home).env_clear().uid(NOBODY).gid(NOBODY);
        command.env("PGHOST", self.home).env("PGUSER", "postgres").env("PGDATA", "mnt/data");
        let ran = command.output().with_context(|| format!("cannot run {name}"))?;
        ensure!(ran.status.success(), "{name}: {}", String::from_utf8_lossy(&ran.stderr));
        Ok(())
    }

    fn measure(&self, seconds: u64, rounds: u64) -> anyhow::Result<()> {
        for path in [self.home, &self.home.join("mnt")] {
            chown(path, Some(NOBODY), Some(NOBODY))?;
        }
        self.call("initdb", &["--username", "postgres", "--no-sync"])?;
        let options = format!("-h '' -k {}", self.home.display());
        self.call("pg_ctl", &["start", "--log", "postgres.log", "--options", &options])?;
        self.call("pgbench", &["--initialize", "--quiet", "--scale", SCALE])?;
        let mut samples = STATES.map(|_| Vec::new());
        for index in order(STATES.len(), rounds as usize) {
            let snapshots = STATES[index].1;
            samples[index].push(self.run_once(seconds, snapshots)?);
        }
        let names = ["transactions/s", "of plain", "p99 ms", "of plain", "MiB in snapshots"];
        let columns: Vec<_> = [Left("pgbench")].into_iter().chain(names.map(Right)).collect();
        println!("\n{}", table::header(&columns));
        let plain = &samples[0];
        for ((state, _), runs) in STATES.into_iter().zip(&samples) {
            print_row![
                state,
                median_with_range(runs.iter().map(|run| run.transactions_per_second)),
                ratio_with_range(runs, plain, |run| Some(run.transactions_per_second)),
                median_with_range(runs.iter().map(|run| run.p99_ms)),
                ratio_with_range(runs, plain, |run| Some(run.p99_ms)),
                median_with_range(runs.iter().map(|run| run.snapshot_mib))
            ];
        }
        Ok(())
    }

    /// Keeps a run from paying for the previous run's writes, or for the deletion of its snapshots.
    fn await_idle(&self) -> anyhow::Result<()> {
        self.call("psql", &["--command", "checkpoint"])?;
        self.cluster.destage()?;
        let meter = Meter::start(&self.cluster.pids())?;
        if drain::wait(&mut [meter], Until::IDLE)?[0].is_unfinished {
            eprintln!("warning: the cluster is still busy, which may slow the next run of pgbench");
        }
        settle(self.settle_max)
    }

    fn run_once(&self, seconds: u64, snapshots: u64) -> anyhow::Result<Sample> {
        let snapshot = |verb: &str, number: u64, flags: &[&str]| {
            tidewater(
                self.cluster,
                &[&["snapshot", verb, &format!("db@s{number}")], flags].concat(),
            )
        };
        self.await_idle()?;
        let time = seconds.to_string();
        thread::scope(|scope| {
            let load =
                scope.spawn(|| self.call("pgbench", &["--client", "8", "--log", "--time", &time]));
            for number in 0..snapshots {
                snapshot("create", number, &[])?;
                thread::sleep(Duration::from_secs(seconds) / snapshots as u32);
            }
            load.join().expect("the thread does not panic")
        })?;
        let held = tidewater(self.cluster, &["volume", "du", "db"])?["snapshotBytes"].as_f64();
        for number in 0..snapshots {
            snapshot("delete", number, &["--confirm", "db"])?;
        }
        let mut micros: Vec<u64> = Vec::new();
        for entry in fs::read_dir(self.home)? {
            let path = entry?.path();
            if path.file_stem().is_some_and(|stem| stem == "pgbench_log") {
                let log = fs::read_to_string(&path)?;
                micros.extend(
                    log.lines().filter_map(|line| line.split(' ').nth(2)?.parse::<u64>().ok()),
                );
                fs::remove_file(path)?;
            }
        }
        let p99 = percentile(&mut micros, 99.0, Rank::Exceeding).context("no transaction ran")?;
        Ok(Sample {
            transactions_per_second: micros.len() as f64 / seconds as f64,
            p99_ms: p99 as f64 / 1e3,
            snapshot_mib: held.unwrap_or(0.0) / f64::from(1 << 20),
        })
    }
}
