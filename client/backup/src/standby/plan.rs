//! Matches a cluster's standbys with a repository's backups. Planning changes neither of them.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_client::{
    Cluster,
    rpc::{self, StandbyProblemKind as Kind, StandbyState},
};

use super::{Member, Position, SourceKey, Sources, Update, source_key};
use crate::{Backup, Catalog, Error, ErrorKind, Repository, records};

/// Stands for the original name in the pattern of a standby's name.
pub const PLACEHOLDER: &str = "{}";

/// The standbys to update. The other standbys of their groups are always included.
#[derive(Debug, Default)]
pub struct Scope {
    /// Existing standbys, by name.
    pub volumes: BTreeSet<String>,
    /// Standbys whose names start with one of these. Other clusters' volumes with such names get a standby.
    pub prefixes: Vec<String>,
    /// Names or backup ids of further volumes that get a standby, each with a pattern for the standby's name.
    pub create: Vec<(String, String)>,
    /// Overrides the source's replication factor in new standbys.
    pub replicas: Option<u32>,
    /// Lets standbys leave behind the members of their group that have no newer backup.
    pub ungroup: bool,
}

impl Scope {
    fn has_prefix_of(&self, name: &str) -> bool {
        self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }

    fn contains(&self, name: &str) -> bool {
        self.volumes.contains(name) || self.has_prefix_of(name)
    }
}

/// The result of [`plan`].
#[derive(Debug, Default)]
pub struct UpdatePlan {
    /// The standbys and groups that have a newer backup.
    pub updates: Vec<Update>,
    /// Why volumes in the scope will not reach their newest backup.
    pub problems: Vec<rpc::StandbyProblem>,
    /// The standbys that may be outdated although no update is planned: their group keeps them from a newer backup, or
    /// the repository has no backup of their source, and so may be the wrong one.
    pub doubtful: BTreeSet<String>,
}

/// Describes a problem of `volume`, or of the repository if the name is empty.
pub fn problem(volume: &str, kind: Kind, message: String) -> rpc::StandbyProblem {
    rpc::StandbyProblem { volume: volume.to_owned(), kind: kind.into(), message }
}

/// Records the problems under the report's prefix, for `health` and `standby promote`.
pub async fn report(
    cluster: &Cluster,
    report: rpc::ScheduleReport,
    problems: &[rpc::StandbyProblem],
) -> Result<(), Error> {
    /// As many as the cluster records.
    const PROBLEMS_MAX: usize = 2_048;
    let mut problems = problems.to_vec();
    problems
        .retain(|problem| problem.volume.is_empty() || problem.volume.starts_with(&report.prefix));
    problems.sort_by_key(|problem| problem.kind() != Kind::Superseded);
    problems.truncate(PROBLEMS_MAX);
    cluster.report_schedule(rpc::ScheduleReport { follows: true, problems, ..report }).await?;
    Ok(())
}

/// An existing or a future standby.
struct Follower<'a> {
    name: String,
    standby: Option<&'a rpc::Standby>,
    is_in_scope: bool,
}

struct Planner<'a> {
    scope: &'a Scope,
    /// This cluster's id.
    local: &'a str,
    sources: Sources<'a>,
    followers: BTreeMap<SourceKey<'a>, Follower<'a>>,
    /// The sources of all standbys and promoted volumes.
    followed: BTreeSet<SourceKey<'a>>,
    problems: Vec<rpc::StandbyProblem>,
}

