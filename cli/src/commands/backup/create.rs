//! `backup create`: chooses the snapshot, and the earlier backup that limits what must be read.

use std::collections::BTreeMap;

use tidewater_backup::{
    self as backup, Access, Backup, Base, History, Lock, PolicyMark, Source, Watcher,
};
use tidewater_client::{Cluster, Open, rpc};

use super::{Destination, Location, view::BackupView, watcher};
use crate::{
    commands::{
        Context,
        sources::{Opened, Sources},
    },
    failure::{Code, Failure},
};

/// Maximum assumed lag of a follower's log index. A metadata restore advances the index by far more than this.
const FOLLOWER_LAG_MAX: u64 = 1 << 24;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// VOLUME@SNAPSHOT, or VOLUME to back up a temporary snapshot; several form a group of one instant
    #[arg(required = true)]
    source: Vec<String>,
    /// Read the entire snapshot, check the stored chunks, and rewrite those that are damaged
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    location: Location,
}

/// The kind of backup to create.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum Mode<'a> {
    Incremental,
    /// See [`Base::Nothing`].
    Full,
    /// Incremental, and owned by the policy. An existing backup of the snapshot is returned instead of a second one.
    Policy(&'a PolicyMark),
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let sources = Sources::resolve(cluster, &args.source).await?;
    let mut destination = Destination::new(&args.location)?;
    let mut records = Vec::new();
    for volume in &sources.volumes {
        let request =
            rpc::ListProtectionRequest { prefix: volume.name.clone(), after: String::new() };
        let page = cluster.list_protection(request).await?;
        records.extend(page.volumes.into_iter().find(|row| row.id == volume.id));
    }
    destination.learn(&records);
    let repository = destination.open(&args.location).await?;
    let id = destination.identify(&repository).await?;
    let mode = if args.full { Mode::Full } else { Mode::Incremental };
    let watch = watcher("backing up");
    let work = async |lock: &Lock<'_>| copy_all(cluster, lock, &sources, mode, &watch).await;
    let backups = Lock::hold(&repository, Access::Backup, false, work).await?;
    drop(watch);
    for backup in &backups {
        super::tracking::record(cluster, backup, &destination.address, &id).await;
    }
    match backups.into_iter().map(BackupView::from).collect::<Vec<_>>().as_slice() {
        [single] => context.output.one(single),
        group => context.output.list(group),
    }
}

/// Backs up one volume, or several as a group.
pub(in crate::commands) async fn copy_all(
    cluster: &Cluster,
    lock: &Lock<'_>,
    sources: &Sources,
    mode: Mode<'_>,
    watch: Watcher<'_>,
) -> Result<Vec<Backup>, Failure> {
    copy_and_record(cluster, lock, sources, mode, watch, async |_| Ok(())).await
}

/// Like [`copy_all`], but then calls `record` for each backup while the snapshots are still open for reading.
pub(in crate::commands) async fn copy_and_record(
    cluster: &Cluster,
    lock: &Lock<'_>,
    sources: &Sources,
    mode: Mode<'_>,
    watch: Watcher<'_>,
    record: impl AsyncFn(&Backup) -> Result<(), Failure>,
) -> Result<Vec<Backup>, Failure> {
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
) -> Result<Backup, Failure> {
    let mut source = Source::default();
    source.cluster = cluster.status(rpc::StatusRequest::default()).await?.cluster;
    source.volume.clone_from(&volume.name);
    source.volume_id = snapshot.volume_id;
    source.replicas = volume.replicas;
    source.flush_durability = volume.durability() == rpc::Durability::Flush;
    source.snapshot.clone_from(&snapshot.name);
    source.snapshot_id = snapshot.id;
    source.snapshot_ms = snapshot.created_ms;
    source.origin = cluster.get_standby(&volume.name).await?.as_ref().and_then(backup::Origin::of);
    source.keys = key_slots(cluster, volume).await?;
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
    let base = base(cluster, lock, &mut history, (&source, snapshot), mode == Mode::Full).await?;
    // The snapshot was opened by name, and the name may have been reused.
    if !is_listed(&snapshots(cluster, &source).await?, &source) {
        return Err(Failure::new(Code::Conflict, "the snapshot was deleted before it was read"));
    }
    Ok(backup::create_stored(lock, device, history, base, watch).await?)
}

/// Returns `None` unless the volume is encrypted.
async fn key_slots(
    cluster: &Cluster,
    volume: &rpc::Volume,
) -> Result<Option<rpc::KeySlots>, Failure> {
    let request = rpc::GetVolumeRequest { name: volume.name.clone() };
    // Fetch the volume again: `volume` was read before the snapshot, and a standby's first commit may have marked it as
    // encrypted since.
    let now = cluster.get_volume(request.clone()).await?;
    let row = if now.master_id.is_empty() { None } else { Some(cluster.get_keys(request).await?) };
    if now.id != volume.id || row.as_ref().is_some_and(|row| row.volume != volume.id) {
        let message = format!("volume {:?} was replaced meanwhile", volume.name);
        return Err(Failure::new(Code::Conflict, message));
    }
    Ok(row.and_then(|row| row.keys))
}

async fn snapshots(cluster: &Cluster, source: &Source) -> Result<Vec<rpc::Snapshot>, Failure> {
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
) -> Result<Base, Failure> {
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
