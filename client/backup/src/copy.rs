//! Backs up snapshots of a cluster's volumes, and chooses the earlier backup that limits what must be read.

use std::collections::BTreeMap;

use tidewater_client::{Cluster, Open, rpc};

use crate::{
    Access, Backup, Base, Error, ErrorKind, History, Lock, Opened, Opener, Origin, PolicyMark,
    Source, VolumeSet, Watcher, create_stored, destination::Destination, records,
};

/// Maximum assumed lag of a follower's log index. A metadata restore advances the index by far more than this.
const FOLLOWER_LAG_MAX: u64 = 1 << 24;

/// The kind of backup to create.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode<'a> {
    /// Reads only what has changed since an earlier backup, if its snapshot still exists.
    Incremental,
    /// See [`Base::Nothing`].
    Full,
    /// Incremental, and owned by the policy. An existing backup of the snapshot is returned instead of a second one.
    Policy(&'a PolicyMark),
}

/// Backs up the volumes to the repository at `address`, and reports the backups to the cluster. Starts the
/// watcher once the repository is open: until then, an interruption has nothing to clean up.
pub async fn back_up<W: Fn(f64) -> Result<(), Error>>(
    cluster: &Cluster,
    sources: &VolumeSet,
    (address, open): (String, Opener<'_>),
    mode: Mode<'_>,
    start_watching: impl FnOnce() -> W,
) -> Result<Vec<Backup>, Error> {
    let mut known = Vec::new();
    for volume in &sources.volumes {
        let request =
            rpc::ListProtectionRequest { prefix: volume.name.clone(), after: String::new() };
        let page = cluster.list_protection(request).await?;
        known.extend(page.volumes.into_iter().find(|row| row.id == volume.id));
    }
    let mut destination = Destination::new(address);
    destination.learn(&known);
    let repository = Box::pin(destination.open(cluster, open)).await?;
    let id = destination.identify(&repository).await?;
    let watch = &start_watching();
    let record = async |backup: &Backup| {
        records::record(cluster, backup, &destination.address, &id).await;
        Ok(())
    };
    let work = async |lock: &Lock<'_>| copy_all(cluster, lock, sources, mode, watch, record).await;
    let backups = Lock::hold(&repository, Access::Backup, false, work).await?;
    // Without a backup service, nothing else reads the older objects.
    match Box::pin(crate::scrub::run(cluster, &repository, &destination.address, watch)).await {
        Ok(scrubbed) => check_undamaged(&backups, &scrubbed.damaged)?,
        Err(error) => {
            eprintln!(
                "warning: the backup is complete, but the repository's check is not: {error}"
            );
        }
    }
    Ok(backups)
}

/// Fails if a new backup is among the `damaged` ones, and warns about older ones.
fn check_undamaged(created: &[Backup], damaged: &[String]) -> Result<(), Error> {
    if let Some(backup) = created.iter().find(|backup| damaged.contains(&backup.id)) {
        let message =
            format!("backup {backup} reuses damaged objects, which the volume no longer has");
        return Err(Error::new(ErrorKind::Damaged, message).hint("create another backup"));
    }
    if !damaged.is_empty() {
        let backups = tidewater_proto::units::counted(damaged.len(), "earlier backup");
        eprintln!(
            "warning: {backups} cannot be restored or repaired; `tidewater backup list` shows which"
        );
    }
    Ok(())
}

/// Backs up one volume, or several as a group. Calls `record` for each backup while the snapshots are still open for reading.
pub(crate) async fn copy_all(
    cluster: &Cluster,
    lock: &Lock<'_>,
    sources: &VolumeSet,
    mode: Mode<'_>,
    watch: Watcher<'_>,
    record: impl AsyncFn(&Backup) -> Result<(), Error>,
) -> Result<Vec<Backup>, Error> {
    let work = async |group: &[Opened]| {
        let mut backups = Vec::new();
        for (index, member) in group.iter().enumerate() {
            let watch = |done: f64| watch((index as f64 + done) / group.len() as f64);
            backups.push(Box::pin(copy(cluster, lock, member, group, mode, &watch)).await?);
        }
        for backup in &backups {
            record(backup).await?;
        }
        Ok(backups)
    };
    sources.read(cluster, "backup", Open::read_only().ciphertext(), work).await
}

async fn copy(
    cluster: &Cluster,
    lock: &Lock<'_>,
    Opened { volume, snapshot, device }: &Opened,
    group: &[Opened],
    mode: Mode<'_>,
    watch: Watcher<'_>,
) -> Result<Backup, Error> {
    let mut source = Source {
        cluster: records::cluster_id(cluster).await?,
        volume: volume.name.clone(),
        volume_id: snapshot.volume_id,
        replicas: volume.replicas,
        flush_durability: volume.durability() == rpc::Durability::Flush,
        labels: volume.labels.clone(),
        snapshot: snapshot.name.clone(),
        snapshot_id: snapshot.id,
        snapshot_ms: snapshot.created_ms,
        origin: cluster.get_standby(&volume.name).await?.as_ref().and_then(Origin::of),
        keys: key_slots(cluster, volume).await?,
        ..Source::default()
    };
    if group.len() > 1 {
        source.group = group.iter().map(|m| (m.volume.id, m.volume.name.clone())).collect();
    }
    if let Mode::Policy(policy) = mode {
        source.policy = Some(policy.clone());
    }
    let mut history = History::read(lock, source.clone()).await?;
    if source.policy.is_some()
        && let Some(backup) = history.existing(lock).await?
    {
        return Ok(backup);
    }
    let status = cluster.status(rpc::StatusRequest::default()).await?;
    let lag = if status.leader == Some(status.node) { 0 } else { FOLLOWER_LAG_MAX };
    history.observe_log(status.applied + lag);
    history.observe_visits(cluster.most_visited_chunks(device).await);
    let base = base(cluster, lock, &mut history, (&source, snapshot), mode == Mode::Full).await?;
    // The snapshot was opened by name, and the name may have been reused.
    if !is_listed(&snapshots(cluster, &source).await?, &source) {
        return Err(Error::new(ErrorKind::Conflict, "the snapshot was deleted before it was read"));
    }
    create_stored(lock, device, history, base, watch).await
}

/// Returns `None` unless the volume is encrypted.
async fn key_slots(
    cluster: &Cluster,
    volume: &rpc::Volume,
) -> Result<Option<rpc::KeySlots>, Error> {
    let request = rpc::GetVolumeRequest { name: volume.name.clone() };
    // Fetch the volume again: `volume` was read before the snapshot, and a standby's first commit may have marked it as
    // encrypted since.
    let now = cluster.get_volume(request.clone()).await?;
    let row = if now.master_id.is_empty() { None } else { Some(cluster.get_keys(request).await?) };
    if now.id != volume.id || row.as_ref().is_some_and(|row| row.volume != volume.id) {
        let message = format!("volume {:?} was replaced meanwhile", volume.name);
        return Err(Error::new(ErrorKind::Conflict, message));
    }
    Ok(row.and_then(|row| row.keys))
}

async fn snapshots(cluster: &Cluster, source: &Source) -> Result<Vec<rpc::Snapshot>, Error> {
    let request = rpc::ListSnapshotsRequest { volume: source.volume.clone() };
    Ok(cluster.list_snapshots(request).await?.snapshots)
}

fn is_listed(snapshots: &[rpc::Snapshot], source: &Source) -> bool {
    let wanted = (source.volume_id, source.snapshot_id, source.snapshot_ms, &source.snapshot);
    snapshots.iter().any(|s| (s.volume_id, s.id, s.created_ms, &s.name) == wanted)
}

/// Finds the latest backup of an earlier snapshot that still exists, and what has changed since.
async fn base(
    cluster: &Cluster,
    lock: &Lock<'_>,
    history: &mut History,
    (source, snapshot): (&Source, &rpc::Snapshot),
    full: bool,
) -> Result<Base, Error> {
    let existing = snapshots(cluster, source).await?;
    let existing: BTreeMap<_, _> = existing.iter().map(|s| (s.id, s.created_ms)).collect();
    history.retain(&existing);
    if full {
        return Ok(Base::Nothing);
    }
    let Some(earlier) = history.base(lock, &existing, snapshot.size_bytes).await? else {
        return Ok(Base::Objects);
    };
    let from = &earlier.manifest.source;
    let changed =
        cluster.snapshot_diff(&source.volume, &from.snapshot, Some(&source.snapshot)).await;
    // A schedule may delete the earlier snapshot at any time. Reading everything is always correct.
    Ok(match changed {
        Ok(changed) if is_listed(&snapshots(cluster, source).await?, from) => {
            Base::Backup(Box::new(earlier), changed)
        }
        Ok(_) | Err(_) => Base::Objects,
    })
}
