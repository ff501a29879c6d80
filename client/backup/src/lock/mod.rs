//! Keeps pruning and backups apart. docs/internals/backup.md has the protocol.
//!
//! A process writes its lock file and then lists the others, so of two that conflict at least one sees the other. Any
//! lock may be taken over at any time, because its holder announces each dangerous write before it checks the lock,
//! and the next holder reads the announcements after it has removed the lock.

mod files;
pub(crate) mod owner;
mod pins;
mod restores;
mod takeover;

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::HashSet,
    convert::Infallible,
    fs::File,
    time::Duration,
};

pub use self::restores::protect;
use self::{
    files::{GUARD, LOCKS, LockFiles, heartbeat_path, intent_path},
    owner::Owner,
    takeover::Contender,
};
pub(crate) use self::{
    pins::Pin,
    restores::{being_restored, protect_mount},
};
use crate::{
    Error, ErrorKind, Repository, format,
    repository::{MARKER, damaged},
    store::BATCH_MAX,
};

const HEARTBEAT: Duration = Duration::from_millis(if cfg!(test) { 1000 } else { 10_000 });
const INTENT_BYTES_MAX: u64 = 1 << 20;

/// What a lock permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// Shared with other backups.
    Backup,
    /// Exclusive.
    Prune,
}

/// A held lock on a repository.
#[derive(Debug)]
pub struct Lock<'a> {
    pub(crate) repository: &'a Repository,
    path: String,
    /// False only for a prune that has found no space for its lock file.
    has_file: Cell<bool>,
    has_heartbeat: Cell<bool>,
    /// Held by a prune on a full disk. No other process can take this lock over, so it needs no announcements.
    locked_file: OnceCell<File>,
    /// The files that a prune which lost its lock may still delete.
    condemned: OnceCell<HashSet<String>>,
    /// The number of this prune's current intent file, and whether the file has been written.
    intent: Cell<(u32, bool)>,
    /// Other processes' files in the lock directory that a prune may delete.
    leftovers: RefCell<Vec<String>>,
}

/// The time at which `lock` was taken, by the store's clock. Without a lock file, this host's present time.
pub(crate) async fn store_time_ms(lock: Option<&Lock<'_>>) -> Result<i64, Error> {
    let stored_ms = match lock {
        Some(lock) => LockFiles::list(lock.repository).await?.times_ms(&lock.path).0,
        None => None,
    };
    Ok(stored_ms.unwrap_or_else(|| crate::now_ms().cast_signed()))
}

impl<'a> Lock<'a> {
    fn new(repository: &'a Repository, extension: &str) -> Self {
        Self::with_id(repository, rand::random(), extension)
    }

    fn with_id(repository: &'a Repository, id: u128, extension: &str) -> Self {
        Self {
            repository,
            path: format!("{LOCKS}/{id:032x}.{extension}"),
            has_file: Cell::new(false),
            has_heartbeat: Cell::new(false),
            locked_file: OnceCell::new(),
            condemned: OnceCell::new(),
            intent: Cell::new((0, false)),
            leftovers: RefCell::default(),
        }
    }

