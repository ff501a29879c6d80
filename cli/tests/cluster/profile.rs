//! Resource profiles of real processes, through `tidewater agent` and the client library.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::Value;
use tidewater_cli::harness::{Cluster, Ports, binary, wait_until};
use tidewater_client::profile::{Sampler, Target};

use crate::{
    history::Server,
    migration::run,
    telemetry::{LIMIT, Load, await_output, number, ok, small, start},
    tool::{command, finish, have, skip},
};

const MIB: u64 = 1 << 20;
/// PostgreSQL refuses to run as root.
pub(crate) const NOBODY: u32 = 65_534;

fn agent(cluster: &Cluster, name: &str, args: &[&str]) -> Server {
    let mut command = Command::new(binary().expect("the binary is built"));
    command.args(["--timeout", "60s", "agent", "--program", name]).args(args);
    command.env("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    Server::start(command, &cluster.directory().join(format!("agent-{name}.log")))
}

fn signal(server: &Server, signal: Signal) {
    kill_process(Pid::from_child(&server.0), signal).expect("it is running");
}

pub(crate) fn postgres_directory() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
    versions.map(|version| version.path().join("bin")).find(|bin| bin.join("pgbench").exists())
}

#[test]
fn forked_workers_share_memory_and_may_outnumber_the_descriptors() {
    const SERVER: &str = "import os, sys
data = os.urandom(128 << 20)
for _ in range(80):
    if not os.fork(): break
else: open(sys.argv[1], 'w')
os.read(0, 1)";
    if !have(&["python3", "prlimit"]) {
        return;
    }
    let cluster = start(small());
    ok(&cluster, "predict set --mode shadow --interval 500ms");
    let forked = cluster.directory().join("forked");
    let mut agent = command("prlimit", &["--nofile=48"]);
    agent.arg(binary().unwrap()).args(["--timeout", "60s", "agent", "--program", "prefork", "--"]);
    // The server and its workers exit when the test closes their input.
    agent.args(["python3", "-c", SERVER]).arg(&forked).stdin(Stdio::piped());
    agent.env("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    let _agent = Server::start(agent, &cluster.directory().join("agent.log"));
    wait_until("the forks", LIMIT, || fs::metadata(&forked).map_err(|e| e.to_string())).unwrap();
    let query = "metrics query program_memory_bytes --program prefork --since 10m --step 500ms";
    let since = jiff::Timestamp::now();
    let mebibytes = |list: &Value| -> Vec<f64> {
        let points = list["items"][0]["points"].as_array().into_iter().flatten();
        let time = |point: &Value| point["time"].as_str()?.parse::<jiff::Timestamp>().ok();
        let later = points.filter(|point| time(point) > Some(since));
        later.map(|point| number(&point["value"]) / MIB as f64).collect()
    };
    let found = mebibytes(&await_output(&cluster, query, |list| mebibytes(list).len() >= 8));
    assert!((120.0..400.0).contains(found.last().unwrap()), "{found:?}");
}

#[test]
fn the_agent_profiles_postgresql_under_pgbench_and_charges_no_other_program() {
    let Some(bin) = postgres_directory() else { return skip("PostgreSQL is not installed") };
    let cluster = start(small());
    let mut ports = Ports::claim().unwrap();
    ok(&cluster, "predict set --mode shadow --interval 500ms");
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let port = ports.take().unwrap().to_string();
    let tool = |name: &str, args: &str| {
        let mut command = Command::new(bin.join(name));
        command.args(args.split(' ')).current_dir(dir.path()).env_clear();
        command.envs([("PGHOST", "127.0.0.1"), ("PGPORT", &port), ("PGUSER", "postgres")]);
        if geteuid().is_root() {
            std::os::unix::fs::chown(dir.path(), Some(NOBODY), Some(NOBODY)).unwrap();
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    };
    let succeeds = |name, args| {
        let output = tool(name, args).output().unwrap();
        output
            .status
            .success()
            .then_some(())
            .ok_or(String::from_utf8_lossy(&output.stderr).into_owned())
    };
    succeeds("initdb", "-D data -U postgres -A trust --no-sync").unwrap();
    let options = "-D data -F -h 127.0.0.1 -c unix_socket_directories=";
    let mut postgres =
        Server::start(tool("postgres", options), &cluster.directory().join("postgres.log"));
    wait_until("PostgreSQL", LIMIT, || succeeds("pgbench", "-i -q")).unwrap();

    let pid = postgres.0.id().to_string();
    let mut profiler = agent(&cluster, "pg", &["--instance", "1", "--pid", &pid]);
    let mut idle = agent(&cluster, "idle", &["--", "sleep", "300"]);
    let _load = Load::start(&cluster, "pg");
    let log = cluster.directory().join("pgbench.log");
    let pgbench = Server::start(tool("pgbench", "-S -c 2 -T 300"), &log);

    // The postmaster is idle. Its children do the work and own the connections.
    await_output(&cluster, "program show pg", |program| {
        let at_least = |field: &str, floor: f64| number(&program["load"][field]) > floor;
        at_least("cpuCores", 0.02)
            && at_least("memoryBytes", 8e6)
            && at_least("receivedBytesPerSecond", 2e3)
            && at_least("sentBytesPerSecond", 2e3)
            && at_least("readRatio", 0.7)
            && at_least("affinity", 0.0)
    });
    let shown =
        await_output(&cluster, "program show idle", |p| number(&p["load"]["memoryBytes"]) > 0.0);
    assert_eq!(shown["load"]["receivedBytesPerSecond"], 0.0, "{shown:#}");
    await_output(&cluster, "top", |top| {
        top["items"][0]["name"] == "pg" && number(&top["items"][0]["cpuCores"]) > 0.0
    });
    await_output(&cluster, "metrics query instance_cpu_cores --program pg --instance 1", |list| {
        let mut points = list["items"][0]["points"].as_array().into_iter().flatten();
        points.any(|point| number(&point["value"]) > 0.0)
    });

    drop(pgbench);
    signal(&postgres, Signal::INT);
    finish(&mut postgres.0, "PostgreSQL", LIMIT);
    assert!(finish(&mut profiler.0, "the agent of an exited process", LIMIT).success());
    signal(&idle, Signal::TERM);
    assert_eq!(finish(&mut idle.0, "the agent of a command", LIMIT).code(), Some(128 + 15));
}

#[test]
fn the_library_profiles_its_own_process_and_the_agent_refuses_bad_input() {
    let cluster = start(small());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(tidewater_client::Cluster::connect(cluster.endpoints())).unwrap();
    let _profiler =
        runtime.block_on(async { client.profile("library", "1", Target::Current) }).unwrap();
    await_output(&cluster, "top instances", |top| {
        top["items"][0]["name"] == "library" && number(&top["items"][0]["memoryBytes"]) > 1e6
    });
    for (args, code) in [
        ("--program p --pid 999999999", 3),
        ("profile --program p --cgroup /no/such/group", 3),
        ("--program p", 2),
        ("--pid 1", 2),
        ("--program p --pid 1 --cgroup x", 2),
    ] {
        run(&cluster, &format!("agent {args}")).expect_code(code);
    }
    run(&cluster, "program show p").expect_code(3);
    let mut failing = agent(&cluster, "failing", &["--", "sh", "-c", "exit 7"]);
    assert_eq!(finish(&mut failing.0, "the agent", LIMIT).code(), Some(7));
}

#[test]
fn socket_bytes_are_counted_exactly_and_only_for_their_owner() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut ours = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let theirs = std::os::fd::OwnedFd::from(listener.accept().unwrap().0);
    let child = Command::new("cat").stdin(theirs.try_clone().unwrap()).stdout(theirs).spawn();
    let echo = Server(child.unwrap());
    let bystander = Server(command("sleep", &["300"]).spawn().unwrap());
    let mut samplers =
        [&echo, &bystander].map(|server| Sampler::new(Target::Pid(server.0.id())).unwrap());
    let mut block = [1; 4096];
    for _ in 0..MIB / 4096 {
        ours.write_all(&block).unwrap();
        ours.read_exact(&mut block).unwrap();
    }
    let [echo, bystander] = samplers.each_mut().map(|sampler| sampler.sample().unwrap().unwrap());
    assert_eq!(echo.received_bytes, MIB);
    assert!(
        (MIB - 4096..=MIB).contains(&echo.sent_bytes),
        "the last block may be unacknowledged: {echo:?}"
    );
    assert_eq!((bystander.received_bytes, bystander.sent_bytes), (0, 0));
}

#[test]
fn a_private_network_namespace_is_measured_at_its_interfaces() {
    if !have(&["unshare", "ip", "bash"]) {
        return;
    }
    if !command("unshare", &["--net", "true"]).status().unwrap().success() {
        return skip("creating a network namespace needs root");
    }
    // UDP has no socket counters. The datagrams end at the other side of the namespace's own veth pair.
    let script = "ip link add name tw0 type veth peer name tw1 && \
                  ip addr add 192.0.2.1/24 dev tw0 && \
                  ip link set dev tw0 up && ip link set dev tw1 up && \
                  ip neigh add 192.0.2.2 lladdr 02:00:00:00:00:02 dev tw0 && \
                  while sleep 0.05; do printf %1000s >/dev/udp/192.0.2.2/9; done";
    let sender = Server(command("unshare", &["--net", "bash", "-c", script]).spawn().unwrap());
    let mut sampler = Sampler::new(Target::Pid(sender.0.id())).unwrap();
    let mut sent = 0;
    wait_until("datagrams to be counted", LIMIT, || {
        sent += sampler.sample().unwrap().expect("it is running").sent_bytes;
        (sent > 10_000).then_some(()).ok_or(sent.to_string())
    })
    .unwrap();
}

#[test]
fn a_cgroup_is_sampled_until_it_is_removed() {
    let name = format!("tidewater-test-{}", std::process::id());
    let roots = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].map(Path::new);
    let root = roots.into_iter().find(|root| root.join("cgroup.procs").exists());
    let Some(group) = root.map(|root| root.join(name)).filter(|dir| fs::create_dir(dir).is_ok())
    else {
        return skip("creating a cgroup needs root");
    };
    let mut sampler = Sampler::new(Target::Cgroup(group.clone())).unwrap();
    assert_eq!(sampler.sample().unwrap().expect("an empty group exists").memory_bytes, 0);
    let busy = Server(command("sh", &["-c", "while :; do :; done"]).spawn().unwrap());
    fs::write(group.join("cgroup.procs"), busy.0.id().to_string()).unwrap();
    let mut cpu = Duration::ZERO;
    let counted = wait_until("CPU time", LIMIT, || {
        let usage = sampler.sample().unwrap().expect("the group exists");
        cpu += usage.cpu;
        (cpu > Duration::from_millis(50) && usage.memory_bytes > 0)
            .then_some(())
            .ok_or(format!("{usage:?}"))
    });
    drop(busy);
    wait_until("removal", LIMIT, || fs::remove_dir(&group).map_err(|error| error.to_string()))
        .unwrap();
    counted.unwrap();
    assert_eq!(sampler.sample().unwrap(), None);
}
