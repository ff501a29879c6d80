//! Measures program failover: outages, the cost of the redirector and gate, and memory per connection.
//!
//! The last two need root, Redis and HAProxy.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{TcpStream, UdpSocket},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tidewater_demo::counter::{Counter, NAME};
use tidewater_launcher::{Cluster, ClusterSpec, Companion, Ports, wait_until};
use tidewater_proto::{
    numeric::{Rank, percentile},
    rpc,
};

use crate::table::{self, RESULTS, print_row};

const LIMIT: Duration = Duration::from_mins(1);
const IDLE_CONNECTIONS: u64 = 10_000;
/// Descriptors that a relaying process needs besides two per connection.
const SPARE_DESCRIPTORS: u64 = 200;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Fewer repetitions, to finish within a minute
    #[arg(long)]
    quick: bool,
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let quick = args.quick;
    let cluster = Cluster::start(ClusterSpec { chunkservers: 3, ..ClusterSpec::default() })?;
    println!("{}", table::header(&RESULTS));
    outages(&cluster, if quick { 3 } else { 20 })?;
    redis(&cluster, if quick { 60_000 } else { 1_000_000 })
}

fn median(samples: &mut [f64]) -> f64 {
    percentile(samples, 50.0, Rank::Exceeding).unwrap_or(f64::NAN)
}

fn outages(cluster: &Cluster, rounds: usize) -> anyhow::Result<()> {
    let mut counter = Counter::start(cluster)?;
    let mut deaths = Vec::new();
    let mut hangs = Vec::new();
    for _ in 0..rounds {
        let program = cluster.await_serving(NAME, 0, 1)?;
        // The time until a flow and a connection of the hung thread are both served again.
        let udp = UdpSocket::bind("127.0.0.1:0")?;
        let worker = counter.ask_udp(&udp)?.worker;
        let on_worker = || loop {
            let mut session = counter.connect()?;
            if session.ask("get")?.worker == worker {
                break anyhow::Ok(session);
            }
        };
        let mut victim = on_worker()?;
        let mut parked = on_worker()?;
        let began = Instant::now();
        victim.send("hang")?;
        while parked.ask("get")?.worker == worker {}
        ensure!(counter.ask_udp(&udp)?.worker != worker, "the hung thread answered");
        hangs.push(began.elapsed().as_secs_f64());

        let value = counter.ask("add")?.value;
        let began = Instant::now();
        counter.instances.remove(&program.active_instance);
        ensure!(counter.ask("add")?.value == value + 1, "an increment was lost");
        deaths.push(began.elapsed().as_secs_f64());
        counter.start_instance(cluster, &program.active_instance)?;
    }
    for (what, mut samples, target) in
        [("an instance dies", deaths, 6), ("a thread hangs", hangs, 2)]
    {
        let median = median(&mut samples);
        let worst = samples[rounds - 1];
        print_row![
            format!("outage after {what}, {rounds} times"),
            format!("median {median:.2} s, worst {worst:.2} s"),
            format!("{target} s")
        ];
    }
    Ok(())
}

fn ping(port: u16) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(b"PING\r\n")?;
    stream.read_exact(&mut [0; 7]).map(|()| stream)
}

/// Requests per second of `GET` from 50 connections.
fn throughput(port: u16, requests: u64) -> anyhow::Result<f64> {
    wait_until("Redis", LIMIT, || ping(port).map_err(|error| error.to_string()))?;
    let args =
        ["-p", &port.to_string(), "-n", &requests.to_string(), "-c", "50", "-t", "get", "--csv"];
    let output =
        Command::new("redis-benchmark").args(args).output().context("run redis-benchmark")?;
    let text = String::from_utf8(output.stdout)?;
    let row = text.lines().find(|line| line.starts_with("\"GET\"")).context("no result")?;
    Ok(row.split('"').nth(3).context("no rate")?.parse()?)
}

fn redis(cluster: &Cluster, requests: u64) -> anyhow::Result<()> {
    let hard = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let set = |limit| {
        setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum: Some(limit) })
            .map(|()| limit)
    };
    let descriptors = set(2 * IDLE_CONNECTIONS + SPARE_DESCRIPTORS).or_else(|_| set(hard))?;
    let mut ports = Ports::claim()?;
    let [redis, redirected, first_hop, second_hop] =
        [ports.take()?, ports.take()?, ports.take()?, ports.take()?];

    cluster.create_volume("redis/lease", 1 << 20, 3, rpc::Durability::Sync)?;
    cluster.block_on(cluster.control().apply_program(rpc::ProgramSpec {
        name: "redis".to_owned(),
        volumes: vec!["redis/lease".to_owned()],
        tcp_ports: vec!["kv".to_owned()],
        ..Default::default()
    }))?;
    let start = |name, line: String| {
        Companion::start(cluster, name, &line.split(' ').collect::<Vec<_>>(), None)
    };
    let server = format!("redis-server --bind 127.0.0.1 --port {redis} --maxclients 10100 --save ");
    let agent = start(
        "agent",
        format!("agent run redis --instance a --tcp kv=127.0.0.1:{redis} -- {server}"),
    )?;
    let redirector =
        start("redis-redirector", format!("redirector run redis --tcp kv=127.0.0.1:{redirected}"))?;
    cluster.await_serving("redis", 0, 0).with_context(|| agent.log())?;

    let haproxy = |from: u16, to: u16| {
        let file = cluster.directory().join(format!("haproxy-{from}.cfg"));
        let timeouts = "timeout connect 5s\ntimeout client 1m\ntimeout server 1m";
        let hop = format!(
            "listen hop\nmode tcp\n{timeouts}\nbind 127.0.0.1:{from}\nserver next 127.0.0.1:{to}"
        );
        fs::write(&file, format!("global\nmaxconn 1000\n{hop}\n"))?;
        let child =
            Command::new("/usr/sbin/haproxy").arg("-f").arg(file).stdout(Stdio::null()).spawn();
        child.map(Server).context("run haproxy")
    };
    let hops = (haproxy(first_hop, second_hop)?, haproxy(second_hop, redis)?);
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for _ in 0..3 {
        ours.push(throughput(redirected, requests)?);
        theirs.push(throughput(first_hop, requests)?);
    }
    drop(hops);
    let ours = median(&mut ours);
    let theirs = median(&mut theirs);
    let share = 100.0 * ours / theirs;
    print_row![
        "Redis GET/s, redirector and gate against two HAProxy hops",
        format!("{ours:.0} against {theirs:.0}: {share:.0} %"),
        "80 %"
    ];

    let count = IDLE_CONNECTIONS.min(descriptors.saturating_sub(SPARE_DESCRIPTORS) / 2);
    let resident =
        || (agent.resident_bytes() + redirector.resident_bytes()) as f64 / f64::from(1 << 20);
    let before = resident();
    let _connections = (0..count).map(|_| ping(redirected)).collect::<Result<Vec<_>, _>>()?;
    let total = resident();
    print_row![
        format!(
            "memory that {count} idle connections add to redirector and agent, without kernel sockets"
        ),
        format!("{:.0} MiB ({total:.0} MiB resident in all)", total - before),
        "128 MiB for 10000"
    ];
    Ok(())
}
