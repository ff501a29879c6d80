//! Keeps a prune from removing the newest intact backup, or intact group, of a volume that has damaged ones.

use std::collections::{BTreeSet, HashSet};

use blake3::Hash;

use super::damage::{self, Damaged};
use crate::{Backup, Catalog, Error, Repository, Watcher, format::Index, group::Members};

/// The most chunks that one prune reads. The limit keeps a prune short, because no backup can start while it runs.
const READS_MAX: usize = 256;

/// Reads the chunks in which the successor of a `removed` backup differs from it, and returns the damaged ones. Only those
/// chunks can make the removed backup better than its successor.
pub(crate) async fn check_successors(
    repository: &Repository,
    catalog: &Catalog,
    removed: &BTreeSet<String>,
    watch: Watcher<'_>,
) -> Result<HashSet<Hash>, Error> {
    let mut seen = BTreeSet::new();
    let mut chunks = HashSet::new();
    for (at, backup) in catalog.backups.iter().enumerate().rev() {
        if !removed.contains(&backup.id) || !seen.insert(backup.volume_key()) {
            continue;
        }
        let mut later = catalog.backups[at + 1..].iter();
        let Some(successor) = later.find(|one| one.volume_key() == backup.volume_key()) else {
            continue;
        };
        for (number, new) in &successor.manifest.indexes {
            let old = match backup.manifest.indexes.get(number) {
                _ if chunks.len() >= READS_MAX => break,
                Some(old) if old.hash == new.hash => continue,
                Some(old) => damage::index(repository, old.hash).await?.unwrap_or_default(),
                None => Index::new(),
            };
            let new = damage::index(repository, new.hash).await?.unwrap_or_default();
            let changed =
                new.into_iter().filter(|(position, hash)| old.get(position) != Some(hash));
            chunks.extend(changed.map(|(_, hash)| hash).take(READS_MAX - chunks.len()));
            watch(0.0)?;
        }
    }
    damage::among(repository, &chunks, watch).await
}

/// The ids of the backups to keep. Those in `named` do not count, because the operator removes them.
pub(crate) fn select(catalog: &Catalog, damaged: &Damaged, named: &[String]) -> BTreeSet<String> {
    let (bad, mut good): (Vec<&Backup>, Vec<&Backup>) =
        catalog.backups.iter().partition(|backup| damaged.affects(backup));
    // A pending backup may yet be revoked.
    good.retain(|backup| !named.contains(&backup.id) && !catalog.is_pending(&backup.id));
    let mut volumes = BTreeSet::new();
    for Backup { manifest, .. } in bad {
        let source = &manifest.source;
        let ids = source.group.keys().chain([&source.volume_id]);
        volumes.extend(ids.map(|&id| (&source.cluster, manifest.generation, id)));
    }

    let members = Members::new(good.iter().copied());
    let mut kept = BTreeSet::new();
    for volume in volumes {
        let mut own = good.iter().copied().rev().filter(|Backup { manifest, .. }| {
            (&manifest.source.cluster, manifest.generation, manifest.source.volume_id) == volume
        });
        kept.extend(own.clone().next().map(|backup| backup.id.clone()));
        let group = own.find_map(|backup| members.of(backup).ok().filter(|all| !all.is_empty()));
        kept.extend(group.into_iter().flatten().map(|backup| backup.id.clone()));
    }
    kept
}
