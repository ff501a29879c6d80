//! Records when objects were last read, as empty files in `checks/`.
//!
//! A stamp's name holds its time and is never reused. Stamps thus need no data blocks on a full disk, no overwriting in a
//! locked bucket, and no coordination between processes.

use std::collections::BTreeMap;

use crate::{
    Backup, Error, ErrorKind, Repository, format,
    repository::OBJECTS,
    store::{BATCH_MAX, Entry, file_name},
};

pub(crate) const CHECKS: &str = "checks";
pub(crate) const DAY_MS: u64 = 86_400_000;
/// A time that is further in the future comes from a wrong clock, and proves nothing.
const CLOCK_LEAD_MAX_MS: u64 = DAY_MS;

/// The objects that a stamp vouches for, unless they are marked as suspects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// None. The stamp dates the first scrub of a repository that an earlier release created.
    Start,
    All,
    /// Those whose hash starts with this byte.
    Shard(u8),
    /// Those that the backup with this id needs.
    Backup(String),
}

impl Subject {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "start" => Some(Self::Start),
            "all" => Some(Self::All),
            id if format::is_id(id) => Some(Self::Backup(id.to_owned())),
            shard => u8::from_str_radix(shard, 16).ok().map(Self::Shard),
        }
    }

    /// The name ends in a hash, which is keyed in an encrypted repository, so that nobody can forge a stamp there.
    pub(crate) fn path(&self, repository: &Repository, time_ms: u64) -> String {
        let stem = match self {
            Self::Start => format!("{CHECKS}/start.{time_ms}"),
            Self::All => format!("{CHECKS}/all.{time_ms}"),
            Self::Shard(shard) => format!("{CHECKS}/{shard:02x}.{time_ms}"),
            Self::Backup(id) => format!("{CHECKS}/{id}.{time_ms}"),
        };
        format!("{stem}.{}", &repository.cipher.name(stem.as_bytes()).to_hex()[..16])
    }
}

/// One listing of the stamps.
#[derive(Debug, Default)]
pub(crate) struct Stamps {
    now_ms: u64,
    /// The time and path of each subject's stamps, including those in the future.
    by_subject: BTreeMap<Subject, Vec<(u64, String)>>,
}

impl Stamps {
    pub(crate) async fn list(repository: &Repository, now_ms: u64) -> Result<Self, Error> {
        Ok(Self::parse(repository, &repository.store.list(CHECKS).await?, now_ms))
    }

    pub(crate) fn parse(repository: &Repository, files: &[Entry], now_ms: u64) -> Self {
        let parse = |file: &Entry| {
            let mut parts = file_name(&file.path).split('.');
            let subject = Subject::parse(parts.next()?)?;
            let stated_ms: u64 = parts.next()?.parse().ok()?;
            // The writer's clock may be ahead of the store's, and a copy of the repository has newer files.
            let time_ms = stated_ms.min(u64::try_from(file.modified_ms).ok()?);
            (subject.path(repository, stated_ms) == file.path).then_some((subject, time_ms))
        };
        let mut stamps = Self { now_ms, ..Self::default() };
        for file in files {
            if let Some((subject, time_ms)) = parse(file) {
                stamps.by_subject.entry(subject).or_default().push((time_ms, file.path.clone()));
            }
        }
        stamps
    }

    /// Lists the stamps before a backup. A repository without backups or objects has nothing to check, and gets its first stamp.
    pub(crate) async fn before_backup(repository: &Repository) -> Result<Self, Error> {
        let mut stamps = Self::list(repository, crate::now_ms()).await?;
        if !stamps.has_cycle()
            && repository.store.list_after(OBJECTS, "", 1).await?.is_empty()
            && repository.catalog().await?.backups.is_empty()
        {
            // Without the stamp, the time of the last check is merely unknown.
            stamps.add(repository, Subject::All).await.ok();
        }
        Ok(stamps)
    }

    /// Whether any stamp dates the cycle over all objects.
    pub(crate) fn has_cycle(&self) -> bool {
        self.by_subject.keys().any(|subject| !matches!(subject, Subject::Backup(_)))
    }

    fn is_plausible(&self, time_ms: u64) -> bool {
        time_ms <= self.now_ms.saturating_add(CLOCK_LEAD_MAX_MS)
    }

    /// Whether a stamp is from the future, so that its writer's clock or the reader's is wrong.
    pub(crate) fn disagree_with_clock(&self) -> bool {
        self.by_subject.values().flatten().any(|&(time_ms, _)| !self.is_plausible(time_ms))
    }

    pub(crate) fn time_ms(&self, subject: &Subject) -> Option<u64> {
        let times = self.by_subject.get(subject)?.iter().map(|&(time_ms, _)| time_ms);
        times.filter(|&time_ms| self.is_plausible(time_ms)).max()
    }

    pub(crate) fn shard_verified_ms(&self, shard: u8) -> Option<u64> {
        self.time_ms(&Subject::Shard(shard)).max(self.time_ms(&Subject::All))
    }

    /// The time since which every object has been read or written.
    pub(crate) fn verified_ms(&self) -> Option<u64> {
        (0..=u8::MAX).map(|shard| self.shard_verified_ms(shard)).min().flatten()
    }

    pub(crate) fn backup_verified_ms(&self, backup: &Backup) -> Option<u64> {
        let at_creation = backup.manifest.verified_ms.filter(|&time_ms| self.is_plausible(time_ms));
        let own = self.time_ms(&Subject::Backup(backup.id.clone()));
        self.verified_ms().max(own).max(at_creation)
    }

    /// Replaces the stamps of `subject` with one that has the time of the listing, which must precede the reads.
    pub(crate) async fn add(
        &mut self,
        repository: &Repository,
        subject: Subject,
    ) -> Result<(), Error> {
        let store = &repository.store;
        let path = subject.path(repository, self.now_ms);
        let stamps = self.by_subject.entry(subject).or_default();
        let mut former: Vec<_> = stamps.iter().map(|(_, former)| former.clone()).collect();
        former.retain(|former| *former != path);
        former.truncate(BATCH_MAX);
        match store.put(&path, Vec::new()).await {
            Err(error) if error.kind == ErrorKind::NoSpace && !former.is_empty() => {
                // Deleting the former stamps frees an inode.
                store.delete(&former).await?;
                store.put(&path, Vec::new()).await?;
            }
            Err(error) => return Err(error),
            Ok(()) => delete(repository, &former).await,
        }
        *stamps = vec![(self.now_ms, path)];
        Ok(())
    }

    /// Deletes the stamps from the future, and those of the backups that are no longer listed.
    pub(crate) async fn delete_obsolete(&self, repository: &Repository, backups: &[Backup]) {
        let mut paths = Vec::new();
        for (subject, stamps) in &self.by_subject {
            let is_orphan =
                matches!(subject, Subject::Backup(id) if backups.iter().all(|one| one.id != *id));
            let obsolete = stamps.iter().filter(|&&(ms, _)| is_orphan || !self.is_plausible(ms));
            paths.extend(obsolete.map(|(_, path)| path.clone()));
        }
        delete(repository, &paths).await;
    }
}

/// Ignores failures, because a file that remains in `checks/` only takes space.
pub(super) async fn delete(repository: &Repository, paths: &[String]) {
    for batch in paths.chunks(BATCH_MAX) {
        repository.store.delete(batch).await.ok();
    }
}
