//! Backs up the volumes under prefixes, and manages the snapshot that each volume keeps as the base of its next one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, future::join_all, stream};
use tidewater_client::{MetaCode, rpc};
use tidewater_proto::units::Span;

use super::{
    Schedule,
    second_disk::Detector,
    worker::{Task, Tasks},
};
use crate::{Access, Backup, Error, Lock, Mode, Repository, VolumeSet, records};

/// How long to wait for another process to attach a snapshot that it has just created.
const GRACE: Duration = Duration::from_secs(3);

/// A volume or the members of a group, as ids by name.
pub(super) type Volumes = BTreeMap<String, u64>;

/// A volume with the schedule's snapshots of it, oldest first.
struct Member {
    volume: rpc::Volume,
    snapshots: Vec<rpc::Snapshot>,
    /// The snapshots that a schedule of release 0.2.0 has left. They serve as the base of one more backup.
    inherited: Vec<rpc::Snapshot>,
    /// The last backup that the cluster has recorded at this location.
    last: Option<rpc::LastBackup>,
    /// By the leader's clock.
    now_ms: u64,
}

impl Member {
    /// Whether another process is backing the volume up, or a new snapshot would make a flatten fail.
    fn is_busy(&self) -> bool {
        self.snapshots.iter().any(|own| own.state() == rpc::SnapshotState::Creating)
            || self.volume.attachments.iter().any(|attachment| match tool_of(attachment) {
                "backup" => self.snapshots.iter().any(|own| own.id == attachment.snapshot),
                tool => tool == "flatten" && attachment.expiring,
            })
    }

    /// The time until the next backup is due, if an earlier run or another process has taken a recent snapshot.
    async fn postponement(&self, repository: &Repository, every: Duration) -> Option<Duration> {
        let newest = self.snapshots.last()?;
        let age = Duration::from_millis(self.now_ms.checked_sub(newest.created_ms)?);
        let Some(last) = self.last.as_ref().filter(|last| last.snapshot_ms >= newest.created_ms)
        else {
            return GRACE.checked_sub(age);
        };
        // A snapshot is slightly newer than the start of its task. Ignore a short remainder, so that this lag does not
        // stretch the interval.
        let remaining = every.checked_sub(age).filter(|&remaining| remaining > every / 10)?;
        // Check that this repository has the backup. The record may be of a copy on another host, with the same id and path.
        repository.has_backup(&last.id).await.ok()?.then_some(remaining)
    }

    /// Those of `snapshots` that have neither clones nor readers.
    fn unused<'a>(
        &'a self,
        snapshots: &'a [rpc::Snapshot],
    ) -> impl DoubleEndedIterator<Item = &'a rpc::Snapshot> {
        let is_read = move |id| self.volume.attachments.iter().any(|reader| reader.snapshot == id);
        snapshots.iter().filter(move |own| own.clones.is_empty() && !is_read(own.id))
    }
}

/// The name of the tool that holds an attachment, such as `backup`. See `Open::tool`.
pub(super) fn tool_of(attachment: &rpc::Attachment) -> &str {
    attachment.instance.trim_start_matches("tidewater:")
}

pub(super) fn search(schedule: &Schedule<'_>) -> impl AsyncFnMut() -> Result<Tasks, Error> {
    let mut is_first = true;
    let mut released = BTreeSet::new();
    let mut second_disk = Detector::default();
    async move || {
        let (volumes, now_ms) = covered(schedule).await?;
        Box::pin(second_disk.observe(schedule, now_ms)).await;
        let (names, standbys) = select(schedule, volumes, is_first, second_disk.is_missing()).await;
        is_first = false;
        for name in standbys.difference(&released) {
            release(schedule, name).await?;
        }
        released = standbys;
        let mut tasks = BTreeMap::<String, Volumes>::new();
        for (name, id) in names {
            let groups = schedule.settings.groups.iter().filter(|&group| name.starts_with(group));
            let key = match groups.max_by_key(|group| group.len()) {
                Some(group) => format!("back up group {group:?}"),
                None => format!("back up volume {name:?}"),
            };
            tasks.entry(key).or_default().insert(name, id);
        }
        Ok(tasks.into_iter().map(|(action, names)| (action, Task::Prefix(names))).collect())
    }
}

