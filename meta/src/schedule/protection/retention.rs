#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies retention rules to entire cuts, so that the snapshots of a group are kept or deleted together.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::VolumeId,
    protection::{KEPT_MAX, Zone},
    rpc::KeepRules,
};

use super::TOLERANCE_MS;
use crate::state::{
    ClusterState,
    protection::PolicyRow,
    snapshot::{SnapshotKey, SnapshotRow},
};

/// A longer gap between snapshots may be a step of the clock.
const GAP_MS_MIN: u64 = 3_600_000;
/// How long a policy allows for the correction of such a step.
const GAP_REMEMBERED_MS: u64 = 24 * GAP_MS_MIN;
/// A step and its correction each cause a snapshot.
const SPARE: u32 = 2;

/// An expired cut, which can be deleted once none of its snapshots is being read.
pub(crate) struct Expired {
    pub(crate) id: u64,
    /// Not empty.
    pub(crate) volumes: Vec<VolumeId>,
}

impl Expired {
    pub(crate) fn keys(&self) -> impl Iterator<Item = SnapshotKey> {
        self.volumes.iter().map(|&volume| SnapshotKey { volume, id: self.id })
    }
}

#[derive(Default)]
struct Cut {
    volumes: Vec<VolumeId>,
    /// How many of their snapshots are complete.
    complete: u32,
}

/// The snapshots of one policy or schedule, by cut.
pub(crate) struct Cuts<'a> {
    state: &'a ClusterState,
    policy: u64,
    by_id: BTreeMap<u64, Cut>,
}

impl<'a> Cuts<'a> {
    pub(super) fn of_schedule(state: &'a ClusterState, volume: VolumeId) -> Self {
        Self::collect(state, 0, [volume].into_iter())
    }

    /// Includes the volumes that have left the policy.
    pub(crate) fn of_policy(state: &'a ClusterState, policy: u64) -> Self {
        let records = state.policies.protection.records.iter();
        let own = records.filter(|(_, records)| records.contains_key(&policy));
        Self::collect(state, policy, own.map(|(&volume, _)| volume))
    }

    /// Enough cuts to find the newest [intact](Self::intact) snapshot of each of `volumes`. Reads only those volumes and their
    /// groups, unless a group's newest cut is damaged or has lost a member.
    pub(crate) fn around(
        state: &'a ClusterState,
        policy: &PolicyRow,
        volumes: &[VolumeId],
    ) -> Self {
        let mut members: BTreeSet<_> = volumes.iter().copied().collect();
        let mut is_growing = true;
        // Prefixes and programs that share a volume form one group.
        while is_growing {
            let before = members.len();
            for prefix in &policy.settings.groups {
                if state.volumes_under(prefix).any(|id| members.contains(&id)) {
                    members.extend(state.volumes_under(prefix));
                }
            }
            for program in state.failover.programs.values() {
                if program.volumes.iter().any(|id| members.contains(id)) {
                    members.extend(&program.volumes);
                }
            }
            is_growing = members.len() > before;
        }
        let near = Self::collect(state, policy.id, members.into_iter());
        let is_decided = |&volume: &VolumeId| {
            let newest = near.intact(volume).last().map_or(0, |(key, _)| key.id);
            let mut later =
                state.scheduled_snapshots(policy.id, volume).filter(|(key, _)| key.id > newest);
            later.all(|(_, row)| !row.is_complete())
        };
        if volumes.iter().all(is_decided) { near } else { Self::of_policy(state, policy.id) }
    }

    fn collect(
        state: &'a ClusterState,
        policy: u64,
        volumes: impl Iterator<Item = VolumeId>,
    ) -> Self {
        let mut by_id = BTreeMap::<u64, Cut>::new();
        for (key, row) in volumes.flat_map(|volume| state.scheduled_snapshots(policy, volume)) {
            let cut = by_id.entry(key.id).or_default();
            cut.volumes.push(key.volume);
            cut.complete += u32::from(row.is_complete());
        }
        Self { state, policy, by_id }
    }

    /// The snapshots of `volume` whose cut is still complete on all its volumes, oldest first.
    pub(crate) fn intact(
        &self,
        volume: VolumeId,
    ) -> impl Iterator<Item = (SnapshotKey, &'a SnapshotRow)> {
        self.state.scheduled_snapshots(self.policy, volume).filter(|(key, row)| {
            let expected = row.policy.as_ref().map_or(1, |mark| mark.volumes);
            self.by_id.get(&key.id).is_some_and(|cut| cut.complete == expected)
        })
    }

