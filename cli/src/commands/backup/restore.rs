//! `backup restore`. Without `--live`, volumes get their names only once all of them are complete.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use futures::future::join_all;
use tidewater_backup::{self as backup, Backup, Manifest, Repository};
use tidewater_client::{Cluster, Volume, keys::Encryption, rpc};
use tokio::sync::Barrier;
use tokio_util::sync::CancellationToken;

use super::{
    Location,
    live::{self, Unfinished},
    restore_all, slots,
    view::RestoreView,
    watcher,
};
use crate::{
    commands::{
        Context,
        labels::LabelArgs,
        new_volume::{self, Keys, Wanted},
        repeat::{Changed, RepeatFlag},
        volume,
    },
    failure::{Code, Failure},
};

const PLACEHOLDER: &str = "{}";

#[derive(Debug, clap::Args)]
#[command(mut_arg("labels", |arg| arg.conflicts_with_all(["resume", "all"])))]
#[command(mut_arg("if_not_exists", |arg| arg.conflicts_with("resume")))]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Args {
    /// Backup id, or a volume name for its latest backup
    #[arg(required_unless_present_any = ["resume", "all"])]
    backup: Option<String>,
    /// Name of the new volume; with --group, a pattern in which {} stands for each original name
    #[arg(required_unless_present_any = ["resume", "all"])]
    volume: Option<String>,
    /// Make the volume usable at once, and fetch missing data on demand. The command must run until all data is copied
    #[arg(long)]
    live: bool,
    /// Continue the live restore of this volume, in place of any running job; may be repeated
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["volume", "group", "replicas", "original_keys"])]
    resume: Vec<String>,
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
    labels: LabelArgs,
    /// Omit the labels that the volume had at this backup
    #[arg(long, conflicts_with_all = ["resume", "all"])]
    no_original_labels: bool,
    #[command(flatten)]
    repeat: RepeatFlag,
    #[command(flatten)]
    whole: restore_all::Args,
    #[command(flatten)]
    location: Location,
}

/// A backup, and the volume to restore it as.
pub(super) struct Target {
    pub(super) backup: Backup,
    pub(super) request: rpc::CreateVolumeRequest,
    /// Whether the restored data is dropped if another volume takes the name first.
    if_not_exists: bool,
}

impl Target {
    pub(super) fn new(backup: Backup, name: String, replicas: Option<u32>) -> Self {
        let Manifest { source, size_bytes, .. } = &backup.manifest;
        let flushes = source.flush_durability;
        let request = rpc::CreateVolumeRequest {
            name,
            size_bytes: *size_bytes,
            replicas: replicas.unwrap_or(source.replicas),
            durability: if flushes { rpc::Durability::Flush } else { rpc::Durability::Sync }.into(),
            labels: source.labels.clone(),
        };
        Self { backup, request, if_not_exists: false }
    }
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    if args.whole.all {
        let method = restore_all::Method { is_live: args.live, replicas: args.replicas };
        return Box::pin(restore_all::run(context, &args.whole, &args.location, method)).await;
    }
    let (Some(wanted), Some(name)) = (&args.backup, &args.volume) else {
        return Box::pin(resume(context, &args)).await;
    };
    if args.group && !name.contains(PLACEHOLDER) {
        return Err(Failure::new(Code::Usage, "with --group, the new name must contain {}")
            .hint("'{}' keeps the original names, and '{}-restored' adds a suffix"));
    }
    let labels = args.labels.checked()?;
    let repository = args.location.open(false).await?;
    let cluster = &context.cluster;
    let cluster_id = backup::records::cluster_id(cluster).await?;
    let (backup::Found { backup, others, .. }, doubt) =
        repository.find_readable(wanted, Some(&cluster_id)).await?;
    if let Some(doubt) = doubt {
        let command = command_with_id(wanted, &backup.id);
        return Err(Failure::from(doubt)
            .hint(format!("to restore the newest readable backup, run `{command}`")));
    }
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
    if !args.original_keys {
        slots::use_newest(&repository, &mut backups).await?;
    }
    let mut targets = Vec::new();
    for backup in backups {
        let original = &backup.manifest.source.volume;
        let name = if args.group { name.replace(PLACEHOLDER, original) } else { name.clone() };
        let mut target = Target::new(backup, name, args.replicas);
        if args.no_original_labels {
            target.request.labels.clear();
        }
        target.request.labels.extend(labels.clone());
        target.if_not_exists = args.repeat.is_set() && !args.group;
        targets.push(target);
    }
    let find = async || find(cluster, &targets, &args).await;
    let check_free = async || {
        for target in &targets {
            new_volume::check_free(cluster, &target.request.name).await?;
        }
        Ok::<_, Failure>(())
    };
    // A group fails if it loses a race, because its members could otherwise come from different backups.
    if !args.live && !args.group {
        let create = async || {
            check_free().await?;
            plain(cluster, &repository, &targets).await
        };
        return print(context, args.repeat.ensure(find, create).await?, false);
    }
    if let Some(views) = args.repeat.existing(find).await? {
        return print(context, Changed::no(views), args.group);
    }
    check_free().await?;
    let print = |views| print(context, Changed::yes(views), args.group);
    if !args.live {
        return print(plain(cluster, &repository, &targets).await?);
    }
    let address = args.location.address()?;
    Box::pin(live::begin(cluster, &repository, &address, &targets)).await?;
    let volumes: Vec<_> = targets.iter().map(|target| target.request.name.clone()).collect();
    Box::pin(live::resume(cluster, &repository, &address, &volumes, print)).await
}

