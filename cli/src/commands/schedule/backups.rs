//! The scheduled backups, and the snapshot that each volume keeps as the base of its next one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use tidewater_backup::{Access, Lock, Watcher};
use tidewater_client::{Cluster, MetaCode, rpc};

use super::{
    pruner::Pruner,
    settings::Schedule,
    worker::{self, warn, watched},
};
use crate::{
    commands::{
        backup::{create, tracking},
        sources::Sources,
    },
    failure::Failure,
    interrupt::or_interrupted,
};

/// The time that another process has to attach its new snapshot.
const GRACE: Duration = Duration::from_secs(3);

/// A volume with the schedule's snapshots of it, oldest first.
struct Member {
    volume: rpc::Volume,
    snapshots: Vec<rpc::Snapshot>,
    /// The time of the last backup's snapshot, or 0, and the present time, both by the leader's clock.
    backed_up_ms: u64,
    now_ms: u64,
}

impl Member {
    /// Whether another process is backing the volume up, or a new snapshot would make a flatten fail.
    fn is_busy(&self) -> bool {
        self.snapshots.iter().any(|own| own.state() == rpc::SnapshotState::Creating)
            || self.volume.attachments.iter().any(|attachment| {
                // See `Open::tool`.
                match attachment.instance.trim_start_matches("tidewater:") {
                    "backup" => self.snapshots.iter().any(|own| own.id == attachment.snapshot),
                    tool => tool == "flatten" && attachment.expiring,
                }
            })
    }

    /// The time until the next backup is due, if an earlier run or another process has taken a recent snapshot.
    fn postponement(&self, every: Duration) -> Option<Duration> {
        let newest = self.snapshots.last()?;
        let age = Duration::from_millis(self.now_ms.checked_sub(newest.created_ms)?);
        if self.backed_up_ms < newest.created_ms {
            return GRACE.checked_sub(age);
        }
        // A snapshot is taken a little after its task has started, which must not stretch the interval.
        every.checked_sub(age).filter(|&remaining| remaining > every / 10)
    }

    /// The snapshots that have neither clones nor readers.
    fn unused(&self) -> impl DoubleEndedIterator<Item = &rpc::Snapshot> {
        let is_read = |id| self.volume.attachments.iter().any(|reader| reader.snapshot == id);
        self.snapshots.iter().filter(move |own| own.clones.is_empty() && !is_read(own.id))
    }
}

pub(super) async fn serve(schedule: &Schedule, pruner: &Pruner) {
    if schedule.backup_prefixes().next().is_none() {
        return;
    }
    let (mut is_first, mut released) = (true, BTreeSet::new());
    let search = async || {
        let (names, standbys) = select(schedule, is_first).await?;
        is_first = false;
        for name in standbys.difference(&released) {
            release(schedule, name).await?;
        }
        released = standbys;
        let mut tasks = BTreeMap::<String, Vec<String>>::new();
        for name in names {
            let groups = schedule.args.groups.iter().filter(|&group| name.starts_with(group));
            let key = match groups.max_by_key(|group| group.len()) {
                Some(group) => format!("group {group:?}"),
                None => format!("volume {name:?}"),
            };
            tasks.entry(key).or_default().push(name);
        }
        Ok(tasks)
    };
    let run = async |names: Vec<String>| Box::pin(back_up(schedule, pruner, &names)).await;
    worker::serve(schedule.pace, "back up", search, run).await;
}

/// Returns the volumes to back up, whose interval it states, and the standbys. Only the first search replaces another
/// interval, or two schedules would do so in turn forever.
async fn select(
    schedule: &Schedule,
    is_first: bool,
) -> Result<(Vec<String>, BTreeSet<String>), Failure> {
    let Schedule { cluster, pace, .. } = schedule;
    let (mut intervals, mut standbys) = (BTreeMap::new(), BTreeSet::new());
    for prefix in schedule.backup_prefixes() {
        let mut request =
            rpc::ListProtectionRequest { prefix: prefix.clone(), after: String::new() };
        let mut is_unmatched = true;
        loop {
            let page = cluster.list_protection(request.clone()).await?;
            is_unmatched &= page.volumes.is_empty();
            for volume in page.volumes {
                if volume.standby.is_some() {
                    standbys.insert(volume.name);
                    continue;
                }
                intervals.insert(volume.name, volume.backup.map_or(0, |backup| backup.every_ms));
            }
            if page.next.is_empty() {
                break;
            }
            request.after = page.next;
        }
        if is_first && is_unmatched {
            tracing::warn!(prefix, "no volume has this prefix yet, or the certificate grants none");
        }
    }
    let every_ms = pace.every.as_millis() as u64;
    let unset = intervals.iter().filter(|&(_, &ms)| ms == 0 || is_first && ms != every_ms);
    let state = |volume: String| async move {
        let action = format!("set the backup interval of volume {volume:?}");
        if let Err(error) =
            cluster.expect_backups(rpc::ExpectBackupsRequest { volume, every_ms }).await
            && error.code != MetaCode::Unsupported
        {
            warn(&action, &error.into());
        }
    };
    stream::iter(unset.map(|(name, _)| name.clone()))
        .for_each_concurrent(pace.parallel, state)
        .await;
    Ok((intervals.into_keys().collect(), standbys))
}