    /// Extends `rules` while they keep snapshots that a wrong clock may have caused, so that those displace no others
    /// (INV-CLOCK). A volume that is near its limit of snapshots has no room for that.
    fn allowing_for_clocks(
        &self,
        volume: VolumeId,
        snapshots: &[(SnapshotKey, &SnapshotRow)],
        rules: KeepRules,
        zone: &Zone,
    ) -> KeepRules {
        if !self.has_suspect_dates(volume, snapshots)
            || self.state.snapshots.of(volume).count() as u64 > KEPT_MAX
        {
            return rules;
        }
        let extended = with_spares(rules);
        let kept: BTreeSet<_> = kept_ids(snapshots, extended, zone).collect();
        let remaining: Vec<_> =
            snapshots.iter().copied().filter(|(key, _)| kept.contains(&key.id)).collect();
        if self.has_suspect_dates(volume, &remaining) { extended } else { rules }
    }

    /// Whether the dates of `snapshots` are out of order, or have a recent gap.
    fn has_suspect_dates(
        &self,
        volume: VolumeId,
        snapshots: &[(SnapshotKey, &SnapshotRow)],
    ) -> bool {
        let pairs =
            || snapshots.windows(2).map(|pair| (pair[0].1.created_ms, pair[1].1.created_ms));
        let went_back = pairs().any(|(first, second)| first.saturating_sub(second) > TOLERANCE_MS);
        let has_gap = if let Some(record) = self.state.policy_record(self.policy, volume) {
            record.gap.as_ref().is_some_and(|gap| {
                gap.end.saturating_sub(gap.start) >= GAP_MS_MIN
                    && record.taken_ms.abs_diff(gap.end) < GAP_REMEMBERED_MS
            })
        } else {
            // A volume's own schedule records no gaps, but keeps consecutive snapshots.
            let schedule = self.state.snapshots.schedules.get(&volume).filter(|_| self.policy == 0);
            schedule.is_some_and(|own| {
                pairs().any(|(first, second)| {
                    second.saturating_sub(first).saturating_sub(own.every_ms) >= GAP_MS_MIN
                })
            })
        };
        went_back || has_gap
    }

    /// The cuts that none of their volumes keeps. A volume outside `covered` keeps all its cuts.
    pub(crate) fn expired(
        self,
        covered: &BTreeSet<VolumeId>,
        rules: KeepRules,
        zone: &Zone,
        needed: &BTreeSet<SnapshotKey>,
    ) -> Vec<Expired> {
        let mut kept = BTreeSet::new();
        for &volume in covered {
            let all: Vec<_> = self.state.scheduled_snapshots(self.policy, volume).collect();
            let rules = self.allowing_for_clocks(volume, &all, rules, zone);
            kept.extend(kept_ids(&all, rules, zone));
            // Also apply the rules to the intact cuts alone. A damaged cut may still be useful, but must not displace
            // an intact cut.
            let intact: Vec<_> = self.intact(volume).collect();
            if intact.len() < all.len() {
                kept.extend(kept_ids(&intact, rules, zone));
            }
            let record = self.state.policy_record(self.policy, volume);
            kept.extend(
                record.and_then(|record| record.backup.as_ref()).map(|base| base.snapshot_id),
            );
        }
        let others = self.by_id.into_iter().filter(|(id, _)| !kept.contains(id));
        others
            .map(|(id, cut)| Expired { id, volumes: cut.volumes })
            .filter(|cut| {
                cut.keys().all(|key| covered.contains(&key.volume) && !needed.contains(&key))
            })
            .collect()
    }
}

fn with_spares(rules: KeepRules) -> KeepRules {
    let more = |count: u32| if count == 0 { 0 } else { count.saturating_add(SPARE) };
    KeepRules {
        last: more(rules.last),
        hourly: more(rules.hourly),
        daily: more(rules.daily),
        weekly: more(rules.weekly),
        monthly: more(rules.monthly),
    }
}

fn kept_ids(
    snapshots: &[(SnapshotKey, &SnapshotRow)],
    rules: KeepRules,
    zone: &Zone,
) -> impl Iterator<Item = u64> {
    let times: Vec<_> = snapshots.iter().map(|(_, row)| row.created_ms).collect();
    let verdicts = snapshots.iter().zip(rules.kept(zone, &times));
    verdicts.filter_map(|((key, _), is_kept)| is_kept.then_some(key.id))
}
