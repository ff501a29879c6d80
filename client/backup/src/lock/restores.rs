//! Keeps prunes from removing the backups that are being restored. A restore excludes no other command.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    Lock,
    files::{LockFiles, RESTORE, heartbeat_path},
    owner::{Liveness, Owner},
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
    let lock = Lock::new(repository, RESTORE);
    let backups = backups.iter().map(|backup| backup.id.clone()).collect();
    let content = format::json(&Restore { owner: Owner::current(), backups });
    match repository.put_record(&lock.path, content).await {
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
    let mut ids = BTreeSet::new();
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
