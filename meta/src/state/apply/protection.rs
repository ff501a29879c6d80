#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Protection policies. Time zone rules differ between releases, so only the leader evaluates them, never `apply`.

use std::collections::BTreeSet;

use tidewater_proto::{
    feature_level::RELEASE_0_5, ids::VolumeId, protection::KEPT_MAX, rpc::PolicySettings,
};

use super::{Step, events::Note, snapshot, volumes};
use crate::state::{
    ClusterState,
    backup::LastBackup,
    outcome::{Applied, Outcome, Rejected},
    protection::{Mark, Op, PolicyRow, Record},
    rows::EventKind,
    snapshot::SnapshotKey,
};

const POLICIES_MAX: usize = 100;
const FORMER_REPOSITORIES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 63;
/// Limit on a policy's names and prefixes together, so that all policies fit into one reply.
const SELECTOR_BYTES_MAX: usize = 32 << 10;
const PREFIXES_MAX: usize = 256;
const TEXT_BYTES_MAX: usize = 768;
const TIMES_MAX: usize = 48;
const MINUTES_PER_DAY: u32 = 1_440;
const EVERY_MS_MAX: u64 = 366 * 86_400_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Set { name, settings, revision } => set(step, name, settings, *revision),
        Op::Delete { name } => delete(step, name),
        Op::Assign { volume, policy } => assign(step, volume, policy.as_deref()),
        Op::RecordBackup { policy, volume, location, backup } => {
            record_backup(step, *policy, *volume, location, backup)
        }
        Op::Expire { policy, revision, cut, volumes } => {
            Ok(expire(step, policy, *revision, *cut, volumes))
        }
    }
}

fn note(step: &mut Step<'_>, policy: &str, detail: impl Into<String>) {
    step.event(EventKind::PolicyChanged, Note::by("operator", policy, detail));
}

fn is_text(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control)
}

fn validate(name: &str, settings: &PolicySettings) -> Result<(), String> {
    let PolicySettings { volumes, prefixes, groups, every_ms, at_minutes, .. } = settings;
    let selectors = || volumes.iter().chain(prefixes).chain(groups);
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if !is_plain || name.len() > NAME_BYTES_MAX || !name.starts_with(char::is_alphanumeric) {
        Err(format!(
            "a policy name has at most {NAME_BYTES_MAX} bytes, starts with a letter or digit, and may also contain -, _ and ."
        ))
    } else if let Some(name) = volumes.iter().find(|name| !volumes::is_name(name)) {
        Err(format!("{name:?} is not a valid volume name"))
    } else if !selectors().chain([&settings.repository]).all(|text| is_text(text)) {
        Err(format!(
            "a prefix or repository has at most {TEXT_BYTES_MAX} bytes, without control characters"
        ))
    } else if prefixes.len() + groups.len() > PREFIXES_MAX
        || selectors().map(|text| text.len() + 2).sum::<usize>() > SELECTOR_BYTES_MAX
    {
        Err(format!(
            "a policy has at most {PREFIXES_MAX} prefixes, and {SELECTOR_BYTES_MAX} bytes of names and prefixes"
        ))
    } else if (*every_ms == 0) == at_minutes.is_empty() {
        Err("a policy needs either an interval or times of day".to_owned())
    } else if at_minutes.is_empty()
        && !(snapshot::INTERVAL_MS_MIN..=EVERY_MS_MAX).contains(every_ms)
    {
        Err("the interval of a policy must be from 1s to 366d".to_owned())
    } else if at_minutes.len() > TIMES_MAX || at_minutes.iter().any(|&at| at >= MINUTES_PER_DAY) {
        Err(format!("a policy has at most {TIMES_MAX} times of day, from 00:00 to 23:59"))
    } else if !(1..=KEPT_MAX).contains(&settings.keep.unwrap_or_default().total()) {
        Err(format!("the rules of a policy must keep 1 to {KEPT_MAX} snapshots in total"))
    } else {
        Ok(())
    }
}

