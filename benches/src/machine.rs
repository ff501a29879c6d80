//! Resource accounting from `/proc`: CPU per process, unrelated load, steal and memory.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, ensure};
use rustix::time::{ClockId, clock_gettime};

/// Ticks of `/proc` in a second: part of Linux's interface, whatever the kernel's own clock does.
const TICKS_PER_SECOND: f64 = 100.0;

/// CPU seconds since the machine's start.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Total {
    busy: f64,
    steal: f64,
    all: f64,
}

/// A snapshot of CPU counters.
#[derive(Debug)]
pub struct Probe {
    at: Instant,
    total: Total,
    own: f64,
    /// CPU seconds of children that have ended.
    ended: f64,
    servers: BTreeMap<u32, f64>,
}

/// CPU use between two snapshots.
#[derive(Clone, Debug)]
pub struct Used {
    /// Elapsed time.
    pub time: Duration,
    /// CPU seconds of each server that ran all the time.
    pub servers: BTreeMap<u32, f64>,
    /// CPU seconds of this process.
    pub own: f64,
    /// Cores that were busy.
    pub busy_cores: f64,
    /// Cores used by anything other than this process and its children.
    pub others_cores: f64,
    /// Time taken by the hypervisor, of all cores' time.
    pub steal_percent: f64,
}

impl Probe {
    /// Takes a snapshot of the machine, this process and `servers`.
    ///
    /// # Errors
    ///
    /// Fails if a server is gone.
    pub fn now(servers: &[u32]) -> anyhow::Result<Self> {
        let total = total(&read(Path::new("/proc/stat"))?)?;
        let of = |&pid: &u32| Ok((pid, cpu(&read(Path::new(&format!("/proc/{pid}/stat")))?)?));
        let servers = servers.iter().map(of).collect::<anyhow::Result<_>>()?;
        let own = read(Path::new("/proc/self/stat"))?;
        let (own, ended) = (cpu(&own)?, cpu_of_ended(&own)?);
        Ok(Self { at: Instant::now(), total, own, ended, servers })
    }

    /// CPU use since this snapshot.
    ///
    /// # Errors
    ///
    /// Fails if a server is gone.
    pub fn used(&self) -> anyhow::Result<Used> {
        let pids: Vec<_> = self.servers.keys().copied().collect();
        self.used_by(&pids)
    }

    /// CPU use since this snapshot, given the current `servers`. Old and new servers must all be children of
    /// this process.
    ///
    /// # Errors
    ///
    /// Fails if a server is gone.
    pub fn used_by(&self, servers: &[u32]) -> anyhow::Result<Used> {
        let now = Self::now(servers)?;
        let time = now.at - self.at;
        let seconds = time.as_secs_f64().max(1e-6);
        let own = now.own - self.own;
        let busy_cores = (now.total.busy - self.total.busy) / seconds;
        let known = (now.known() - self.known()) / seconds;
        let both =
            now.servers.iter().filter_map(|(pid, cpu)| Some((*pid, cpu - self.servers.get(pid)?)));
        let servers = both.collect();
        let all = (now.total.all - self.total.all).max(1e-6);
        Ok(Used {
            time,
            servers,
            own,
            busy_cores,
            others_cores: (busy_cores - known).max(0.0),
            steal_percent: 100.0 * (now.total.steal - self.total.steal) / all,
        })
    }
}

impl Probe {
    /// CPU seconds of the child processes that have exited since this snapshot.
    pub(crate) fn exited_children_cpu_seconds(&self) -> anyhow::Result<f64> {
        Ok(Self::now(&[])?.ended - self.ended)
    }

    /// CPU seconds of this process and its children. An exited child's time moves from `servers` to `ended`.
    fn known(&self) -> f64 {
        self.own + self.ended + self.servers.values().sum::<f64>()
    }
}

impl Used {
    /// CPU seconds of all servers and of this process.
    pub fn cpu(&self) -> f64 {
        self.own + self.servers.values().sum::<f64>()
    }
}

/// Total resident memory of the processes, in MiB.
///
/// # Errors
///
/// Fails if a process has exited.
pub fn memory_mib(pids: &[u32]) -> anyhow::Result<f64> {
    let kib = pids.iter().map(|&pid| status_kib(pid, "VmRSS")).sum::<anyhow::Result<u64>>()?;
    Ok(kib as f64 / 1024.0)
}

/// The CPU time that this process has used.
pub fn own_cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// The CPU time that other processes have used. Unlike a [`Probe`], this is exact enough for a fraction of a second.
#[allow(unsafe_code, reason = "rustix has no CPU clocks of other processes")]
pub(crate) fn cpu_seconds(pids: &[u32]) -> anyhow::Result<f64> {
    let of_process = |&pid: &u32| {
        let mut clock = 0;
        let mut time = libc::timespec::default();
        // SAFETY: each call writes only to the variable that it is given.
        let is_read = unsafe {
            libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) == 0
                && libc::clock_gettime(clock, &raw mut time) == 0
        };
        ensure!(is_read, "process {pid} has exited");
        Ok(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
    };
    pids.iter().map(of_process).sum()
}

/// The most resident memory that this process has had, in MiB.
///
/// # Errors
///
/// Fails if `/proc` does not report it.
pub fn own_peak_mib() -> anyhow::Result<u64> {
    Ok(status_kib(std::process::id(), "VmHWM")? >> 10)
}

