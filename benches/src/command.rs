//! The command line. Without a subcommand, it runs the end-to-end benchmarks and prints their tables.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::Parser;
use tidewater_chunkserver::store::JOURNAL_BYTES;
use tidewater_launcher::{ClusterError, is_interrupted, stop_at_signal};
use tidewater_proto::units::{ByteSize, Span};

use crate::{
    compare, creation, faults,
    features::Feature,
    fio, idle, library, machine,
    plan::{BenchmarkPlan, Reference},
    rebuild,
    report::Report,
    scene::{FILLED_BYTES, Scene},
    slow,
};

/// Duration of one run of a job, by default and with `--quick`.
const SECONDS: u64 = 20;
const QUICK_SECONDS: u64 = 5;
/// Duration of each raw disk job with `--quick`.
const QUICK_LIMIT_SECONDS: u64 = 2;
const QUICK_PREFILL_BYTES: u64 = 1 << 30;
const QUICK_JOURNAL_BYTES: u64 = 32 << 20;
/// Time limit of a run that writes a fixed amount of data.
const TIME_LIMIT: Duration = Duration::from_mins(10);
const QUICK_TIME_LIMIT: Duration = Duration::from_secs(20);
const REPEAT: u32 = 3;
const KILLS: usize = 100;
const QUICK_KILLS: usize = 5;
/// How long all meta nodes are dead.
const OUTAGE: Duration = Duration::from_mins(1);
const QUICK_OUTAGE: Duration = Duration::from_secs(10);
/// Number of times that the slow-server benchmark slows a server down.
const SLOW: usize = 5;
const QUICK_SLOW: usize = 1;
/// Number of window pairs measured for each load. A pair has one window without a rebuild and one with a rebuild.
const PAIRS: usize = 10;
const QUICK_PAIRS: usize = 2;
/// Duration of each rebuild measurement window.
const WINDOW_SECONDS: u64 = 2;
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(30);
const QUICK_IDLE: Duration = Duration::from_secs(10);
/// Interval between checks for an interrupt signal.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Measures a cluster of release binaries on this machine.
#[derive(Parser)]
#[command(name = "tidewater-bench", args_conflicts_with_subcommands = true)]
#[allow(clippy::struct_excessive_bools, reason = "independent flags")]
struct Args {
    #[command(subcommand)]
    feature: Option<Feature>,
    /// Parent directory for data, on the disk to measure
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The `tidewater` binary to measure (default: `TIDEWATER_BIN`, or the one beside this program)
    #[arg(long)]
    binary: Option<PathBuf>,
    /// The `tidewater` binary that `release` compares with (default: a build of the last release)
    #[arg(long)]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    peer: compare::PeerArgs,
    /// Also run the jobs of a comparison through the client library
    #[arg(long)]
    with_library: bool,
    /// Also run the jobs of a comparison over vhost-user-blk
    #[arg(long)]
    with_vhost: bool,
    /// Also run the read jobs of a comparison without direct reads, as if no primary were local
    #[arg(long)]
    with_indirect: bool,
    /// Compare only the read jobs, on a clone of the filled volume. The peer's volume is then not written, and must
    /// already be a clone of a filled volume
    #[arg(long)]
    clone: bool,
    /// Data in each store of a comparison (default 4 GiB, quick 1 GiB); the limit cases use at most 1 GiB
    #[arg(long)]
    prefill: Option<ByteSize>,
    /// Each write run of a comparison writes this many times the store's write buffer
    #[arg(long, default_value_t = 3)]
    multiple: u32,
    /// Journal during the 4 KiB write jobs of a comparison (default: the chunkserver's, quick 32 MiB); Ceph's
    /// write buffers are half this size
    #[arg(long)]
    journal: Option<ByteSize>,
    /// Longest write run of a comparison (default 10m, quick 20s); the tables mark a run that reaches it
    #[arg(long)]
    time_limit: Option<Span>,
    /// Longest wait for an idle machine before each run of a comparison
    #[arg(long, default_value = "10s")]
    settle: Span,
    /// Restrict the comparisons and limit cases to these jobs, separated by commas
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<String>,
    /// Seconds of each run of a job (default 20, quick 5), except for the write jobs of a comparison
    #[arg(long)]
    seconds: Option<u64>,
    /// Runs of each job (default 3, quick 1); the median counts
    #[arg(long)]
    repeat: Option<u32>,
    /// Kills of each kind (default 100, quick 5)
    #[arg(long)]
    kills: Option<usize>,
    /// Pairs of windows without and with a rebuild (default 10, quick 2)
    #[arg(long)]
    pairs: Option<usize>,
    /// Only these, separated by commas: `ceph`, `release`, `peer`, `alone` (their jobs without another store),
    /// `cases`, `row-cache`, `full-device`, `mixed-limit`, `busy-reader`, jobs, `nbd`, `library`,
    /// `limits`, `idle`, `memory`, `kills-primary`, `kills-secondary`, `meta-leader`, `meta-outage`,
    /// `slow-server`, `rebuild`
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Leave out the disk's limits
    #[arg(long)]
    no_limits: bool,
    /// Smoke test: short runs and no sustained job
    #[arg(long)]
    quick: bool,
}