/// Lists the volumes under the schedule's prefixes, and returns them with the leader's time. Their backup records also tell
/// the destination which repository to expect at its location.
pub(super) async fn covered(
    schedule: &Schedule<'_>,
) -> Result<(Vec<rpc::VolumeProtection>, u64), Error> {
    let mut now_ms = 0;
    let mut volumes = Vec::new();
    for prefix in schedule.backup_prefixes() {
        let (listed, listed_ms) = records::protection(schedule.cluster, prefix).await?;
        volumes.extend(listed);
        now_ms = listed_ms;
    }
    schedule.destination.borrow_mut().learn(&volumes);
    Ok((volumes, now_ms))
}

/// Returns the volumes to back up and the standbys, and reports the expected backup interval to the cluster. Only a
/// schedule's first search may lengthen an interval, so the shortest interval among the running schedules prevails.
async fn select(
    schedule: &Schedule<'_>,
    volumes: Vec<rpc::VolumeProtection>,
    is_first: bool,
    lacks_repository: bool,
) -> (Volumes, BTreeSet<String>) {
    let Schedule { cluster, pace, .. } = schedule;
    let every_ms = pace.every.as_millis() as u64;
    let interval_ms =
        |volume: &rpc::VolumeProtection| volume.backup.as_ref().map_or(0, |backup| backup.every_ms);
    // The recorded interval may be that of another host's disk at the same path.
    let replaces = |ms: u64| !lacks_repository && (ms > every_ms || is_first && ms != every_ms);
    let mut expecting =
        volumes.iter().filter(|volume| volume.standby.is_none() && interval_ms(volume) != 0);
    let replaced = expecting.find(|volume| replaces(interval_ms(volume)));
    if let Some(volume) = replaced {
        tracing::warn!(
            volume = volume.name,
            previous = %Span(Duration::from_millis(interval_ms(volume))),
            "changing the expected interval; the shortest one among the running schedules applies"
        );
    }
    for prefix in schedule.backup_prefixes() {
        if is_first && !volumes.iter().any(|volume| volume.name.starts_with(prefix)) {
            tracing::warn!(prefix, "no volume has this prefix yet, or the certificate grants none");
        }
        let report = schedule.report(prefix, is_first && !lacks_repository || replaced.is_some());
        if let Err(error) = cluster.report_schedule(report).await {
            schedule.warn(&format!("record the schedule of {prefix:?}"), &error.into());
        }
    }
    let mut intervals = BTreeMap::new();
    let mut writable = Volumes::new();
    let mut standbys = BTreeSet::new();
    for volume in volumes {
        if volume.standby.is_some() {
            standbys.insert(volume.name);
        } else {
            intervals.insert(volume.name.clone(), interval_ms(&volume));
            writable.insert(volume.name, volume.id);
        }
    }
    let unset = intervals.iter().filter(|&(_, &ms)| ms == 0 || replaces(ms));
    let state = |volume: String| async move {
        let action = format!("set the backup interval of volume {volume:?}");
        if let Err(error) =
            cluster.expect_backups(rpc::ExpectBackupsRequest { volume, every_ms }).await
        {
            schedule.warn(&action, &error.into());
        }
    };
    stream::iter(unset.map(|(name, _)| name.clone()))
        .for_each_concurrent(pace.parallel, state)
        .await;
    (writable, standbys)
}

/// The name prefix of the schedule's snapshots, and the prefix that release 0.2.0 used, which omits the S3 server from its hash.
fn stems(schedule: &Schedule<'_>) -> [String; 2] {
    let destination = schedule.destination.borrow();
    let address = destination.address.as_str();
    // The prefix derived from the bare path belongs to the first host's snapshots, so other hosts must not use it.
    let former =
        if destination.has_host() { address } else { schedule.settings.repo.trim_end_matches('/') };
    [address, former]
        .map(|text| format!("backup-{}-", &blake3::hash(text.as_bytes()).to_hex()[..8]))
}

/// Deletes the schedule's snapshots of a volume that has become a standby. They would otherwise grow with every update.
async fn release(schedule: &Schedule<'_>, name: &str) -> Result<(), Error> {
    let request = rpc::ListSnapshotsRequest { volume: name.to_owned() };
    let stems = stems(schedule);
    let mut snapshots = schedule.cluster.list_snapshots(request).await?.snapshots;
    snapshots.retain(|own| stems.iter().any(|stem| own.name.starts_with(stem)));
    delete(schedule, snapshots.iter()).await;
    Ok(())
}

