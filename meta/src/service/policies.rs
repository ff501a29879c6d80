//! Handlers for protection policies.

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::VolumeId,
    protection::{Timetable, Zone},
    rpc,
};

use super::{access, snapshot::describe_contents, wire::find_volume};
use crate::{
    consensus::{Consensus, Reply},
    diagnosis::backup_failures::BackupFailures,
    schedule::protection::{
        groups, limit,
        retention::{Cuts, Expired},
    },
    state::{
        ClusterState,
        apply::{protection::check_set, snapshot::GROUP_MAX},
        backup::LastBackup,
        command::Command,
        outcome::Rejected,
        precondition::Precondition,
        protection::{Op, PolicyRow},
        snapshot::SnapshotKey,
    },
};

const PAGE_VOLUMES: usize = 1_000;
const EXPIRING_LISTED_MAX: usize = 5_000;

async fn run(consensus: &Consensus, op: Op) -> Reply<rpc::Empty> {
    consensus.execute(Command::Protection(op)).await
}

/// The covered volumes that the caller may see.
fn visible(state: &ClusterState, policy: &PolicyRow) -> BTreeSet<VolumeId> {
    let mut covered = state.covered(policy);
    if let Some(program) = access::program() {
        covered.retain(|&id| program.may_use(state.volume_name(id)));
    }
    covered
}

/// Returns `None` if the caller may not see the policy.
fn describe(
    state: &ClusterState,
    policy: &PolicyRow,
    wall_ms: u64,
) -> Option<rpc::ProtectionPolicy> {
    let covered = visible(state, policy);
    let mut settings = policy.settings.clone();
    if access::program().is_some() {
        covered.first()?;
        settings.volumes.clear();
        settings.prefixes.clear();
        settings.groups.clear();
    }
    let missing = settings.volumes.iter().filter(|name| state.volume_named(name).is_none());
    Some(rpc::ProtectionPolicy {
        id: policy.id,
        name: policy.name.clone(),
        revision: policy.revision,
        covered_volumes: covered.len() as u32,
        next_ms: Timetable::of(&settings).map_or(0, |timetable| timetable.slot(wall_ms).end),
        missing_volumes: missing.cloned().collect(),
        settings: Some(settings),
    })
}

fn expired(state: &ClusterState, policy: &PolicyRow) -> BTreeSet<SnapshotKey> {
    let Ok(zone) = Zone::named(&policy.settings.time_zone) else { return BTreeSet::new() };
    let rules = policy.settings.keep.unwrap_or_default();
    let cuts = Cuts::of_policy(state, policy.id);
    let expired = cuts.expired(&state.covered(policy), rules, &zone, &state.needed_snapshots());
    expired.iter().flat_map(Expired::keys).collect()
}

/// Validates a change, and reports its effect.
fn preview(
    state: &ClusterState,
    name: &str,
    settings: &rpc::PolicySettings,
    revision: u64,
    wall_ms: u64,
) -> Result<rpc::SetPolicyReply, Rejected> {
    let settings = check_set(state, name, settings, revision)?;
    let current = state.policy_named(name).ok();
    let id = current.map_or(0, |policy| policy.id);
    let proposed = PolicyRow { id, name: name.to_owned(), revision, settings, timed_ms: wall_ms };
    let covered = state.covered(&proposed);
    for &volume in &covered {
        limit::check(
            state,
            volume,
            Some(name),
            proposed.settings.keep.unwrap_or_default().total(),
        )?;
    }
    let groups = groups::of(state, &proposed, &covered);
    if let Some(group) = groups.iter().find(|group| group.len() > GROUP_MAX) {
        return Err(Rejected::invalid(format!(
            "the group of volume {:?} has {} volumes, but at most {GROUP_MAX} can be cut at one instant",
            state.volume_name(group[0]),
            group.len()
        )));
    }
    let expiring = current.map(|current| &expired(state, &proposed) - &expired(state, current));
    let expiring = expiring.unwrap_or_default();
    Ok(rpc::SetPolicyReply {
        policy: describe(state, &proposed, wall_ms),
        expiring_count: expiring.len() as u64,
        expiring: expiring
            .iter()
            .take(EXPIRING_LISTED_MAX)
            .map(|&key| state.snapshot_label(key))
            .collect(),
    })
}

pub(super) async fn set_policy(
    consensus: &Consensus,
    request: rpc::SetPolicyRequest,
) -> Reply<rpc::SetPolicyReply> {
    let rpc::SetPolicyRequest { name, settings, revision, dry_run } = request;
    let mut settings = Box::new(settings.unwrap_or_default());
    let zone = Zone::named(&settings.time_zone).map_err(Rejected::invalid)?;
    zone.name().clone_into(&mut settings.time_zone);
    consensus.linearized().await?;
    let mut reply =
        preview(&consensus.view().state, &name, &settings, revision, consensus.wall_ms())?;
    if !dry_run {
        run(consensus, Op::Set { name: name.clone(), settings, revision }).await?;
        let state = &consensus.view().state;
        reply.policy = describe(state, state.policy_named(&name)?, consensus.wall_ms());
    }
    Ok(reply)
}

