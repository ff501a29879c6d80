//! Chooses the volumes and the backups that bring a lost cluster back.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use tidewater_proto::rpc;

use super::Document;
use crate::{Backup, Catalog, group::Members};

/// A volume to restore.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Planned {
    /// The volume's id in the lost cluster.
    pub id: u64,
    /// The volume's last known name.
    pub name: String,
    /// The volume's last known replication factor.
    pub replicas: u32,
    /// The backup, with the newest key slots of its volume, and without labels if the settings have later ones.
    pub backup: Backup,
    /// The id of a newer backup that is damaged, or is not part of a complete group.
    pub passed_over: Option<String>,
    /// A volume that was backed up together with this one, but is restored from another time.
    pub apart_from: Option<String>,
}

/// Why a volume is not restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omission {
    /// The repository has no backup of the volume.
    NoBackup,
    /// The volume only followed another cluster's volume.
    Standby,
    /// The volume has backups, but was deleted.
    Deleted,
    /// Another volume has taken its name.
    NameTaken,
}

/// A volume that is not restored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Omitted {
    /// The volume's id in the lost cluster.
    pub id: u64,
    /// The volume's last known name.
    pub name: String,
    /// The cause.
    pub why: Omission,
    /// The id of the volume's newest backup.
    pub backup: Option<String>,
}

/// The volumes of a lost cluster.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Plan {
    /// The volumes to restore. Those of one group are restored together.
    pub groups: Vec<Vec<Planned>>,
    /// The other volumes that a document lists, or that have backups.
    pub omitted: Vec<Omitted>,
}

/// Whether the volume of `backup` still existed after `document` was written. The index alone would mislead if the log has
/// gone back since the backup, so the volume's id or the clock must agree. Ids keep rising through a restore of the
/// metadata, and identify a new volume even if the clock was set back.
fn is_after(backup: &Backup, document: &Document) -> bool {
    let source = &backup.manifest.source;
    let settings = &document.settings;
    source.snapshot_id > settings.index
        && (source.volume_id > settings.last_volume_id || source.snapshot_ms >= settings.taken_ms)
}

/// The volumes that should exist, those with the best claim to their name first.
fn existing(
    backups: &BTreeMap<u64, Vec<&Backup>>,
    chosen: &Document,
    newest: &Document,
) -> Vec<rpc::ListedVolume> {
    let listed = &newest.contents().volumes;
    let by_id: BTreeMap<_, _> = listed.iter().map(|volume| (volume.id, volume)).collect();
    let mut later: Vec<_> = backups.values().filter_map(|own| own.last()).collect();
    later.retain(|backup| is_after(backup, newest));
    later.sort_by_key(|backup| Reverse(backup.order()));
    let later = later.into_iter().map(|backup| {
        let source = &backup.manifest.source;
        let known = by_id.get(&source.volume_id).copied().cloned();
        let unlisted = || rpc::ListedVolume {
            id: source.volume_id,
            replicas: source.replicas,
            ..rpc::ListedVolume::default()
        };
        rpc::ListedVolume { name: source.volume.clone(), ..known.unwrap_or_else(unlisted) }
    });
    let is_earlier = chosen != newest;
    let earlier = chosen.contents().volumes.iter().filter(|_| is_earlier);
    let mut seen = BTreeSet::new();
    let all = earlier.cloned().chain(later).chain(listed.iter().cloned());
    all.filter(|volume| seen.insert(volume.id)).collect()
}

/// Chooses among one volume's backups, which are oldest first. A database is useless unless all its volumes are of one
/// instant, so a volume that needs its group prefers a complete group to a newer backup of itself alone.
fn choose<'a>(
    own: &[&'a Backup],
    members: &Members<'a>,
    damaged: &BTreeSet<String>,
    is_grouped: bool,
) -> Option<&'a Backup> {
    let rank = |backup: &&'a Backup| {
        let group = members.of(backup);
        let is_sound = !damaged.contains(&backup.id)
            && group.iter().flatten().all(|member| !damaged.contains(&member.id));
        (is_sound, group.is_ok_and(|group| !is_grouped || !group.is_empty()))
    };
    // Of equal ranks, this returns the last.
    own.iter().copied().max_by_key(rank)
}

