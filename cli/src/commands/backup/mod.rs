//! `tidewater backup`.

mod args;
mod create;
mod key;
mod live;
pub(crate) mod mount;
pub(super) mod policy;
mod restore;
mod restore_all;
pub(crate) mod slots;
pub(super) mod tracking;
mod view;

use tidewater_backup::{
    self as backup, Access, Catalog, Error, ErrorKind, Lock, Retention, Selection,
};

use tidewater_proto::units::counted;

pub(crate) use self::args::{KEY_FILE, Location, PASSPHRASE_FILE};
use self::{args::RetentionArgs, view::BackupView};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    interrupt,
    output::{Format, escaped, line},
    progress::Progress,
};

/// How long a command that needs no cluster waits for one.
const CLUSTER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Back up volumes or snapshots, storing only the chunks that the repository lacks
    Create(create::Args),
    /// Make `health` warn when a volume has no recent backup
    Expect(tracking::ExpectArgs),
    /// Stop expecting scheduled backups and updates at a location, and accept another repository there
    Forget {
        #[command(flatten)]
        location: Location,
    },
    /// List the complete backups, oldest first
    List {
        /// Only backups of the volumes that have had this name
        #[arg(long)]
        volume: Option<String>,
        #[command(flatten)]
        location: Location,
    },
    /// Restore a backup as a new volume, in any cluster
    Restore(restore::Args),
    /// Read backups and check their hashes; exit with code 6 if anything is damaged
    Verify {
        /// Backup id, or a volume name for its latest backup [default: all backups]
        backup: Option<String>,
        #[command(flatten)]
        location: Location,
    },
    /// Remove the selected backups, and the chunks that no backup needs
    Prune(PruneArgs),
    /// Manage the keys of an encrypted repository
    #[command(subcommand)]
    Key(key::Verb),
}

#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    #[command(flatten)]
    retention: RetentionArgs,
    /// Remove the backups that this policy no longer keeps; --keep-last and --keep-within skip those of policies
    #[arg(long, value_name = "NAME", conflicts_with_all = ["rule", "volume", "backups"])]
    policy: Option<String>,
    /// Report what would be removed, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Remove the locks of other processes. A running backup, prune or restore may then fail
    #[arg(long, conflicts_with = "dry_run")]
    break_locks: bool,
    #[command(flatten)]
    location: Location,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Create(args) => create::run(context, args).await,
        Verb::Expect(args) => tracking::expect(context, args).await,
        Verb::Forget { location } => tracking::forget(context, &location).await,
        Verb::List { volume, location } => list(context, volume, &location).await,
        Verb::Restore(args) => restore::run(context, args).await,
        Verb::Verify { backup, location } => verify(context, backup, &location).await,
        Verb::Prune(args) => prune(context, args).await,
        Verb::Key(verb) => key::run(context, verb).await,
    }
}

/// Shows progress. The first signal stops the task at its next step, so that it can clean up, and the second ends
/// the process.
pub(crate) fn watcher(task: &'static str) -> impl Fn(f64) -> Result<(), Error> {
    interrupt::defer();
    let progress = Progress::start(task);
    move |done| {
        if interrupt::is_requested() {
            return Err(Error::new(ErrorKind::Interrupted, format!("interrupted while {task}")));
        }
        progress.set(done);
        Ok(())
    }
}

async fn list(
    context: &Context,
    volume: Option<String>,
    location: &Location,
) -> Result<(), Failure> {
    let repository = location.open(false).await?;
    let mut catalog = repository.catalog().await?;
    let backups = match volume {
        Some(name) => catalog.of_volumes_named(&name),
        None => std::mem::take(&mut catalog.backups),
    };
    let backups = backup::oldest_first(backups);
    let integrity = repository.integrity(&backups).await?;
    let views = backups.into_iter().map(BackupView::from).zip(integrity);
    context
        .output
        .list(&views.map(|(view, known)| view.with_integrity(known)).collect::<Vec<_>>())?;
    catalog.damaged.pop().map_or(Ok(()), |(_, failure)| Err(failure.into()))
}

