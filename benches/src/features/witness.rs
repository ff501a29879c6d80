//! Measures how long I/O pauses on two hosts and a witness, when a machine is lost or the link between the hosts breaks.

use std::{
    thread,
    time::{Duration, Instant},
};

use tidewater_jepsen::two_hosts::{Guest, HOSTS, SEGMENTS, TwoHosts, WITNESS};
use tidewater_launcher::{ClusterSpec, Daemon};
use tidewater_proto::rpc;

use crate::table::{self, RESULTS, print_row};

/// Long enough for a new leader to have probed the servers.
const BEFORE_FAULT: Duration = Duration::from_secs(3);
const AFTER_FAULT: Duration = Duration::from_secs(7);
const THINK_TIME: Duration = Duration::from_millis(20);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Clusters to start for each fault
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Measure only the faults whose description contains this text
    #[arg(long)]
    matching: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Lost(usize),
    BrokenLink,
    LargePackets,
}

/// Each fault, and the machine that leads when it begins.
const CASES: [(&str, Fault, usize); 6] = [
    ("a host is lost", Fault::Lost(0), WITNESS),
    ("the witness is lost", Fault::Lost(WITNESS), WITNESS),
    ("a host is lost while it leads", Fault::Lost(0), 0),
    ("the link breaks", Fault::BrokenLink, WITNESS),
    ("the link drops large packets one way", Fault::LargePackets, WITNESS),
    ("the link breaks while a host leads", Fault::BrokenLink, 0),
];

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    println!("{}", table::header(&RESULTS));
    for (name, fault, leader) in CASES {
        if !name.contains(args.matching.as_deref().unwrap_or_default()) {
            continue;
        }
        let mut pauses = Vec::new();
        for _ in 0..args.runs {
            pauses.push(format!("{:.2}", longest_pause(fault, leader)?.as_secs_f64()));
        }
        let most = if matches!(fault, Fault::Lost(_)) { 3 } else { 5 };
        print_row![
            format!("longest pause when {name}"),
            format!("{} s", pauses.join(", ")),
            format!("at most {most} s")
        ];
    }
    Ok(())
}

/// The longest pause of any segment, on the hosts that survive.
fn longest_pause(fault: Fault, leader: usize) -> anyhow::Result<Duration> {
    // Each segment's worker connects from another network namespace, and so counts as a separate client.
    let spec = ClusterSpec { one_client: Some(false), ..ClusterSpec::default() };
    let mut site = TwoHosts::start(spec)?;
    site.await_leader(WITNESS)?;
    let request = rpc::TransferLeaderRequest { to: site.cluster.meta_id(leader) };
    site.cluster.block_on(site.cluster.control().transfer_leader(request))?;
    let until = Instant::now() + BEFORE_FAULT + AFTER_FAULT;
    let mut workers = Vec::new();
    for host in HOSTS.into_iter().filter(|&host| fault != Fault::Lost(host)) {
        for segment in 0..SEGMENTS {
            let guest = site.guest(host)?;
            workers.push(thread::spawn(move || work(guest, segment, until)));
        }
    }
    thread::sleep(BEFORE_FAULT);
    anyhow::ensure!(site.cluster.leader() == Some(Daemon::Meta(leader)), "the leader has changed");
    match fault {
        Fault::Lost(machine) => site.lose(machine)?,
        Fault::BrokenLink => site.break_link(0, 1)?,
        Fault::LargePackets => site.net.block_large(Daemon::Meta(0), [Daemon::Meta(1)])?,
    }
    let mut longest = Duration::ZERO;
    for worker in workers {
        longest = longest.max(worker.join().expect("a worker does not panic")?);
    }
    Ok(longest)
}

/// Checks the previous write and makes the next, in turn. Returns the longest such pair.
fn work(mut guest: Guest, segment: u64, until: Instant) -> anyhow::Result<Duration> {
    let mut longest = Duration::ZERO;
    for round in (0..).take_while(|_| Instant::now() < until) {
        let began = Instant::now();
        guest.check(segment, round)?;
        guest.write(segment, round + 1)?;
        longest = longest.max(began.elapsed());
        thread::sleep(THINK_TIME);
    }
    Ok(longest)
}
