//! `tidewater host`: lists hosts, takes them out for maintenance and removes them.

pub(crate) mod names;
mod tables;
mod view;

use std::{
    io::Write as _,
    time::{Duration, Instant},
};

use clap::Subcommand;
use tidewater_client::MetaError;
use tidewater_proto::{rpc, units::counted};

use self::{
    names::HostNames,
    view::{HostView, processes},
};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    interrupt,
    output::escaped,
    units::Span,
};

/// How long `--down-only` watches a process, because a stall of a few seconds also shows as down.
const DOWN_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between two reports of what a command waits for.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the hosts with their roles
    List,
    /// Take a host out for maintenance, and back
    #[command(subcommand)]
    Maintenance(MaintenanceVerb),
    /// Remove a host, dead or alive, with its meta node, replicas, attachments and certificates
    ///
    /// A live host is drained first. The command shows what it waits for, refuses to lose data, and continues where it
    /// stopped if it is repeated.
    Remove(RemoveArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum MaintenanceVerb {
    /// Check that the cluster can do without a host, move its work away, and return once it may be stopped
    #[command(alias = "enter")]
    Start {
        /// Host name
        host: String,
        /// How long the host may be down before its data is rebuilt on other hosts
        #[arg(long, default_value = "1h", value_name = "DURATION")]
        rebuild_after: Span,
        /// Continue even if stopping the host will make volumes or the meta nodes unavailable
        #[arg(long)]
        force: bool,
    },
    /// Wait until a host is up, return it to service, and wait until its replicas have caught up
    #[command(aliases = ["exit", "stop"])]
    End {
        /// Host name
        host: String,
        /// Wait for nothing; if the host is down, its data is rebuilt on other hosts
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Host name
    host: String,
    /// Remove only its chunkservers and meta nodes that stay down for 10s, as after a reinstallation
    #[arg(long)]
    down_only: bool,
    /// End an unfinished removal, and keep the host
    #[arg(long, conflicts_with = "down_only")]
    cancel: bool,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let hosts = context.cluster.list_hosts(rpc::Empty {}).await?.hosts;
    match verb {
        Verb::List => {
            return context.output.list(&hosts.iter().map(HostView::from).collect::<Vec<_>>());
        }
        Verb::Maintenance(verb) => maintain(context, &hosts, verb).await?,
        Verb::Remove(args) => remove(context, &hosts, &args).await?,
    }
    context.output.done()
}

fn find(hosts: &[rpc::Host], typed: &str) -> Result<rpc::Host, Failure> {
    let name =
        names::choose(typed, hosts.iter().map(|host| host.name.as_str())).map_err(|failure| {
            match hosts.iter().find(|host| processes(host).any(|(id, _)| id == typed)) {
                Some(host) => failure.hint(format!("{typed} runs on host {}", host.name)),
                None => failure,
            }
        })?;
    Ok(hosts.iter().find(|host| host.name == name).expect("chosen from this list").clone())
}

async fn maintain(
    context: &Context,
    hosts: &[rpc::Host],
    verb: MaintenanceVerb,
) -> Result<(), Failure> {
    let cluster = &context.cluster;
    match verb {
        MaintenanceVerb::Start { host, rebuild_after, force } => {
            let name = find(hosts, &host)?.name;
            let rebuild_after_ms = rebuild_after.0.as_millis().try_into().unwrap_or(u64::MAX);
            let request = rpc::HostMaintenanceRequest { name, force, rebuild_after_ms };
            let notes = drive(context, || cluster.start_host_maintenance(request.clone())).await?;
            // Each note names something that stopping the host would interrupt.
            let verdict = if notes.is_empty() { "and may be stopped" } else { "but still in use" };
            report(&format!("{} is in maintenance, {verdict}", request.name));
        }
        MaintenanceVerb::End { host, force } => {
            let name = find(hosts, &host)?.name;
            let request = rpc::HostMaintenanceRequest { name, force, ..Default::default() };
            drive(context, || cluster.end_host_maintenance(request.clone())).await?;
            report(&format!("{} is in service", request.name));
        }
    }
    Ok(())
}

async fn remove(context: &Context, hosts: &[rpc::Host], args: &RemoveArgs) -> Result<(), Failure> {
    let cluster = &context.cluster;
    // A repetition must not pass on to another host with a similar name.
    let is_listed = hosts.iter().any(|host| host.name == args.host);
    if !is_listed && !args.cancel && HostNames::known_to(cluster).await.was_removed(&args.host) {
        report(&format!("{} has already been removed", args.host));
        return Ok(());
    }
    let mut host = find(hosts, &args.host)?;
    if args.cancel {
        cluster.cancel_host_removal(host).await?;
        return Ok(());
    }
    let name = host.name.clone();
    let is_mixed =
        |all: &[rpc::HostProcess]| all.iter().any(|own| own.up) && all.iter().any(|own| !own.up);
    if args.down_only {
        retain_lastingly_down(context, &mut host).await?;
        if processes(&host).next().is_none() && host.mode() != rpc::host::Mode::Removing {
            report(&format!("no chunkserver or meta node of {name} is down"));
            return Ok(());
        }
    } else if is_mixed(&host.servers) || is_mixed(&host.meta_nodes) {
        let message =
            format!("the name {name} may have passed to a new machine: it has {}", parts(&host));
        return Err(Failure::new(Code::Conflict, message)
            .hint("first remove the servers that are down, with --down-only"));
    }
    context.confirm(&format!("Remove {} of host {name} for good?", parts(&host)))?;
    cluster.begin_host_removal(host.clone()).await?;
    drive(context, || cluster.continue_host_removal(host.clone())).await?;
    if args.down_only {
        report(&format!("removed {} of {name}", parts(&host)));
    } else {
        report(&format!("{name} has been removed; its data directories cannot rejoin"));
    }
    Ok(())
}

/// Drops the host's processes that are up at any check within [`DOWN_TIME`].
async fn retain_lastingly_down(context: &Context, host: &mut rpc::Host) -> Result<(), Failure> {
    let began = Instant::now();
    host.servers.retain(|own| !own.up);
    host.meta_nodes.retain(|own| !own.up);
    if processes(host).next().is_some() {
        report(&format!("waiting: {} must stay down for {}", parts(host), Span(DOWN_TIME)));
    }
    while processes(host).next().is_some() && began.elapsed() < DOWN_TIME {
        tokio::time::sleep(POLL_INTERVAL).await;
        let hosts = context.cluster.list_hosts(rpc::Empty {}).await?.hosts;
        let current = hosts.into_iter().find(|other| other.name == host.name).unwrap_or_default();
        let is_down = |all: &[rpc::HostProcess], id| all.iter().any(|own| own.id == id && !own.up);
        host.servers.retain(|own| is_down(&current.servers, own.id));
        host.meta_nodes.retain(|own| is_down(&current.meta_nodes, own.id));
    }
    Ok(())
}

/// Describes the host's processes, or its attachments if it has no process.
fn parts(host: &rpc::Host) -> String {
    let described =
        processes(host).map(|(id, own)| format!("{id} ({})", if own.up { "up" } else { "down" }));
    let described: Vec<_> = described.collect();
    if described.is_empty() {
        counted(host.attachments, "attachment")
    } else {
        described.join(", ")
    }
}

/// Repeats `step` until nothing is awaited. A refusal may last for the timeout, because a replica set that is changing
/// causes one too. Reports and returns the last step's notes.
async fn drive<F>(context: &Context, step: impl Fn() -> F) -> Result<Vec<String>, Failure>
where
    F: Future<Output = Result<rpc::HostProgress, MetaError>>,
{
    interrupt::set_notice("interrupted; repeat the command to continue");
    let began = Instant::now();
    let mut reported = Vec::new();
    let mut next_report = began;
    loop {
        let rpc::HostProgress { mut waits_for, refusal, notes } = step().await?;
        if !refusal.is_empty() {
            let message = format!("the cluster needs this host: {refusal}");
            if began.elapsed() >= context.timeout {
                return Err(Failure::new(Code::Conflict, message)
                    .hint("nothing was changed; see `tidewater health`, or accept the outage with --force"));
            }
            waits_for.push(message);
        }
        if waits_for.is_empty() {
            for note in &notes {
                report(note);
            }
            return Ok(notes);
        }
        if waits_for != reported && Instant::now() >= next_report {
            for awaited in waits_for.iter().filter(|&awaited| !reported.contains(awaited)) {
                report(&format!("waiting: {awaited}"));
            }
            reported = waits_for;
            next_report = Instant::now() + REPORT_INTERVAL;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn report(text: &str) {
    // A closed standard error must not abort the operation.
    writeln!(std::io::stderr(), "{}", escaped(text)).ok();
}
