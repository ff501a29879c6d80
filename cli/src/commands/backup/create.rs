//! `backup create`.

use tidewater_backup::{Backup, Mode, Opener, VolumeSet, back_up};

use super::{Location, view::BackupView, watcher};
use crate::{commands::Context, failure::Failure};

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

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let cluster = &context.cluster;
    let sources = VolumeSet::resolve(cluster, &args.source).await?;
    let mode = if args.full { Mode::Full } else { Mode::Incremental };
    let open = args.location.opener();
    let repository = (args.location.address()?, &open as Opener<'_>);
    let backups =
        Box::pin(back_up(cluster, &sources, repository, mode, || watcher("backing up"))).await?;
    if !args.full && backups.iter().any(Backup::has_read_everything_again) {
        eprintln!(
            "note: all data was read again; to read only the changes, use a policy with --repo, or back up VOLUME@SNAPSHOT and \
             keep that snapshot until the next backup"
        );
    }
    match backups.into_iter().map(BackupView::from).collect::<Vec<_>>().as_slice() {
        [single] => context.output.one(single),
        group => context.output.list(group),
    }
}