/// Backs up a volume or a group, and returns the time until it is due again.
pub(super) async fn run(schedule: &Schedule<'_>, volumes: &Volumes) -> Result<Duration, Error> {
    let result = Box::pin(back_up(schedule, volumes)).await;
    if let Err(error) = &result {
        let address = schedule.destination.borrow().address.clone();
        schedule.report_failure(&address, volumes.values().copied().collect(), error).await;
    }
    result
}

async fn back_up(schedule: &Schedule<'_>, names: &Volumes) -> Result<Duration, Error> {
    let Schedule { cluster, pace, pruner, .. } = schedule;
    let _turn = pruner.admit_backup().await;
    let (repository, id) = schedule.or_stopped(Box::pin(schedule.own_repository())).await?;
    let [stem, _] = stems(schedule);
    let address = schedule.destination.borrow().address.clone();
    schedule.or_stopped(Box::pin(pruner.renew_claim(schedule, &repository, &id))).await?;
    let members = schedule.or_stopped(members(schedule, names)).await?;
    if members.is_empty() || members.iter().any(Member::is_busy) {
        return Ok(GRACE);
    }
    // A group is due when any member is due. A due member yields `None`, which `min` orders first.
    let delays = members.iter().map(|member| member.postponement(&repository, pace.every));
    if let Some(delay) = join_all(delays).await.into_iter().min().flatten() {
        return Ok(delay);
    }
    // Delete the snapshots that killed runs have left. Keep the oldest as the base, and the newest, which may be a better base.
    for member in &members {
        let mut between = member.unused(&member.snapshots);
        between.next_back();
        delete(schedule, between.skip(1)).await;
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
        let sources = VolumeSet { volumes, snapshots };
        let record = async |backup: &Backup| {
            records::record(cluster, backup, &address, &id).await;
            Ok(())
        };
        if let Err(error) = schedule.copy(lock, &sources, Mode::Incremental, record).await {
            delete(schedule, sources.snapshots.iter()).await;
            return Err(error);
        }
        for member in &members {
            delete(
                schedule,
                member.unused(&member.snapshots).chain(member.unused(&member.inherited)),
            )
            .await;
        }
        Ok(pace.every)
    };
    Box::pin(Lock::hold(&repository, Access::Backup, false, work)).await
}

/// Omits the volumes that have been deleted or demoted since the search.
async fn members(schedule: &Schedule<'_>, names: &Volumes) -> Result<Vec<Member>, Error> {
    let cluster = schedule.cluster;
    let [stem, former_stem] = stems(schedule);
    let mut members = Vec::new();
    for name in names.keys() {
        let request = rpc::ListSnapshotsRequest { volume: name.clone() };
        let listed = match cluster.list_snapshots(request).await {
            Err(error) if error.code == MetaCode::NotFound => continue,
            listed => listed?.snapshots,
        };
        let (snapshots, mut inherited): (Vec<_>, Vec<_>) =
            listed.into_iter().partition(|snapshot| snapshot.name.starts_with(&stem));
        inherited.retain(|snapshot| snapshot.name.starts_with(&former_stem));
        let volume = cluster.get_volume(rpc::GetVolumeRequest { name: name.clone() }).await?;
        let request = rpc::ListProtectionRequest { prefix: name.clone(), after: String::new() };
        let rpc::ListProtectionReply { volumes, now_ms, .. } =
            cluster.list_protection(request).await?;
        if let Some(row) =
            volumes.into_iter().find(|row| row.id == volume.id && row.standby.is_none())
        {
            // A backup from before feature level 4 is recorded without its location.
            let own = schedule.destination.borrow().record(&row).and_then(|own| own.last.clone());
            let last = own.or_else(|| row.backup?.last);
            members.push(Member { volume, snapshots, inherited, last, now_ms });
        }
    }
    Ok(members)
}

/// Deletes snapshots. A failure is only logged, because a later backup deletes the leftovers.
async fn delete(schedule: &Schedule<'_>, snapshots: impl Iterator<Item = &rpc::Snapshot>) {
    for snapshot in snapshots {
        let rpc::Snapshot { volume, name, .. } = snapshot;
        if let Err(error) = schedule.cluster.delete_snapshot(snapshot.into()).await
            && error.code != MetaCode::NotFound
        {
            schedule.warn(&format!("delete snapshot {name:?} of volume {volume:?}"), &error.into());
        }
    }
}
