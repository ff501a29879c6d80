//! Measures the time from the death of a host to its notification, also if the host has run the meta leader.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tidewater_jepsen::webhook::Receiver;
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, wait_until};

use super::tidewater;
use crate::table::{self, RESULTS, print_row};

const HOSTS: usize = 3;
const LIMIT: Duration = Duration::from_mins(2);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Clusters to start for each case
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    println!("{}", table::header(&RESULTS));
    for (case, has_leader) in [("a follower's host", false), ("the leader's host", true)] {
        let seconds =
            (0..args.runs).map(|_| Ok(format!("{:.1}", measure(has_leader)?.as_secs_f64())));
        let seconds = seconds.collect::<anyhow::Result<Vec<_>>>()?;
        print_row![
            format!("from the death of {case} to `NODE_DOWN` at the webhook"),
            format!("{} s", seconds.join(", ")),
            "at most 30 s"
        ];
    }
    Ok(())
}

fn measure(has_leader: bool) -> anyhow::Result<Duration> {
    let spec = ClusterSpec { metas: HOSTS, chunkservers: HOSTS, ..ClusterSpec::default() };
    let mut cluster = Cluster::start(spec)?;
    let receiver = Receiver::start()?;
    let file = cluster.directory().join("webhook.url");
    fs::write(&file, receiver.url())?;
    tidewater(&cluster, &["webhook", "set", "--url-file", &file.to_string_lossy()])?;

    let leader = cluster.await_leader()?;
    let host = (0..HOSTS).find(|&host| (Daemon::Meta(host) == leader) == has_leader);
    let host = host.context("no such host")?;
    let subject = format!("s{}", cluster.server_run(Daemon::Chunkserver(host))?.server);
    // Stopped processes leave their connections open, as a host without power does.
    let began = Instant::now();
    cluster.pause(Daemon::Meta(host))?;
    cluster.pause(Daemon::Chunkserver(host))?;
    wait_until("the notification", LIMIT, || {
        let raised = receiver.notifications("raised");
        let has_arrived =
            raised.iter().any(|one| one["code"] == "NODE_DOWN" && one["subject"] == subject);
        has_arrived.then_some(()).ok_or_else(|| format!("{raised:?}"))
    })?;
    let elapsed = began.elapsed();
    cluster.kill_all()?;
    Ok(elapsed)
}
