//! Runs fio jobs through `fio_table.py` and aggregates its JSON results over the repeats.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, io,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use tidewater_launcher::{ScratchDir, wait_until};
use tidewater_proto::geometry::CHUNK_BYTES;

use crate::number::median;

/// Time for fio to end its jobs.
const STOP_MAX: Duration = Duration::from_secs(5);
/// With this mean, random reads reach 99.7 % of the chunks at least twice.
const WARM_UP_READS_PER_CHUNK: u64 = 8;

/// Where the job files and the scripts are: `TIDEWATER_BENCH_FILES`, or the directory that this crate was built from.
pub fn files() -> &'static Path {
    static FILES: LazyLock<PathBuf> = LazyLock::new(|| {
        env::var_os("TIDEWATER_BENCH_FILES")
            .unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into())
            .into()
    });
    &FILES
}

/// One run of one job, as `fio_table.py` writes it. Latencies in microseconds.
#[derive(Clone, Debug, Deserialize)]
struct Run {
    job: String,
    iops: f64,
    mbps: f64,
    ios: f64,
    read: Option<Side>,
    write: Option<Side>,
    cpu_srv: f64,
    cpu_fio: f64,
    busy_cores: f64,
    others: f64,
    steal_pct: f64,
    rss_mib: f64,
    peak_mib: f64,
    disk_written: f64,
    #[serde(default)]
    time: BTreeMap<String, f64>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
struct Side {
    ios: f64,
    p50: f64,
    p99: f64,
    p999: f64,
    #[serde(default)]
    max: f64,
}

#[derive(Debug, Deserialize)]
struct Results {
    runs: Vec<Run>,
}

/// A job over its repeats: medians, unless said otherwise.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Job {
    /// Name in the job file.
    pub name: String,
    /// Operations per second.
    pub iops: f64,
    /// Slowest and fastest run.
    pub iops_range: (f64, f64),
    /// 10^6 bytes per second.
    pub mbps: f64,
    /// Completed reads and writes.
    pub requests: f64,
    /// Completed writes.
    pub writes: f64,
    /// Highest latency of any request in any run, in microseconds.
    pub latency_max_us: f64,
    /// p50, p99 and p99.9 in microseconds, for reads and then writes. An absent kind is omitted.
    pub latency_us: Vec<[f64; 3]>,
    /// CPU seconds of the servers for 1,000 operations.
    pub cpu_servers: f64,
    /// CPU seconds of fio for 1,000 operations.
    pub cpu_fio: f64,
    /// Busy cores of the machine.
    pub busy_cores: f64,
    /// Cores used by processes other than fio and the servers.
    pub others_cores: f64,
    /// Time taken by the hypervisor, of all cores' time; the worst run.
    pub steal_percent: f64,
    /// Highest total server memory at the end of a run, in MiB.
    pub memory_mib: f64,
    /// Highest memory of one watched process in any run, MiB.
    pub peak_mib: f64,
    /// KiB that the disk wrote for each write.
    pub disk_kib_per_write: Option<f64>,
    /// Percentage of total CPU time by consumer: server threads, fio, other processes and idle.
    pub time: Vec<(String, f64)>,
}

impl Job {
    /// CPU seconds of servers and fio for 1,000 operations.
    pub fn cpu(&self) -> f64 {
        self.cpu_servers + self.cpu_fio
    }
}

/// Parses and aggregates runs by job, in order of first appearance.
///
/// # Errors
///
/// Fails if `json` is not output of `fio_table.py`.
pub fn parse(json: &str) -> serde_json::Result<Vec<Job>> {
    let Results { runs } = serde_json::from_str(json)?;
    let mut names: Vec<&str> = Vec::new();
    for run in &runs {
        if !names.contains(&run.job.as_str()) {
            names.push(&run.job);
        }
    }
    let of = |name: &str| runs.iter().filter(|run| run.job == name).collect::<Vec<_>>();
    Ok(names.into_iter().map(|name| together(name, &of(name))).collect())
}

