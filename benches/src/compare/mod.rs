//! Benchmarks that report ratios. The speed of a shared machine drifts, so the stores under comparison run side
//! by side and take turns on each job.
//!
//! | module | purpose |
//! | --- | --- |
//! | `contender` | a store under test, and the order of turns |
//! | `ceph` | a private Ceph cluster |
//! | `cases` | Tidewater at its limits, relative to a normal run |
//! | `trickle` | light writes that postpone a waiting cluster's idle-time work |
//! | `child` | child processes that never outlive the benchmark |
//! | `table` | ratios, verdicts and their Markdown |

mod cases;
mod ceph;
mod child;
mod contender;
mod table;
mod trickle;

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, ensure};
use tidewater_cli::{cluster::ScratchDir, units::ByteSize};

pub use cases::{Case, measure as cases};
pub use ceph::check_installed as check_ceph;
pub use table::Comparison;

use self::{
    ceph::Ceph,
    contender::{Contender, Load, take_turns},
    table::{Goals, Pair},
};
use crate::{
    scene::{Scene, Setup},
    targets::{KEPT_FROM_RELEASE, TARGETS},
};

const PREFILL_MIN: u64 = 64 << 20;
const PREFILL_MAX: u64 = 1 << 40;
/// The prefill is four segments, and a segment is a whole number of MiB.
const PREFILL_STEP: u64 = 4 << 20;
/// Both stores run three servers, which share the machine's cores.
const SERVERS: usize = 3;
/// Ceph's default number of shards for an OSD on flash.
const SHARDS_MAX: usize = 8;

const SMALL_WRITES: &str = "randwrite-4k-qd32";
const LARGE_WRITES: &str = "seqwrite-1m-qd8";
const LARGE_READS: &str = "seqread-1m-qd8";
const SCATTERED_READS: &str = "seqread-1m-qd8 after random writes";

/// The extent of a comparison.
#[derive(Clone, Debug)]
pub struct Options {
    /// Parent directory for data.
    pub parent: PathBuf,
    /// Duration of each run.
    pub seconds: u64,
    /// Turns that each store takes on each job.
    pub rounds: u32,
    /// Size of the range that is written first, and that the jobs stay in.
    pub prefill_bytes: u64,
    /// Longest wait for an idle machine before each run.
    pub settle: Duration,
    /// The jobs to run, or empty for all.
    pub jobs: Vec<String>,
}

impl Options {
    /// Checks the options before any server starts.
    ///
    /// # Errors
    ///
    /// Names the flag with an unusable value.
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(self.seconds > 0, "--seconds must be at least 1");
        ensure!(self.rounds > 0, "--repeat must be at least 1");
        ensure!(
            (PREFILL_MIN..=PREFILL_MAX).contains(&self.prefill_bytes)
                && self.prefill_bytes.is_multiple_of(PREFILL_STEP),
            "--prefill must be a multiple of {} from {} to {}",
            ByteSize(PREFILL_STEP),
            ByteSize(PREFILL_MIN),
            ByteSize(PREFILL_MAX)
        );
        let known: Vec<_> = compared_jobs().map(|(job, _)| job).collect();
        for job in &self.jobs {
            ensure!(
                known.contains(&&**job),
                "unknown job {job:?}; choose from {}",
                known.join(", ")
            );
        }
        Ok(())
    }

    fn wants(&self, job: &str) -> bool {
        self.jobs.is_empty() || self.jobs.iter().any(|wanted| wanted == job)
    }

    fn extent(&self, prefill_bytes: u64) -> String {
        let (rounds, seconds, prefill) = (self.rounds, self.seconds, ByteSize(prefill_bytes));
        format!("Medians of {rounds} x {seconds} s on {prefill}.")
    }
}

/// The jobs that are compared, each with its target relative to Ceph.
fn compared_jobs() -> impl Iterator<Item = (&'static str, f64)> {
    TARGETS.iter().filter_map(|target| Some((target.job, target.versus_ceph?)))
}

/// One row of a comparison.
struct Row {
    name: &'static str,
    job: &'static str,
    /// Target throughput relative to Ceph.
    versus_ceph: Option<f64>,
}

/// The selected rows, in the order of measurement. Large reads are also measured on the layout that small writes
/// leave behind, before large writes replace it.
fn rows(options: &Options) -> Vec<Row> {
    let mut rows = Vec::new();
    for (job, target) in compared_jobs() {
        if job == LARGE_WRITES && options.wants(SMALL_WRITES) && options.wants(LARGE_READS) {
            rows.push(Row { name: SCATTERED_READS, job: LARGE_READS, versus_ceph: None });
        }
        if options.wants(job) {
            rows.push(Row { name: job, job, versus_ceph: Some(target) });
        }
    }
    rows
}

