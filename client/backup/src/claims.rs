//! The retention of each schedule that writes to a repository.
//!
//! Schedules with overlapping prefixes share their backups, so a manifest cannot name one owner. Instead, each schedule
//! states its rules in the repository, and spares the backups that the rules of another one keep.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    Backup, Catalog, Error, ErrorKind, Repository, Retention, format, history::usable,
    repository::damaged, store::Directory,
};

const CLAIMS: &str = "schedules";
const CLAIM_BYTES_MAX: u64 = 1 << 20;
/// How long a claim outlasts the interval of a schedule that has stopped.
const GRACE_MS: u64 = 7 * 86_400_000;

/// The backups that a schedule keeps. Its cluster, prefixes and interval identify the schedule.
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

impl Claim {
    fn path(&self, repository: &Repository) -> String {
        let identity = format::json(&(&self.cluster, &self.prefixes, self.every_ms));
        format!("{CLAIMS}/{}.json", &repository.cipher.name(&identity).to_hex()[..16])
    }

    fn covers(&self, backup: &Backup) -> bool {
        let source = &backup.manifest.source;
        source.cluster == self.cluster
            && self.prefixes.iter().any(|prefix| source.volume.starts_with(prefix))
    }

    /// Divides the ids of the schedule's backups into those that it removes and those that it keeps.
    fn divide(
        &self,
        catalog: &Catalog,
        spared: BTreeSet<String>,
    ) -> (BTreeSet<String>, BTreeSet<String>) {
        let retention = Retention {
            keep_last: self.keep_last,
            keep_within: self.keep_within_ms.map(Duration::from_millis),
            spared,
            ..Retention::default()
        };
        let expired = retention.select_at(catalog, crate::now_ms());
        let own = catalog.of_policy(None).filter(|backup| self.covers(backup));
        own.map(|backup| backup.id.clone()).partition(|id| expired.binary_search(id).is_ok())
    }

    /// Stores or renews the claim, and returns whether it has replaced different rules.
    pub async fn renew(&self, repository: &Repository) -> Result<bool, Error> {
        let path = self.path(repository);
        let previous = usable(read(repository, &path).await)?;
        match repository.put_record(&path, format::json(self)).await {
            // Some servers forbid overwriting a retained object.
            Err(error) if error.kind == ErrorKind::Refused => Ok(false),
            result => result.map(|()| previous.is_some_and(|previous| previous != *self)),
        }
    }

    /// Returns the ids to remove. Passes each claim that keeps further backups to `report`, with its path.
    pub async fn select(
        &self,
        repository: &Repository,
        catalog: &Catalog,
        report: impl Fn(&Self, &str),
    ) -> Result<Vec<String>, Error> {
        let (expired, _) = self.divide(catalog, BTreeSet::new());
        if expired.is_empty() {
            return Ok(Vec::new());
        }
        let mut files = repository.store.list(CLAIMS).await?;
        // Ages count from the latest renewal, so that only the store's clock matters.
        let latest_ms = files.iter().map(|file| file.modified_ms).max().unwrap_or(0);
        let own_path = self.path(repository);
        files
            .retain(|file| file.path != own_path && Directory::temporary_for(&file.path).is_none());

        let mut spared = BTreeSet::new();
        for file in files {
            let Some(other) = read(repository, &file.path).await? else { continue };
            if latest_ms.abs_diff(file.modified_ms) > other.every_ms.saturating_add(GRACE_MS) {
                continue;
            }
            let (_, kept) = other.divide(catalog, BTreeSet::new());
            if !kept.is_disjoint(&expired) {
                report(&other, &file.path);
            }
            spared.extend(kept);
        }
        let (removed, _) = self.divide(catalog, spared);
        Ok(removed.into_iter().collect())
    }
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
