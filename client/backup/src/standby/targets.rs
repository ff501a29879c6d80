//! Chooses the backup that each standby applies next.

use std::collections::BTreeMap;

use super::{Position, SourceKey, Sources};
use crate::{Backup, group::Members};

/// The backups to apply.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Targets<'a> {
    /// Backups of one snapshot, which are applied together. At least one in each batch is new to its standby.
    pub batches: Vec<Vec<&'a Backup>>,
    /// The volumes whose newest backup is held back, each with the member of its group that has no newer one.
    pub waiting: BTreeMap<SourceKey<'a>, SourceKey<'a>>,
}

/// The snapshot that a standby will hold.
#[derive(Clone)]
struct Choice<'a> {
    snapshot_id: u64,
    group: Vec<u64>,
    /// `None` if the standby holds the snapshot already, and its backup or group has been pruned.
    backup: Option<&'a Backup>,
}

impl<'a> Sources<'a> {
    /// Chooses each standby's newest backup whose group is complete, and never one before its position. Unless
    /// `ungroup` is set, no standby moves beyond a group that another member cannot leave.
    pub fn targets(
        &self,
        standbys: &BTreeMap<SourceKey<'a>, Option<Position>>,
        ungroup: bool,
    ) -> Targets<'a> {
        let members = Members::new(self.catalog.backups.iter());
        let held_id = |key: SourceKey<'a>| standbys[&key].as_ref().map(|held| held.snapshot_id);
        let admitted = |key: SourceKey<'a>| {
            let held = standbys[&key].as_ref();
            let newest_first = self.backups(key).iter().rev();
            newest_first.copied().filter(move |backup| held.is_none_or(|held| held.admits(backup)))
        };
        let mut choices = BTreeMap::new();
        for (&key, held) in standbys {
            let backup = admitted(key).find(|backup| members.of(backup).is_ok());
            let (snapshot_id, group) = match (backup.map(|b| &b.manifest.source), held) {
                (Some(source), _) => (source.snapshot_id, source.group.keys().copied().collect()),
                (None, Some(held)) => (held.snapshot_id, held.group.clone()),
                (None, None) => continue,
            };
            choices.insert(key, Choice { snapshot_id, group, backup });
        }

        let mut targets = Targets::default();
        let mut unchecked: Vec<_> = choices.keys().copied().filter(|_| !ungroup).collect();
        while let Some(key) = unchecked.pop() {
            let limit = choices[&key].clone();
            for member in limit.group.iter().map(|&id| (key.0, id)) {
                if choices.get(&member).is_none_or(|choice| choice.snapshot_id <= limit.snapshot_id)
                {
                    continue;
                }
                let is_of_group = |b: &&Backup| b.manifest.source.snapshot_id == limit.snapshot_id;
                let backup = limit.backup.and_then(|_| admitted(member).find(is_of_group));
                if backup.is_some() || held_id(member) == Some(limit.snapshot_id) {
                    choices.insert(member, Choice { backup, ..limit.clone() });
                    targets.waiting.insert(member, key);
                    unchecked.push(member);
                }
            }
        }

        // A volume that has joined the group since then would get ahead of the members that wait.
        let joined: Vec<_> = choices
            .iter()
            .filter(|&(&key, _)| held_id(key).unwrap_or(0) == 0)
            .filter_map(|(&key, own)| {
                let is_older = |member: &SourceKey<'a>| {
                    choices.get(member).is_some_and(|other| other.snapshot_id < own.snapshot_id)
                };
                let mut older = own.group.iter().map(|&id| (key.0, id)).filter(is_older);
                Some((key, *older.find_map(|member| targets.waiting.get(&member))?))
            })
            .collect();
        for (key, awaited) in joined {
            choices.remove(&key);
            targets.waiting.insert(key, awaited);
        }

        let mut batches = BTreeMap::<_, Vec<_>>::new();
        for ((cluster, _), choice) in choices {
            batches.entry((cluster, choice.snapshot_id)).or_default().extend(choice.backup);
        }
        for ((_, snapshot_id), batch) in batches {
            if batch.iter().any(|backup| held_id(backup.source_key()) != Some(snapshot_id)) {
                targets.batches.push(batch);
            }
        }
        targets
    }
}
