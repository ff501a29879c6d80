//! Groups: backups of several volumes at one snapshot.
//!
//! Each member is an ordinary backup whose manifest lists the group's volumes. Completeness is never stored, but derived
//! from the listed backups, so it also accounts for members that were pruned, revoked or damaged later.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Backup, Catalog, Error, ErrorKind, PolicyMark};

/// The cluster, the snapshot's id and time, and the volume's id. The time separates ids that a cluster has reused.
type MemberKey<'a> = (&'a str, u64, u64, u64);

fn member_key(backup: &Backup, volume_id: u64) -> MemberKey<'_> {
    let source = &backup.manifest.source;
    (&source.cluster, source.snapshot_id, source.snapshot_ms, volume_id)
}

fn is_member(backup: &Backup) -> bool {
    !backup.manifest.source.group.is_empty()
}

/// The newest backup of each snapshot of each volume.
pub(crate) struct Members<'a>(BTreeMap<MemberKey<'a>, &'a Backup>);

impl<'a> Members<'a> {
    pub(crate) fn new(backups: impl Iterator<Item = &'a Backup>) -> Self {
        Self(backups.map(|b| (member_key(b, b.manifest.source.volume_id), b)).collect())
    }

    /// The backups of `backup`'s group, or the name of a volume that has none.
    pub(crate) fn of(&self, backup: &'a Backup) -> Result<Vec<&'a Backup>, &'a str> {
        let volumes = backup.manifest.source.group.iter();
        volumes
            .map(|(&id, name)| self.0.get(&member_key(backup, id)).copied().ok_or(name.as_str()))
            .collect()
    }
}

impl Catalog {
    /// Returns one backup of each volume in `backup`'s group. Fails unless the group is complete.
    pub fn group_of(&self, backup: &Backup) -> Result<Vec<Backup>, Error> {
        let members = Members::new(self.backups.iter());
        let message = match members.of(backup) {
            Ok(all) if all.is_empty() => format!("backup {backup} is not part of a group"),
            Ok(all) => return Ok(all.into_iter().cloned().collect()),
            Err(name) => format!(
                "the group of backup {backup} is incomplete: {name:?} has no backup of that snapshot"
            ),
        };
        let mut own = self.backups.iter().filter(|b| b.volume_key() == backup.volume_key());
        let hint = match own.rfind(|b| is_member(b) && members.of(b).is_ok()) {
            Some(other) => format!("backup {} is in the volume's newest complete group", other.id),
            None => {
                "the volume has no complete group; without --group, it is restored alone".to_owned()
            }
        };
        Err(Error::new(ErrorKind::Conflict, message).hint(hint))
    }

    /// The ids that a prune must keep so that groups stay complete, although the rules find those in `expired` too old.
    /// Only the backups of `policy`, or those without one, count: other rules may remove the rest at any time.
    pub(crate) fn needed_by_groups(
        &self,
        policy: Option<&PolicyMark>,
        removed: &BTreeSet<&String>,
        expired: &BTreeSet<&String>,
    ) -> BTreeSet<&String> {
        let remaining = || self.of_policy(policy).filter(|backup| !removed.contains(&backup.id));
        let members = Members::new(remaining());
        // The volumes whose kept groups, so far, are all incomplete or may yet be revoked.
        let mut lacking = BTreeSet::new();
        let mut covered = BTreeSet::new();
        let mut needed = BTreeSet::new();
        for backup in remaining().rev().filter(|backup| is_member(backup)) {
            let volume = backup.volume_key();
            if expired.contains(&backup.id) && !lacking.contains(&volume) {
                continue;
            }
            let group = members.of(backup).unwrap_or_default();
            if !group.is_empty() && !group.iter().any(|member| self.is_pending(&member.id)) {
                lacking.remove(&volume);
                covered.insert(volume);
            } else if !covered.contains(&volume) {
                lacking.insert(volume);
            }
            needed.extend(group.into_iter().map(|member| &member.id));
        }
        needed
    }
}
