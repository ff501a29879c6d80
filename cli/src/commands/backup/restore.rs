//! `backup restore`. The volume gets its name only once it is complete.

use tidewater_backup as backup;
use tidewater_client::{MetaCode, Volume, rpc};

use super::{Location, view::RestoreView, watcher};
use crate::{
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
    let repository = args.location.open(false).await?;
    let backup::Found { backup, others, .. } = repository.find(&args.backup).await?;
    for other in others {
        eprintln!("note: restoring {backup}, not {other}, which has had the same name");
    }
    let (cluster, manifest, name) = (&context.cluster, &backup.manifest, args.volume);
    match cluster.get_volume(rpc::GetVolumeRequest { name: name.clone() }).await {
        Err(error) if error.code == MetaCode::NotFound => {}
        Err(error) => return Err(error.into()),
        Ok(_) => {
            return Err(Failure::new(Code::Conflict, format!("volume {name} already exists"))
                .hint("a restore never overwrites a volume; choose another name"));
        }
    }
    let watch = watcher("restoring");
    let flushes = manifest.source.flush_durability;
    let request = rpc::CreateVolumeRequest {
        name: name.clone(),
        size_bytes: manifest.size_bytes,
        replicas: args.replicas.unwrap_or(manifest.source.replicas),
        durability: if flushes { rpc::Durability::Flush } else { rpc::Durability::Sync }.into(),
    };
    let data_bytes = manifest.data_bytes();
    let fill = async |volume: &Volume, report: &dyn Fn(u64)| {
        let watch = |done: f64| {
            report((done * data_bytes as f64) as u64);
            watch(done)
        };
        backup::restore(&repository, &backup, volume, &watch).await.map_err(Failure::from)
    };
    let restored = cluster.import_volume(request, data_bytes, fill).await?;
    drop(watch);
    if restored.name != name {
        return Err(Failure::new(Code::Conflict, format!("volume {name} was created meanwhile"))
            .hint(format!("the data is restored; rename the volume {}", restored.name)));
    }
    context.output.one(&RestoreView {
        volume: restored.name,
        size_bytes: manifest.size_bytes,
        data_bytes,
        backup: backup.id,
    })
}
