//! Keeps pruning and backups apart, using only files.
//!
//! A process writes its lock file and then lists the others, so of two that conflict at least one sees the other.
//! A backup's lock may be broken at any time, because the backup checks it again after writing its manifest. A
//! prune's lock is broken only when its process is known to have exited.

use std::{fs, time::Duration};

use object_store::{ObjectMeta, path::Path};
use rustix::{io::Errno, process};
use serde::{Deserialize, Serialize};

use crate::Repository;
use crate::{Error, ErrorKind};

const LOCKS: &str = "locks";
const LOCK_BYTES_MAX: u64 = 4096;
const HEARTBEAT: Duration = Duration::from_mins(1);
/// A backup without a heartbeat for this long, by the repository's clock, is taken to have died.
const STALE_SECONDS: i64 = 30 * 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Shared with other backups.
    Backup,
    /// Exclusive.
    Prune,
}

#[derive(Default, Serialize, Deserialize)]
struct Owner {
    host: String,
    /// The boot and the pid namespace in which `pid` is valid, if known.
    scope: Option<String>,
    pid: i32,
}

impl Owner {
    fn current() -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let scope = boot.zip(fs::read_link("/proc/self/ns/pid").ok());
        Self {
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            scope: scope.map(|(boot, pids)| format!("{} {}", boot.trim(), pids.display())),
            pid: std::process::id().cast_signed(),
        }
    }

    fn has_exited(&self) -> bool {
        let is_local = self.scope.is_some() && self.scope == Self::current().scope;
        let pid = process::Pid::from_raw(self.pid.max(0)).filter(|_| is_local);
        pid.is_some_and(|pid| process::test_kill_process(pid) == Err(Errno::SRCH))
    }
}

/// A held lock on a repository.
pub struct Lock<'a> {
    pub repository: &'a Repository,
    path: Path,
}

/// Heartbeats go to a file of their own, so that they cannot recreate a broken lock.
fn heartbeat_path(lock: &Path) -> Path {
    format!("{lock}.alive").into()
}

impl<'a> Lock<'a> {
    /// Runs `work` under the lock. `force` breaks all other locks.
    pub async fn hold<T, E: From<Error>>(
        repository: &'a Repository,
        access: Access,
        force: bool,
        work: impl AsyncFnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let extension = if access == Access::Prune { "prune" } else { "backup" };
        let path = format!("{LOCKS}/{:032x}.{extension}", rand::random::<u128>()).into();
        let lock = Self { repository, path };
        let locked = async {
            lock.acquire(access, force).await?;
            work(&lock).await
        };
        let result = tokio::select! {
            result = Box::pin(locked) => result,
            never = lock.heartbeats() => match never {},
        };
        if let Err(failure) = lock.remove(&lock.path).await {
            eprintln!("warning: {} remains: {failure}", lock.path);
        }
        result
    }

    async fn heartbeats(&self) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(HEARTBEAT).await;
            // Missed heartbeats can only lose the lock, which `check` detects.
            self.repository.put(&heartbeat_path(&self.path), Vec::new()).await.ok();
        }
    }

    async fn remove(&self, lock: &Path) -> Result<(), Error> {
        self.repository.delete(&heartbeat_path(lock)).await?;
        self.repository.delete(lock).await
    }

    async fn acquire(&self, access: Access, force: bool) -> Result<(), Error> {
        let owner = serde_json::to_vec(&Owner::current()).map_err(Error::storage)?;
        self.repository.put(&self.path, owner).await?;
        let files = self.repository.list(LOCKS).await?;
        let modified = |path: &Path| {
            files
                .iter()
                .find(|file| file.location == *path)
                .map(|file| file.last_modified.timestamp())
        };
        // A store whose listing lags behind its writes cannot provide exclusion.
        let now = modified(&self.path).ok_or_else(|| self.lost())?;
        for ObjectMeta { location, .. } in files.iter().filter(|file| file.location != self.path) {
            let (holder, can_expire) = match location.extension() {
                Some("prune") => ("prune", false),
                Some("backup") if access == Access::Prune => ("backup", true),
                _ => continue,
            };
            let Some(owner) = self.repository.get(location, LOCK_BYTES_MAX).await? else {
                continue;
            };
            let owner: Owner = serde_json::from_slice(&owner).unwrap_or_default();
            let alive = modified(location).max(modified(&heartbeat_path(location))).unwrap_or(now);
            let age = (now - alive).max(0);
            if !(force || owner.has_exited() || can_expire && age > STALE_SECONDS) {
                let Owner { host, pid, .. } = owner;
                let message = format!(
                    "a {holder} is in progress in repository {}: process {pid} on {host:?}, last active {age} s ago",
                    self.repository.name
                );
                return Err(Error::new(ErrorKind::Conflict, message).hint(
                    "retry when it has finished; if that process no longer runs, use `tidewater backup prune --break-locks`",
                ));
            }
            self.remove(location).await?;
        }
        Ok(())
    }

    /// Fails if the lock has been broken.
    pub(crate) async fn check(&self) -> Result<(), Error> {
        if self.repository.exists(&self.path).await? { Ok(()) } else { Err(self.lost()) }
    }

    fn lost(&self) -> Error {
        let message =
            format!("{} has disappeared from repository {}", self.path, self.repository.name);
        Error::new(ErrorKind::Conflict, message)
            .hint("another process broke the lock; run the command again")
    }
}
