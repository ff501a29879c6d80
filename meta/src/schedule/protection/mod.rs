#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides which snapshots to create and to expire, for policies and for the schedules of single volumes.

pub(crate) mod findings;
pub(crate) mod groups;
pub(crate) mod limit;
pub(crate) mod retention;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::VolumeId,
    protection::{Timetable, Zone, compact_time},
    rpc::KeepRules,
};

use self::retention::{Cuts, Expired};
use crate::state::{
    ClusterState,
    command::Command,
    job::Task,
    protection::{self, Mark, PolicyRow},
    snapshot::{self, Begin, Schedule, SnapshotKey},
};

/// A delay or a clock step up to this length is normal around an election.
const TOLERANCE_MS: u64 = 10_000;

/// A policy's id, or 0 for a volume's own schedule, and the first volume of a group.
pub(crate) type RunKey = (u64, VolumeId);

/// The work that one schedule requires for one volume or group.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) key: RunKey,
    /// Names the schedule in a message.
    pub(crate) label: String,
    pub(crate) volumes: Vec<VolumeId>,
    /// When the snapshot after this one is due.
    pub(crate) deadline_ms: u64,
    pub(crate) deletions: Vec<Command>,
    pub(crate) create: Option<Begin>,
}

#[derive(Debug, Default)]
pub(crate) struct ProtectionPlan {
    pub(crate) runs: Vec<Run>,
    /// The expired snapshots that are kept only because they are being read, each with the interval of its schedule.
    pub(crate) read: Vec<(SnapshotKey, u64)>,
}

/// Evaluates all schedules at Unix time `wall_ms`.
pub(crate) fn plan(state: &ClusterState, wall_ms: u64) -> ProtectionPlan {
    let schedules = &state.snapshots.schedules;
    let policies = &state.policies.protection.rows;
    if schedules.len() + policies.len() == 0 {
        return ProtectionPlan::default();
    }
    let mut planner = Planner {
        state,
        wall_ms,
        needed: state.needed_snapshots(),
        plan: ProtectionPlan::default(),
    };
    for (&volume, &schedule) in schedules.iter() {
        planner.add_schedule(volume, schedule);
    }
    for policy in policies.values() {
        // Only a later release can have accepted a zone that this one lacks. `findings` reports it.
        if let Ok(timetable) = Timetable::of(&policy.settings) {
            planner.add_policy(policy, &timetable);
        }
    }
    limit::make_room(state, &mut planner.plan.runs);
    planner.plan.runs.retain(|run| run.create.is_some() || !run.deletions.is_empty());
    planner.plan
}

/// The first scheduled time whose slot has ended without a snapshot of `volume`.
fn missed_since(
    state: &ClusterState,
    policy: &PolicyRow,
    timetable: &Timetable,
    volume: VolumeId,
    wall_ms: u64,
) -> Option<u64> {
    let taken_ms = match state.policy_record(policy.id, volume) {
        Some(record) => record.taken_ms,
        // Any other new volume gets its first snapshot at once.
        None => state.jobs.live.get(&volume)?.started_ms,
    };
    // A date in the future comes from a clock that has since been corrected.
    let timed_ms = if policy.timed_ms <= wall_ms { policy.timed_ms } else { 0 };
    let due_ms = timetable.slot(taken_ms.max(timed_ms)).end;
    let is_missed =
        wall_ms.saturating_sub(due_ms) > TOLERANCE_MS && timetable.slot(due_ms).end <= wall_ms;
    is_missed.then_some(due_ms)
}

/// The command that deletes a cut of `policy`, or else a snapshot of a volume's own schedule.
fn deletion(state: &ClusterState, policy: Option<&PolicyRow>, cut: &Expired) -> Option<Command> {
    if let Some(policy) = policy {
        return Some(Command::Protection(protection::Op::Expire {
            policy: policy.name.clone(),
            revision: policy.revision,
            cut: cut.id,
            volumes: cut.volumes.clone(),
        }));
    }
    let key = cut.keys().next()?;
    Some(Command::Snapshot(snapshot::Op::Delete {
        volume: state.volume_name(key.volume).to_owned(),
        name: state.snapshots.rows.get(&key)?.name.clone(),
        actor: "schedule".to_owned(),
    }))
}

struct Planner<'a> {
    state: &'a ClusterState,
    wall_ms: u64,
    needed: BTreeSet<SnapshotKey>,
    plan: ProtectionPlan,
}

