//! The arguments that name a repository and select backups.

use tidewater_backup::{Error, Repository, Retention};

use crate::units::Span;

/// Where a repository is.
#[derive(Debug, clap::Args)]
pub(crate) struct Location {
    /// Repository: a directory, or `s3://BUCKET/PREFIX` with credentials in `AWS_ACCESS_KEY_ID` and
    /// `AWS_SECRET_ACCESS_KEY`
    #[arg(long, env = "TIDEWATER_BACKUP_REPO", value_name = "LOCATION")]
    repo: String,
    /// URL of an S3-compatible server [default: `AWS_ENDPOINT_URL`, or else Amazon S3 in `AWS_REGION`]
    #[arg(long, env = "AWS_ENDPOINT_URL_S3", value_name = "URL")]
    s3_endpoint: Option<String>,
}

impl Location {
    pub(super) async fn open(&self, create: bool) -> Result<Repository, Error> {
        let location = tidewater_backup::Location::new(&self.repo, self.s3_endpoint.as_deref());
        Repository::open(&location, create).await
    }
}

/// Selects the backups to remove. The default removes none.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("rule").multiple(true)))]
pub(super) struct RetentionArgs {
    /// Keep the newest N backups of each volume, and remove the others
    #[arg(long, value_name = "N", group = "rule", value_parser = clap::value_parser!(u32).range(1..))]
    keep_last: Option<u32>,
    /// Keep backups younger than this, and each volume's newest backup; remove the others
    #[arg(long, value_name = "DURATION", group = "rule")]
    keep_within: Option<Span>,
    /// Apply --keep-last and --keep-within only to this volume
    #[arg(long, requires = "rule")]
    volume: Option<String>,
    /// Remove this backup; may be repeated
    #[arg(long = "backup", value_name = "ID")]
    backups: Vec<String>,
}

impl From<RetentionArgs> for Retention {
    fn from(args: RetentionArgs) -> Self {
        let mut retention = Self::default();
        retention.keep_last = args.keep_last;
        retention.keep_within = args.keep_within.map(|Span(span)| span);
        retention.volume = args.volume;
        retention.backups = args.backups;
        retention
    }
}
