//! `backup restore --live` and `--resume`. The volumes have their names at once, and are never purged.

use tidewater_backup::{LiveBackup, Repository};
use tidewater_client::{Cluster, live::Ended, rpc};

use super::{restore::Target, view::RestoreView};
use crate::{
    commands::live,
    failure::{Code, Failure},
};

/// How long the volumes of a group that could not be created entirely stay in the trash.
const TRASH_SECONDS: u64 = 24 * 3600;

/// Creates the volumes of one backup or group. If that fails, the created ones go to the trash, unless they are in use.
pub(super) async fn begin(
    cluster: &Cluster,
    repository: &Repository,
    address: &str,
    targets: &[Target],
) -> Result<(), Failure> {
    let mut created = Vec::new();
    for Target { backup, request, .. } in targets {
        let source = LiveBackup::new(repository, address, backup.clone());
        match source.begin(cluster, request.clone()).await {
            Ok(volume) => created.push(volume),
            Err(error) => {
                for volume in created {
                    discard(cluster, volume).await;
                }
                return Err(explain(error));
            }
        }
    }
    Ok(())
}

fn explain(error: tidewater_backup::Error) -> Failure {
    use tidewater_backup::ErrorKind::{NoSpace, Refused, Storage};
    if !matches!(error.kind, NoSpace | Refused | Storage) {
        return error.into();
    }
    Failure::from(error)
        .hint("a live restore must write to the repository, to keep prunes from removing the backup; a plain one need not")
}

async fn discard(cluster: &Cluster, rpc::Volume { name, id, .. }: rpc::Volume) {
    let request =
        rpc::DeleteVolumeRequest { name: name.clone(), keep_seconds: TRASH_SECONDS, volume_id: id };
    if let Err(error) = cluster.delete_volume(request).await {
        eprintln!("warning: volume {name} remains without the rest of its group: {error}");
    }
}

/// An unfinished restore, and the backup from which to continue it.
pub(super) struct Unfinished<'a> {
    volume: String,
    restore: rpc::LiveRestore,
    source: LiveBackup<'a>,
}

impl<'a> Unfinished<'a> {
    /// Returns `None` if the volume has all its data. `backup` replaces the recorded one, which the cluster may have lost.
    pub(super) async fn find(
        cluster: &Cluster,
        repository: &'a Repository,
        address: &str,
        volume: &str,
        backup: Option<&str>,
    ) -> Result<Option<Self>, Failure> {
        let row = cluster.get_volume(rpc::GetVolumeRequest { name: volume.to_owned() }).await?;
        let Some(restore) = row.restore else { return Ok(None) };
        if restore
            .source
            .as_ref()
            .is_some_and(|source| source.kind() != rpc::LiveSourceKind::Backup)
        {
            return Err(Failure::new(
                Code::Conflict,
                format!("volume {volume:?} is being imported"),
            )
            .hint("use `tidewater volume import --resume`"));
        }
        let Some(id) = backup.or(restore.source.as_ref().map(|source| source.id.as_str())) else {
            let message =
                format!("the cluster has lost the record of the backup behind volume {volume:?}");
            return Err(Failure::new(Code::Usage, message)
                .hint("add the backup's id; the names in the repository's directory `live-restores` begin with it"));
        };
        let source = LiveBackup::new(repository, address, repository.find(id).await?.backup);
        Ok(Some(Self { volume: volume.to_owned(), restore, source }))
    }

    fn view(&self) -> RestoreView {
        RestoreView::new(self.source.backup(), self.volume.clone())
    }
}

/// Runs the jobs of `volumes` to their end. Calls `usable` once all of them serve I/O.
pub(super) async fn resume(
    cluster: &Cluster,
    repository: &Repository,
    address: &str,
    volumes: &[String],
    usable: impl FnOnce(Vec<RestoreView>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut unfinished = Vec::new();
    for volume in volumes {
        unfinished.extend(Unfinished::find(cluster, repository, address, volume, None).await?);
    }
    run(cluster, unfinished, usable).await
}

pub(super) async fn run(
    cluster: &Cluster,
    unfinished: Vec<Unfinished<'_>>,
    usable: impl FnOnce(Vec<RestoreView>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let views: Vec<_> = unfinished.iter().map(Unfinished::view).collect();
    if views.is_empty() {
        return usable(views);
    }
    let mut restores = Vec::new();
    let mut jobs = Vec::new();
    for Unfinished { volume, restore, source } in unfinished {
        // The volume needs its job more than the backup needs protection.
        if let Err(error) = source.protect(cluster, &restore).await {
            eprintln!("warning: a prune could remove the backup during this restore: {error}");
        }
        restores.push(restore);
        jobs.push((volume, source));
    }
    let ended = Box::pin(live::run(cluster, &jobs, || usable(views))).await?;
    for (((_, source), restore), ended) in jobs.iter().zip(&restores).zip(ended) {
        if ended == Ended::Finished {
            // Otherwise the cluster's next prune releases the backup.
            source.release(cluster, restore).await.ok();
        }
    }
    Ok(())
}
