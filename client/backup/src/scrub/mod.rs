//! Finds and repairs damaged objects, and knows when each backup was last intact. docs/internals/backup.md has the design.
//!
//! Nothing here takes a lock. A repair writes only content that matches its hash, and a stale mark is harmless.

pub(crate) mod damage;
pub(crate) mod last_good;
mod repair;
pub(crate) mod sample;
pub(crate) mod shards;
pub(crate) mod stamps;

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use blake3::Hash;
use tidewater_client::{Cluster, rpc};

use self::{damage::Damaged, stamps::Stamps};
use crate::{Backup, Catalog, Error, Repository, Watcher, suspects};

/// The number of marked objects that one scrub reads again, in case an operator has restored them.
const RECHECKS_MAX: usize = 1000;

/// What is known about the objects of one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// Some of its objects have not been read since it was created.
    Unknown,
    /// Each object was read or written intact at this Unix time in milliseconds, or later.
    Verified(u64),
    /// It needs an object that is missing or corrupt.
    Damaged,
}

impl Repository {
    /// Returns the integrity of each of `backups`, in their order. Reads no chunks.
    pub async fn integrity(&self, backups: &[Backup]) -> Result<Vec<Integrity>, Error> {
        let stamps = Stamps::list(self, crate::now_ms()).await?;
        let suspects = suspects::list(self).await?;
        let damaged = Damaged::find(self, backups, &suspects, &|_| Ok(())).await?;
        let integrity = |backup| match stamps.backup_verified_ms(backup) {
            _ if damaged.affects(backup) => Integrity::Damaged,
            Some(ms) => Integrity::Verified(ms),
            None => Integrity::Unknown,
        };
        Ok(backups.iter().map(integrity).collect())
    }
}

/// The result of a scrub.
#[derive(Debug)]
pub(crate) struct Scrubbed {
    /// The ids of the backups that remain damaged.
    pub(crate) damaged: Vec<String>,
    /// The time until another scrub is worth its requests.
    pub(crate) pause: Duration,
}

/// Reads the objects that are due, repairs damaged ones from the cluster's volumes, and reports the rest to the cluster.
pub(crate) async fn run(
    cluster: &Cluster,
    repository: &Repository,
    address: &str,
    watch: Watcher<'_>,
) -> Result<Scrubbed, Error> {
    let mut catalog = Catalog::default();
    let checked = shards::check_due(repository, &mut catalog, watch).await?;
    let mut suspects = suspects::list(repository).await?;
    let rechecked: HashSet<_> = suspects.iter().take(RECHECKS_MAX).copied().collect();
    let intact = &rechecked - &damage::among(repository, &rechecked, &|_| watch(1.0)).await?;
    suspects = &(&suspects - &intact) | &checked.damaged;
    suspects::clear(repository, intact).await;

    if !suspects.is_empty() {
        repository.refresh(&mut catalog).await?;
        let repaired = repair::run(cluster, repository, &catalog, &mut suspects, watch).await;
        if let Err(error) = repaired {
            // A stop ends the scrub. After any other failure, the damage must still be reported.
            watch(1.0)?;
            tracing::warn!("cannot repair the repository: {error}");
        }
    }
    let damaged = report(cluster, repository, address, catalog, &suspects, watch).await?;
    let pause = match (checked.is_recorded, suspects.is_empty()) {
        // The next scrub will read the same objects again.
        (false, _) => Duration::from_hours(24),
        (true, false) => Duration::from_hours(1),
        (true, true) => Duration::from_mins(10),
    };
    Ok(Scrubbed { damaged, pause })
}

/// Reports to the cluster which backups of the repository at `address` are known to be damaged.
pub async fn report_integrity(
    cluster: &Cluster,
    repository: &Repository,
    address: &str,
) -> Result<(), Error> {
    let suspects = suspects::list(repository).await?;
    report(cluster, repository, address, Catalog::default(), &suspects, &|_| Ok(())).await.map(drop)
}

/// Returns the ids of the damaged backups. Without suspects, this reads no manifest.
async fn report(
    cluster: &Cluster,
    repository: &Repository,
    address: &str,
    mut catalog: Catalog,
    suspects: &HashSet<Hash>,
    watch: Watcher<'_>,
) -> Result<Vec<String>, Error> {
    let mut by_volume = BTreeMap::<String, Vec<String>>::new();
    if !suspects.is_empty() {
        repository.refresh(&mut catalog).await?;
        let damaged =
            Damaged::find(repository, &catalog.backups, suspects, &|_| watch(1.0)).await?;
        // A backup that was pruned meanwhile is not damaged.
        repository.refresh(&mut catalog).await?;
        for Backup { id, manifest } in catalog.backups.iter().filter(|one| damaged.affects(one)) {
            by_volume.entry(manifest.source.volume.clone()).or_default().push(id.clone());
        }
        for (id, _) in catalog.damaged {
            by_volume.entry(String::new()).or_default().push(id);
        }
    }
    let summarise = |(volume, ids): (&String, &Vec<String>)| rpc::DamagedBackups {
        volume: volume.clone(),
        count: ids.len() as u32,
        newest: ids.last().cloned().unwrap_or_default(),
    };
    let check = rpc::RepositoryCheck {
        location: address.to_owned(),
        verified_ms: Stamps::list(repository, crate::now_ms()).await?.verified_ms().unwrap_or(0),
        damaged: by_volume.iter().map(summarise).collect(),
    };
    // A cluster below feature level 6 refuses the report. The next scrub repeats it.
    if let Err(error) = cluster.report_repository_check(check).await {
        tracing::debug!("cannot report the repository's check: {error}");
    }
    Ok(by_volume.into_values().flatten().collect())
}
