//! Lists the backups of a repository, and resolves volume names.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use tidewater_proto::rpc;

use crate::{
    Backup, CONCURRENCY, Error, ErrorKind, PolicyMark, Repository,
    format::{self, VolumeKey},
    repository::{MANIFESTS, pending_path, released_path, revoked_path},
    store::file_name,
};

/// The backups of a repository.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Catalog {
    /// By cluster, and then oldest snapshot first.
    pub backups: Vec<Backup>,
    /// The ids of unreadable manifests, with the cause.
    pub damaged: Vec<(String, Error)>,
    /// The paths of the manifests and their markers.
    pub(crate) paths: BTreeSet<String>,
}

/// The backup that an id or a volume name stands for.
#[derive(Debug)]
#[non_exhaustive]
pub struct Found {
    /// The chosen backup.
    pub backup: Backup,
    /// The newest backup of each other volume that has had the name.
    pub others: Vec<Backup>,
}

impl Catalog {
    /// The ids of the files that end in `suffix`.
    pub(crate) fn ids<'a>(&'a self, suffix: &'a str) -> impl Iterator<Item = &'a str> {
        let ids = self.paths.iter().filter_map(move |path| file_name(path).strip_suffix(suffix));
        ids.filter(|id| format::is_id(id))
    }

    /// Whether the process that created the backup may still write its manifest.
    pub(crate) fn is_pending(&self, id: &str) -> bool {
        let path = pending_path(id);
        self.paths.contains(&path) && !self.paths.contains(&released_path(&path))
    }

    pub(crate) fn is_revoked(&self, id: &str) -> bool {
        self.paths.contains(&revoked_path(id))
    }

    /// The backups that `policy` has created, or those that no policy has.
    pub fn of_policy<'a>(
        &'a self,
        policy: Option<&PolicyMark>,
    ) -> impl DoubleEndedIterator<Item = &'a Backup> {
        self.backups.iter().filter(move |backup| backup.manifest.source.policy.as_ref() == policy)
    }

    /// The newest backup of every volume that has a backup under `name`, in the catalog's order.
    fn ever_named(&self, name: &str) -> Vec<&Backup> {
        let named = self.backups.iter().filter(|backup| backup.manifest.source.volume == name);
        let mut newest: BTreeMap<_, _> = named.map(|b| (b.volume_key(), b)).collect();
        for backup in &self.backups {
            newest.entry(backup.volume_key()).and_modify(|newest| *newest = backup);
        }
        let mut newest: Vec<_> = newest.into_values().collect();
        newest.sort_by_key(|backup| backup.order());
        newest
    }

    /// Like [`Self::ever_named`], but a volume that has been renamed counts only if no other has the name.
    pub(crate) fn named(&self, name: &str) -> Vec<&Backup> {
        let (current, former): (Vec<_>, Vec<_>) =
            self.ever_named(name).into_iter().partition(|b| b.manifest.source.volume == name);
        if current.is_empty() { former } else { current }
    }

    /// All backups of the volumes that have a backup under `name`.
    pub fn of_volumes_named(&self, name: &str) -> Vec<Backup> {
        let volumes: BTreeSet<VolumeKey<'_>> =
            self.ever_named(name).into_iter().map(Backup::volume_key).collect();
        self.backups.iter().filter(|b| volumes.contains(&b.volume_key())).cloned().collect()
    }

    /// The key slots that should open `backup`: those that its volume had when it was last backed up. Returns `None`
    /// if the volume is not encrypted. Clones share the master key but may belong to others, so theirs do not count.
    pub fn newest_slots(&self, backup: &Backup) -> Option<rpc::KeySlots> {
        let own = backup.manifest.source.keys.as_ref()?;
        let related = self.backups.iter().filter(|other| {
            let keys = other.manifest.source.keys.as_ref();
            other.volume_key() == backup.volume_key()
                && keys.is_some_and(|keys| keys.master_id == own.master_id)
        });
        // A backup has the slots of the time of its creation, even if its snapshot is older.
        let manifests = related.chain([backup]).map(|one| &one.manifest);
        manifests.max_by_key(|one| (one.generation, one.sequence))?.source.keys.clone()
    }

    /// Chooses the newest backup among the volumes called `name`, if their backups can be ordered.
    ///
    /// Ignores other clusters if `cluster` has the latest snapshot under the name. Clocks alone do not order clusters, and the
    /// cluster alone would choose outdated data after a failover.
    pub(crate) fn resolve(
        &self,
        name: &str,
        cluster: Option<&str>,
    ) -> Result<Option<Found>, Error> {
        let mut candidates = self.named(name);
        let is_own = |backup: &&Backup| Some(backup.manifest.source.cluster.as_str()) == cluster;
        if candidates
            .iter()
            .max_by_key(|backup| backup.manifest.source.snapshot_ms)
            .is_some_and(is_own)
        {
            candidates.retain(is_own);
        }
        let Some(&newest) = candidates.last() else { return Ok(None) };
        let is_comparable = |other: &&Backup| {
            let a = &other.manifest;
            let b = &newest.manifest;
            (&a.source.cluster, a.generation) == (&b.source.cluster, b.generation)
        };
        // Several volumes that have all given up the name have equal claims to it.
        let is_current = newest.manifest.source.volume == name;
        if candidates.len() > 1 && !(is_current && candidates.iter().all(is_comparable)) {
            let choices: Vec<_> = candidates.iter().map(ToString::to_string).collect();
            let message = format!(
                "several clusters or volumes have backups under the name {name:?}; the newest of each: {}",
                choices.join("; ")
            );
            return Err(Error::new(ErrorKind::Conflict, message).hint("name a backup by its id"));
        }
        let others = self.ever_named(name).into_iter().filter(|other| other.id != newest.id);
        Ok(Some(Found { backup: newest.clone(), others: others.cloned().collect() }))
    }
}