impl Args {
    fn either<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }

    fn seconds(&self) -> u64 {
        self.seconds.unwrap_or(self.either(SECONDS, QUICK_SECONDS))
    }

    fn repeat(&self) -> u32 {
        self.repeat.unwrap_or(self.either(REPEAT, 1))
    }

    fn comparison(&self, parent: &Path) -> compare::Options {
        let prefill_bytes = self.either(FILLED_BYTES, QUICK_PREFILL_BYTES);
        compare::Options {
            parent: parent.to_path_buf(),
            seconds: self.seconds(),
            multiple: self.multiple,
            time_limit: self
                .time_limit
                .map_or(self.either(TIME_LIMIT, QUICK_TIME_LIMIT), |span| span.0),
            journal_bytes: self
                .journal
                .map_or(self.either(JOURNAL_BYTES, QUICK_JOURNAL_BYTES), |size| size.0),
            rounds: self.repeat(),
            prefill_bytes: self.prefill.map_or(prefill_bytes, |size| size.0),
            settle: self.settle.0,
            jobs: self.jobs.clone(),
        }
    }
}

/// Runs the command line of this process, which must have no other thread yet.
#[allow(unsafe_code, reason = "sets a variable before any thread starts")]
pub fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if let Some(feature) = &args.feature {
        return feature.run();
    }
    let plan = BenchmarkPlan::new(&args.only, args.quick)?;
    args.peer.check(plan.references.contains(&Reference::Peer))?;
    if let Some(binary) = &args.binary {
        // SAFETY: the process has no other thread yet.
        unsafe { std::env::set_var("TIDEWATER_BIN", existing(binary)?) };
    }
    stop_at_signal()?;
    let parent = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let mut report = Report { machine: machine::described(&parent), ..Report::default() };
    let measured = measure(&args, &plan, &parent, &mut report);
    // Print partial results even after a failure.
    println!("{report}");
    measured
}

fn measure(
    args: &Args,
    plan: &BenchmarkPlan,
    parent: &Path,
    report: &mut Report,
) -> anyhow::Result<()> {
    if plan.alone || !plan.references.is_empty() || !plan.cases.is_empty() {
        ratios(args, plan, parent, report)?;
    }
    let limits = plan.limits && !args.no_limits;
    let limit = || fio::limits(parent, args.repeat(), args.quick.then_some(QUICK_LIMIT_SECONDS));
    if limits {
        report.before = limit()?;
    }
    if plan.needs_scene() {
        figures(args, plan, report)?;
    }
    if limits {
        report.after = limit()?;
    }
    if !plan.kills().is_empty() {
        kills(args, plan, report)?;
    }
    if plan.slow_server() {
        report.rows.extend(slow::measure(args.dir.as_deref(), args.either(SLOW, QUICK_SLOW))?);
    }
    if plan.rebuild() {
        let pairs = args.pairs.unwrap_or(args.either(PAIRS, QUICK_PAIRS));
        let extent = rebuild::Extent { pairs, window_seconds: WINDOW_SECONDS };
        rebuild::measure(args.dir.as_ref(), extent, |rows| report.rows.extend(rows))?;
    }
    Ok(())
}

pub(crate) fn existing(binary: &Path) -> anyhow::Result<PathBuf> {
    let found = binary.canonicalize().with_context(|| binary.display().to_string())?;
    ensure!(found.is_file(), "{} is not a `tidewater` binary", binary.display());
    Ok(found)
}