pub(super) async fn delete_policy(
    consensus: &Consensus,
    request: rpc::DeletePolicyRequest,
) -> Reply<rpc::Empty> {
    let preconditions = [Precondition::policy(&request.name, request.policy_id)];
    let command = Command::Protection(Op::Delete { name: request.name });
    consensus.execute(consensus.guard(preconditions, command).await?).await
}

pub(super) async fn list_policies(
    consensus: &Consensus,
    request: rpc::ListPoliciesRequest,
) -> Reply<rpc::ListPoliciesReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let mut policies: Vec<_> = state.policies.protection.rows.values().collect();
    if !request.volume.is_empty() {
        if access::program().is_some_and(|program| !program.may_use(&request.volume)) {
            return Ok(rpc::ListPoliciesReply::default());
        }
        let volume = find_volume(state, &request.volume)?.id;
        policies.retain(|policy| state.covers(policy, volume));
    }
    let policies =
        policies.into_iter().filter_map(|policy| describe(state, policy, consensus.wall_ms()));
    let former = state.policies.protection.former_repositories.keys();
    let former_repositories = former.filter(|_| access::program().is_none()).cloned().collect();
    Ok(rpc::ListPoliciesReply { policies: policies.collect(), former_repositories })
}

fn describe_volume(
    state: &ClusterState,
    policy: &PolicyRow,
    cuts: &Cuts<'_>,
    id: VolumeId,
) -> rpc::PolicyVolume {
    let newest = cuts.intact(id).last();
    let snapshot = newest.and_then(|(key, _)| describe_contents(state, key));
    let backup = state.policy_record(policy.id, id).and_then(|record| record.backup.as_ref());
    rpc::PolicyVolume {
        id: id.0,
        name: state.volume_name(id).to_owned(),
        newest: snapshot.map(|snapshot| rpc::Snapshot { segment_ranges: Vec::new(), ..snapshot }),
        cut_volumes: newest.and_then(|(_, row)| row.policy.as_ref()).map_or(0, |mark| mark.volumes),
        snapshots: state.scheduled_snapshots(policy.id, id).count() as u32,
        backup: backup.map(|last| last.id.clone()).unwrap_or_default(),
        backup_snapshot_id: backup.map_or(0, |last| last.snapshot_id),
        backup_snapshot_ms: backup.map_or(0, |last| last.snapshot_ms),
        is_standby: state.standby(id).is_some(),
        is_assigned: state.policies.protection.assigned.get(&id) == Some(&policy.name),
    }
}

pub(super) async fn list_policy_volumes(
    consensus: &Consensus,
    request: rpc::ListPolicyVolumesRequest,
) -> Reply<rpc::ListPolicyVolumesReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let policy = state.policy_named(&request.policy)?;
    let program = access::program();
    let is_visible = |name: &str| program.as_ref().is_none_or(|own| own.may_use(name));
    let mut ids = state.covered_after(policy, &request.after, PAGE_VOLUMES + 1, is_visible);
    let more = ids.len() > PAGE_VOLUMES;
    ids.truncate(PAGE_VOLUMES);
    let cuts = Cuts::around(state, policy, &ids);
    let volumes = ids.iter().map(|&id| describe_volume(state, policy, &cuts, id)).collect();
    Ok(rpc::ListPolicyVolumesReply { policy_id: policy.id, volumes, more })
}

pub(super) async fn get_policy_version(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::PolicyVersion> {
    consensus.linearized().await?;
    Ok(rpc::PolicyVersion { hash: consensus.view().state.protection_hash() })
}

pub(super) async fn assign_policy(
    consensus: &Consensus,
    rpc::AssignPolicyRequest { volume, policy }: rpc::AssignPolicyRequest,
) -> Reply<rpc::Empty> {
    run(consensus, Op::Assign { volume, policy: (!policy.is_empty()).then_some(policy) }).await
}

pub(super) async fn record_policy_backup(
    consensus: &Consensus,
    failures: &BackupFailures,
    request: rpc::RecordPolicyBackupRequest,
) -> Reply<rpc::Empty> {
    let rpc::RecordPolicyBackupRequest {
        policy_id,
        volume,
        backup,
        snapshot_id,
        snapshot_ms,
        location,
    } = request;
    failures.clear(VolumeId(volume), &location);
    let backup = LastBackup { id: backup, snapshot_id, snapshot_ms, finished_ms: 0 };
    run(
        consensus,
        Op::RecordBackup { policy: policy_id, volume: VolumeId(volume), location, backup },
    )
    .await
}
