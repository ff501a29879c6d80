//! The cluster's record of each volume's backups: `backup expect` and `forget`, and the report of a finished backup.

use std::{fmt, time::Duration};

use serde::Serialize;
use tidewater_backup::Backup;
use tidewater_client::{Cluster, MetaCode, MetaError, rpc};

use super::Location;
use crate::{commands::Context, failure::Failure, output::time, units::Span};

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("interval").required(true)))]
pub(crate) struct ExpectArgs {
    /// Volume name
    volume: String,
    /// Time between backups; a backup is overdue when its snapshot is 1.5 times as old
    #[arg(long, group = "interval", value_name = "DURATION")]
    every: Option<Span>,
    /// Stop expecting backups
    #[arg(long, group = "interval")]
    clear: bool,
}

pub(super) async fn expect(context: &Context, args: ExpectArgs) -> Result<(), Failure> {
    let every_ms = match args.every.filter(|_| !args.clear) {
        // An interval of 0 would clear the expectation.
        Some(Span(every)) => (every.as_millis() as u64).max(1),
        None => 0,
    };
    let request = rpc::ExpectBackupsRequest { volume: args.volume, every_ms };
    context.cluster.expect_backups(request).await?;
    context.output.done()
}

pub(super) async fn forget(context: &Context, location: &Location) -> Result<(), Failure> {
    let request = rpc::ForgetRepositoryRequest { location: location.address()? };
    context.cluster.forget_repository(request).await.map_err(|error| match error.code {
        MetaCode::NotFound => Failure::from(error)
            .hint("give the schedule's --repo and S3 endpoint, as `tidewater health` shows them"),
        _ => error.into(),
    })?;
    context.output.done()
}

/// The volumes under `prefix` that the caller may use, and the time by the leader's clock.
pub(in crate::commands) async fn protection(
    cluster: &Cluster,
    prefix: &str,
) -> Result<(Vec<rpc::VolumeProtection>, u64), MetaError> {
    let mut volumes = Vec::new();
    let mut after = String::new();
    loop {
        let request = rpc::ListProtectionRequest { prefix: prefix.to_owned(), after };
        let page = cluster.list_protection(request).await?;
        volumes.extend(page.volumes);
        if page.next.is_empty() {
            return Ok((volumes, page.now_ms));
        }
        after = page.next;
    }
}

/// Reports a complete backup to the cluster. The backup is usable regardless, so a failure is only a warning.
pub(in crate::commands) async fn record(
    cluster: &Cluster,
    backup: &Backup,
    location: &str,
    repository: &str,
) {
    let source = &backup.manifest.source;
    let request = rpc::RecordBackupRequest {
        volume: source.volume_id,
        backup: backup.id.clone(),
        snapshot_id: source.snapshot_id,
        snapshot_ms: source.snapshot_ms,
        location: location.to_owned(),
        repository: repository.to_owned(),
    };
    if let Err(error) = cluster.record_backup(request).await {
        eprintln!("warning: the backup is complete, but the cluster has not recorded it: {error}");
    }
}

/// A volume's backups, for `volume show` and `volume list`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StatusView {
    last: Option<LastView>,
    every_ms: Option<u64>,
    overdue: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LastView {
    id: String,
    snapshot_created: String,
    finished: String,
}

impl From<&rpc::BackupStatus> for StatusView {
    fn from(status: &rpc::BackupStatus) -> Self {
        let last = status.last.as_ref().map(|last| LastView {
            id: last.id.clone(),
            snapshot_created: time(last.snapshot_ms),
            finished: time(last.finished_ms),
        });
        let every_ms = (status.every_ms != 0).then_some(status.every_ms);
        Self { last, every_ms, overdue: status.overdue }
    }
}

impl fmt::Display for StatusView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.last {
            Some(LastView { id, snapshot_created, finished }) => {
                write!(f, "last backup: {id}, data of {snapshot_created}, finished {finished}")?;
            }
            None => f.write_str("last backup: none")?,
        }
        match self.every_ms {
            Some(ms) => write!(f, "; expected every {}", Span(Duration::from_millis(ms))),
            None => Ok(()),
        }
    }
}