/// The start of the names of the schedule's snapshots.
fn stem(schedule: &Schedule) -> String {
    let tag = blake3::hash(schedule.args.location.repo.trim_end_matches('/').as_bytes()).to_hex();
    format!("backup-{}-", &tag[..8])
}

/// Deletes the base of a demoted volume, which would otherwise grow with every update.
async fn release(schedule: &Schedule, name: &str) -> Result<(), Failure> {
    let (request, stem) = (rpc::ListSnapshotsRequest { volume: name.to_owned() }, stem(schedule));
    let snapshots = schedule.cluster.list_snapshots(request).await?.snapshots;
    delete(&schedule.cluster, snapshots.iter().filter(|own| own.name.starts_with(&stem))).await;
    Ok(())
}

/// Backs up a volume or a group, and returns the time until it is due again.
async fn back_up(
    schedule: &Schedule,
    pruner: &Pruner,
    names: &[String],
) -> Result<Duration, Failure> {
    let Schedule { cluster, pace, .. } = schedule;
    let _turn = pruner.admit_backup().await;
    let repository = or_interrupted(schedule.repository(true)).await?;
    let stem = stem(schedule);
    let members = or_interrupted(members(cluster, names, &stem)).await?;
    if members.is_empty() || members.iter().any(Member::is_busy) {
        return Ok(GRACE);
    }
    // A group is due when any member is, and `None` is the least.
    if let Some(delay) =
        members.iter().map(|member| member.postponement(pace.every)).min().flatten()
    {
        return Ok(delay);
    }
    // Killed runs leave snapshots behind. The oldest is a base, and the newest may be a better one.
    for member in &members {
        let mut between = member.unused();
        between.next_back();
        delete(cluster, between.skip(1)).await;
    }
    let newest = members.iter().flat_map(|member| &member.snapshots).map(|own| own.id).max();
    let request = rpc::CreateSnapshotRequest {
        volumes: members.iter().map(|member| member.volume.name.clone()).collect(),
        // Two processes that start together choose the same name, so only one continues.
        name: format!("{stem}{}", newest.unwrap_or(0)),
        request: rand::random(),
    };
    let work = async |lock: &Lock<'_>| {
        let snapshots = match cluster.create_snapshot(request).await {
            Err(error) if error.code == MetaCode::Exists => return Ok(GRACE),
            created => created?.snapshots,
        };
        let volumes = members.iter().map(|member| member.volume.clone()).collect();
        let sources = Sources { volumes, snapshots };
        let copy = async |watch: Watcher<'_>| {
            create::copy_all(cluster, lock, &sources, false, watch).await
        };
        let backups = watched(copy).await;
        if backups.is_err() {
            delete(cluster, sources.snapshots.iter()).await;
        }
        for backup in &backups? {
            tracking::record(cluster, backup).await;
            let manifest = &backup.manifest;
            tracing::info!(
                volume = manifest.source.volume,
                backup = backup.id,
                read_bytes = manifest.read_bytes,
                added_bytes = manifest.added_bytes,
                "created a backup"
            );
        }
        delete(cluster, members.iter().flat_map(Member::unused)).await;
        Ok(pace.every)
    };
    Box::pin(Lock::hold(&repository, Access::Backup, false, work)).await
}

/// Omits the volumes that have been deleted or demoted since the search.
async fn members(cluster: &Cluster, names: &[String], stem: &str) -> Result<Vec<Member>, Failure> {
    let mut members = Vec::new();
    for name in names {
        let request = rpc::ListSnapshotsRequest { volume: name.clone() };
        let mut snapshots = match cluster.list_snapshots(request).await {
            Err(error) if error.code == MetaCode::NotFound => continue,
            listed => listed?.snapshots,
        };
        snapshots.retain(|snapshot| snapshot.name.starts_with(stem));
        let volume = cluster.get_volume(rpc::GetVolumeRequest { name: name.clone() }).await?;
        let request = rpc::ListProtectionRequest { prefix: name.clone(), after: String::new() };
        let rpc::ListProtectionReply { volumes, now_ms, .. } =
            cluster.list_protection(request).await?;
        if let Some(row) =
            volumes.into_iter().find(|row| row.id == volume.id && row.standby.is_none())
        {
            let backed_up_ms =
                row.backup.and_then(|backup| backup.last).map_or(0, |last| last.snapshot_ms);
            members.push(Member { volume, snapshots, backed_up_ms, now_ms });
        }
    }
    Ok(members)
}

/// A snapshot that remains is deleted with a later backup.
async fn delete(cluster: &Cluster, snapshots: impl Iterator<Item = &rpc::Snapshot>) {
    for rpc::Snapshot { volume, name, .. } in snapshots {
        let request = rpc::SnapshotRequest { volume: volume.clone(), name: name.clone() };
        if let Err(error) = cluster.delete_snapshot(request).await
            && error.code != MetaCode::NotFound
        {
            warn(&format!("delete snapshot {name:?} of volume {volume:?}"), &error.into());
        }
    }
}
