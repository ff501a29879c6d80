//! Finds the volume in a repository that a local volume should follow.

use std::collections::BTreeMap;

use crate::{Backup, Catalog, Error, ErrorKind, Origin};

/// A cluster's id, and a volume's id in that cluster.
pub type SourceKey<'a> = (&'a str, u64);

impl Backup {
    /// Identifies the volume that was backed up.
    pub fn source_key(&self) -> SourceKey<'_> {
        (&self.manifest.source.cluster, self.manifest.source.volume_id)
    }

    fn origin(&self) -> Option<&Origin> {
        self.manifest.source.origin.as_ref()
    }

    /// The volume that this backup's volume followed until its promotion.
    pub fn origin_key(&self) -> Option<SourceKey<'_>> {
        self.origin().map(|origin| (origin.cluster.as_str(), origin.volume_id))
    }

    /// Whether this backup's volume has taken over from `other`'s. After a return, each is the other's origin.
    fn succeeds(&self, other: &Self) -> bool {
        let promoted_ms = |backup: &Self| backup.origin().map(|origin| origin.snapshot_ms);
        self.origin_key() == Some(other.source_key()) && promoted_ms(self) > promoted_ms(other)
    }
}

/// A catalog's volumes, as seen from one cluster.
#[derive(Debug)]
pub struct Sources<'a> {
    pub(super) catalog: &'a Catalog,
    /// Oldest first.
    volumes: BTreeMap<SourceKey<'a>, Vec<&'a Backup>>,
    /// The newest backups of other clusters' volumes, by their name.
    names: BTreeMap<&'a str, Vec<&'a Backup>>,
    /// The same, by the id of the local volume that is their origin.
    successors: BTreeMap<u64, Vec<&'a Backup>>,
}

impl<'a> Sources<'a> {
    /// Indexes `catalog` for the cluster with the id `local`.
    pub fn new(catalog: &'a Catalog, local: &str) -> Self {
        let mut volumes = BTreeMap::<_, Vec<_>>::new();
        for backup in &catalog.backups {
            volumes.entry(backup.source_key()).or_default().push(backup);
        }
        let mut names = BTreeMap::<_, Vec<_>>::new();
        let mut successors = BTreeMap::<_, Vec<_>>::new();
        let newest = volumes.values().filter_map(|backups| backups.last().copied());
        for backup in newest.filter(|backup| backup.manifest.source.cluster != local) {
            names.entry(backup.manifest.source.volume.as_str()).or_default().push(backup);
            if let Some(origin) = backup.origin().filter(|origin| origin.cluster == local) {
                successors.entry(origin.volume_id).or_default().push(backup);
            }
        }
        Self { catalog, volumes, names, successors }
    }

    /// A volume's backups, oldest first.
    pub fn backups(&self, key: SourceKey<'a>) -> &[&'a Backup] {
        self.volumes.get(&key).map_or(&[], Vec::as_slice)
    }

    /// A volume's newest backup.
    pub fn newest(&self, key: SourceKey<'a>) -> Option<&'a Backup> {
        self.backups(key).last().copied()
    }

    /// The names under which other clusters last backed up their volumes.
    pub fn names(&self) -> impl Iterator<Item = &'a str> {
        self.names.keys().copied()
    }

    /// The newest backup of the volume that has `name` in another cluster.
    pub fn named(&self, name: &str) -> Result<Option<&'a Backup>, Error> {
        self.names.get(name).map_or(Ok(None), |candidates| choose(candidates))
    }

    /// The newest backup of the volume that was promoted from a standby of the local volume `volume_id`.
    pub fn successor(&self, volume_id: u64) -> Result<Option<&'a Backup>, Error> {
        self.successors.get(&volume_id).map_or(Ok(None), |candidates| choose(candidates))
    }

    /// Like [`Self::named`], but the volume must exist, and the id of any of its backups also stands for it.
    pub fn find(&self, wanted: &str) -> Result<&'a Backup, Error> {
        let found = match self.catalog.backups.iter().find(|backup| backup.id == wanted) {
            Some(backup) => self.newest(backup.source_key()),
            None => self.named(wanted)?,
        };
        found.ok_or_else(|| {
            let message =
                format!("the repository has no backup of {wanted:?} from another cluster");
            Error::new(ErrorKind::NotFound, message)
                .hint("`tidewater backup list` shows the backups")
        })
    }
}

/// Chooses the volume that is in use: the last one backed up in its cluster, from which no other has taken over.
fn choose<'a>(candidates: &[&'a Backup]) -> Result<Option<&'a Backup>, Error> {
    let is_replaced = |backup: &Backup| {
        candidates.iter().any(|other| {
            let is_neighbour = other.manifest.source.cluster == backup.manifest.source.cluster;
            other.succeeds(backup) || (is_neighbour && other.order() > backup.order())
        })
    };
    let current: Vec<_> = candidates.iter().copied().filter(|b| !is_replaced(b)).collect();
    if current.len() > 1 {
        let choices: Vec<_> = current.iter().map(ToString::to_string).collect();
        let message = format!("several clusters could be the source: {}", choices.join("; "));
        return Err(Error::new(ErrorKind::Conflict, message)
            .hint("name the source by the id of one of its backups"));
    }
    Ok(current.first().copied())
}