/// Compares Tidewater with Ceph, with another `tidewater` binary, or with both. Both tables share the runs of
/// the binary under test. Finished jobs are in `tables` even after a failure.
///
/// # Errors
///
/// Fails if a store does not start, or a job fails.
pub fn stores(
    options: &Options,
    with_ceph: bool,
    baseline: Option<&Path>,
    tables: &mut Vec<Comparison>,
) -> anyhow::Result<()> {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let (shards, bytes) = ((cores / SERVERS).clamp(1, SHARDS_MAX), options.prefill_bytes);
    let tidewater = |name: &'static str, binary: Option<&Path>| {
        let setup = Setup { shards, binary: binary.map(Path::to_path_buf), ..Setup::of(bytes) };
        let scene = Scene::start_with(Some(options.parent.clone()), &setup);
        Contender::tidewater(name, scene.with_context(|| format!("starting {name}"))?)
    };
    let (mut contenders, first) = (vec![tidewater("tidewater", None)?], tables.len());
    let extent = options.extent(bytes);
    if with_ceph {
        let ceph = Ceph::start(&options.parent, bytes, shards).context("starting Ceph")?;
        let note = format!("{extent} Reference: {}.", ceph.version());
        tables.push(Comparison::new("Tidewater / Ceph", note));
        contenders.push(Contender::ceph(ceph));
    }
    if let Some(binary) = baseline {
        contenders.push(tidewater("baseline", Some(binary))?);
        let note = format!("{extent} Reference: `{}`.", binary.display());
        tables.push(Comparison::new("Tidewater / baseline", note));
    }
    for Row { name, job, versus_ceph } in rows(options) {
        // Rewrite the whole range first. The timed write job defragments a different amount on each store.
        if name == LARGE_READS {
            contenders.iter().try_for_each(Contender::refill)?;
        }
        let turns: Vec<_> = (0..contenders.len()).map(|index| (index, Load::of(job))).collect();
        let runs = take_turns(&mut contenders, &turns, options)?;
        let goals = [
            with_ceph.then(|| Goals {
                throughput: versus_ceph,
                p99: versus_ceph.map(|_| 1.0),
                costs: None,
            }),
            baseline.map(|_| Goals::keeping(KEPT_FROM_RELEASE)),
        ];
        let references = goals.into_iter().flatten().zip(&runs[1..]);
        for (table, (goals, reference)) in tables[first..].iter_mut().zip(references) {
            table.push(Pair::new(name, &runs[0], reference, goals));
        }
    }
    Ok(())
}

/// Returns an optimised `tidewater` binary of the last release, which is built on first use.
///
/// # Errors
///
/// Fails if the build fails.
pub fn released_binary(parent: &Path) -> anyhow::Result<PathBuf> {
    eprintln!("preparing the released binary; the first build takes several minutes");
    let scratch = ScratchDir::create(Some(parent))?;
    let mut script = Command::new(crate::fio::files().join("../scripts/build-release.sh"));
    let printed = child::output(script.arg("--optimised"), scratch.path(), Duration::MAX);
    Ok(printed.context("cannot build the last release; pass --baseline BINARY")?.trim().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(jobs: &[&str]) -> Options {
        Options {
            parent: PathBuf::new(),
            seconds: 1,
            rounds: 1,
            prefill_bytes: PREFILL_MIN,
            settle: Duration::ZERO,
            jobs: jobs.iter().map(|&job| job.to_owned()).collect(),
        }
    }

    #[test]
    fn scattered_reads_are_measured_between_small_and_large_writes() {
        let names = |jobs| rows(&options(jobs)).iter().map(|row| row.name).collect::<Vec<_>>();
        let all = [SMALL_WRITES, SCATTERED_READS, LARGE_WRITES, LARGE_READS];
        assert_eq!(names(&[LARGE_READS, LARGE_WRITES, SMALL_WRITES]), all);
        assert_eq!(names(&[LARGE_READS]), [LARGE_READS]);
    }

    #[test]
    fn unusable_options_are_refused_by_flag() {
        let good = options(&[LARGE_READS]);
        good.check().expect("valid");
        for (bad, named) in [
            (Options { seconds: 0, ..good.clone() }, "--seconds"),
            (Options { rounds: 0, ..good.clone() }, "--repeat"),
            (Options { prefill_bytes: PREFILL_STEP, ..good.clone() }, "--prefill"),
            (Options { prefill_bytes: PREFILL_MIN + 4096, ..good.clone() }, "--prefill"),
            (Options { jobs: vec!["seqread".to_owned()], ..good.clone() }, "randwrite-4k-qd1"),
        ] {
            let error = bad.check().expect_err(named).to_string();
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn eight_jobs_are_compared() {
        assert_eq!(compared_jobs().count(), 8);
    }
}