/// Finds the standbys that have a newer backup. A caller that keeps `catalog` reads each manifest only once.
pub async fn plan(
    cluster: &Cluster,
    repository: &Repository,
    catalog: &mut Catalog,
    scope: &Scope,
) -> Result<UpdatePlan, Error> {
    let local = records::cluster_id(cluster).await?;
    let standbys = cluster.list_standbys("").await?;
    repository.refresh(catalog).await?;
    let mut planner = Planner {
        scope,
        local: &local,
        sources: Sources::new(catalog, &local),
        followers: BTreeMap::new(),
        followed: standbys.iter().map(source_key).collect(),
        problems: catalog
            .damaged
            .iter()
            .map(|(_, e)| problem("", Kind::Other, e.to_string()))
            .collect(),
    };
    for standby in &standbys {
        planner.add_existing(standby);
    }
    for (wanted, pattern) in &scope.create {
        planner.add_requested(wanted, pattern)?;
    }
    let discovered = planner.discover();
    if !discovered.is_empty() {
        planner.add_discovered(&discovered, &records::protection(cluster, "").await?.0);
    }
    Ok(planner.finish())
}

impl<'a> Planner<'a> {
    fn add_existing(&mut self, standby: &'a rpc::Standby) {
        let name = &standby.volume;
        let key = source_key(standby);
        let is_in_scope = self.scope.contains(name);
        let found = match (standby.state(), self.followers.get(&key)) {
            (StandbyState::Promoted, _) if self.has_been_succeeded(standby) => Some((
                Kind::BothWritable,
                "was promoted here, and later in another cluster; `tidewater standby demote` follows it".to_owned(),
            )),
            (StandbyState::Promoted, _) => self.has_active_source(standby).then(|| {
                let text = "was promoted here, but its former source has since backed up other data; \
                            if both are still writable, run `tidewater standby demote` at one site";
                (Kind::BothWritable, text.to_owned())
            }),
            (StandbyState::Unverified, _) => Some((
                Kind::Other,
                "is unverified after a metadata restore; `tidewater standby demote` checks it".to_owned(),
            )),
            (_, Some(other)) => {
                Some((Kind::Other, format!("is not updated, because {:?} has the same source", other.name)))
            }
            (_, None) => {
                let follower = Follower { name: name.clone(), standby: Some(standby), is_in_scope };
                self.followers.insert(key, follower);
                match self.problem_with_source(standby) {
                    found @ Some((Kind::Superseded, _)) => found,
                    found => self.problem_with_name(standby).or(found),
                }
            }
        };
        if let Some((kind, text)) = found.filter(|_| is_in_scope) {
            self.problems.push(problem(name, kind, format!("standby {name:?} {text}")));
        }
    }

    fn has_been_succeeded(&self, promoted: &rpc::Standby) -> bool {
        let successor = self.sources.successor(promoted.volume_id).ok().flatten();
        let successor = successor
            .filter(|other| !self.sources.has_outlived((self.local, promoted.volume_id), other));
        let origin = successor.and_then(|backup| backup.manifest.source.origin.as_ref());
        origin.map(|origin| origin.snapshot_ms)
            > promoted.backup.as_ref().map(|held| held.snapshot_ms)
    }

    /// Whether the former source still backs up data that `promoted` never received.
    fn has_active_source(&self, promoted: &'a rpc::Standby) -> bool {
        let newest = self.sources.newest(source_key(promoted));
        newest.zip(Position::of(promoted)).is_some_and(|(backup, held)| {
            let newest = Position::at(backup);
            newest.snapshot_ms > promoted.changed_ms
                && newest.fingerprint != held.fingerprint
                && !self.sources.has_outlived((self.local, promoted.volume_id), backup)
        })
    }

    /// Reports a standby whose source was renamed, if another volume in the source cluster has taken the standby's name.
    fn problem_with_name(&self, standby: &'a rpc::Standby) -> Option<(Kind, String)> {
        let name = &standby.volume;
        let own = &self.sources.newest(source_key(standby))?.manifest.source;
        self.sources.named_in(&own.cluster, name)?;
        (own.volume != *name).then(|| {
            let text = format!(
                "follows the volume that is now called {0:?}, and another volume has taken its name; \
                 `tidewater volume rename {name} {0}` lets both have a standby",
                own.volume
            );
            (Kind::Superseded, text)
        })
    }

