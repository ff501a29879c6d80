//! Backs up the snapshots that the meta leader takes for policies. The leader decides when to take and delete the snapshots.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant},
};

use tidewater_client::{Cluster, MetaCode, MetaError, rpc};

use super::{
    Schedule,
    prefixes::tool_of,
    pruner::fence_older_pruners,
    worker::{Task, Tasks},
};
use crate::{
    Access, Backup, Error, ErrorKind, Lock, Mode, PolicyMark, Repository, VolumeSet,
    records::{self, repository_of},
    without_parent_steps,
};

pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// How many of a policy's recorded backups `open` looks for in the repository, before it falls back to reading every manifest.
const RECORDED_MAX: usize = 8;

/// A policy, as one search for due backups found it.
struct FoundPolicy {
    mark: PolicyMark,
    /// The ids of its latest backups, which identify its repository.
    recorded: Vec<String>,
}

/// Volumes whose newest snapshots were taken at one instant.
pub(super) struct Cut {
    policy: Rc<FoundPolicy>,
    volumes: Vec<rpc::PolicyVolume>,
}

pub(super) fn search(schedule: &Schedule<'_>) -> impl AsyncFnMut() -> Result<Tasks, Error> {
    let mut logged = None;
    let mut listed_version = None;
    let mut cuts = BTreeMap::<String, Rc<Cut>>::new();
    let tasks = |cuts: &BTreeMap<String, Rc<Cut>>| -> Tasks {
        cuts.iter().map(|(action, cut)| (action.clone(), Task::Policy(Rc::clone(cut)))).collect()
    };
    async move || {
        if !schedule.settings.policies {
            return Ok(Tasks::new());
        }
        // The version only saves work, and the previous release has none.
        let version = schedule.cluster.get_policy_version(rpc::Empty {}).await.ok();
        if version.is_some() && version == listed_version {
            return Ok(tasks(&cuts));
        }
        let policies = served(schedule).await?;
        let names: Vec<_> = policies.iter().map(|policy| policy.name.clone()).collect();
        if logged.as_ref() != Some(&names) {
            let repository = &schedule.settings.address;
            if names.is_empty() {
                tracing::warn!(
                    repository,
                    "no policy has this repository yet, or the certificate grants none of its volumes"
                );
            } else {
                tracing::info!(repository, policies = names.join(", "), "serving policies");
            }
            logged = Some(names);
        }
        cuts.clear();
        listed_version = version;
        for policy in &policies {
            match schedule.cluster.policy_volumes(policy).await {
                Ok(volumes) => cuts.extend(due(policy.into(), volumes)),
                Err(error) => {
                    listed_version = None;
                    schedule.warn(
                        &format!("list the volumes of policy {:?}", policy.name),
                        &error.into(),
                    );
                }
            }
        }
        Ok(tasks(&cuts))
    }
}

pub(super) async fn run(schedule: &Schedule<'_>, cut: &Cut) -> Result<Duration, Error> {
    let started = Instant::now();
    let result = Box::pin(back_up(schedule, cut)).await;
    if let Err(error) = &result {
        let volumes = cut.volumes.iter().map(|volume| volume.id).collect();
        schedule.report_failure(&schedule.settings.address, volumes, error).await;
    }
    if !result? {
        // A delay would also hold up the cut that the next search finds. With a short policy interval, every snapshot could
        // then expire before its backup starts.
        return Ok(Duration::ZERO);
    }
    // A search during the backup may have queued this cut again. Wait for the next search, which removes it from the queue.
    Ok(started.elapsed() + SEARCH_INTERVAL)
}

/// The policies that back up to this schedule's repository.
pub(super) async fn served(schedule: &Schedule<'_>) -> Result<Vec<rpc::ProtectionPolicy>, Error> {
    if !schedule.settings.policies {
        return Ok(Vec::new());
    }
    let address = without_parent_steps(&schedule.settings.address);
    let mut policies =
        schedule.cluster.list_policies(rpc::ListPoliciesRequest::default()).await?.policies;
    policies.retain(|policy| repository_of(policy) == address);
    Ok(policies)
}

/// The cuts that lack a backup.
fn due(mark: PolicyMark, volumes: Vec<rpc::PolicyVolume>) -> BTreeMap<String, Rc<Cut>> {
    let mut recorded: Vec<_> = volumes.iter().filter(|volume| !volume.backup.is_empty()).collect();
    recorded.sort_by_key(|volume| Reverse(volume.backup_snapshot_id));
    let recorded = recorded.iter().take(RECORDED_MAX).map(|volume| volume.backup.clone()).collect();
    let policy = Rc::new(FoundPolicy { mark, recorded });

    let mut cuts = BTreeMap::<_, Vec<_>>::new();
    for volume in volumes {
        if let Some(snapshot) = &volume.newest {
            cuts.entry(snapshot.id).or_default().push(volume);
        }
    }
    cuts.retain(|&id, volumes| {
        volumes.iter().any(|volume| !volume.is_standby && volume.backup_snapshot_id < id)
    });
    let keyed = |volumes: Vec<rpc::PolicyVolume>| {
        let kind = if volumes[0].cut_volumes > 1 { "the group of" } else { "volume" };
        let key = format!("back up {kind} {:?} for policy {:?}", volumes[0].name, policy.mark.name);
        (key, Rc::new(Cut { policy: Rc::clone(&policy), volumes }))
    };
    cuts.into_values().map(keyed).collect()
}

