//! Records the peak memory of each cluster process in the history.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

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
        for process in fs::read_dir("/proc")?.flatten() {
            // The process may have exited since the listing.
            if let Some((server, kib)) = peak(&process.path(), directory) {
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

/// Returns the process's config name and peak resident memory in KiB, if its config is under `directory`.
fn peak(process: &Path, directory: &Path) -> Option<(String, u64)> {
    let command = fs::read(process.join("cmdline")).ok()?;
    let mut arguments =
        command.split(|byte| *byte == 0).map(|part| Path::new(OsStr::from_bytes(part)));
    let config = arguments.find(|path| {
        path.starts_with(directory) && path.extension().is_some_and(|extension| extension == "toml")
    })?;
    let server = config.file_stem()?.to_str()?.to_owned();
    let status = fs::read_to_string(process.join("status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some((server, line.trim().strip_suffix(" kB")?.parse().ok()?))
}
