//! `backup mount`. The command opens the repository, and passes a ticket to the mount's server. Neither needs a cluster.

use std::{io, path::PathBuf};

use serde::Serialize;
use tidewater_backup::{Backup, Found, Ticket};
use tidewater_mount::{Driver, Error, Mount, Request};

use super::{Location, slots};
use crate::{
    commands::{
        keys::VolumeKeyArgs,
        mount::{self, BrowseFlags, SERVER_VARIABLE, ScopeFlags, Wanted},
        repeat::{Changed, RepeatFlag},
    },
    failure::Failure,
    output::{Output, item, time},
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Backup id, or a volume name for its latest backup
    backup: String,
    /// Mount point; created if missing
    directory: PathBuf,
    #[command(flatten)]
    location: Location,
    #[command(flatten)]
    volume_key: VolumeKeyArgs,
    /// Accept the keys that the volume had at this backup, instead of those at its latest backup
    #[arg(long)]
    original_keys: bool,
    #[command(flatten)]
    browsing: BrowseFlags,
    /// Stay in the foreground until the backup is unmounted, which SIGTERM requests
    #[arg(long, conflicts_with = "if_not_exists")]
    foreground: bool,
    #[command(flatten)]
    repeat: RepeatFlag,
}

#[derive(Serialize)]
struct MountView {
    backup: String,
    volume: String,
    /// The time of the backup's snapshot.
    taken: String,
    directory: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<u32>,
    #[serde(rename = "logicalVolume", skip_serializing_if = "Option::is_none")]
    logical_volume: Option<String>,
    driver: Driver,
    /// Process id of the server. Null for an existing mount whose server is restarting or in another PID namespace.
    pid: Option<u32>,
}

impl MountView {
    fn new(backup: &Backup, mount: Mount, pid: Option<u32>) -> Self {
        Self {
            backup: backup.id.clone(),
            volume: backup.manifest.source.volume.clone(),
            taken: time(backup.manifest.source.snapshot_ms),
            partition: mount.partition().map(|partition| partition.number),
            logical_volume: mount.logical_volume().map(|volume| volume.name.clone()),
            directory: mount.directory.unwrap_or_default().display().to_string(),
            driver: mount.driver,
            pid,
        }
    }
}

item! {
    "BackupMount" for MountView, |self, _|
    name: self.directory;
    "BACKUP" => self.backup,
    "VOLUME" => self.volume,
    "TAKEN" => self.taken,
    "DIRECTORY" => self.directory,
}

pub(crate) async fn run(output: Output, args: &Args) -> Result<(), Failure> {
    let failed = |error: Error| {
        let failure = Failure::from(error);
        Failure { message: format!("cannot mount backup {:?}: {failure}", args.backup), ..failure }
    };
    let options = args.browsing.options().map_err(failed)?;
    if std::env::var_os(SERVER_VARIABLE).is_none() {
        let (backup, ticket) = open(args).await?;
        let name = format!("{}@{}", backup.manifest.source.volume, backup.id);
        let request = Request::new(name, Some(args.directory.clone()));
        let driver = args.browsing.driver.given();
        let wanted = Wanted { request: &request, options: &options, driver };
        if let Some(mount) = args.repeat.existing(async || wanted.find_backup()).await? {
            let pid = mount.server_pid;
            return output.one(&Changed::no(MountView::new(&backup, mount, pid)));
        }
        let ticket = serde_json::to_vec(&ticket).map_err(anyhow::Error::from)?;
        let scope = ScopeFlags::default();
        let launched = mount::launch(args.foreground, Some(&args.directory), &scope, Some(&ticket));
        return launched.await.map_err(failed);
    }
    let ticket = serde_json::from_reader(io::stdin()).map_err(anyhow::Error::from)?;
    crate::server::log::start_for_mount();
    let on_mounted = |backup: &Backup, mounted: Mount| {
        mount::note_partitions(&mounted, &options);
        // The file system is in use now, so no failure may stop the server.
        drop(output.one(&Changed::yes(MountView::new(backup, mounted, Some(std::process::id())))));
        mount::release_caller(args.foreground);
    };
    tidewater_mount::serve_backup(&ticket, &args.directory, &options, on_mounted)
        .await
        .map_err(failed)
}

async fn open(args: &Args) -> Result<(Backup, Ticket), Failure> {
    let secret = args.volume_key.secret()?;
    let repository = args.location.open(false).await?;
    let Found { mut backup, others, .. } = repository.find(&args.backup).await?;
    for other in others {
        eprintln!("note: mounting {backup}, not {other}, which has had the same name");
    }
    if !args.original_keys {
        slots::use_newest(&repository, std::slice::from_mut(&mut backup)).await?;
    }
    let ticket =
        Ticket::new(args.location.resolve(), &repository, &backup, secret.as_ref()).await?;
    Ok((backup, ticket))
}