/// Interleaves the clusters in a catalog's order by the time of their snapshots. Each cluster keeps its own order, even where its
/// clock went back.
pub fn oldest_first(backups: Vec<Backup>) -> Vec<Backup> {
    let mut latest = BTreeMap::<String, u64>::new();
    let timed = |backup: Backup| {
        let source = &backup.manifest.source;
        let latest_ms = latest.entry(source.cluster.clone()).or_default();
        *latest_ms = source.snapshot_ms.max(*latest_ms);
        (*latest_ms, backup)
    };
    let mut timed: Vec<_> = backups.into_iter().map(timed).collect();
    timed.sort_by_key(|(time_ms, _)| *time_ms);
    timed.into_iter().map(|(_, backup)| backup).collect()
}

impl Repository {
    /// Reads every manifest.
    pub async fn catalog(&self) -> Result<Catalog, Error> {
        let mut catalog = Catalog::default();
        self.refresh(&mut catalog).await?;
        Ok(catalog)
    }

    /// Brings a catalog of this repository up to date. Manifests never change, so only the new ones are read.
    pub async fn refresh(&self, catalog: &mut Catalog) -> Result<(), Error> {
        catalog.paths =
            self.store.list(MANIFESTS).await?.into_iter().map(|file| file.path).collect();
        let ids = catalog.ids(".json").filter(|id| !catalog.is_revoked(id));
        let mut ids: BTreeSet<_> = ids.map(str::to_owned).collect();
        catalog.backups.retain(|backup| ids.remove(&backup.id));
        catalog.damaged.clear();
        let load = |id: String| async move {
            let backup = self.manifest(&id).await;
            (id, backup)
        };
        let mut loaded = stream::iter(ids).map(load).buffered(CONCURRENCY);
        while let Some((id, result)) = loaded.next().await {
            match result {
                Ok(backup) => catalog.backups.extend(backup),
                Err(error) if error.kind == ErrorKind::Damaged => catalog.damaged.push((id, error)),
                Err(error) => return Err(error),
            }
        }
        catalog.backups.sort_by(|a, b| a.order().cmp(&b.order()));
        Ok(())
    }

    /// Finds a backup by its id, or the newest backup of the volume with that name.
    pub async fn find(&self, wanted: &str) -> Result<Found, Error> {
        match self.find_readable(wanted, None).await? {
            (found, None) => Ok(found),
            (Found { backup, .. }, Some(doubt)) => {
                Err(doubt.hint(format!("name the newest readable backup by its id, {}", backup.id)))
            }
        }
    }

    /// Like [`Self::find`], for a restore into `cluster`. A name that several clusters have used stands for this cluster's volume
    /// if that has the latest snapshot.
    ///
    /// Also returns an error if an unreadable manifest may be a newer backup: a manifest's name does not show its volume.
    /// The caller must then leave the choice to the user.
    pub async fn find_readable(
        &self,
        wanted: &str,
        cluster: Option<&str>,
    ) -> Result<(Found, Option<Error>), Error> {
        if let Some(backup) = self.backup(wanted).await? {
            return Ok((Found { backup, others: Vec::new() }, None));
        }
        let mut catalog = self.catalog().await?;
        let doubt = catalog.damaged.pop().map(|(_, error)| {
            let message = format!("{error}; it may be the newest backup of {wanted:?}");
            Error { message, ..error }
        });
        match catalog.resolve(wanted, cluster)? {
            Some(found) => Ok((found, doubt)),
            None => Err(doubt.unwrap_or_else(|| self.unknown(wanted))),
        }
    }
}