    fn problem_with_source(&self, standby: &'a rpc::Standby) -> Option<(Kind, String)> {
        let newest = self.sources.newest(source_key(standby));
        let name = newest.map_or(&standby.source.as_ref()?.volume, |b| &b.manifest.source.volume);
        let neighbour = self.sources.named_in(source_key(standby).0, name);
        let namesake = self.sources.named(name).ok().flatten().or(neighbour);
        let replacements = newest.map(|own| self.sources.replacements(own)).unwrap_or_default();
        let replacement =
            replacements.into_iter().find(|b| !self.followed.contains(&b.source_key()));
        let (kind, backup, reason) = match (namesake, replacement, newest) {
            (Some(other), ..) if other.source_key() != source_key(standby) => {
                (Kind::Superseded, other, "is of another volume with its source's name")
            }
            (_, Some(other), _) => (
                Kind::Superseded,
                other,
                "is newer, and of a cluster that may have replaced its source's",
            ),
            (.., None) => {
                return Some((Kind::Other, "has no backups in this repository".to_owned()));
            }
            (.., Some(newest)) => match Position::of(standby)? {
                held if held.admits(newest) => return None,
                held if Position::at(newest).generation > held.generation => {
                    (Kind::Superseded, newest, "is of a cluster that was reverted")
                }
                _ => (Kind::Other, newest, "is older than its own"),
            },
        };
        let id = &backup.id;
        let name = &standby.volume;
        let key = backup.source_key();
        let remedy = if key != source_key(standby) && self.followed.contains(&key) {
            format!(
                "that volume has its own standby, and `tidewater volume delete {name}` removes this one"
            )
        } else {
            format!("`tidewater standby demote {name} --from {id} --discard-local` follows it")
        };
        Some((kind, format!("ignores backup {id}, which {reason}; {remedy}")))
    }

    /// Adds a volume and the rest of its group.
    fn add_requested(&mut self, wanted: &str, pattern: &str) -> Result<(), Error> {
        let source = &self.sources.find(wanted)?.manifest.source;
        let mut group = source.group.clone();
        group.insert(source.volume_id, source.volume.clone());
        if (group.len() > 1 || self.scope.create.len() > 1) && !pattern.contains(PLACEHOLDER) {
            return Err(Error::new(
                ErrorKind::Invalid,
                "for several volumes or a group, --name must contain {}",
            )
            .hint("'{}' keeps the original names, and '{}-standby' adds a suffix"));
        }
        for (id, original) in group {
            let name = pattern.replace(PLACEHOLDER, &original);
            let follower = self.followers.entry((&source.cluster, id)).or_insert_with(|| {
                Follower { name: name.clone(), standby: None, is_in_scope: true }
            });
            if id == source.volume_id && follower.name != name {
                let message = format!("{original:?} already has the standby {:?}", follower.name);
                return Err(Error::new(ErrorKind::Conflict, message)
                    .hint("`tidewater snapshot clone VOLUME@standby NAME` copies a standby"));
            }
            follower.is_in_scope = true;
        }
        Ok(())
    }

