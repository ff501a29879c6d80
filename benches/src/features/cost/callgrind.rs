//! Runs servers under Callgrind, and reads its profiles.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Instant,
};

use anyhow::{Context as _, ensure};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// Instructions, system calls, allocations and KiB copied, all outside the kernel.
pub(super) type Counts = [f64; 4];

/// Stands in for the `tidewater` binary. The tunables make `memcpy` and `memset` use vector stores at every size,
/// because Valgrind counts a `rep` instruction once per byte. The number of stores, which only the cache simulation
/// counts, then gives the bytes copied. A shard's timer tick is left out, because its work grows with time rather than
/// with requests.
const LAUNCHER: &str = r#"#!/bin/sh
here=${0%/*}
case $1 in meta | volume | snapshot) exec "$here/tidewater" "$@" ;; esac
export GLIBC_TUNABLES=glibc.cpu.x86_rep_movsb_threshold=0x40000000:glibc.cpu.x86_rep_stosb_threshold=0x40000000
exec valgrind --quiet --tool=callgrind --instr-atstart=no --fair-sched=yes --cache-sim=yes --collect-systime=yes \
  --vgdb-poll=500 --separate-threads=yes --toggle-collect='*::Shard::tick' --collect-atstart=yes \
  --compress-strings=no --vgdb-prefix="$here/vgdb" --callgrind-out-file="$here/%p" "$here/tidewater" "$@"
"#;
/// Functions that identify the threads of heartbeats and of clustering, which serve no requests.
const BACKGROUND: [&str; 3] = ["::ControlLoop::", "linfa_clustering::", "::WorkerThread::"];
/// The size of an AVX2 store, the widest that Valgrind emulates.
const STORE_KIB: f64 = 32.0 / 1024.0;
/// The functions of mimalloc that Rust's allocator calls.
const ALLOCATORS: [&str; 3] = ["mi_malloc_aligned", "mi_zalloc_aligned", "mi_realloc_aligned"];

/// A directory with the launcher, and the control pipes and profiles of the processes that it starts.
pub(super) struct Callgrind<'a>(&'a Path);

impl<'a> Callgrind<'a> {
    pub(super) fn new(binary: &Path, directory: &'a Path) -> anyhow::Result<Self> {
        let installed = Command::new("valgrind").arg("--version").output();
        installed.context("cannot run valgrind; install the package of that name")?;
        let binary = binary.canonicalize().with_context(|| binary.display().to_string())?;
        symlink(binary, directory.join("tidewater"))?;
        hide_auxiliary_vector().context("cannot install a seccomp filter")?;
        let callgrind = Self(directory);
        fs::write(callgrind.launcher(), LAUNCHER)?;
        fs::set_permissions(callgrind.launcher(), fs::Permissions::from_mode(0o755))?;
        Ok(callgrind)
    }

    pub(super) fn launcher(&self) -> PathBuf {
        self.0.join("launcher")
    }

    /// Runs one of Callgrind's monitor commands in all of `pids` at once. Returns the time of each answer.
    pub(super) fn send_all(&self, pids: &[u32], command: &str) -> anyhow::Result<Vec<Instant>> {
        thread::scope(|scope| {
            let send = |&pid| scope.spawn(move || self.send(pid, command).map(|()| Instant::now()));
            let senders: Vec<_> = pids.iter().map(send).collect();
            senders.into_iter().map(|sender| sender.join().expect("no panic")).collect()
        })
    }

    fn send(&self, pid: u32, command: &str) -> anyhow::Result<()> {
        let prefix = format!("--vgdb-prefix={}/vgdb", self.0.display());
        // The servers' timers wake them often enough, so vgdb need not interrupt their system calls.
        let args = [&prefix, &format!("--pid={pid}"), "--max-invoke-ms=0", command];
        let output = Command::new("vgdb").args(args).output().context("cannot run vgdb")?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cannot send {command:?} to process {pid}: {error}");
        Ok(())
    }

    /// Returns the counts of the last `dump` command, and saves each thread's profile as `file.THREAD`.
    pub(super) fn collect(&self, pid: u32, file: &Path) -> anyhow::Result<Counts> {
        let prefix = format!("{pid}.");
        let mut total = Counts::default();
        for entry in fs::read_dir(self.0)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some((_, thread)) = name.strip_prefix(&prefix).and_then(|it| it.split_once('-'))
            else {
                continue;
            };
            let profile = fs::read_to_string(entry.path())?;
            fs::remove_file(entry.path())?;
            if !BACKGROUND.iter().any(|function| profile.contains(function)) {
                fs::write(file.with_added_extension(thread), &profile)?;
                let counts =
                    parse(&profile).with_context(|| format!("cannot parse profile {name}"))?;
                total = std::array::from_fn(|figure| total[figure] + counts[figure]);
            }
        }
        Ok(total)
    }
}

/// Makes `PR_GET_AUXV` fail in this process and its children, as it does before Linux 6.4. Valgrind unmaps the vDSO
/// but does not emulate that call, so rustix would crash on the address that it returns.
fn hide_auxiliary_vector() -> anyhow::Result<()> {
    const PR_GET_AUXV: u64 = 0x4155_5856;
    let option = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, PR_GET_AUXV)?;
    let filter = SeccompFilter::new(
        [(libc::SYS_prctl, vec![SeccompRule::new(vec![option])?])].into(),
        SeccompAction::Allow,
        SeccompAction::Errno(libc::EINVAL as u32),
        std::env::consts::ARCH.try_into()?,
    )?;
    Ok(seccompiler::apply_filter_all_threads(&BpfProgram::try_from(filter)?)?)
}

fn parse(profile: &str) -> Option<Counts> {
    let mut lines = profile.lines();
    let events = lines.find_map(|line| line.strip_prefix("events:"))?;
    // A cost line starts with a source position, and omits trailing zeros.
    let column = |name| Some(1 + events.split_whitespace().position(|event| event == name)?);
    let columns = [column("Ir")?, column("sysCount")?, column("Dw")?];
    let [mut instructions, mut calls, mut allocations, mut stores] = [0.0; 4];
    let mut function = "";
    let mut callee = "";
    while let Some(line) = lines.next() {
        match line.split_once('=') {
            Some(("fn", name)) => function = name,
            Some(("cfn", name)) => callee = name,
            Some(("calls", call)) => {
                if ALLOCATORS.contains(&callee) {
                    allocations += call.split(' ').next()?.parse::<f64>().ok()?;
                }
                // The next line repeats costs that are also listed under the callee.
                lines.next();
            }
            None if line.starts_with(|c: char| c.is_ascii_digit() || "+-*".contains(c)) => {
                let cost = |at| line.split_whitespace().nth(at).unwrap_or("0").parse::<f64>().ok();
                instructions += cost(columns[0])?;
                // Outside Valgrind, the vDSO reads the clock without a system call.
                if !function.contains("clock_gettime") {
                    calls += cost(columns[1])?;
                }
                if function.contains("memcpy") || function.contains("memmove") {
                    stores += cost(columns[2])?;
                }
            }
            _ => {}
        }
    }
    Some([instructions, calls, allocations, stores * STORE_KIB])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_of_a_call_are_counted_once() {
        let profile = "version: 1\nevents: Ir Dr Dw sysCount\nsummary: 1110 0 73 2\n\
            fn=serve\n12 100 0 9 2\ncfn=mi_malloc_aligned\ncalls=3 0\n* 10\n\
            cfn=__memcpy_avx_unaligned_erms\ncalls=1 0\n+2 1000 0 64\n\n\
            fn=mi_malloc_aligned\n0 10\n\nfn=__memcpy_avx_unaligned_erms\n-3 1000 0 64\n\ntotals: 1110 0 73 2\n";
        assert_eq!(parse(profile), Some([1110.0, 2.0, 3.0, 2.0]));
        assert_eq!(parse(&profile.replace("sysCount", "")), None);
    }
}