fn status_kib(pid: u32, field: &str) -> anyhow::Result<u64> {
    let text = read(Path::new(&format!("/proc/{pid}/status")))?;
    let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    kib.with_context(|| format!("process {pid} has no {field}"))
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| path.display().to_string())
}

/// From `/proc/stat`: user, nice, system, idle, iowait, irq, softirq, steal.
fn total(text: &str) -> anyhow::Result<Total> {
    let line = text.lines().next().and_then(|line| line.strip_prefix("cpu "));
    let ticks: Vec<f64> = line
        .ok_or_else(|| anyhow!("/proc/stat has no cpu line"))?
        .split_whitespace()
        .take(8)
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    let &[user, nice, system, idle, wait, hard, soft, steal] = ticks.as_slice() else {
        return Err(anyhow!("/proc/stat has {} columns", ticks.len()));
    };
    let busy = user + nice + system + hard + soft;
    let all = busy + idle + wait + steal;
    Ok(Total {
        busy: busy / TICKS_PER_SECOND,
        steal: steal / TICKS_PER_SECOND,
        all: all / TICKS_PER_SECOND,
    })
}

/// From `/proc/PID/stat`: user and system time. The command's name in brackets may hold anything.
fn cpu(text: &str) -> anyhow::Result<f64> {
    seconds_at(text, 11)
}

/// User and system time of the process's reaped children.
fn cpu_of_ended(text: &str) -> anyhow::Result<f64> {
    seconds_at(text, 13)
}

fn seconds_at(text: &str, column: usize) -> anyhow::Result<f64> {
    let (_, rest) = text.rsplit_once(')').ok_or_else(|| anyhow!("no name in {text:?}"))?;
    let ticks: Vec<f64> =
        rest.split_whitespace().skip(column).take(2).map(str::parse).collect::<Result<_, _>>()?;
    Ok(ticks.iter().sum::<f64>() / TICKS_PER_SECOND)
}

/// Describes the hardware and software as table rows.
pub fn described(directory: &Path) -> Vec<(&'static str, String)> {
    let printed = |program: &str, args: &[&str]| {
        let output = Command::new(program).args(args).output().ok();
        let text = output.map(|o| String::from_utf8_lossy(&o.stdout).trim().to_owned());
        text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
    };
    let line = |file: &str, key: &str| {
        let text = fs::read_to_string(file).unwrap_or_default();
        let value = text.lines().find_map(|l| l.strip_prefix(key)?.split_once(':'));
        value.map_or_else(|| "-".to_owned(), |(_, value)| value.trim().to_owned())
    };
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let directory = directory.to_string_lossy();
    vec![
        ("date", printed("date", &["+%Y-%m-%d %H:%M"])),
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ("CPU", format!("{cores} cores, {}", line("/proc/cpuinfo", "model name"))),
        ("memory", line("/proc/meminfo", "MemTotal")),
        ("disk, file system", printed("findmnt", &["-n", "-o", "SOURCE,FSTYPE", "-T", &directory])),
        ("kernel", printed("uname", &["-r"])),
        ("compiler", printed("rustc", &["--version"])),
        ("fio", printed("fio", &["--version"])),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_whatever_the_process_name() {
        let stat = "42 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 250 50 7 3 20 0 1";
        let ticks = [cpu, cpu_of_ended]
            .map(|of| (of(stat).expect("valid") * TICKS_PER_SECOND).round() as u64);
        assert_eq!(ticks, [300, 10]);
        assert!(cpu("42").is_err());
    }

    #[test]
    fn busy_cpu_time_excludes_idle_iowait_and_steal() {
        let found = total("cpu  1 2 3 400 50 6 7 8 9 10\ncpu0 1\n").expect("valid");
        let ticks =
            [found.busy, found.steal, found.all].map(|s| (s * TICKS_PER_SECOND).round() as u64);
        assert_eq!(ticks, [19, 8, 477]);
        assert!(total("cpu 1 2\n").is_err());
    }

    #[test]
    fn cpu_time_of_a_killed_child_is_not_attributed_to_other_processes() {
        let mut child = Command::new("sh").args(["-c", "while :; do :; done"]).spawn().expect("sh");
        let pid = child.id();
        let probe = Probe::now(&[pid]).expect("procfs");
        while probe.used().expect("procfs").servers[&pid] < 10.0 / TICKS_PER_SECOND {
            std::thread::yield_now();
        }
        child.kill().and_then(|()| child.wait()).expect("killed");
        let now = Probe::now(&[]).expect("procfs");
        let grown =
            ((now.known() - probe.known() - now.own + probe.own) * TICKS_PER_SECOND).round();
        assert!(grown >= 10.0, "{grown} ticks");
    }

    #[test]
    fn cpu_clock_of_a_process_id_agrees_with_that_of_the_process() {
        let before = own_cpu_seconds();
        let by_id = cpu_seconds(&[std::process::id()]).expect("running");
        assert!((before..=own_cpu_seconds()).contains(&by_id), "{before}, {by_id}");
        assert!(cpu_seconds(&[1 << 23]).is_err(), "Linux has no such process id");
    }

    #[test]
    fn cpu_use_of_the_current_process_is_measured() {
        let own = std::process::id();
        let probe = Probe::now(&[own]).expect("procfs");
        let mut work = 0_u64;
        while probe.used().expect("procfs").servers[&own] < 2.0 / TICKS_PER_SECOND {
            work = std::hint::black_box(work + 1);
        }
        let used = probe.used().expect("procfs");
        assert!(used.busy_cores > 0.0 && used.own > 0.0, "{used:?}");
    }
}
