//! `backup restore`. Volumes get their names only once all of them are complete.

use std::cell::{Cell, RefCell};

use futures::future::join_all;
use tidewater_backup::{self as backup, Backup, Manifest, Repository};
use tidewater_client::{Cluster, Volume, keys::Encryption, rpc};
use tokio::sync::Barrier;
use tokio_util::sync::CancellationToken;

use super::{Location, slots, view::RestoreView, watcher};
use crate::{
    commands::{Context, new_volume},
    failure::{Code, Failure},
};

const PLACEHOLDER: &str = "{}";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Backup id, or a volume name for its latest backup
    backup: String,
    /// Name of the new volume; with --group, a pattern in which {} stands for each original name
    volume: String,
    /// Restore all the volumes that were backed up together with this one
    #[arg(long)]
    group: bool,
    /// Replicas per segment [default: as the original volume]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=5))]
    replicas: Option<u32>,
    /// Give an encrypted volume the keys that it had at this backup, instead of those at its latest backup
    #[arg(long)]
    original_keys: bool,
    #[command(flatten)]
    location: Location,
}

impl Args {
    fn request(&self, Manifest { source, size_bytes, .. }: &Manifest) -> rpc::CreateVolumeRequest {
        let name = &self.volume;
        let flushes = source.flush_durability;
        rpc::CreateVolumeRequest {
            name: if self.group { name.replace(PLACEHOLDER, &source.volume) } else { name.clone() },
            size_bytes: *size_bytes,
            replicas: self.replicas.unwrap_or(source.replicas),
            durability: if flushes { rpc::Durability::Flush } else { rpc::Durability::Sync }.into(),
        }
    }
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    if args.group && !args.volume.contains(PLACEHOLDER) {
        return Err(Failure::new(Code::Usage, "with --group, the new name must contain {}")
            .hint("'{}' keeps the original names, and '{}-restored' adds a suffix"));
    }
    let repository = args.location.open(false).await?;
    let backup::Found { backup, others, .. } = repository.find(&args.backup).await?;
    for other in others {
        eprintln!("note: restoring {backup}, not {other}, which has had the same name");
    }
    let mut backups = if args.group {
        repository.catalog().await?.group_of(&backup)?
    } else {
        if !backup.manifest.source.group.is_empty() {
            eprintln!("note: restoring one volume of a group; --group restores all of them");
        }
        vec![backup]
    };
    for backup in &backups {
        new_volume::check_free(&context.cluster, &args.request(&backup.manifest).name).await?;
    }
    if !args.original_keys {
        slots::use_newest(&repository, &mut backups).await?;
    }
    let warn =
        |error| eprintln!("warning: a prune could remove the backup during this restore: {error}");
    let restore = Box::pin(restore_all(&context.cluster, &repository, &backups, &args));
    let views = backup::protect(&repository, &backups, warn, restore).await?;
    if args.group { context.output.list(&views) } else { context.output.one(&views[0]) }
}

/// Runs one job per backup. The first failure stops the others, which then purge their volumes.
async fn restore_all(
    cluster: &Cluster,
    repository: &Repository,
    backups: &[Backup],
    args: &Args,
) -> Result<Vec<RestoreView>, Failure> {
    let watch = watcher("restoring");
    let total_bytes: u64 = backups.iter().map(|backup| backup.manifest.data_bytes()).sum();
    let all_written = Barrier::new(backups.len());
    let failed = CancellationToken::new();
    let done_bytes = Cell::new(0_u64);
    let first_failure = RefCell::new(None);
    let restore = async |backup: &Backup| {
        let request = args.request(&backup.manifest);
        let data_bytes = backup.manifest.data_bytes();
        let name = request.name.clone();
        let own_bytes = Cell::new(0);
        let fill = async |volume: &Volume, report: &dyn Fn(u64)| {
            let watch = |done: f64| {
                let bytes = (done * data_bytes as f64) as u64;
                report(bytes);
                done_bytes.set(done_bytes.get() + bytes - own_bytes.replace(bytes));
                watch(done_bytes.get() as f64 / total_bytes as f64)
            };
            let write = async {
                backup::restore_stored(repository, backup, volume, &watch).await?;
                all_written.wait().await;
                Ok::<_, Failure>(())
            };
            let stopped = || Failure::new(Code::Other, "another volume of the group failed");
            failed.run_until_cancelled(write).await.ok_or_else(stopped)?
        };
        let keys = backup.manifest.source.keys.clone();
        let encryption = keys.map_or(Encryption::None, Encryption::Ciphertext);
        let restored =
            Box::pin(cluster.import_volume_with(request, encryption, data_bytes, fill)).await;
        let kept = restored.as_ref().ok().map(|volume| volume.name.clone());
        if let Err(failure) = restored.and_then(|volume| new_volume::check_named(&volume, &name)) {
            first_failure.borrow_mut().get_or_insert(failure);
            failed.cancel();
        }
        let size_bytes = backup.manifest.size_bytes;
        Some(RestoreView { backup: backup.id.clone(), volume: kept?, size_bytes, data_bytes })
    };
    let views = join_all(backups.iter().map(|backup| Box::pin(restore(backup)))).await;
    let views: Vec<_> = views.into_iter().flatten().collect();
    let Some(failure) = first_failure.take() else { return Ok(views) };
    for RestoreView { volume, .. } in views.into_iter().filter(|_| args.group) {
        eprintln!("warning: volume {volume} is restored, but not all of its group got their names");
    }
    Err(failure)
}
