//! Decides whether the holders of conflicting locks are alive, and removes the locks of those that are not.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    Access, HEARTBEAT,
    files::{LockFiles, heartbeat_path, is_prune},
    owner::{Liveness, Owner},
};
use crate::{Error, ErrorKind, Repository};

pub(super) const LOCK_BYTES_MAX: u64 = 8192;
/// A holder that cannot be identified is taken to have died if no heartbeat arrives while it is watched for this long.
const WATCH_TIME: Duration = HEARTBEAT.saturating_mul(4);
/// A lock whose latest heartbeat is dated this far in the past or the future is taken over without watching.
pub(super) const STALE: Duration = Duration::from_mins(30);

/// A process that wants a lock.
pub(super) struct Contender<'a> {
    pub(super) repository: &'a Repository,
    pub(super) path: &'a str,
    pub(super) access: Access,
    /// Take over even the locks of running processes.
    pub(super) force: bool,
}

impl Contender<'_> {
    /// Removes every conflicting lock in `files`, or fails if a holder is alive. Returns a listing that was made after
    /// the removals.
    pub(super) async fn clear(&self, files: LockFiles) -> Result<LockFiles, Error> {
        let conflicts =
            |lock: &&str| *lock != self.path && (self.access == Access::Prune || is_prune(lock));
        let locks: Vec<_> = files.locks().filter(conflicts).map(str::to_owned).collect();
        if locks.is_empty() {
            return Ok(files);
        }
        let observer = Owner::current();
        let now_ms = files.times_ms(self.path).0.unwrap_or_else(|| crate::now_ms().cast_signed());
        let mut dead = Vec::new();
        let mut watched = Vec::new();
        for lock in locks {
            let Some(owner) = self.repository.store.get(&lock, LOCK_BYTES_MAX).await? else {
                continue;
            };
            // An unreadable lock is watched like that of an unknown host.
            let owner = self.repository.cipher.open(&lock, owner.into()).unwrap_or_default();
            let owner = serde_json::from_slice(&owner)
                .unwrap_or_else(|_| Owner { announces: true, ..Owner::default() });
            let (created_ms, heartbeat_ms) = files.times_ms(&lock);
            let age_ms = now_ms.abs_diff(heartbeat_ms.or(created_ms).unwrap_or(now_ms));
            let is_stale = Duration::from_millis(age_ms) > STALE;
            match owner.liveness(&observer) {
                liveness @ (Liveness::Exited | Liveness::Rebooted) => dead.push((lock, liveness)),
                liveness if self.force || is_stale => dead.push((lock, liveness)),
                Liveness::Unknown if owner.announces => watched.push((lock, owner)),
                Liveness::Running | Liveness::Unknown => return Err(self.busy(&lock, &owner)),
            }
        }
        self.watch(&files, &watched).await?;
        dead.extend(watched.into_iter().map(|(lock, _)| (lock, Liveness::Unknown)));
        for (lock, liveness) in dead {
            // A deletion that an exited process sent to a server may still arrive.
            let has_ended =
                liveness == Liveness::Exited && self.repository.store.directory().is_some();
            let intents = files.intents().filter(|path| has_ended && path.starts_with(&lock));
            let mut paths: Vec<_> = intents.map(str::to_owned).collect();
            paths.extend([heartbeat_path(&lock), lock]);
            self.repository.release(&paths).await?;
        }
        LockFiles::list(self.repository).await
    }

    /// Returns once every watched holder has released its lock or stayed silent for [`WATCH_TIME`].
    async fn watch(&self, before: &LockFiles, watched: &[(String, Owner)]) -> Result<(), Error> {
        let started = Instant::now();
        let mut remaining: Vec<_> = watched.iter().collect();
        while !remaining.is_empty() && started.elapsed() < WATCH_TIME {
            tokio::time::sleep(HEARTBEAT / 5).await;
            let files = LockFiles::list(self.repository).await?;
            remaining.retain(|(lock, _)| files.has(lock));
            for (lock, owner) in &remaining {
                if files.times_ms(lock) != before.times_ms(lock) {
                    return Err(self.busy(lock, owner));
                }
            }
        }
        Ok(())
    }

    fn busy(&self, lock: &str, Owner { host, pid, .. }: &Owner) -> Error {
        let holder = if is_prune(lock) { "prune" } else { "backup" };
        let message = format!(
            "a {holder} is in progress in repository {}: process {pid} on {host:?}",
            self.repository.name
        );
        Error::new(ErrorKind::Conflict, message)
            .hint("retry when it has finished; `tidewater backup prune --break-locks` makes it fail instead")
    }
}
