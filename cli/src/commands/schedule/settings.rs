//! The arguments of `backup schedule`, and the state that its parts share.

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant},
};

use tidewater_backup::{Claim, Repository};
use tidewater_client::{Cluster, rpc};
use tokio::sync::Mutex;

use super::{policies::NOMINAL_INTERVAL, queue::Pace};
use crate::{
    commands::backup::{Destination, Location},
    failure::Failure,
    units::Span,
};

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("volumes").multiple(true).requires("every")))]
#[command(group(clap::ArgGroup::new("rule").multiple(true)))]
pub(crate) struct Args {
    /// Back up and prune for every policy that has this repository; see `tidewater policy`
    #[arg(long, group = "rule")]
    pub(super) policies: bool,
    /// Time between the backups of a volume; `health` warns about volumes that fall behind
    #[arg(long, value_name = "DURATION", required_unless_present = "policies", requires = "volumes", value_parser = interval)]
    pub(super) every: Option<Duration>,
    /// Back up each volume whose name starts with this; may be repeated
    #[arg(long = "prefix", value_name = "PREFIX", group = "volumes", value_parser = prefix)]
    pub(super) prefixes: Vec<String>,
    /// Back up the volumes whose names start with this at one instant; may be repeated
    #[arg(long = "group", value_name = "PREFIX", group = "volumes", value_parser = prefix)]
    pub(super) groups: Vec<String>,
    /// Keep a standby of each volume of another cluster whose name starts with this; may be repeated
    #[arg(long = "standby", value_name = "PREFIX", group = "volumes", value_parser = prefix)]
    pub(super) standbys: Vec<String>,
    /// Replication factor of new standbys [default: that of the source]
    #[arg(long, value_name = "N", requires = "standbys", value_parser = clap::value_parser!(u32).range(1..=5))]
    pub(super) replicas: Option<u32>,
    /// Keep the newest N backups of each backed-up volume, and remove the others
    #[arg(long, value_name = "N", group = "rule", requires = "every", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) keep_last: Option<u32>,
    /// Keep backups younger than this, and each volume's newest backup; remove the others
    #[arg(long, value_name = "DURATION", group = "rule", requires = "every")]
    pub(super) keep_within: Option<Span>,
    /// Time between prunes [default: 1h, or --every if that is longer]
    #[arg(long, value_name = "DURATION", requires = "rule", value_parser = interval)]
    pub(super) prune_every: Option<Duration>,
    /// Volumes or groups to work on at a time, not counting slow ones
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    parallel: u8,
    #[command(flatten)]
    pub(super) location: Location,
}

fn interval(text: &str) -> Result<Duration, String> {
    let Span(interval) = text.parse().map_err(|error| format!("{error}"))?;
    let is_valid = (Duration::from_secs(1)..=Duration::from_hours(366 * 24)).contains(&interval);
    is_valid.then_some(interval).ok_or_else(|| "expected an interval from 1s to 366d".to_owned())
}

/// Also accepts the spelling of a grant, `prod/*`.
#[expect(clippy::unnecessary_wraps, reason = "the signature of a clap value parser")]
fn prefix(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.strip_suffix('*').unwrap_or(text).to_owned())
}

pub(super) struct Schedule {
    pub(super) cluster: Cluster,
    pub(super) args: Args,
    pub(super) pace: Pace,
    /// The repository as the cluster knew it at the last search.
    pub(super) destination: RefCell<Destination>,
    opened: Mutex<Option<(Instant, Rc<Repository>)>>,
}

impl Schedule {
    pub(super) fn new(cluster: Cluster, args: Args) -> Result<Self, Failure> {
        let pace =
            Pace { every: args.every.unwrap_or(NOMINAL_INTERVAL), parallel: args.parallel.into() };
        let destination = RefCell::new(Destination::new(&args.location)?);
        Ok(Self { cluster, args, pace, destination, opened: Mutex::default() })
    }

    /// States that the schedule backs up `prefix`.
    pub(super) fn report(&self, prefix: &str, replaces_interval: bool) -> rpc::ScheduleReport {
        rpc::ScheduleReport {
            location: self.destination.borrow().address.clone(),
            prefix: prefix.to_owned(),
            every_ms: self.pace.every.as_millis() as u64,
            replaces_interval,
            ..rpc::ScheduleReport::default()
        }
    }

    /// The prefixes of the volumes that are backed up, alone or in groups.
    pub(super) fn backup_prefixes(&self) -> impl Iterator<Item = &String> {
        self.args.prefixes.iter().chain(&self.args.groups)
    }

    /// The backups under the prefixes that the schedule keeps.
    pub(super) async fn claim(&self) -> Result<Claim, Failure> {
        let mut claim = Claim::default();
        claim.cluster = self.cluster.status(rpc::StatusRequest::default()).await?.cluster;
        claim.prefixes = self.backup_prefixes().cloned().collect();
        claim.every_ms = self.pace.every.as_millis() as u64;
        claim.keep_last = self.args.keep_last;
        claim.keep_within_ms = self
            .args
            .keep_within
            .map(|Span(span)| u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
        Ok(claim)
    }

    /// Opens the repository for reading.
    pub(super) async fn repository(&self) -> Result<Rc<Repository>, Failure> {
        self.cached(async { Ok(self.args.location.open(false).await?) }).await
    }

    /// Opens the repository for writing, and returns it with its id. Fails if it has vanished or been replaced.
    pub(super) async fn own_repository(&self) -> Result<(Rc<Repository>, String), Failure> {
        let mut destination = self.destination.borrow().clone();
        let repository = self.cached(destination.open(&self.args.location)).await?;
        match destination.identify(&repository).await {
            Ok(id) => {
                self.destination.borrow_mut().address = destination.address;
                Ok((repository, id))
            }
            Err(failure) => {
                self.close().await;
                Err(failure)
            }
        }
    }

    /// Drops the open repository, because the next one at this location may have another key.
    pub(super) async fn close(&self) {
        self.opened.lock().await.take();
    }

    /// Opens the repository once per period, which notices changed keys without deriving one for each volume.
    pub(super) async fn cached(
        &self,
        open: impl Future<Output = Result<Repository, Failure>>,
    ) -> Result<Rc<Repository>, Failure> {
        let mut opened = self.opened.lock().await;
        if let Some((at, repository)) = &*opened
            && at.elapsed() < self.pace.period()
        {
            return Ok(Rc::clone(repository));
        }
        let repository = Rc::new(Box::pin(open).await?);
        *opened = Some((Instant::now(), Rc::clone(&repository)));
        Ok(repository)
    }
}
