//! The cluster's record of each volume's backups: `backup expect` and `forget`, and the report of a finished backup.

use std::{fmt, time::Duration};

use serde::Serialize;
use tidewater_client::{MetaCode, rpc};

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
