//! Selects the backups that a prune removes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{Backup, Catalog, Error, Lock, Repository, Selection, claims};

/// How far the pruning host's clock is believed beyond the snapshot of a cluster's newest backup.
const CLOCK_LEAD_MAX_MS: u64 = 60_000;

/// The rules of a prune. A backup that either rule keeps is kept, and the default removes none. The rules skip the
/// backups of policies.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Retention {
    /// Keep this many of each volume's newest backups.
    pub keep_last: Option<u32>,
    /// Keep each volume's newest backup, and the backups younger than this.
    pub keep_within: Option<Duration>,
    /// Apply the rules only to the volumes with this name.
    pub volume: Option<String>,
    /// Remove these backups, whatever the rules and the claims of schedules say, and even if no other is intact.
    pub backups: Vec<String>,
}

impl Retention {
    /// Whether any rule or backup is given.
    pub fn can_remove(&self) -> bool {
        self.has_rule() || !self.backups.is_empty()
    }

    fn has_rule(&self) -> bool {
        self.keep_last.is_some() || self.keep_within.is_some()
    }

    /// Selects the named backups, and those that the rules have expired and no schedule keeps.
    pub async fn select(
        &self,
        repository: &Repository,
        lock: Option<&Lock<'_>>,
        catalog: &Catalog,
    ) -> Result<Selection, Error> {
        let listed = catalog.backups.iter().map(|backup| &backup.id);
        let known: BTreeSet<_> = listed.chain(catalog.damaged.iter().map(|(id, _)| id)).collect();
        if let Some(id) = self.backups.iter().find(|id| !known.contains(id)) {
            return Err(repository.unknown(id));
        }
        let rules = |spared: &BTreeSet<String>| self.select_at(catalog, crate::now_ms(), spared);
        let selection = if self.has_rule() {
            claims::honour(repository, lock, catalog, rules).await?
        } else {
            // Not even a damaged claim may prevent this, or a full repository would stay full.
            rules(&BTreeSet::new()).into()
        };
        Ok(Selection { named: self.backups.clone(), ..selection })
    }

    /// Returns the ids to remove, sorted. The rules keep the `spared` backups and their groups.
    pub(crate) fn select_at(
        &self,
        catalog: &Catalog,
        now_ms: u64,
        spared: &BTreeSet<String>,
    ) -> Vec<String> {
        let mut removed: BTreeSet<&String> = self.backups.iter().collect();
        let chosen: Option<BTreeSet<_>> = self
            .volume
            .as_ref()
            .map(|name| catalog.named(name).into_iter().map(Backup::volume_key).collect());
        let has_rule = self.has_rule();
        let mut volumes = BTreeMap::<_, Vec<_>>::new();
        let mut newest_ms = BTreeMap::new();
        for backup in catalog.of_policy(None).filter(|b| has_rule && !removed.contains(&b.id)) {
            let key = backup.volume_key();
            let manifest = &backup.manifest;
            newest_ms.insert(key.cluster, manifest.source.snapshot_ms);
            // A cluster whose log went back may have given the id to another volume.
            volumes.entry((key, manifest.generation)).or_default().push(backup);
        }
        let mut expired = Vec::new();
        for ((key, _), backups) in volumes {
            let now_ms = now_ms.min(newest_ms[key.cluster].saturating_add(CLOCK_LEAD_MAX_MS));
            expired.extend(self.expired(catalog, &backups, now_ms));
        }
        expired.retain(|backup| !spared.contains(&backup.id));
        // The other volumes are judged too, or prunes of one volume at a time would never remove a group.
        let needed =
            catalog.needed_by_groups(None, &removed, &expired.iter().map(|b| &b.id).collect());
        expired.retain(|b| chosen.as_ref().is_none_or(|chosen| chosen.contains(&b.volume_key())));
        removed.extend(expired.into_iter().map(|b| &b.id).filter(|id| !needed.contains(id)));
        removed.into_iter().cloned().collect()
    }

    /// Applies the rules to one volume's backups, which are oldest first.
    fn expired<'a>(
        &self,
        catalog: &Catalog,
        backups: &[&'a Backup],
        now_ms: u64,
    ) -> Vec<&'a Backup> {
        let is_young = |time_ms: u64| {
            let age = Duration::from_millis(now_ms.saturating_sub(time_ms));
            self.keep_within.is_some_and(|limit| age < limit)
        };
        // A pending backup may yet be revoked, so it displaces no other.
        let mut confirmed =
            (0..backups.len()).rev().filter(|&n| !catalog.is_pending(&backups[n].id));
        let by_count = confirmed.nth(self.keep_last.unwrap_or(1).max(1) as usize - 1).unwrap_or(0);
        // Every backup after a young one is young, whatever its own date is. A date in the future proves nothing.
        let by_age = backups.iter().position(|backup| {
            let taken_ms = backup.manifest.source.snapshot_ms;
            taken_ms <= now_ms && is_young(taken_ms)
        });
        let older = &backups[..by_count.min(by_age.unwrap_or(usize::MAX))];
        // The two dates come from different clocks.
        let is_old =
            |b: &&Backup| !is_young(b.manifest.source.snapshot_ms.max(b.manifest.created_ms));
        older.iter().copied().filter(is_old).collect()
    }
}