impl Plan {
    /// Plans to restore the volumes that `chosen` lists, and those that existed at or after the cluster's `newest`
    /// document. Avoids the backups in `damaged` where it can.
    pub fn new(
        catalog: &Catalog,
        damaged: &BTreeSet<String>,
        chosen: &Document,
        newest: &Document,
    ) -> Self {
        let of_cluster = || {
            catalog.backups.iter().filter(|b| b.manifest.source.cluster == chosen.settings.cluster)
        };
        let members = Members::new(of_cluster());
        let mut backups = BTreeMap::<_, Vec<_>>::new();
        for backup in of_cluster() {
            backups.entry(backup.manifest.source.volume_id).or_default().push(backup);
        }
        for own in backups.values_mut() {
            own.sort_by_key(|backup| backup.order());
        }

        let generation = of_cluster().map(|backup| backup.manifest.generation).max();
        let documented: BTreeSet<_> = chosen.contents().volumes.iter().map(|own| own.id).collect();
        let mut omitted = Vec::new();
        let mut names = BTreeSet::new();
        let mut planned = BTreeMap::new();
        for volume in existing(&backups, chosen, newest) {
            let rpc::ListedVolume { id, name, replicas, is_standby, is_grouped, .. } = volume;
            let mut own = backups.remove(&id).unwrap_or_default();
            let latest = own.last().map(|backup| backup.id.clone());
            // A cluster whose log went back may have given the id to another volume.
            own.retain(|backup| {
                Some(backup.manifest.generation) == generation
                    || backup.manifest.source.volume == name
            });
            let is_free = names.insert(name.clone());
            let why = match choose(&own, &members, damaged, is_grouped) {
                _ if is_standby => Omission::Standby,
                None => Omission::NoBackup,
                Some(_) if !is_free => Omission::NameTaken,
                Some(backup) => {
                    let passed_over = latest.filter(|latest| *latest != backup.id);
                    let mut backup = backup.clone();
                    backup.manifest.source.keys = catalog.newest_slots(&backup);
                    // The document has the later labels, which lack those that were removed after the backup.
                    if documented.contains(&id) && !is_after(&backup, chosen) {
                        backup.manifest.source.labels.clear();
                    }
                    planned.insert(
                        id,
                        Planned { id, name, replicas, backup, passed_over, apart_from: None },
                    );
                    continue;
                }
            };
            omitted.push(Omitted { id, name, why, backup: latest });
        }
        for (id, backup) in backups.iter().filter_map(|(&id, own)| Some((id, own.last()?))) {
            let name = backup.manifest.source.volume.clone();
            omitted.push(Omitted {
                id,
                name,
                why: Omission::Deleted,
                backup: Some(backup.id.clone()),
            });
        }
        omitted.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
        Self { groups: divide(&planned), omitted }
    }
}

/// Groups the volumes by their snapshot, in the order of their names.
fn divide(planned: &BTreeMap<u64, Planned>) -> Vec<Vec<Planned>> {
    let instant = |volume: &Planned| {
        let source = &volume.backup.manifest.source;
        (source.snapshot_id, source.snapshot_ms)
    };
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for volume in planned.values() {
        let mut others =
            volume.backup.manifest.source.group.keys().filter_map(|id| planned.get(id));
        let apart = others.find(|other| instant(other) != instant(volume));
        let apart_from = apart.map(|other| other.name.clone());
        groups.entry(instant(volume)).or_default().push(Planned { apart_from, ..volume.clone() });
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    for group in &mut groups {
        group.sort_by(|a, b| a.name.cmp(&b.name));
    }
    groups.sort_by(|a, b| a[0].name.cmp(&b[0].name));
    groups
}