fn together(name: &str, runs: &[&Run]) -> Job {
    let middle = |value: fn(&Run) -> f64| median(runs.iter().map(|run| value(run)));
    let most = |value: fn(&Run) -> f64| runs.iter().map(|run| value(run)).fold(0.0, f64::max);
    let sides: [fn(&Run) -> Option<Side>; 2] = [|run| run.read, |run| run.write];
    let latency_us = sides.into_iter().filter_map(|side| {
        let sides: Vec<_> = runs.iter().filter_map(|run| side(run)).collect();
        let at = |quantile: fn(&Side) -> f64| median(sides.iter().map(quantile));
        (!sides.is_empty()).then(|| [at(|s| s.p50), at(|s| s.p99), at(|s| s.p999)])
    });
    let written: Vec<_> = runs
        .iter()
        .filter_map(|run| run.write.map(|write| run.disk_written / 1024.0 / write.ios.max(1.0)))
        .collect();
    let spenders: BTreeSet<_> = runs.iter().flat_map(|run| run.time.keys()).collect();
    let part = |who: &String| median(runs.iter().map(|run| run.time.get(who).map_or(0.0, |p| *p)));
    Job {
        name: name.to_owned(),
        iops: middle(|run| run.iops),
        iops_range: (
            runs.iter().map(|run| run.iops).fold(f64::INFINITY, f64::min),
            most(|run| run.iops),
        ),
        mbps: middle(|run| run.mbps),
        requests: middle(|run| run.ios),
        writes: middle(|run| run.write.map_or(0.0, |write| write.ios)),
        latency_max_us: most(|run| {
            run.read.iter().chain(&run.write).map(|side| side.max).fold(0.0, f64::max)
        }),
        latency_us: latency_us.collect(),
        cpu_servers: middle(|run| 1e3 * run.cpu_srv / run.ios.max(1.0)),
        cpu_fio: middle(|run| 1e3 * run.cpu_fio / run.ios.max(1.0)),
        busy_cores: middle(|run| run.busy_cores),
        others_cores: middle(|run| run.others),
        steal_percent: most(|run| run.steal_pct),
        memory_mib: most(|run| run.rss_mib),
        peak_mib: most(|run| run.peak_mib),
        disk_kib_per_write: (!written.is_empty()).then(|| median(written)),
        time: spenders.into_iter().map(|who| (who.clone(), part(who))).collect(),
    }
}

/// A call of `fio_table.py`.
#[derive(Clone, Debug)]
pub struct Call<'a> {
    /// Label for progress messages.
    pub label: &'a str,
    /// A file of [`files`].
    pub jobs: &'a str,
    /// The jobs to run, or empty for all.
    pub only: Vec<&'a str>,
    /// fio's options that name engine and target.
    pub engine: String,
    /// Runs of each job.
    pub repeat: u32,
    /// Duration of each run. Defaults to the job file's setting.
    pub seconds: Option<u64>,
    /// Maximum wait for an idle machine before each run. 0 skips the check.
    pub quiet_wait_seconds: u32,
    /// Servers whose CPU counts.
    pub servers: Vec<u32>,
    /// Process ids whose peak memory is tracked.
    pub watched: Vec<u32>,
}

impl Call<'_> {
    /// Runs the jobs; keeps the raw results in `out`.
    ///
    /// # Errors
    ///
    /// Fails if the script, fio or a job fails.
    pub fn run(&self, out: &Path) -> anyhow::Result<Vec<Job>> {
        self.run_with(out, &[])
    }

    fn run_with(&self, out: &Path, variables: &[(&str, PathBuf)]) -> anyhow::Result<Vec<Job>> {
        let list = |pids: &[u32]| pids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        let mut command = Command::new("python3");
        command
            .envs(variables.iter().cloned())
            .arg(files().join("fio_table.py"))
            .args(["--label", self.label, "--tries", "1"])
            .args(["--quiet-wait", &self.quiet_wait_seconds.to_string()])
            .arg(format!("--engine-args={}", self.engine))
            .arg("--jobs")
            .arg(files().join(self.jobs))
            .args(["--only", &self.only.join(","), "--repeat", &self.repeat.to_string()])
            .args(["--runtime", &self.seconds.unwrap_or(0).to_string()])
            .args(["--pids", &list(&self.servers), "--peak-pids", &list(&self.watched)])
            .arg("--out")
            .arg(out);
        run(&mut command, &self.servers)?;
        let json = fs::read_to_string(out).with_context(|| out.display().to_string())?;
        parse(&json).with_context(|| out.display().to_string())
    }
}

