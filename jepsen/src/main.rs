//! `tidewater-jepsen`: runs a cluster under load and faults, and says whether what clients saw is right.
//! Exit code 0: valid; 1: invalid; 2: unknown, or the harness failed.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use tidewater_jepsen::{
    checker::Rank,
    matrix::{MatrixSpec, matrix},
    nemesis::Nemesis,
    report,
    run::{RunSpec, run},
    workload::{Workload, be_a_client},
};
use tidewater_launcher::follow_parent;

/// Fault testing of Tidewater
#[derive(Debug, Parser)]
#[command(version)]
enum Args {
    /// Run a workload under a nemesis and judge its history
    Run(Run),
    /// Run all workloads under the standard faults, one after the other
    Matrix(Matrix),
    /// Run as a client subprocess of a test run
    #[command(hide = true)]
    Client,
}

#[derive(Debug, clap::Args)]
struct Matrix {
    /// Total duration of all runs
    #[arg(long, default_value_t = 2400)]
    seconds: u64,
    /// Seed of the first run, incremented for each later run. Default: random
    #[arg(long)]
    seed: Option<u64>,
    /// Disk-backed directory for histories and reports. Default: a new one under TMPDIR
    #[arg(long)]
    dir: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct Run {
    /// Client workload
    #[arg(long, value_enum, default_value = "registers")]
    workload: Workload,
    /// Faults to inject
    #[arg(long, value_enum, default_value = "kills")]
    nemesis: Nemesis,
    /// Duration of the run
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Seed for faults and client operations. Default: random
    #[arg(long)]
    seed: Option<u64>,
    /// Keep data directories and logs even if the run is valid
    #[arg(long)]
    keep: bool,
    /// Inject network faults with TCP proxies instead of network namespaces
    #[arg(long)]
    proxied: bool,
    /// Disk-backed directory for the history and report. Default: a new one under TMPDIR
    #[arg(long)]
    dir: Option<PathBuf>,
}

fn main() -> ExitCode {
    match Args::parse() {
        Args::Run(args) => run_one(args),
        Args::Matrix(args) => run_matrix(args),
        Args::Client => match be_a_client() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("error: {error:#}");
                ExitCode::FAILURE
            }
        },
    }
}

fn exit_code(rank: Rank) -> ExitCode {
    match rank {
        Rank::Valid => ExitCode::SUCCESS,
        Rank::Invalid => ExitCode::from(1),
        Rank::Unknown => ExitCode::from(2),
    }
}

fn run_matrix(args: Matrix) -> ExitCode {
    let seed = args.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let fresh = || std::env::temp_dir().join(format!("tidewater-jepsen-{seed}"));
    let spec = MatrixSpec {
        length: Duration::from_secs(args.seconds),
        seed,
        folder: args.dir.unwrap_or_else(fresh),
    };
    exit_code(matrix(&spec, |text| print!("{text}")))
}

fn run_one(args: Run) -> ExitCode {
    // When started by `matrix`, exit together with the parent.
    follow_parent();
    let seed = args.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let fresh = || std::env::temp_dir().join(format!("tidewater-jepsen-{seed}"));
    eprintln!("seed {seed}");
    let spec = RunSpec {
        workload: args.workload,
        nemesis: args.nemesis,
        length: Duration::from_secs(args.seconds),
        seed,
        folder: args.dir.unwrap_or_else(fresh),
        keep: args.keep,
        proxied: args.proxied,
    };
    match run(&spec) {
        Ok(outcome) => {
            print!("{}", report::summary(&spec, &outcome));
            exit_code(outcome.rank())
        }
        Err(error) => {
            eprintln!("error: {error:#} (seed {seed})");
            ExitCode::from(2)
        }
    }
}
