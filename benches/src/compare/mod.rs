//! Benchmarks that report ratios. The speed of a shared machine drifts, so the stores under comparison run side
//! by side and take turns on each job.
//!
//! | module | purpose |
//! | --- | --- |
//! | `stores`, `rows` | the comparison with Ceph and with another build, and its jobs |
//! | `contender` | a store under test, and the order of turns |
//! | `drain`, `usage` | waiting for deferred work, and the resources that it uses |
//! | `turn`, `smoothness` | the result of one run, with deferred work charged to it |
//! | `ceph`, `peer` | a private Ceph cluster, and any store that is already running |
//! | `native`, `disk` | the same jobs through the client library or vhost-user, and on a plain file |
//! | `cases` | Tidewater at its limits, relative to a normal run |
//! | `trickle` | light writes that postpone a waiting cluster's idle-time work |
//! | `child` | child processes that never outlive the benchmark |
//! | `table`, `details` | the table of ratios, and that of each store's own figures |
//! | `gateway` | the gateway's CPU time, memory and direct reads |

mod cases;
mod ceph;
mod child;
mod contender;
mod details;
mod disk;
pub(crate) mod drain;
mod gateway;
mod native;
mod peer;
mod rows;
mod smoothness;
mod stores;
mod table;
mod trickle;
mod turn;
pub(crate) mod usage;

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, ensure};
use tidewater_launcher::ScratchDir;
use tidewater_proto::units::ByteSize;

pub use cases::{Case, measure as cases};
pub use ceph::check_installed as check_ceph;
pub(crate) use ceph::{Ceph, CephSizes};
pub(crate) use contender::{order, settle};
pub(crate) use peer::PeerArgs;
pub(crate) use stores::Stores;
pub use stores::stores;
pub use table::Comparison;

const PREFILL_MIN: u64 = 64 << 20;
const PREFILL_MAX: u64 = 1 << 40;
/// The prefill is four segments, and a segment is a whole number of MiB.
const PREFILL_STEP: u64 = 4 << 20;
/// Both stores run three servers, which share the machine's cores.
const SERVERS: usize = 3;
const JOURNAL_MIN: u64 = 32 << 20;
const JOURNAL_MAX: u64 = 64 << 30;
const MULTIPLE_MAX: u32 = 1_000;

const SMALL_WRITES: &str = "randwrite-4k-qd32";
const LARGE_WRITES: &str = "seqwrite-1m-qd8";
const LARGE_READS: &str = "seqread-1m-qd8";

/// The extent of a comparison.
#[derive(Clone, Debug)]
pub struct Options {
    /// Parent directory for data.
    pub parent: PathBuf,
    /// Duration of each run that does not write a set amount.
    pub seconds: u64,
    /// A write run between stores writes this many times the store's write buffer.
    pub multiple: u32,
    /// Longest duration of a run that writes a set amount.
    pub time_limit: Duration,
    /// Journal of each shard during the 4 KiB write jobs between stores. Ceph's write buffers scale with it.
    pub journal_bytes: u64,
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
        ensure!(
            (1..=MULTIPLE_MAX).contains(&self.multiple),
            "--multiple must be from 1 to {MULTIPLE_MAX}"
        );
        ensure!(self.time_limit.as_secs() > 0, "--time-limit must be at least 1s");
        ensure!(
            (JOURNAL_MIN..=JOURNAL_MAX).contains(&self.journal_bytes),
            "--journal must be from {} to {}",
            ByteSize(JOURNAL_MIN),
            ByteSize(JOURNAL_MAX)
        );
        let known = rows::ROWS.map(|row| row.name);
        for job in &self.jobs {
            ensure!(
                known.contains(&&**job),
                "unknown job {job:?}; choose from {}",
                known.join(", ")
            );
        }
        Ok(())
    }

    /// Restricts the jobs to reads, because writes would replace the data that a clone inherits.
    pub(crate) fn for_clones(self) -> anyhow::Result<Self> {
        let reads = rows::ROWS.iter().filter(|row| row.kind == rows::Kind::Reads);
        let reads: Vec<_> = reads.map(|row| row.name.to_owned()).collect();
        for job in &self.jobs {
            ensure!(
                reads.contains(job),
                "--clone cannot run {job}; choose from {}",
                reads.join(", ")
            );
        }
        Ok(if self.jobs.is_empty() { Self { jobs: reads, ..self } } else { self })
    }

    fn wants(&self, job: &str) -> bool {
        self.jobs.is_empty() || self.jobs.iter().any(|wanted| wanted == job)
    }

    #[cfg(test)]
    fn example(jobs: &[&str]) -> Self {
        Self {
            parent: PathBuf::new(),
            seconds: 1,
            multiple: 3,
            time_limit: Duration::from_secs(1),
            journal_bytes: JOURNAL_MIN,
            rounds: 1,
            prefill_bytes: PREFILL_MIN,
            settle: Duration::ZERO,
            jobs: jobs.iter().map(|&job| job.to_owned()).collect(),
        }
    }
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

    #[test]
    fn selecting_never_idle_reads_also_selects_the_preceding_writes() {
        let options = Options::example(&[SMALL_WRITES, "seqread-never-idle"]);
        let names: Vec<_> = rows::selected(&options).map(|row| row.name).collect();
        assert_eq!(names, ["seqread-after-writes", "seqread-never-idle", SMALL_WRITES]);
    }

    #[test]
    fn clones_run_only_jobs_that_write_nothing() {
        let jobs = |jobs: &[&str]| Options::example(jobs).for_clones().map(|options| options.jobs);
        assert_eq!(jobs(&[]).expect("valid"), ["randread-4k-qd1", "randread-4k-qd32", LARGE_READS]);
        assert_eq!(jobs(&[LARGE_READS]).expect("valid"), [LARGE_READS]);
        assert!(jobs(&["seqread-after-writes"]).is_err());
    }

    #[test]
    fn unusable_options_are_refused_by_flag() {
        let good = Options::example(&[LARGE_READS]);
        good.check().expect("valid");
        for (bad, named) in [
            (Options { seconds: 0, ..good.clone() }, "--seconds"),
            (Options { rounds: 0, ..good.clone() }, "--repeat"),
            (Options { multiple: 0, ..good.clone() }, "--multiple"),
            (Options { time_limit: Duration::from_millis(500), ..good.clone() }, "--time-limit"),
            (Options { journal_bytes: 1 << 20, ..good.clone() }, "--journal"),
            (Options { prefill_bytes: PREFILL_STEP, ..good.clone() }, "--prefill"),
            (Options { prefill_bytes: PREFILL_MIN + 4096, ..good.clone() }, "--prefill"),
            (Options { jobs: vec!["seqread".to_owned()], ..good.clone() }, "randwrite-4k-qd1"),
        ] {
            let error = bad.check().expect_err(named).to_string();
            assert!(error.contains(named), "{error}");
        }
    }
}
