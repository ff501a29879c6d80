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
    /// The newest backups of all volumes, by their origin.
    successors: BTreeMap<SourceKey<'a>, Vec<&'a Backup>>,
    /// The newest backups of this cluster's volumes, by their name.
    local_names: BTreeMap<&'a str, Vec<&'a Backup>>,
    local: String,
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
        let mut local_names = BTreeMap::<_, Vec<_>>::new();
        for backup in newest {
            let source = &backup.manifest.source;
            let by_name = if source.cluster == local { &mut local_names } else { &mut names };
            by_name.entry(source.volume.as_str()).or_default().push(backup);
            if let Some(origin) = backup.origin_key() {
                successors.entry(origin).or_default().push(backup);
            }
        }
        Self { catalog, volumes, names, successors, local_names, local: local.to_owned() }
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

    /// Like [`Self::named`], among the volumes of one cluster.
    pub fn named_in(&self, cluster: &str, name: &str) -> Option<&'a Backup> {
        let candidates = self.names.get(name)?.iter().copied();
        candidates.filter(|b| b.manifest.source.cluster == cluster).max_by_key(|b| b.order())
    }

    /// The newest backup of the volume that was promoted from a standby of the local volume `volume_id`.
    pub fn successor(&self, volume_id: u64) -> Result<Option<&'a Backup>, Error> {
        let successors = self.successors_of((&self.local, volume_id));
        choose(&successors.filter(|backup| !self.is_local(backup)).collect::<Vec<_>>())
    }

    fn is_local(&self, backup: &Backup) -> bool {
        backup.manifest.source.cluster == self.local
    }

    fn successors_of<'s>(&'s self, key: SourceKey<'s>) -> impl Iterator<Item = &'a Backup> + 's {
        let successors: &'s BTreeMap<SourceKey<'s>, Vec<&'a Backup>> = &self.successors;
        successors.get(&key).into_iter().flatten().copied()
    }

    /// The volumes of other clusters that may have replaced the volume whose newest backup is `newest`: they have its
    /// name or were promoted from it, and have a later backup. This compares the clusters' clocks.
    pub fn replacements(&self, newest: &'a Backup) -> Vec<&'a Backup> {
        let source = &newest.manifest.source;
        let namesakes = self.names.get(source.volume.as_str()).into_iter().flatten().copied();
        let mut found: Vec<_> = namesakes.chain(self.successors_of(newest.source_key())).collect();
        found.retain(|other| {
            let theirs = &other.manifest.source;
            theirs.cluster != source.cluster
                && theirs.snapshot_ms > source.snapshot_ms
                && !self.is_local(other)
                && !newest.succeeds(other)
        });
        found.sort_by_key(|other| std::cmp::Reverse(other.manifest.source.snapshot_ms));
        found
    }

    /// Whether the volume `key` has been backed up twice since `other`, or once if it keeps no more. A demotion leaves
    /// no trace in the repository, so this is the sign that `other`'s volume is no longer written.
    pub fn has_outlived(&self, key: SourceKey<'a>, other: &Backup) -> bool {
        let times = self.backups(key).iter().rev().take(2).map(|b| b.manifest.source.snapshot_ms);
        times.min() >= Some(other.manifest.source.snapshot_ms)
    }

    /// Whether a volume of this cluster has taken over from the volume whose newest backup is `newest`, even if the
    /// local volume no longer exists.
    pub fn is_replaced_here(&self, newest: &Backup) -> bool {
        let source = &newest.manifest.source;
        let mut namesakes = self.local_names.get(source.volume.as_str()).into_iter().flatten();
        self.successors_of(newest.source_key()).any(|own| {
            self.is_local(own)
                && own.succeeds(newest)
                && own.manifest.source.snapshot_ms >= source.snapshot_ms
        }) || namesakes
            .any(|own| !newest.succeeds(own) && self.has_outlived(own.source_key(), newest))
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