async fn verify(
    context: &Context,
    only: Option<String>,
    location: &Location,
) -> Result<(), Failure> {
    let repository = location.open(false).await?;
    let verified = backup::verify(&repository, only.as_deref(), &watcher("verifying")).await?;
    if verified.had_damage && verified.marking_failure.is_none() {
        report_integrity(context, &repository, location).await;
    }
    context.output.one(&verified)?;
    if context.output.format == Format::Table {
        for damage in &verified.damaged {
            let backups = damage.backups.join(", ");
            let affected = if backups.is_empty() { "only that key" } else { &backups };
            line(&format!("{}; affects {affected}", damage.problem))?;
        }
    }
    let Some(first) = verified.damaged.first() else { return Ok(()) };
    let message = format!("damaged objects: {}; {}", verified.damaged.len(), first.problem);
    let manifests = verified.damaged.iter().filter(|damage| damage.is_manifest());
    let removal = backup::removal_hint(manifests.flat_map(|damage| &damage.backups));
    let hint = if first.is_manifest() {
        removal.as_str()
    } else if first.backups.is_empty() {
        "remove the key with `tidewater backup key remove`, and add it again"
    } else if let Some(cause) = &verified.marking_failure {
        eprintln!("warning: cannot mark the damage, so later backups can inherit it: {cause}");
        "`tidewater backup create --full` rewrites the damaged chunks that the volume still has"
    } else {
        "the next `tidewater backup create` rewrites the damaged chunks that the volume still has"
    };
    Err(Failure::new(Code::Unhealthy, message).hint(hint))
}

/// Updates the cluster's finding at once. Failures are ignored, because neither `verify` nor `prune` needs a cluster.
async fn report_integrity(context: &Context, repository: &backup::Repository, location: &Location) {
    let status = context.cluster.status(tidewater_client::rpc::StatusRequest::default());
    if let Ok(Ok(_)) = tokio::time::timeout(CLUSTER_TIMEOUT, status).await
        && let Ok(address) = location.address()
    {
        Box::pin(backup::report_integrity(&context.cluster, repository, &address)).await.ok();
    }
}

async fn prune(context: &Context, args: PruneArgs) -> Result<(), Failure> {
    let repository = &args.location.open(false).await?;
    let retention = Retention::from(args.retention);
    let select = async |lock: Option<&Lock<'_>>, catalog: &Catalog| -> Result<_, Failure> {
        let Some(name) = &args.policy else {
            return Ok(retention.select(repository, lock, catalog).await?);
        };
        let rules = policy::retention_at(&context.cluster, name, &args.location.address()?).await?;
        Ok(Selection::from(rules.select(catalog)))
    };
    // The question comes before the lock, so that a prompt does not hold up backups.
    let mut confirmed = None;
    if !args.dry_run && !context.yes && (retention.can_remove() || args.policy.is_some()) {
        let removed = select(None, &repository.catalog().await?).await?.removed;
        if !removed.is_empty() {
            context.confirm(&format!("Permanently remove the backups {}?", removed.join(", ")))?;
        }
        confirmed = Some(removed);
    }
    let watch = watcher("pruning");
    let run = async |lock: Option<&Lock<'_>>| {
        let catalog = repository.catalog().await?;
        let mut selection = select(lock, &catalog).await?;
        for (claim, file) in &selection.binding {
            eprintln!(
                "note: the schedule for {:?} keeps further backups; --backup removes them, and if the schedule has \
                 been retired, delete {} from the repository",
                claim.prefixes,
                escaped(file)
            );
        }
        selection
            .removed
            .retain(|id| confirmed.as_ref().is_none_or(|ids| ids.binary_search(id).is_ok()));
        backup::prune(repository, lock, catalog, selection, &watch).await.map_err(Failure::from)
    };
    let pruned = if args.dry_run {
        run(None).await?
    } else {
        let work = async |lock: &Lock<'_>| {
            lock.release_abandoned_pins(&context.cluster).await?;
            run(Some(lock)).await
        };
        Lock::hold(repository, Access::Prune, args.break_locks, work).await?
    };
    drop(watch);
    let backups = pruned.retained_backups.len();
    let objects = pruned.retained_objects;
    if backups + objects > 0 {
        eprintln!(
            "warning: the server refused to delete {} and {}; \
             prune again when their retention has ended, or check the bucket's policy",
            counted(backups, "backup"),
            counted(objects, "object")
        );
    }
    for id in &pruned.spared_backups {
        eprintln!("note: backup {id} is kept, because it is being restored or is mounted");
    }
    for id in &pruned.last_good_backups {
        eprintln!(
            "warning: backup {id} is kept, because newer ones are damaged; --backup removes it"
        );
    }
    if pruned.had_damage && !pruned.dry_run {
        report_integrity(context, repository, &args.location).await;
    }
    context.output.one(&pruned)
}
