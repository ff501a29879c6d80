#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Shares a volume's limit of snapshots among its policies and its own schedule.
//!
//! A change whose rules do not fit is refused. A volume can still reach the limit, through manual snapshots or because it
//! came under several policies later. It then loses a scheduled snapshot early, so that new ones continue.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::VolumeId,
    protection::{KEPT_MAX, Zone},
    rpc::KeepRules,
};

use super::{
    Run, deletion,
    retention::{Cuts, Expired},
};
use crate::state::{
    ClusterState, apply::snapshot::SNAPSHOTS_MAX, command::Command, outcome::Rejected,
    protection::PolicyRow,
};

/// Checks that a policy, or the volume's own schedule if `changed` is `None`, may keep `wanted` snapshots of `volume`. A change
/// that keeps no more than before always passes, so that a volume above the limit can be corrected in steps.
pub(crate) fn check(
    state: &ClusterState,
    volume: VolumeId,
    changed: Option<&str>,
    wanted: u64,
) -> Result<(), Rejected> {
    let policies =
        state.policies.protection.rows.values().filter(|policy| state.covers(policy, volume));
    let mut kept: BTreeMap<_, _> = policies
        .map(|policy| {
            (Some(policy.name.as_str()), policy.settings.keep.unwrap_or_default().total())
        })
        .collect();
    kept.extend(state.snapshots.schedules.get(&volume).map(|own| (None, u64::from(own.keep))));
    let before = kept.remove(&changed).unwrap_or(0);
    let taken: u64 = kept.values().sum();
    if kept.is_empty() || wanted <= before || taken + wanted <= KEPT_MAX {
        return Ok(());
    }
    let describe = |(name, count): (Option<&str>, u64)| match name {
        Some(name) => format!("policy {name:?} keeps {count}"),
        None => format!("its schedule keeps {count}"),
    };
    Err(Rejected::conflict(format!(
        "volume {:?} has room for {} more scheduled snapshots, not {wanted}: {}, and together they may keep {KEPT_MAX} of \
         its {SNAPSHOTS_MAX} snapshots; keep fewer, or keep the older copies as backups",
        state.volume_name(volume),
        KEPT_MAX.saturating_sub(taken),
        kept.into_iter().map(describe).collect::<Vec<_>>().join(", "),
    )))
}

/// Returns the number of snapshots that count toward the volume's limit, and the number of scheduled snapshots among them.
fn usage(state: &ClusterState, volume: VolumeId) -> (usize, u64) {
    let counted = state.snapshots.of(volume).filter(|(_, row)| row.owner.is_empty());
    counted
        .fold((0, 0), |(all, scheduled), (_, row)| (all + 1, scheduled + u64::from(row.scheduled)))
}

/// Describes a volume whose next scheduled snapshot displaces one that the rules keep.
pub(super) fn crowding(state: &ClusterState, volume: VolumeId) -> Option<String> {
    let (all, scheduled) = usage(state, volume);
    // While a volume makes room, it is one short of the limit.
    let is_crowded = all >= SNAPSHOTS_MAX - 1 && scheduled > 2;
    is_crowded.then(|| format!("the volume is at its limit of {SNAPSHOTS_MAX} snapshots, so new scheduled snapshots displace earlier ones"))
}

/// Adds a deletion for each volume at its limit that has none yet.
pub(super) fn make_room(state: &ClusterState, runs: &mut [Run]) {
    let mut full = BTreeMap::<VolumeId, Vec<usize>>::new();
    for (index, run) in runs.iter().enumerate() {
        for &volume in run.volumes.iter().filter(|&&id| usage(state, id).0 >= SNAPSHOTS_MAX) {
            full.entry(volume).or_default().push(index);
        }
    }
    let mut deletable = Deletable { state, by_run: BTreeMap::new() };
    for (volume, indexes) in full {
        if indexes.iter().any(|&index| !runs[index].deletions.is_empty()) {
            continue;
        }
        // Schedules that exceed their share leave room for a backup's snapshot at all times. Otherwise only a due snapshot
        // displaces another, so that manual snapshots cannot consume the scheduled ones.
        let due = indexes.iter().find(|&&index| runs[index].create.is_some());
        let Some(&index) = due.or(indexes.first().filter(|_| usage(state, volume).1 > KEPT_MAX))
        else {
            continue;
        };
        let candidates =
            indexes.iter().filter_map(|&own| deletable.densest(runs[own].key.0, volume));
        let chosen = candidates.min_by_key(|(gap_ms, _)| *gap_ms);
        runs[index].deletions.extend(chosen.map(|(_, command)| command));
    }
}

/// The cuts that nothing but the rules keeps.
struct Deletable<'a> {
    state: &'a ClusterState,
    /// By policy id, or by volume for its own schedule, and then by the cut's id.
    by_run: BTreeMap<(u64, Option<VolumeId>), BTreeMap<u64, Expired>>,
}

impl Deletable<'_> {
    /// The deletion that leaves the shortest gap among a policy's snapshots of `volume`, and the length of that gap. It is
    /// never that of the oldest or the newest snapshot.
    fn densest(&mut self, policy_id: u64, volume: VolumeId) -> Option<(u64, Command)> {
        let state = self.state;
        let policy = state.policy_with_id(policy_id);
        let key = (policy_id, policy.is_none().then_some(volume));
        let cuts = self.by_run.entry(key).or_insert_with(|| unpinned(state, policy, volume));
        let snapshots: Vec<_> = state.scheduled_snapshots(policy_id, volume).collect();
        let gaps = snapshots.windows(3).filter_map(|three| {
            Some((three[2].1.created_ms.abs_diff(three[0].1.created_ms), cuts.get(&three[1].0.id)?))
        });
        let (gap_ms, cut) = gaps.min_by_key(|(gap_ms, _)| *gap_ms)?;
        Some((gap_ms, deletion(state, policy, cut)?))
    }
}

fn unpinned(
    state: &ClusterState,
    policy: Option<&PolicyRow>,
    volume: VolumeId,
) -> BTreeMap<u64, Expired> {
    let (cuts, covered) = match policy {
        Some(policy) => (Cuts::of_policy(state, policy.id), state.covered(policy)),
        None => (Cuts::of_schedule(state, volume), [volume].into()),
    };
    let newest = KeepRules { last: 1, ..KeepRules::default() };
    let expired = cuts.expired(&covered, newest, &Zone::UTC, &state.needed_snapshots());
    let unread =
        expired.into_iter().filter(|cut| !cut.keys().any(|key| state.is_snapshot_read(key)));
    unread.map(|cut| (cut.id, cut)).collect()
}