impl Planner<'_> {
    fn add_schedule(&mut self, id: VolumeId, Schedule { every_ms, keep }: Schedule) {
        let Self { state, wall_ms, .. } = *self;
        if state.volumes.get(&id).is_none_or(|row| row.trashed.is_some()) {
            return;
        }
        let rules = KeepRules { last: keep, ..KeepRules::default() };
        let expired =
            Cuts::of_schedule(state, id).expired(&[id].into(), rules, &Zone::UTC, &self.needed);
        let expired = self.unread(expired, every_ms);
        let deletions = expired.iter().filter_map(|cut| deletion(state, None, cut)).collect();
        let newest = state.scheduled_snapshots(0, id).last();
        let is_due = newest.is_none_or(|(_, row)| row.created_ms.abs_diff(wall_ms) >= every_ms);
        let create = is_due.then(|| self.begin(&[id], &format!("auto-{}", wall_ms / 1_000), None));
        self.plan.runs.push(Run {
            key: (0, id),
            label: "the schedule".to_owned(),
            volumes: vec![id],
            deadline_ms: wall_ms.saturating_add(every_ms),
            deletions,
            create: create.flatten(),
        });
    }

    fn add_policy(&mut self, policy: &PolicyRow, timetable: &Timetable) {
        let Self { state, wall_ms, .. } = *self;
        let slot = timetable.slot(wall_ms);
        let covered = state.covered(policy);
        let rules = policy.settings.keep.unwrap_or_default();
        let expired = Cuts::of_policy(state, policy.id).expired(
            &covered,
            rules,
            timetable.zone(),
            &self.needed,
        );
        let mut deletions = BTreeMap::<VolumeId, Vec<Command>>::new();
        for cut in self.unread(expired, slot.end - slot.start) {
            deletions.entry(cut.volumes[0]).or_default().extend(deletion(
                state,
                Some(policy),
                &cut,
            ));
        }
        let name = format!("auto-{}-{}", policy.name, compact_time(wall_ms));
        for volumes in groups::of(state, policy, &covered) {
            let mut create = None;
            if !self.has_cut_since(policy, &volumes, slot.start) {
                let missed = volumes
                    .iter()
                    .filter_map(|&id| missed_since(state, policy, timetable, id, wall_ms));
                let mark = Mark {
                    id: policy.id,
                    name: policy.name.clone(),
                    volumes: volumes.len() as u32,
                    missed_ms: missed.min(),
                };
                create = self.begin(&volumes, &name, Some(Box::new(mark)));
            }
            self.plan.runs.push(Run {
                key: (policy.id, volumes[0]),
                label: format!("policy {:?}", policy.name),
                deadline_ms: slot.end,
                deletions: volumes.iter().filter_map(|id| deletions.remove(id)).flatten().collect(),
                create,
                volumes,
            });
        }
    }

    /// Whether the last snapshots of `volumes` form one undamaged cut, taken between `start_ms` and now.
    fn has_cut_since(&self, policy: &PolicyRow, volumes: &[VolumeId], start_ms: u64) -> bool {
        let state = self.state;
        let Some(first) = state.policy_record(policy.id, volumes[0]) else { return false };
        let is_member = |&volume: &VolumeId| {
            let row = state.snapshots.rows.get(&SnapshotKey { volume, id: first.cut });
            state.policy_record(policy.id, volume).is_some_and(|record| record.cut == first.cut)
                && row.is_none_or(snapshot::SnapshotRow::is_complete)
        };
        (start_ms..=self.wall_ms + TOLERANCE_MS).contains(&first.taken_ms)
            && volumes.iter().all(is_member)
    }

    /// Returns `None` while a snapshot would catch a standby in an update or a volume in a live restore, or would make a flatten fail.
    fn begin(&self, volumes: &[VolumeId], stem: &str, policy: Option<Box<Mark>>) -> Option<Begin> {
        let state = self.state;
        let is_flattening = |id| {
            state.jobs.rows.get(id).is_some_and(|job| {
                job.task == Task::Flatten
                    && job.session.is_some_and(|session| state.attachments.contains(&session))
            })
        };
        let must_wait = |id| state.is_dirty_standby(id) || state.jobs.live.contains(&id);
        if volumes.iter().any(|id| must_wait(*id) || is_flattening(id)) {
            return None;
        }
        // The name is taken if a group has just gained a volume, or if the clock went back.
        let mut name = stem.to_owned();
        let mut number = 1;
        while volumes.iter().any(|&id| state.snapshots.named(id, &name).is_some()) {
            number += 1;
            name = format!("{stem}-{number}");
        }
        let volumes = volumes.iter().map(|&id| state.volume_name(id).to_owned()).collect();
        Some(Begin { volumes, name, scheduled: true, policy, ..Begin::default() })
    }

    /// Returns the cuts that have no reader, and notes the snapshots that have one.
    fn unread(&mut self, mut expired: Vec<Expired>, every_ms: u64) -> Vec<Expired> {
        expired.retain(|cut| {
            let read: Vec<_> = cut.keys().filter(|&key| self.state.is_snapshot_read(key)).collect();
            self.plan.read.extend(read.iter().map(|&key| (key, every_ms)));
            read.is_empty()
        });
        expired
    }
}
