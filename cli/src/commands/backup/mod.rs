//! `tidewater backup`.

mod args;
mod create;
mod restore;
pub(super) mod tracking;
mod view;

use tidewater_backup::{self as backup, Access, Error, ErrorKind, Lock, Retention};

use self::{
    args::{Location, RetentionArgs},
    view::BackupView,
};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    interrupt,
    output::{Format, line},
    progress::Progress,
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Back up a volume or a snapshot, storing only the chunks that the repository lacks
    Create(create::Args),
    /// Make `health` warn when a volume has no recent backup
    Expect(tracking::ExpectArgs),
    /// List the complete backups, oldest first
    List {
        /// Only backups of this volume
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
}

#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    #[command(flatten)]
    retention: RetentionArgs,
    /// Report what would be removed, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Remove the locks of other processes. A running backup then fails; no other prune may be running
    #[arg(long, conflicts_with = "dry_run")]
    break_locks: bool,
    #[command(flatten)]
    location: Location,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Create(args) => create::run(context, args).await,
        Verb::Expect(args) => tracking::expect(context, args).await,
        Verb::List { volume, location } => list(context, volume, &location).await,
        Verb::Restore(args) => restore::run(context, args).await,
        Verb::Verify { backup, location } => verify(context, backup, &location).await,
        Verb::Prune(args) => prune(context, args).await,
    }
}

/// Shows progress. The first signal stops the task at its next step, so that it can clean up, and the second ends
/// the process.
fn watcher(task: &'static str) -> impl Fn(f64) -> Result<(), Error> {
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
    let mut catalog = location.open(false).await?.catalog().await?;
    catalog
        .backups
        .retain(|b| volume.as_ref().is_none_or(|name| *name == b.manifest.source.volume));
    context.output.list(&catalog.backups.into_iter().map(BackupView::from).collect::<Vec<_>>())?;
    catalog.damaged.pop().map_or(Ok(()), |(_, failure)| Err(failure.into()))
}

async fn verify(
    context: &Context,
    only: Option<String>,
    location: &Location,
) -> Result<(), Failure> {
    let repository = location.open(false).await?;
    let verified = backup::verify(&repository, only.as_deref(), &watcher("verifying")).await?;
    context.output.one(&verified)?;
    if context.output.format == Format::Table {
        for damage in &verified.damaged {
            line(&format!("{}; affects {}", damage.problem, damage.backups.join(", ")))?;
        }
    }
    let Some(first) = verified.damaged.first() else { return Ok(()) };
    let message = format!("damaged objects: {}; {}", verified.damaged.len(), first.problem);
    Err(Failure::new(Code::Unhealthy, message).hint(
        "`tidewater backup create --full` rewrites the damaged chunks that the volume still has",
    ))
}

async fn prune(context: &Context, args: PruneArgs) -> Result<(), Failure> {
    let repository = &args.location.open(false).await?;
    let removed =
        Retention::from(args.retention).select(repository, &repository.catalog().await?)?;
    if !args.dry_run && !removed.is_empty() {
        context.confirm(&format!("Permanently remove the backups {}?", removed.join(", ")))?;
    }
    let watch = watcher("pruning");
    let pruned = if args.dry_run {
        backup::prune(repository, None, removed, &watch).await?
    } else {
        let work =
            async |lock: &Lock<'_>| backup::prune(repository, Some(lock), removed, &watch).await;
        Lock::hold(repository, Access::Prune, args.break_locks, work).await?
    };
    drop(watch);
    context.output.one(&pruned)
}