/// Runs the comparisons and the limit cases. Without `--only`, a reference that is unavailable is skipped.
fn ratios(
    args: &Args,
    plan: &BenchmarkPlan,
    parent: &Path,
    report: &mut Report,
) -> anyhow::Result<()> {
    fn available<T>(found: anyhow::Result<T>, args: &Args) -> anyhow::Result<Option<T>> {
        match found {
            Err(error) if args.only.is_empty() && !is_interrupted() => {
                eprintln!("skipping a comparison: {error:#}");
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    let mut options = args.comparison(parent);
    options.check()?;
    let wants = |reference| plan.references.contains(&reference);
    if args.clone {
        ensure!(
            !wants(Reference::Ceph) && plan.cases.is_empty(),
            "--clone needs --only with alone, peer or release; `states --ceph` measures Ceph's clones"
        );
        options = options.for_clones()?;
    }
    let with_ceph = wants(Reference::Ceph) && available(compare::check_ceph(), args)?.is_some();
    let baseline = match &args.baseline {
        Some(binary) if wants(Reference::Release) || args.only.is_empty() => {
            Some(existing(binary)?)
        }
        None if wants(Reference::Release) => available(compare::released_binary(parent), args)?,
        Some(_) | None => None,
    };
    let baseline = baseline.as_deref();
    let peer = wants(Reference::Peer).then_some(&args.peer);
    if plan.alone || with_ceph || baseline.is_some() || peer.is_some() {
        let Args { with_library, with_vhost, with_indirect, clone: on_clones, no_limits, .. } =
            *args;
        let stores = compare::Stores {
            with_ceph,
            baseline,
            peer,
            with_library,
            with_vhost,
            with_indirect,
            on_clones,
            no_limits,
        };
        stores.compare(&options, &mut report.comparisons)?;
    }
    if !plan.cases.is_empty() {
        compare::cases(&options, &plan.cases, &mut report.comparisons)?;
    }
    Ok(())
}

/// Runs the benchmarks that kill processes under a small load.
fn kills(args: &Args, plan: &BenchmarkPlan, report: &mut Report) -> anyhow::Result<()> {
    let kills = args.kills.unwrap_or(args.either(KILLS, QUICK_KILLS));
    let outage = args.either(OUTAGE, QUICK_OUTAGE);
    let scene = faults::Scene::start(args.dir.clone())?;
    scene.play(&plan.kills(), kills, outage, |rows| report.rows.extend(rows))
}

/// Runs the benchmarks that need a filled volume.
fn figures(args: &Args, plan: &BenchmarkPlan, report: &mut Report) -> anyhow::Result<()> {
    let mut scene = Scene::start(args.dir.clone())?;
    if plan.idle {
        let time = args.either(IDLE, QUICK_IDLE);
        report.rows.push(idle::measure(&mut scene.cluster, time)?);
        report.rows.push(creation::measure(&scene.cluster)?);
    }
    if !plan.nbd.is_empty() {
        let seconds = Some(args.seconds());
        report.nbd = scene.fio("jobs.fio", &plan.nbd, args.repeat(), seconds)?;
    }
    if plan.sustained {
        report.nbd.extend(scene.fio("sustained.fio", &[], 1, None)?);
    }
    if plan.library.is_empty() {
        return Ok(());
    }
    let place = scene.library()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for &mix in &plan.library {
        let time = Duration::from_secs(args.seconds());
        let measured = runtime.block_on(async {
            tokio::select! {
                measured = library::measure(&place, mix, args.repeat(), time) => measured,
                () = interrupted() => Err(ClusterError::Interrupted.into()),
            }
        });
        report.library.push(measured?);
    }
    Ok(())
}

async fn interrupted() {
    while !is_interrupted() {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The arguments of each `make bench` command on the results page.
    fn shown() -> impl Iterator<Item = &'static str> {
        let page = include_str!("../../docs/results.md");
        let commands = page.lines().filter_map(|line| line.strip_prefix("make bench"));
        commands.map(|rest| rest.trim().trim_start_matches("ARGS=").trim_matches('"'))
    }

    #[test]
    fn every_feature_benchmark_of_the_results_page_is_a_subcommand() {
        let spans = include_str!("../../docs/results.md").split('`');
        let commands = spans.filter_map(|span| span.strip_prefix("make bench-"));
        // A benchmark with a rule of its own in the Makefile runs a script instead.
        let has_rule = |command: &str| {
            let name = command.split_whitespace().next().unwrap_or_default();
            include_str!("../../Makefile").contains(&format!("bench-{name}:"))
        };
        let commands: Vec<_> = commands.filter(|command| !has_rule(command)).collect();
        assert!(commands.len() > 8, "{commands:?}");
        for command in commands {
            let line = format!("tidewater-bench {}", command.replace("ARGS=", "").replace('"', ""));
            let args = Args::try_parse_from(line.split_whitespace());
            assert!(args.unwrap_or_else(|e| panic!("{line}: {e}")).feature.is_some(), "{line}");
        }
    }

    #[test]
    fn every_command_of_the_results_page_is_understood() {
        let mut plans = 0;
        for text in shown() {
            let words = ["tidewater-bench"].into_iter().chain(text.split_whitespace());
            let args = Args::try_parse_from(words).unwrap_or_else(|e| panic!("{text}: {e}"));
            let plan = BenchmarkPlan::new(&args.only, args.quick)
                .unwrap_or_else(|e| panic!("{text}: {e}"));
            args.comparison(Path::new("")).check().unwrap_or_else(|e| panic!("{text}: {e}"));
            let compares = !plan.references.is_empty() || !plan.cases.is_empty();
            assert!(
                compares || plan.needs_scene() || !plan.faults.is_empty(),
                "{text} measures something"
            );
            plans += 1;
        }
        assert!(plans > 3, "the page shows some");
    }
}