/// Returns false if the cut no longer needs a backup by this process.
async fn back_up(schedule: &Schedule<'_>, cut: &Cut) -> Result<bool, Error> {
    let cluster = schedule.cluster;
    let mark = &cut.policy.mark;
    let listed = cut.volumes.len();
    let total = cut.volumes[0].cut_volumes as usize;
    // A restore would mistake the backup of part of a group for a complete group.
    if listed < total {
        let message = format!("only {listed} of the snapshot's {total} volumes are listed");
        return Err(Error::new(ErrorKind::Conflict, message)
            .hint("the certificate must grant the entire group; if a volume has left it, backups resume with the next snapshot"));
    }
    let _turn = schedule.pruner.admit_backup().await;
    let repository = schedule.or_stopped(Box::pin(open(schedule, &cut.policy))).await?;
    schedule.or_stopped(Box::pin(fence_older_pruners(cluster, &repository))).await?;
    let sources = match schedule.or_stopped(async { Ok(sources(cluster, cut).await) }).await? {
        // The snapshot has expired or the volume has gone since the search.
        Err(error) if error.code == MetaCode::NotFound => None,
        found => found?,
    };
    let Some(sources) = sources else { return Ok(false) };
    // Record each backup while its snapshot is still open. Until the snapshot is recorded as the base of the next backup, only
    // the open reader keeps it from expiring.
    let record = async |backup: &Backup| {
        let source = &backup.manifest.source;
        let request = rpc::RecordPolicyBackupRequest {
            policy_id: mark.id,
            volume: source.volume_id,
            backup: backup.id.clone(),
            snapshot_id: source.snapshot_id,
            snapshot_ms: source.snapshot_ms,
            location: schedule.settings.address.clone(),
        };
        cluster.record_policy_backup(request).await?;
        // For `volume show` and the metrics. The location is left empty, or this record would hide that another schedule for
        // the same repository has stopped.
        records::record(cluster, backup, "", "").await;
        Ok(())
    };
    let work =
        async |lock: &Lock<'_>| schedule.copy(lock, &sources, Mode::Policy(mark), record).await;
    Box::pin(Lock::hold(&repository, Access::Backup, false, work)).await.map(|()| true)
}

/// Returns `None` if another process is backing up the snapshot, or its name has been reused.
async fn sources(cluster: &Cluster, cut: &Cut) -> Result<Option<VolumeSet>, MetaError> {
    let mut sources = VolumeSet { volumes: Vec::new(), snapshots: Vec::new() };
    let writable = cut.volumes.iter().filter(|volume| !volume.is_standby);
    for newest in writable.filter_map(|volume| volume.newest.as_ref()) {
        let volume =
            cluster.get_volume(rpc::GetVolumeRequest { name: newest.volume.clone() }).await?;
        let is_read = volume
            .attachments
            .iter()
            .any(|reader| reader.snapshot == newest.id && tool_of(reader) == "backup");
        let request =
            rpc::SnapshotRequest { volume: volume.name.clone(), name: newest.name.clone() };
        let snapshot = cluster.get_snapshot(request).await?;
        if is_read || snapshot.id != newest.id {
            return Ok(None);
        }
        sources.volumes.push(volume);
        sources.snapshots.push(snapshot);
    }
    Ok(Some(sources))
}

/// Opens the repository for writing. Fails if the one with the policy's backups has vanished or been replaced.
async fn open(schedule: &Schedule<'_>, policy: &FoundPolicy) -> Result<Rc<Repository>, Error> {
    if policy.recorded.is_empty() {
        return Ok(schedule.own_repository().await?.0);
    }
    let existing = async {
        (schedule.open)(false).await.map_err(|error| match error.kind {
            ErrorKind::NotFound => schedule.destination.borrow().vanished(),
            _ => error,
        })
    };
    let repository = schedule.cached(existing).await?;
    for id in &policy.recorded {
        if repository.has_backup(id).await? {
            return Ok(repository);
        }
    }
    // An operator may have removed the latest backups, for example because they were damaged.
    if repository.catalog().await?.of_policy(Some(&policy.mark)).next().is_some() {
        return Ok(repository);
    }
    schedule.close().await;
    Err(schedule.destination.borrow().replaced())
}
