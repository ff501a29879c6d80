//! The retention of each schedule that writes to a repository.
//!
//! Schedules with overlapping prefixes share their backups, so a manifest cannot name one owner. Instead, each schedule
//! states its rules in the repository, and every prune spares the backups that any of those rules keep.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    Backup, Catalog, Error, ErrorKind, Lock, Repository, Retention, format,
    history::usable,
    lock::store_time_ms,
    repository::damaged,
    store::{Directory, Entry},
};

const CLAIMS: &str = "schedules";
const CLAIM_BYTES_MAX: u64 = 1 << 20;
const DAY_MS: u64 = 86_400_000;
/// How long a claim outlasts the interval of a schedule that has stopped.
const GRACE_MS: u64 = 7 * DAY_MS;

/// The backups that a schedule keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Claim {
    /// The cluster's id.
    pub cluster: String,
    /// The prefixes of the volumes' names.
    pub prefixes: BTreeSet<String>,
    /// The time between backups.
    pub every_ms: u64,
    /// See [`Retention::keep_last`].
    pub keep_last: Option<u32>,
    /// See [`Retention::keep_within`].
    pub keep_within_ms: Option<u64>,
}

/// The outcome of applying retention rules.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Selection {
    /// The ids of the backups to remove, sorted.
    pub removed: Vec<String>,
    /// Those of them that the operator has named. They are removed even if no other backup is intact.
    pub named: Vec<String>,
    /// The claims that keep backups which the rules have expired, each with the path of its file.
    pub binding: Vec<(Claim, String)>,
}

/// Takes the ids of the backups that rules have expired.
impl From<Vec<String>> for Selection {
    fn from(removed: Vec<String>) -> Self {
        Self { removed, ..Self::default() }
    }
}

impl Claim {
    /// The hash covers the rules too, so that schedules which differ only in those have a file each.
    fn path(&self, repository: &Repository, suffix: &str) -> String {
        let hash = repository.cipher.name(&format::json(self)).to_hex();
        format!("{CLAIMS}/{}{suffix}.json", &hash[..16])
    }

    fn covers(&self, backup: &Backup) -> bool {
        let source = &backup.manifest.source;
        source.cluster == self.cluster
            && self.prefixes.iter().any(|prefix| source.volume.starts_with(prefix))
    }

    /// Divides the ids of the schedule's backups into those that it removes and those that it keeps.
    fn divide(&self, catalog: &Catalog, spared: &BTreeSet<String>) -> (Vec<String>, Vec<String>) {
        let retention = Retention {
            keep_last: self.keep_last,
            keep_within: self.keep_within_ms.map(Duration::from_millis),
            ..Retention::default()
        };
        let expired = retention.select_at(catalog, crate::now_ms(), spared);
        let own = catalog.of_policy(None).filter(|backup| self.covers(backup));
        own.map(|backup| backup.id.clone()).partition(|id| expired.binary_search(id).is_ok())
    }

    /// Stores or renews the claim.
    pub async fn renew(&self, repository: &Repository) -> Result<(), Error> {
        // Some servers forbid overwriting a retained object. There, the claim gets a new file each day.
        for suffix in [String::new(), format!("-{}", crate::now_ms() / DAY_MS)] {
            match repository.put_record(&self.path(repository, &suffix), format::json(self)).await {
                Err(error) if error.kind == ErrorKind::Refused => {}
                result => return result,
            }
        }
        Ok(())
    }

    /// Whether the claim has been stored, and not been withdrawn since.
    pub async fn is_stored(&self, repository: &Repository) -> Result<bool, Error> {
        repository.store.exists(&self.path(repository, "")).await
    }

    /// Withdraws the claims that differ from this one only in their rules, and returns whether there were any. They are
    /// this schedule's former rules, unless a running schedule stores them again.
    pub async fn withdraw_former(&self, repository: &Repository) -> Result<bool, Error> {
        let mut has_withdrawn = false;
        for file in list(repository).await? {
            let Some(other) = usable(read(repository, &file.path).await)? else { continue };
            let is_same_schedule = (&other.cluster, &other.prefixes, other.every_ms)
                == (&self.cluster, &self.prefixes, self.every_ms);
            if is_same_schedule && other != *self {
                has_withdrawn |= repository.store.delete(&[file.path]).await?.is_empty();
            }
        }
        Ok(has_withdrawn)
    }

    /// Selects the backups that this schedule has expired and no other keeps.
    pub async fn select(&self, lock: &Lock<'_>, catalog: &Catalog) -> Result<Selection, Error> {
        let rules = |spared: &BTreeSet<String>| self.divide(catalog, spared).0;
        honour(lock.repository, Some(lock), catalog, rules).await
    }
}

/// Applies `rules`, which take the ids to spare and return the ids to remove, with the claims of the repository.
pub(crate) async fn honour(
    repository: &Repository,
    lock: Option<&Lock<'_>>,
    catalog: &Catalog,
    rules: impl Fn(&BTreeSet<String>) -> Vec<String>,
) -> Result<Selection, Error> {
    let mut spared = BTreeSet::new();
    let expired = BTreeSet::from_iter(rules(&spared));
    if expired.is_empty() {
        return Ok(Selection::default());
    }
    let now_ms = store_time_ms(lock).await?;
    let mut binding = Vec::new();
    for file in list(repository).await? {
        let Some(claim) = read(repository, &file.path).await? else { continue };
        if now_ms.abs_diff(file.modified_ms) > claim.every_ms.saturating_add(GRACE_MS) {
            continue;
        }
        let (_, kept) = claim.divide(catalog, &BTreeSet::new());
        if kept.iter().any(|id| expired.contains(id)) {
            binding.push((claim, file.path));
        }
        spared.extend(kept);
    }
    let mut removed = rules(&spared);
    removed.sort();
    Ok(Selection { removed, binding, named: Vec::new() })
}

async fn list(repository: &Repository) -> Result<Vec<Entry>, Error> {
    let mut files = repository.store.list(CLAIMS).await?;
    files.retain(|file| Directory::temporary_for(&file.path).is_none());
    Ok(files)
}

async fn read(repository: &Repository, path: &str) -> Result<Option<Claim>, Error> {
    let hint = "delete the file; a running schedule writes it again";
    let stored = match repository.record(path, CLAIM_BYTES_MAX).await {
        Err(error) if error.kind == ErrorKind::Damaged => return Err(error.hint(hint)),
        result => result?,
    };
    let claim = stored.map(|stored| serde_json::from_slice(&stored)).transpose();
    claim.map_err(|_| damaged(path, "corrupt").hint(hint))
}