/// Returns the settings in their stored form, or the reason why they cannot replace the policy's `revision`.
pub(crate) fn check_set(
    state: &ClusterState,
    name: &str,
    settings: &PolicySettings,
    revision: u64,
) -> Result<PolicySettings, Rejected> {
    let mut settings = settings.clone();
    for list in [&mut settings.volumes, &mut settings.prefixes, &mut settings.groups] {
        list.sort();
        list.dedup();
    }
    settings.at_minutes.sort_unstable();
    settings.at_minutes.dedup();
    settings.backup_keep.take_if(|rules| rules.total() == 0);
    validate(name, &settings).map_err(Rejected::invalid)?;
    match state.policy_named(name) {
        Ok(current) if current.revision == revision || current.settings == settings => Ok(settings),
        Ok(_) if revision == 0 => Err(Rejected::conflict(format!(
            "policy {name:?} already exists; change it with `tidewater policy set`, or choose another name"
        ))),
        Ok(_) => Err(Rejected::conflict(format!(
            "policy {name:?} was changed meanwhile; repeat the command"
        ))),
        Err(unknown) if revision != 0 => Err(unknown),
        Err(_) if state.policies.protection.rows.len() >= POLICIES_MAX => Err(Rejected::conflict(
            format!("the cluster has {POLICIES_MAX} policies; delete one first"),
        )),
        Err(_) => Ok(settings),
    }
}

fn summary(settings: &PolicySettings) -> String {
    let mut parts = vec![
        format!("snapshots {}", settings.timing()),
        format!("keeps {}", settings.keep.unwrap_or_default()),
    ];
    if !settings.repository.is_empty() {
        parts.push(format!("keeps {} in {}", settings.backup_rules(), settings.repository));
    }
    let lists = [
        ("prefixes", &settings.prefixes),
        ("groups", &settings.groups),
        ("volumes", &settings.volumes),
    ];
    for (kind, list) in lists.into_iter().filter(|(_, list)| !list.is_empty()) {
        parts.push(format!("{kind} {}", list.join(", ")));
    }
    parts.join("; ")
}

fn set(step: &mut Step<'_>, name: &str, settings: &PolicySettings, revision: u64) -> Outcome {
    let settings = check_set(step.state, name, settings, revision)?;
    let revision = step.revision.0;
    let mut row = PolicyRow {
        id: revision,
        name: name.to_owned(),
        revision,
        settings,
        timed_ms: step.now_ms,
    };
    let mut change = "created";
    if let Ok(former) = step.state.policy_named(name).cloned() {
        let old = &former.settings;
        let new = &row.settings;
        if old == new {
            return Ok(Applied::Unchanged);
        }
        change = "changed";
        row.id = former.id;
        if old.every_ms == new.every_ms
            && old.at_minutes == new.at_minutes
            && old.time_zone == new.time_zone
        {
            row.timed_ms = former.timed_ms;
        }
        if old.repository != new.repository {
            remember_repository(step, &old.repository);
            let unsaved_ms = (!new.repository.is_empty()).then_some(step.now_ms);
            replace_records(step, row.id, |record| {
                Some(Record { backup: None, unsaved_ms, ..record })
            });
        }
    }
    note(step, name, format!("{change}: {}", summary(&row.settings)));
    step.state.policies.protection.rows.insert(name.to_owned(), row);
    Ok(Applied::Done)
}

/// Deletes a policy. Volumes stay assigned to its name, so that a storage class's volumes are covered again if it is recreated.
fn delete(step: &mut Step<'_>, name: &str) -> Outcome {
    let PolicyRow { id, settings, .. } = step.state.policy_named(name)?.clone();
    step.state.policies.protection.rows.remove(&name.to_owned());
    remember_repository(step, &settings.repository);
    replace_records(step, id, |_| None);
    note(step, name, "deleted");
    Ok(Applied::Done)
}

/// Keeps the address of a repository that a policy stops using, so that the console still lists the backups there.
fn remember_repository(step: &mut Step<'_>, address: &str) {
    if address.is_empty() || step.state.feature_level() < RELEASE_0_5 {
        return;
    }
    let former = &mut step.state.policies.protection.former_repositories;
    former.insert(address.to_owned(), step.revision.0);
    if former.len() > FORMER_REPOSITORIES_MAX {
        let oldest = former.values().min().copied();
        former.retain(|&revision| Some(revision) != oldest);
    }
}

fn replace_records(step: &mut Step<'_>, policy: u64, change: impl Fn(Record) -> Option<Record>) {
    let volumes: Vec<_> = step.state.policies.protection.records.keys().copied().collect();
    for volume in volumes {
        if let Some(record) = step.state.policy_record(policy, volume).cloned() {
            put_record(step, policy, volume, change(record));
        }
    }
}

fn put_record(step: &mut Step<'_>, policy: u64, volume: VolumeId, record: Option<Record>) {
    let table = &mut step.state.policies.protection.records;
    let mut records = table.get(&volume).cloned().unwrap_or_default();
    records.remove(&policy);
    records.extend(record.map(|record| (policy, record)));
    table.set(volume, (!records.is_empty()).then_some(records));
}

