//! This process's open files, memory and CPU time, and their limits.

pub mod cpu;
mod memory;

use std::{
    fs, io,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

pub use memory::memory_limit;
use rustix::{
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

use crate::rpc::ProcessResources;

/// Heartbeats and status calls share a sample for this long.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(1);
/// How long a process counts as out of files after it last was.
const EXHAUSTION_LIFETIME: Duration = Duration::from_secs(10);

/// False in a program that embeds the client library, which may run close to its memory limit on purpose.
static REPORTS_MEMORY: AtomicBool = AtomicBool::new(false);
static SAMPLE: Mutex<Option<(Instant, ProcessResources)>> = Mutex::new(None);
static EXHAUSTED: Mutex<Option<Instant>> = Mutex::new(None);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Raises the soft limit on open files, which is often 1,024, and includes memory in [`current`]. Every long-running
/// Tidewater process calls this at start-up.
pub fn set_up() {
    REPORTS_MEMORY.store(true, Ordering::Relaxed);
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, ?limit, "cannot raise the open-file limit");
    }
}

/// Whether a call failed for lack of file descriptors.
pub fn is_out_of_files(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Makes [`current`] report for a while that all files are in use.
pub fn record_out_of_files() {
    *lock(&EXHAUSTED) = Some(Instant::now());
}

/// The number of open files, or 0 if unknown, and the soft limit.
pub fn open_files() -> (u64, u64) {
    const DIRECTORY: &str = "/proc/self/fd";
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let count = match fs::read_dir(DIRECTORY) {
        // From Linux 6.2, the directory's size is the count, which saves listing it.
        Ok(entries) => match fs::metadata(DIRECTORY).map(|metadata| metadata.len()) {
            Ok(count @ 1..) => count,
            _ => entries.count() as u64,
        },
        Err(error) if is_out_of_files(&error) => limit,
        Err(_) => 0,
    };
    (count, limit)
}

/// A recent sample, for the meta leader.
pub fn current() -> ProcessResources {
    let cached = *lock(&SAMPLE);
    let cached = cached.filter(|(at, _)| at.elapsed() < SAMPLE_LIFETIME);
    let mut resources = cached.map_or_else(sample, |(_, resources)| resources);
    if lock(&EXHAUSTED).is_some_and(|at| at.elapsed() < EXHAUSTION_LIFETIME) {
        resources.open_files = resources.open_files_limit;
    }
    resources
}

fn sample() -> ProcessResources {
    let (open_files, open_files_limit) = open_files();
    let memory = REPORTS_MEMORY.load(Ordering::Relaxed).then(memory::scarcest).flatten();
    let (memory_bytes, memory_limit_bytes) = memory.unwrap_or_default();
    let pid = std::process::id();
    let resources =
        ProcessResources { open_files, open_files_limit, memory_bytes, memory_limit_bytes, pid };
    *lock(&SAMPLE) = Some((Instant::now(), resources));
    resources
}
