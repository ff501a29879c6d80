//! `backup restore`. The volume gets its name only once it is complete.

use tidewater_client::{MetaCode, Open, gateway::GatewayError, rpc};

use super::{view::RestoreView, watcher};
use crate::{
    backup::{self, Backup, Location, Repository, Watcher},
    commands::Context,
    failure::{Code, Failure},
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Backup id, or a volume name for its latest backup
    backup: String,
    /// Name of the new volume
    volume: String,
    /// Replicas per segment [default: as the original volume]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=5))]
    replicas: Option<u32>,
    #[command(flatten)]
    location: Location,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let repository = Repository::open(&args.location, false).await?;
    let backup = repository.find(&args.backup).await?;
    let (cluster, manifest, name) = (&context.cluster, &backup.manifest, args.volume);
    match cluster.get_volume(rpc::GetVolumeRequest { name: name.clone() }).await {
        Err(error) if error.code == MetaCode::NotFound => {}
        Err(error) => return Err(error.into()),
        Ok(_) => {
            return Err(Failure::new(Code::Conflict, format!("volume {name} already exists"))
                .hint("a restore never overwrites a volume; choose another name"));
        }
    }
    let watch = watcher("restoring")?;
    let flushes = manifest.source.flush_durability;
    let request = rpc::CreateVolumeRequest {
        // Embedding the final name has it validated before any data is written.
        name: temporary_name(&name),
        size_bytes: manifest.size_bytes,
        replicas: args.replicas.unwrap_or(manifest.source.replicas),
        durability: if flushes { rpc::Durability::Flush } else { rpc::Durability::Sync }.into(),
    };
    let temporary = cluster.create_volume(request).await?;
    if let Err(failure) = fill(context, &repository, &backup, &temporary.name, &watch).await {
        if let Err(error) = discard(context, &temporary).await {
            eprintln!("warning: the incomplete volume {} remains: {error}", temporary.name);
        }
        return Err(failure);
    }
    drop(watch);
    let request = rpc::RenameVolumeRequest { name: temporary.name.clone(), to: name };
    let restored = cluster.rename_volume(request).await.map_err(|error| {
        Failure::from(error)
            .hint(format!("the data is restored; rename the volume {}", temporary.name))
    })?;
    context.output.one(&RestoreView {
        volume: restored.name,
        size_bytes: manifest.size_bytes,
        data_bytes: manifest.data_bytes(),
        backup: backup.id,
    })
}

fn temporary_name(name: &str) -> String {
    let start: String = name.chars().take(48).collect();
    format!("{start}.restoring-{:08x}", rand::random::<u32>())
}

async fn fill(
    context: &Context,
    repository: &Repository,
    backup: &Backup,
    name: &str,
    watch: Watcher<'_>,
) -> Result<(), Failure> {
    let options = Open::exclusive().program("tidewater", "restore");
    let volume = context.cluster.volume(name).open(options).await.map_err(GatewayError::Open)?;
    let restored = backup::restore(repository, backup, &volume, watch).await;
    let closed = volume.close().await.map_err(anyhow::Error::from);
    restored?;
    Ok(closed?)
}

async fn discard(context: &Context, volume: &rpc::Volume) -> Result<(), Failure> {
    let request = rpc::DeleteVolumeRequest { name: volume.name.clone(), keep_seconds: 0 };
    context.cluster.delete_volume(request).await?;
    context.cluster.purge_volume(rpc::PurgeVolumeRequest { id: volume.id }).await?;
    Ok(())
}
