//! Detaches a raw device that nothing uses, so that it does not keep its volume from other hosts.

use std::{
    convert::Infallible,
    fs::File,
    future::pending,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use rustix::process::{FlockType, fcntl_getlk};
use tokio::time::sleep;

use crate::{
    control,
    error::{Context as _, Result},
    exports::Exports,
    helper::Task,
    opener::Opener,
    registry::{Entry, Record, file},
    sys::blocking,
    target::Target,
};

const TICK: Duration = Duration::from_secs(1);

/// Locks the file that orders renewals and idle detaches.
fn lock(entry: &Entry) -> Result<File> {
    let lock = entry.open(file::RENEWED).context(entry.recording())?;
    lock.lock().context(entry.recording())?;
    Ok(lock)
}

/// Starts the idle time again. An idle detach that has already begun finishes first.
pub(crate) fn renew(entry: &Entry) -> Result<()> {
    let _lock = lock(entry)?;
    let mark = format!("{:016x}", rand::random::<u64>());
    entry.overwrite(file::RENEWED, &mark).context(entry.recording())
}

/// The work of [`Task::ReleaseIdle`]. `renewal` is the last one that the server has seen.
pub(crate) fn release(entry: &Entry, target: &Target, renewal: Option<&str>) -> Result<()> {
    let _lock = lock(entry)?;
    if entry.text(file::RENEWED).as_deref() != renewal {
        return Ok(());
    }
    control::release(target)
}

/// Whether a process holds a POSIX lock on the file. Unlike a process id in the file, a lock cannot outlive its process.
fn is_locked(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    matches!(fcntl_getlk(file, &FlockType::WriteLock.into()), Ok(Some(_)))
}

/// Detaches the device once it has had no request, no opener, no locked file and no renewal for the record's idle time.
pub(crate) async fn watch(entry: &Entry, exports: &Exports, record: &Record) -> Infallible {
    let Some(limit) = record.detach_idle else { return pending().await };
    let target = &exports.targets[0];
    let activity = || (exports.disks[0].requests(), entry.text(file::RENEWED));
    let mut last_activity = activity();
    let mut used_at = Instant::now();
    let mut opener: Option<Opener> = None;
    loop {
        sleep(TICK).await;
        let current = activity();
        opener = opener.filter(Opener::is_open);
        let is_kept = record.keep_while_locked.as_deref().is_some_and(is_locked);
        if current != last_activity || opener.is_some() || is_kept {
            last_activity = current;
            used_at = Instant::now();
        }
        if used_at.elapsed() < limit {
            continue;
        }
        // A search reads every descriptor of the host, so its result is kept for as long as it holds.
        let source = target.source.clone();
        let search = move || Ok(source.device().and_then(|device| Opener::find(&device)));
        opener = blocking(search).await.unwrap_or_default();
        if opener.is_none() {
            let task = Task::ReleaseIdle {
                entry: entry.clone(),
                target: target.clone(),
                renewal: last_activity.1.clone(),
            };
            // This fails while a file system or another device holds the device.
            drop(task.run(exports.helper, Stdio::null()).await);
        }
        used_at = Instant::now();
    }
}
