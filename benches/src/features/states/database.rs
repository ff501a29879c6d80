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
    features::tidewater,
    number::median,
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

struct Database<'a> {
    cluster: &'a Cluster,
    programs: PathBuf,
    /// Holds the socket, the logs and the mount point.
    home: &'a Path,
}

pub(super) fn run(cluster: &Cluster, seconds: u64, rounds: u64) -> anyhow::Result<()> {
    let programs = programs().context("PostgreSQL is not installed")?;
    let scratch = ScratchDir::create(Some(Path::new("/tmp")))?;
    let database = Database { cluster, programs, home: scratch.path() };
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
        for _ in 0..rounds {
            for (&(_, snapshots), samples) in STATES.iter().zip(&mut samples) {
                samples.push(self.run_once(seconds, snapshots)?);
            }
        }
        let names = ["transactions/s", "of plain", "p99 ms", "of plain", "MiB in snapshots"];
        let columns: Vec<_> = [Left("pgbench")].into_iter().chain(names.map(Right)).collect();
        println!("\n{}", table::header(&columns));
        let medians =
            samples.map(|runs| [0, 1, 2].map(|at| median(runs.iter().map(|run| run[at]))));
        for ((state, _), [rate, p99_ms, held]) in STATES.into_iter().zip(medians) {
            print_row![
                state,
                format!("{rate:.0}"),
                format!("{:.2}", rate / medians[0][0]),
                format!("{p99_ms:.1}"),
                format!("{:.2}", p99_ms / medians[0][1]),
                format!("{held:.0}")
            ];
        }
        Ok(())
    }

    /// Returns the transactions per second, their p99 in ms, and the MiB that the snapshots hold on each replica.
    fn run_once(&self, seconds: u64, snapshots: u64) -> anyhow::Result<[f64; 3]> {
        let snapshot = |verb: &str, number: u64, flags: &[&str]| {
            tidewater(
                self.cluster,
                &[&["snapshot", verb, &format!("db@s{number}")], flags].concat(),
            )
        };
        self.call("psql", &["--command", "checkpoint"])?;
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
        Ok([
            micros.len() as f64 / seconds as f64,
            p99 as f64 / 1e3,
            held.unwrap_or(0.0) / f64::from(1 << 20),
        ])
    }
}
