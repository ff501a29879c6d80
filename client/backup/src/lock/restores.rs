//! Keeps prunes from removing the backups that are being restored or are mounted. Neither excludes another command.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    Lock,
    files::{LockFiles, RESTORE, heartbeat_path},
    owner::{Liveness, Owner},
    pins::pinned,
    takeover::{LOCK_BYTES_MAX, STALE},
};
use crate::{Backup, Error, Repository, format, repository::damaged};

#[derive(Serialize, Deserialize)]
struct Restore {
    owner: Owner,
    backups: Vec<String>,
}

/// Runs `work` while prunes spare `backups`. If the repository cannot be written, `warn` receives the error, and `work`
/// runs without that protection.
pub async fn protect<T>(
    repository: &Repository,
    backups: &[Backup],
    warn: impl FnOnce(Error),
    work: impl Future<Output = T>,
) -> T {
    let backups = backups.iter().map(|backup| backup.id.clone()).collect();
    let restore = Restore { owner: Owner::current(), backups };
    hold(Lock::new(repository, RESTORE), &restore, warn, work).await
}

/// Like [`protect`], for the successive servers of a mount, which share the lock `id`.
pub(crate) async fn protect_mount<T>(
    repository: &Repository,
    backup: &Backup,
    id: u128,
    warn: impl FnOnce(Error),
    work: impl Future<Output = T>,
) -> T {
    // Without a process id, a prune cannot take the death of one server for the end of the mount.
    let owner = Owner { pid: 0, started: None, ..Owner::current() };
    let restore = Restore { owner, backups: vec![backup.id.clone()] };
    let lock = Lock::with_id(repository, id, RESTORE);
    // An earlier server's file needs heartbeats even if the store refuses to replace it.
    lock.has_file.set(repository.store.exists(&lock.path).await.unwrap_or(true));
    hold(lock, &restore, warn, work).await
}

async fn hold<T>(
    lock: Lock<'_>,
    restore: &Restore,
    warn: impl FnOnce(Error),
    work: impl Future<Output = T>,
) -> T {
    match lock.repository.put_record(&lock.path, format::json(restore)).await {
        Ok(()) => lock.has_file.set(true),
        Err(error) => warn(error),
    }
    let result = tokio::select! {
        result = Box::pin(work) => result,
        never = Box::pin(lock.heartbeats()) => match never {},
    };
    if lock.has_file.get() {
        // The next prune removes a file that remains.
        Box::pin(lock.release()).await.ok();
    }
    result
}

/// The ids of the backups that are being restored. With a prune's lock, this also removes the files of dead restores.
pub(crate) async fn being_restored(
    repository: &Repository,
    lock: Option<&Lock<'_>>,
) -> Result<BTreeSet<String>, Error> {
    let files = LockFiles::list(repository).await?;
    let observer = Owner::current();
    let latest_ms = |path: &str| {
        let (created_ms, heartbeat_ms) = files.times_ms(path);
        heartbeat_ms.or(created_ms)
    };
    let now_ms = lock.and_then(|lock| latest_ms(&lock.path));
    let now_ms = now_ms.unwrap_or_else(|| crate::now_ms().cast_signed());
    let mut ids = pinned(repository).await?;
    for path in files.restores() {
        let age = Duration::from_millis(now_ms.abs_diff(latest_ms(path).unwrap_or(now_ms)));
        if age <= STALE {
            let Some(content) = repository.record(path, LOCK_BYTES_MAX).await? else { continue };
            let Restore { owner, backups } = serde_json::from_slice(&content).map_err(|_| {
                damaged(path, "corrupt").hint("`tidewater backup prune --break-locks` removes it")
            })?;
            if matches!(owner.liveness(&observer), Liveness::Running | Liveness::Unknown) {
                ids.extend(backups);
                continue;
            }
        }
        if lock.is_some() {
            repository.release(&[heartbeat_path(path), path.to_owned()]).await?;
        }
    }
    Ok(ids)
}