/// Describes the targets if all of them exist. Their data is not compared, because it may have changed since.
async fn find(
    cluster: &Cluster,
    targets: &[Target],
    args: &Args,
) -> Result<Option<Vec<RestoreView>>, Failure> {
    let mut views = Vec::new();
    for Target { backup, request, .. } in targets {
        let wanted = Wanted {
            size_bytes: Some(request.size_bytes),
            replicas: args.replicas,
            durability: Some(request.durability()),
            keys: Keys::Restored(backup.manifest.source.keys.as_ref()),
            labels: args.labels.checked()?,
            ..Wanted::default()
        };
        let Some(volume) = wanted.find(cluster, &request.name).await? else { return Ok(None) };
        views.push(RestoreView::new(backup, volume.name));
    }
    Ok(Some(views))
}

fn print(
    context: &Context,
    views: Changed<Vec<RestoreView>>,
    is_list: bool,
) -> Result<(), Failure> {
    match &views.each(|view| view)[..] {
        [view] if !is_list => context.output.one(view),
        [] => Ok(()),
        views => context.output.list(views),
    }
}

/// The systemd unit gives up at exit code 3, which a deleted volume must cause whatever the state of the repository. A
/// missing repository must not cause it, because its disk may yet be mounted.
async fn resume(context: &Context, args: &Args) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let print = |views| print(context, Changed::yes(views), args.resume.len() > 1);
    let mut volumes = Vec::new();
    for name in args.resume.iter().collect::<BTreeSet<_>>() {
        if volume::get(context, name).await?.restore.is_some() {
            volumes.push(name);
        } else {
            eprintln!("note: volume {name:?} has no unfinished live restore");
        }
    }
    if volumes.is_empty() {
        return print(Vec::new());
    }
    let retryable = |failure: Failure| match failure.code {
        Code::NotFound => Failure { code: Code::Other, ..failure },
        _ => failure,
    };
    let repository = args.location.open(false).await.map_err(|error| retryable(error.into()))?;
    let address = args.location.address()?;
    let mut unfinished = Vec::new();
    for name in volumes {
        let found = Unfinished::find(cluster, &repository, &address, name, args.backup.as_deref());
        unfinished.extend(found.await.map_err(retryable)?);
    }
    live::run(cluster, unfinished, print).await
}

/// Restores one volume or group completely, while prunes spare its backups.
pub(super) async fn plain(
    cluster: &Cluster,
    repository: &Repository,
    targets: &[Target],
) -> Result<Vec<RestoreView>, Failure> {
    let backups: Vec<_> = targets.iter().map(|target| target.backup.clone()).collect();
    let warn =
        |error| eprintln!("warning: a prune could remove the backup during this restore: {error}");
    let restore = Box::pin(restore_together(cluster, repository, targets));
    backup::protect(repository, &backups, warn, restore).await
}

/// Runs one job per backup. The first failure stops the others, which then purge their volumes.
async fn restore_together(
    cluster: &Cluster,
    repository: &Repository,
    targets: &[Target],
) -> Result<Vec<RestoreView>, Failure> {
    let watch = watcher("restoring");
    let total_bytes: u64 = targets.iter().map(|target| target.backup.manifest.data_bytes()).sum();
    let all_written = Barrier::new(targets.len());
    let failed = CancellationToken::new();
    let done_bytes = Cell::new(0_u64);
    let first_failure = RefCell::new(None);
    let restore = async |Target { backup, request, if_not_exists }: &Target| {
        let request = request.clone();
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
        let named =
            async { new_volume::check_named(cluster, &restored?, &name, *if_not_exists).await };
        if let Err(failure) = named.await {
            first_failure.borrow_mut().get_or_insert(failure);
            failed.cancel();
        }
        Some(RestoreView::new(backup, kept?))
    };
    let views = join_all(targets.iter().map(|target| Box::pin(restore(target)))).await;
    let views: Vec<_> = views.into_iter().flatten().collect();
    let Some(failure) = first_failure.take() else { return Ok(views) };
    for RestoreView { volume, .. } in views.into_iter().filter(|_| targets.len() > 1) {
        eprintln!("warning: volume {volume} is restored, but not all of its group got their names");
    }
    Err(failure)
}

/// This process's command line, with `id` in the place of the volume name `wanted`.
fn command_with_id(wanted: &str, id: &str) -> String {
    const PATH_OPTIONS: [&str; 3] = ["--repo", "--key-file", "--passphrase-file"];
    let mut words: Vec<_> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let verb = words.iter().position(|word| word == "restore").unwrap_or_default();
    let is_name =
        |&at: &usize| words[at] == wanted && !PATH_OPTIONS.contains(&words[at - 1].as_str());
    if let Some(at) = (verb + 1..words.len()).find(is_name) {
        id.clone_into(&mut words[at]);
    }
    let words: Vec<_> = words.iter().map(|word| tidewater_proto::shell::quoted(word)).collect();
    format!("tidewater {}", words.join(" "))
}