/// A write pattern for filling, warming up or loading a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Writes {
    /// The job of `jobs.fio` with the same pattern, if there is one.
    pub(crate) name: &'static str,
    options: [&'static str; 3],
}

impl Writes {
    pub(crate) const SMALL: Self =
        Self { name: "randwrite-4k-qd32", options: ["--rw=randwrite", "--bs=4k", "--iodepth=32"] };
    pub(crate) const LARGE: Self =
        Self { name: "seqwrite-1m-qd8", options: ["--rw=write", "--bs=1m", "--iodepth=8"] };
    /// Just enough to keep a store from being idle.
    pub(crate) const LIGHT: Self =
        Self { name: "light writes", options: ["--rw=randwrite", "--bs=4k", "--rate_iops=20"] };
}

/// A block device of any store, as fio reaches it.
#[derive(Clone)]
pub(crate) struct Device {
    /// fio's options that name engine and target.
    pub(crate) engine: Vec<String>,
    /// Environment variables that the engine needs.
    pub(crate) variables: Vec<(&'static str, PathBuf)>,
    /// Size of the range that jobs use.
    pub(crate) bytes: u64,
    /// Servers whose CPU counts.
    pub(crate) servers: Vec<u32>,
    /// Directory for results and logs.
    pub(crate) scratch: PathBuf,
}

impl Device {
    /// Runs one job of `jobs.fio` once.
    pub(crate) fn measure(&self, label: &str, job: &str, seconds: u64) -> anyhow::Result<Job> {
        self.measure_with(label, job, seconds, "")
    }

    /// Like [`Device::measure`], with fio options that override those of the job.
    pub(crate) fn measure_with(
        &self,
        label: &str,
        job: &str,
        seconds: u64,
        options: &str,
    ) -> anyhow::Result<Job> {
        let call = Call {
            label,
            jobs: "jobs.fio",
            only: vec![job],
            engine: format!("{} --size={} {options}", self.engine.join(" "), self.bytes),
            repeat: 1,
            seconds: Some(seconds),
            quiet_wait_seconds: 0,
            servers: self.servers.clone(),
            watched: Vec::new(),
        };
        let mut ran = call.run_with(&self.scratch.join("fio.json"), &self.variables)?;
        ran.pop().with_context(|| format!("{job} did not run"))
    }

    /// Writes incompressible data to the whole range.
    pub(crate) fn fill(&self) -> anyhow::Result<()> {
        run(self.writer(Writes::LARGE).arg("--refill_buffers=1"), &self.servers)
    }

    /// Writes `bytes` in the pattern `writes`.
    pub(crate) fn write(&self, writes: Writes, bytes: u64) -> anyhow::Result<()> {
        run(self.writer(writes).arg(format!("--io_size={bytes}")), &self.servers)
    }

    /// Reads a few random blocks of each chunk, so that servers and clients have cached the chunks' locations.
    pub(crate) fn warm_up_reads(&self) -> anyhow::Result<()> {
        let reads = WARM_UP_READS_PER_CHUNK * self.bytes.div_ceil(CHUNK_BYTES);
        let mut command = self.command(["--rw=randread", "--bs=4k", "--iodepth=32"]);
        run(command.arg(format!("--io_size={}k", 4 * reads)), &self.servers)
    }

    pub(crate) fn writer(&self, writes: Writes) -> Command {
        self.command(writes.options)
    }