fn assign(step: &mut Step<'_>, volume: &str, policy: Option<&str>) -> Outcome {
    let id = volumes::named(step.state, volume)?.id;
    if let Some(name) = policy {
        step.state.policy_named(name)?;
    }
    let assigned = &mut step.state.policies.protection.assigned;
    let former = assigned.get(&id).cloned();
    if !assigned.set(id, policy.map(str::to_owned)) {
        return Ok(Applied::Unchanged);
    }
    if let Some(name) = former {
        note(step, &name, format!("removed from volume {volume:?}"));
    }
    if let Some(name) = policy {
        note(step, name, format!("assigned to volume {volume:?}"));
    }
    Ok(Applied::Done)
}

/// Records that a policy's snapshot is finished.
pub(super) fn record_snapshot(step: &mut Step<'_>, key: SnapshotKey, mark: &Mark, taken_ms: u64) {
    step.policy_event(&mark.name, "created");
    let Some(policy) = step.state.policy_with_id(mark.id) else { return };
    let needs_backup =
        !policy.settings.repository.is_empty() && step.state.standby(key.volume).is_none();
    let former = step.state.policy_record(mark.id, key.volume).cloned().unwrap_or_default();
    let record = Record {
        cut: key.id,
        taken_ms,
        gap: mark.missed_ms.map(|missed_ms| missed_ms..taken_ms).or(former.gap),
        // The base of a demoted volume would grow with every update.
        backup: former.backup.filter(|_| needs_backup),
        unsaved_ms: needs_backup.then_some(former.unsaved_ms.unwrap_or(taken_ms)),
    };
    put_record(step, mark.id, key.volume, Some(record));
}

fn record_backup(
    step: &mut Step<'_>,
    policy: u64,
    volume: VolumeId,
    location: &str,
    backup: &LastBackup,
) -> Outcome {
    if backup.id.is_empty() || !is_text(&backup.id) {
        return Err(Rejected::invalid(format!(
            "a backup id has 1 to {TEXT_BYTES_MAX} bytes, without control characters"
        )));
    }
    let state = &*step.state;
    let is_current =
        state.policy_with_id(policy).is_some_and(|row| row.settings.repository == location);
    let Some(mut record) = state.policy_record(policy, volume).filter(|_| is_current).cloned()
    else {
        return Ok(Applied::Unchanged);
    };
    let last = record.backup.as_ref().map_or(0, |last| last.snapshot_id);
    if !(last..=record.cut).contains(&backup.snapshot_id) {
        return Ok(Applied::Unchanged);
    }
    let next =
        state.scheduled_snapshots(policy, volume).find(|(key, _)| key.id > backup.snapshot_id);
    let next_ms = next.map_or(record.taken_ms, |(_, row)| row.created_ms);
    record.unsaved_ms = (backup.snapshot_id < record.cut).then_some(next_ms);
    record.backup = Some(LastBackup { finished_ms: step.now_ms, ..backup.clone() });
    put_record(step, policy, volume, Some(record));
    Ok(Applied::Done)
}

/// Repeats the checks that may have become untrue since the leader chose the snapshot.
fn may_expire(
    state: &ClusterState,
    policy: &PolicyRow,
    needed: &BTreeSet<SnapshotKey>,
    key: SnapshotKey,
) -> bool {
    let mut from_here =
        state.scheduled_snapshots(policy.id, key.volume).skip_while(|(own, _)| *own != key);
    let is_superseded = from_here.next().is_some() && from_here.any(|(_, row)| row.is_complete());
    let base = state.policy_record(policy.id, key.volume).and_then(|record| record.backup.as_ref());
    is_superseded
        && state.covers(policy, key.volume)
        && base.is_none_or(|base| base.snapshot_id != key.id)
        && !needed.contains(&key)
        && !state.is_snapshot_read(key)
}

fn expire(
    step: &mut Step<'_>,
    name: &str,
    revision: u64,
    cut: u64,
    volumes: &[VolumeId],
) -> Applied {
    let keys = || volumes.iter().map(|&volume| SnapshotKey { volume, id: cut });
    let state = &*step.state;
    let needed = state.needed_snapshots();
    let policy = state.policy_named(name).ok().filter(|policy| policy.revision == revision);
    if !policy.is_some_and(|policy| keys().all(|key| may_expire(state, policy, &needed, key))) {
        return Applied::Unchanged;
    }
    for key in keys() {
        snapshot::remove(step, key);
        step.policy_event(name, "expired");
    }
    Applied::Done
}
