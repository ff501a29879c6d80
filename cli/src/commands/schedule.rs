//! `backup schedule`: runs the backup service until a signal arrives.

use std::time::Duration;

use tidewater_backup::{
    ErrorKind,
    schedule::{Schedule, Settings},
};
use tidewater_client::{Cluster, rpc};

use crate::{
    commands::{Context, backup::Location},
    failure::Failure,
    interrupt::{self, or_interrupted},
    units::Span,
};

/// The time that tasks have to delete their snapshots and locks after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("volumes").multiple(true).requires("every")))]
#[command(group(clap::ArgGroup::new("rule").multiple(true)))]
pub(crate) struct Args {
    /// Back up and prune for every policy that has this repository; see `tidewater policy`
    #[arg(long, group = "rule")]
    policies: bool,
    /// Time between the backups of a volume; `health` warns about volumes that fall behind
    #[arg(long, value_name = "DURATION", required_unless_present = "policies", requires = "volumes", value_parser = interval)]
    every: Option<Duration>,
    /// Back up each volume whose name starts with this; may be repeated
    #[arg(long = "prefix", value_name = "PREFIX", group = "volumes", value_parser = prefix)]
    prefixes: Vec<String>,
    /// Back up the volumes whose names start with this at one instant; may be repeated
    #[arg(long = "group", value_name = "PREFIX", group = "volumes", value_parser = prefix)]
    groups: Vec<String>,
    /// Keep a standby of each volume of another cluster whose name starts with this; may be repeated
    #[arg(long = "standby", value_name = "PREFIX", group = "volumes", value_parser = prefix)]
    standbys: Vec<String>,
    /// Replication factor of new standbys [default: that of the source]
    #[arg(long, value_name = "N", requires = "standbys", value_parser = clap::value_parser!(u32).range(1..=5))]
    replicas: Option<u32>,
    /// Keep the newest N backups of each backed-up volume, and remove the others
    #[arg(long, value_name = "N", group = "rule", requires = "every", value_parser = clap::value_parser!(u32).range(1..))]
    keep_last: Option<u32>,
    /// Keep backups younger than this, and each volume's newest backup; remove the others
    #[arg(long, value_name = "DURATION", group = "rule", requires = "every")]
    keep_within: Option<Span>,
    /// Time between prunes [default: 1h, or --every if that is longer]
    #[arg(long, value_name = "DURATION", requires = "rule", value_parser = interval)]
    prune_every: Option<Duration>,
    /// Backups, standby updates and other tasks to run at a time, not counting slow ones
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    parallel: u8,
    #[command(flatten)]
    location: Location,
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

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    crate::server::set_up_process();
    interrupt::defer();
    std::thread::spawn(limit_stop);
    crate::readiness::limit_wait();
    let settings = Settings {
        repo: args.location.repo.clone(),
        address: args.location.address()?,
        policies: args.policies,
        every: args.every,
        prefixes: args.prefixes,
        groups: args.groups,
        standbys: args.standbys,
        replicas: args.replicas,
        keep_last: args.keep_last,
        keep_within: args.keep_within.map(|Span(span)| span),
        prune_every: args.prune_every,
        parallel: args.parallel.into(),
        is_stopping: interrupt::is_requested,
    };
    let open = args.location.opener();
    let schedule = Schedule::new(&context.cluster, settings, &open);
    // Other errors may pass: the server may be down, or the first site may have no backups yet.
    if let Ok(Err(error)) = or_interrupted(Box::pin(async { Ok(schedule.check().await) })).await
        && matches!(error.kind, ErrorKind::Invalid | ErrorKind::Conflict)
    {
        schedule.report_refusal(&error).await;
        return Err(error.into());
    }
    let every = args.every.map(|every| tracing::field::display(Span(every)));
    tracing::info!(every, "started the schedule");
    tokio::join!(Box::pin(report_readiness(&context.cluster)), schedule.serve());
    Ok(())
}

/// Reports the service as ready once its cluster has a leader. Until then, the searches log their failures.
async fn report_readiness(cluster: &Cluster) {
    let connect = async {
        loop {
            let status = cluster.status(rpc::StatusRequest::default()).await;
            if status.is_ok_and(|status| status.leader.is_some()) {
                return Ok::<_, Failure>(());
            }
            tokio::time::sleep(CONNECT_INTERVAL).await;
        }
    };
    if or_interrupted(Box::pin(connect)).await.is_ok() {
        crate::readiness::report();
    }
}

/// Ends the process after a signal, even if the runtime waits for a thread on a hung file system.
fn limit_stop() {
    while !interrupt::is_requested() {
        std::thread::sleep(Duration::from_secs(1));
    }
    std::thread::sleep(STOP_TIMEOUT);
    tracing::warn!("exiting with unfinished requests; the next run deletes their snapshots");
    std::process::exit(0);
}