    /// A fio command that stays a single process, so that one signal stops it.
    pub(crate) fn command(&self, pattern: [&str; 3]) -> Command {
        let mut command = Command::new("fio");
        command.envs(self.variables.iter().cloned());
        command.args(["--name=load", "--thread", "--direct=1", "--randrepeat=0", "--norandommap"]);
        command.args(pattern).args(&self.engine).arg(format!("--size={}", self.bytes));
        command
    }
}

/// Whether a process has exited, even if its parent has not yet reaped it.
pub(crate) fn has_exited(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_none_or(|(_, fields)| fields.starts_with('Z'))
}

/// Runs a command with standard output discarded. Stops it if this process is interrupted, or if one of `servers`
/// exits, because a store's client may then wait for ever.
pub(crate) fn run(command: &mut Command, servers: &[u32]) -> anyhow::Result<()> {
    let mut child = command.stdout(Stdio::null()).process_group(0).spawn()?;
    let ended = wait_until("fio", Duration::MAX, || match child.try_wait() {
        Ok(Some(status)) => Ok(Ok(status)),
        Ok(None) => match servers.iter().find(|&&pid| has_exited(pid)) {
            Some(pid) => Ok(Err(io::Error::other(format!("server process {pid} has exited")))),
            None => Err("still running".to_owned()),
        },
        Err(error) => Ok(Err(error)),
    });
    if !matches!(ended, Ok(Ok(_))) {
        // Send SIGTERM first, so that fio stops its jobs, which are outside the process group.
        for signal in [Signal::TERM, Signal::KILL] {
            // The group may already have exited.
            kill_process_group(Pid::from_child(&child), signal).ok();
            let until = Instant::now() + STOP_MAX;
            while child.try_wait()?.is_none() && Instant::now() < until {
                thread::sleep(Duration::from_millis(10));
            }
        }
    }
    let status = ended?.with_context(|| format!("{command:?}"))?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}

/// Measures the raw limits of the disk under `parent`, using temporary files.
///
/// # Errors
///
/// As [`Call::run`].
pub fn limits(parent: &Path, repeat: u32, seconds: Option<u64>) -> anyhow::Result<Vec<Job>> {
    let directory = ScratchDir::create(Some(parent))?;
    let directory = directory.path();
    let out = directory.join("limits.json");
    let mut command = Command::new(files().join("limits.sh"));
    command
        .arg(directory)
        .args(["--repeat", &repeat.to_string(), "--tries", "1", "--quiet-wait", "10"])
        .args(["--runtime", &seconds.unwrap_or(0).to_string()])
        .arg("--out")
        .arg(&out);
    run(&mut command, &[])?;
    Ok(parse(&fs::read_to_string(&out)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(job: &str, iops: u32, peak: u32) -> String {
        let side =
            r#"{"iops":1,"mbps":1,"ios":1000,"p50":200.5,"p99":900.0,"p999":2000.0,"max":3000.0}"#;
        format!(
            r#"{{"job":"{job}","wall":5.0,"read":null,"write":{side},"iops":{iops},"mbps":4.0,
            "ios":1000,"cpu_srv":0.08,"cpu_fio":0.02,"busy_cores":1.5,"steal_pct":0.5,
            "rss_mib":9.0,"peak_mib":{peak},"disk_read":0,"disk_written":26624000,
            "disk_flushes":0,"others":0.25,"time":{{"idle":25.0}},"repeat":0}}"#
        )
    }

    #[test]
    fn a_run_fails_when_a_server_exits() {
        let sleep = |seconds, server| super::run(Command::new("sleep").arg(seconds), &[server]);
        sleep("0.1", std::process::id()).expect("the server is running");
        let mut server = Command::new("true").spawn().expect("starts");
        let error = sleep("30", server.id()).expect_err("the server has exited");
        assert!(format!("{error:#}").contains("has exited"), "{error:#}");
        server.wait().expect("reaped");
    }

    #[test]
    fn repeats_of_a_job_become_medians_and_the_highest_memory() {
        let runs =
            [run("b", 100, 300), run("a", 7, 1), run("b", 300, 512), run("b", 200, 400)].join(",");
        let jobs = parse(&format!(r#"{{"label":"x","runs":[{runs}]}}"#)).expect("valid");
        let names: Vec<_> = jobs.iter().map(|job| job.name.as_str()).collect();
        assert_eq!(names, ["b", "a"], "in the order of their first runs");
        let want = Job {
            name: "b".to_owned(),
            iops: 200.0,
            iops_range: (100.0, 300.0),
            mbps: 4.0,
            requests: 1000.0,
            writes: 1000.0,
            latency_max_us: 3000.0,
            latency_us: vec![[200.5, 900.0, 2000.0]],
            cpu_servers: 0.08,
            cpu_fio: 0.02,
            busy_cores: 1.5,
            others_cores: 0.25,
            steal_percent: 0.5,
            memory_mib: 9.0,
            peak_mib: 512.0,
            disk_kib_per_write: Some(26.0),
            time: vec![("idle".to_owned(), 25.0)],
        };
        assert_eq!(jobs[0], want);
    }

    #[test]
    fn invalid_fio_output_is_refused() {
        assert!(parse("{}").is_err());
        assert!(parse(r#"{"runs":[{"job":"x"}]}"#).is_err());
    }
}