    /// The newest backups of the volumes that match a prefix, and have never had a standby here.
    fn discover(&mut self) -> Vec<&'a Backup> {
        // The standby of a volume with an ambiguous name reports a newer namesake itself.
        let sources = self.followed.iter().filter_map(|&key| self.sources.newest(key));
        let names: BTreeSet<_> = sources.map(|own| own.manifest.source.volume.as_str()).collect();
        let mut found = Vec::new();
        for name in self.sources.names().filter(|name| self.scope.has_prefix_of(name)) {
            match self.sources.named(name) {
                Ok(backup) => found.extend(backup.filter(|backup| {
                    !self.followed.contains(&backup.source_key())
                        && !self.sources.is_replaced_here(backup)
                })),
                Err(_) if names.contains(name) => {}
                Err(error) => {
                    let message = format!(
                        "{name:?} gets no standby: {error}; `tidewater standby create` with a backup's id chooses one"
                    );
                    self.problems.push(problem(name, Kind::Missing, message));
                }
            }
        }
        found
    }

    fn add_discovered(&mut self, backups: &[&'a Backup], volumes: &[rpc::VolumeProtection]) {
        let names: BTreeSet<_> = volumes.iter().map(|volume| &volume.name).collect();
        let keys: BTreeSet<_> = volumes.iter().map(|volume| (self.local, volume.id)).collect();
        for backup in backups {
            let name = &backup.manifest.source.volume;
            if let Some(origin) = backup.origin_key().filter(|origin| keys.contains(origin)) {
                if !self.sources.has_outlived(origin, backup) {
                    let message = format!(
                        "{name:?} has been promoted in another cluster; `tidewater standby demote` follows it"
                    );
                    self.problems.push(problem(name, Kind::BothWritable, message));
                }
            } else if names.contains(name) {
                let message =
                    format!("{name:?} gets no standby: another volume here has that name");
                self.problems.push(problem(name, Kind::Missing, message));
            } else {
                let follower = Follower { name: name.clone(), standby: None, is_in_scope: true };
                self.followers.entry(backup.source_key()).or_insert(follower);
            }
        }
    }

    fn finish(mut self) -> UpdatePlan {
        let positions =
            self.followers.iter().map(|(&key, f)| (key, f.standby.and_then(Position::of)));
        let positions: BTreeMap<_, _> = positions.collect();
        let targets = self.sources.targets(&positions, self.scope.ungroup);
        let planned: BTreeSet<_> =
            targets.batches.iter().flatten().map(|b| b.source_key()).collect();
        let mut doubtful = BTreeSet::new();
        for (key, Follower { name, .. }) in self.followers.iter().filter(|(_, f)| f.is_in_scope) {
            let has_backup = positions[key].as_ref().is_some_and(|held| held.snapshot_id != 0);
            if let Some(other) = targets.waiting.get(key) {
                let message = format!(
                    "standby {name:?} waits for a newer backup of {:?}, which is in its group; \
                     `tidewater standby update --ungroup` separates them",
                    self.followers[other].name
                );
                let kind = if has_backup { Kind::Other } else { Kind::Missing };
                self.problems.push(problem(name, kind, message));
                doubtful.insert(name.clone());
            } else if has_backup && self.sources.newest(*key).is_none() {
                doubtful.insert(name.clone());
            } else if !has_backup && !planned.contains(key) {
                let message = format!("{name:?} has no backup in a complete group");
                self.problems.push(problem(name, Kind::Missing, message));
            }
        }
        let mut updates = Vec::new();
        for batch in &targets.batches {
            if batch.iter().any(|backup| self.followers[&backup.source_key()].is_in_scope) {
                let keys = batch.iter().map(|backup| backup.source_key()).collect();
                updates.push(Update {
                    members: batch.iter().map(|b| self.member(b, &keys)).collect(),
                });
            }
        }
        UpdatePlan { updates, problems: self.problems, doubtful }
    }

    fn member(&self, backup: &'a Backup, batch: &BTreeSet<SourceKey<'a>>) -> Member {
        let Follower { name, standby, .. } = &self.followers[&backup.source_key()];
        let source = &backup.manifest.source;
        let size_bytes = backup.manifest.size_bytes;
        let mut position = Position::at(backup);
        // A standby that is at another snapshot has left the group.
        position.group.retain(|&id| {
            let key = (source.cluster.as_str(), id);
            batch.contains(&key) || !self.followers.contains_key(&key)
        });
        let durability =
            if source.flush_durability { rpc::Durability::Flush } else { rpc::Durability::Sync };
        let is_too_small = standby.is_none_or(|standby| standby.size_bytes < size_bytes);
        let volume = is_too_small.then(|| rpc::CreateVolumeRequest {
            name: name.clone(),
            size_bytes,
            replicas: self.scope.replicas.unwrap_or(source.replicas),
            durability: durability.into(),
            ..Default::default()
        });
        let is_new = standby.is_none();
        Member {
            name: name.clone(),
            backup: backup.clone(),
            position,
            is_new,
            volume,
            contents: None,
        }
    }
}