    /// Runs `work` under the lock. `force` takes over the locks of running processes, which then fail.
    pub async fn hold<T, E: From<Error>>(
        repository: &'a Repository,
        access: Access,
        force: bool,
        work: impl AsyncFnOnce(&Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let lock = Self::new(repository, if access == Access::Prune { "prune" } else { "backup" });
        let locked = async {
            lock.acquire(access, force).await?;
            work(&lock).await
        };
        let result = tokio::select! {
            result = Box::pin(locked) => result,
            never = Box::pin(lock.heartbeats()) => match never {},
        };
        // The next process takes over a lock that remains.
        Box::pin(lock.release()).await.ok();
        result
    }

    async fn heartbeats(&self) -> Infallible {
        loop {
            tokio::time::sleep(HEARTBEAT).await;
            if self.has_file.get() {
                self.has_heartbeat.set(true);
                // Missed heartbeats can only lose the lock, which `check` detects.
                self.repository.store.put(&heartbeat_path(&self.path), Vec::new()).await.ok();
            }
        }
    }

    async fn release(&self) -> Result<(), Error> {
        let (number, has_intent) = self.intent.get();
        let paths = [
            has_intent.then(|| intent_path(&self.path, number)),
            self.has_heartbeat.get().then(|| heartbeat_path(&self.path)),
            self.has_file.get().then(|| self.path.clone()),
        ];
        self.repository.release(&paths.into_iter().flatten().collect::<Vec<_>>()).await
    }

    async fn write_file(&self) -> Result<(), Error> {
        self.repository.put_record(&self.path, format::json(&Owner::current())).await?;
        self.has_file.set(true);
        Ok(())
    }

    async fn acquire(&self, access: Access, force: bool) -> Result<(), Error> {
        let repository = self.repository;
        let store = &self.repository.store;
        match self.write_file().await {
            Err(error) if access == Access::Prune => self.lock_without_space(error).await?,
            result => {
                result?;
                if let Some(directory) = store.directory()
                    && directory.is_locked(MARKER).await?
                {
                    return Err(self.busy());
                }
            }
        }
        let files = LockFiles::list(repository).await?;
        let files = Contender { repository, path: &self.path, access, force }.clear(files).await?;
        // This also detects a store whose listings lag behind its writes, which cannot provide exclusion.
        if self.has_file.get() && !files.has(&self.path) {
            return Err(self.lost());
        }
        if force && access == Access::Prune {
            repository.release(&files.restores().map(str::to_owned).collect::<Vec<_>>()).await?;
        }
        if !files.has(GUARD) {
            let host =
                "a newer release of Tidewater; upgrade to write to this repository".to_owned();
            match store.put(GUARD, format::json(&Owner { host, ..Owner::default() })).await {
                Err(error) if error.kind == ErrorKind::NoSpace => {}
                result => result?,
            }
        }
        let mut condemned = HashSet::new();
        for path in files.intents().filter(|_| access == Access::Backup) {
            // A prune deletes its intent only once its deletions have ended.
            let hint = "delete the file when no prune is running";
            let intent = match repository.record(path, INTENT_BYTES_MAX).await {
                Err(error) if error.kind == ErrorKind::Damaged => return Err(error.hint(hint)),
                result => result?.unwrap_or_default(),
            };
            let intent =
                str::from_utf8(&intent).map_err(|_| damaged(path, "corrupt").hint(hint))?;
            condemned.extend(intent.lines().map(str::to_owned));
        }
        self.condemned.get_or_init(|| condemned);
        self.leftovers.replace(files.leftovers(&self.path));
        Ok(())
    }

    /// Falls back on the kernel's lock if `error` is a lack of space, and otherwise returns the error.
    async fn lock_without_space(&self, error: Error) -> Result<(), Error> {
        let directory = self.repository.store.directory();
        let Some(directory) = directory.filter(|_| error.kind == ErrorKind::NoSpace) else {
            return Err(error);
        };
        let file = directory.lock(MARKER).await?.ok_or_else(|| self.busy())?;
        self.locked_file.get_or_init(|| file);
        Ok(())
    }

    /// Fails if the lock has been taken over.
    pub(crate) async fn check(&self) -> Result<(), Error> {
        let had_file = self.has_file.get();
        if !had_file {
            // Earlier releases, and hosts that do not share the kernel's locks, see only the file.
            match self.write_file().await {
                Err(error) if error.kind == ErrorKind::NoSpace => {}
                result => result?,
            }
        }
        let files = LockFiles::list(self.repository).await?;
        let is_held =
            if had_file { files.has(&self.path) } else { files.locks().all(|l| l == self.path) };
        if is_held { Ok(()) } else { Err(self.lost()) }
    }

    /// Whether a prune that lost its lock may still delete the file.
    pub(crate) fn is_condemned(&self, path: &str) -> bool {
        self.condemned.get().is_some_and(|condemned| condemned.contains(path))
    }

    /// Deletes a batch of objects, and returns those that the server retains. However late the deletions take effect,
    /// no backup relies on these files.
    pub(crate) async fn delete_objects(&self, paths: &[String]) -> Result<Vec<String>, Error> {
        let store = &self.repository.store;
        let unanswered = store.unanswered();
        let deleted = async {
            if self.locked_file.get().is_none()
                && let Err(error) = self.announce(paths).await
            {
                self.lock_without_space(error).await?;
            }
            self.check().await?;
            store.delete(paths).await
        };
        let deleted = deleted.await;
        if store.unanswered() != unanswered {
            // The intent must outlive a request that may still arrive.
            self.intent.update(|(number, _)| (number + 1, false));
        }
        deleted
    }

    /// Replaces this prune's intent.
    async fn announce(&self, paths: &[String]) -> Result<(), Error> {
        let (number, is_written) = self.intent.get();
        let write = async |number: u32| {
            self.intent.set((number, true));
            let content = paths.join("\n").into_bytes();
            // The check of the lock that follows also detects a replaced repository, which saves a request per batch.
            let path = intent_path(&self.path, number);
            self.repository.store.put(&path, self.repository.cipher.seal(&path, content)).await
        };
        match write(number).await {
            // Some servers forbid overwriting a retained object.
            Err(error) if error.kind == ErrorKind::Refused && is_written => {
                self.repository.release(&[intent_path(&self.path, number)]).await?;
                write(number + 1).await
            }
            result => result,
        }
    }

    /// Deletes the files that dead processes left in the lock directory.
    pub(crate) async fn delete_leftovers(&self) -> Result<(), Error> {
        let leftovers = self.leftovers.take();
        for batch in leftovers.chunks(BATCH_MAX) {
            self.repository.store.delete(batch).await?;
        }
        Ok(())
    }

    fn busy(&self) -> Error {
        let message = format!("a prune is in progress in repository {}", self.repository.name);
        Error::new(ErrorKind::Conflict, message).hint("retry when it has finished")
    }

    fn lost(&self) -> Error {
        let message =
            format!("{} has disappeared from repository {}", self.path, self.repository.name);
        Error::new(ErrorKind::Conflict, message)
            .hint("another process took the lock over; run the command again")
    }
}
