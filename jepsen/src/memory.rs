//! Records the peak memory of each cluster process in the history.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use rustix::process::Pid;

use crate::{
    history::{MemoryOf, Op},
    recorder::Recorder,
};

/// Sampling interval. Growth just before a process is killed may be missed.
const EVERY: Duration = Duration::from_millis(500);

/// Samples every process whose config file is under `directory`, until `stop` is set.
pub(crate) fn note(recorder: &Recorder, directory: &Path, stop: &AtomicBool) -> anyhow::Result<()> {
    let mut peaks: BTreeMap<String, u64> = BTreeMap::new();
    loop {
        let is_last = stop.load(Ordering::Relaxed);
        for (server, pid) in processes(directory)? {
            // The process may have exited since the listing.
            if let Some(kib) = peak(pid) {
                let highest = peaks.entry(server).or_default();
                *highest = kib.max(*highest);
            }
        }
        if is_last {
            break;
        }
        thread::sleep(EVERY);
    }
    for (server, kib) in peaks {
        recorder.nemesis(Op::Memory, MemoryOf { server, kib }.to_string());
    }
    Ok(())
}

/// Lists the config name and the id of every process whose config file is under `directory`.
pub(crate) fn processes(directory: &Path) -> io::Result<Vec<(String, Pid)>> {
    let identify = |process: fs::DirEntry| {
        let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?;
        let command = fs::read(process.path().join("cmdline")).ok()?;
        let mut arguments =
            command.split(|byte| *byte == 0).map(|part| Path::new(OsStr::from_bytes(part)));
        let config = arguments.find(|path| {
            path.starts_with(directory)
                && path.extension().is_some_and(|extension| extension == "toml")
        })?;
        Some((config.file_stem()?.to_str()?.to_owned(), pid))
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(identify).collect())
}

/// Returns the process's peak resident memory in KiB.
fn peak(pid: Pid) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    line.trim().strip_suffix(" kB")?.parse().ok()
}
