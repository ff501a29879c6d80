//! Mounting, thread failover, the `program` commands and their guides. The tests with partitions are in
//! `jepsen/tests/jepsen/failover`.

use std::{
    collections::BTreeSet, fs, io::ErrorKind, net::UdpSocket, os::unix::fs::PermissionsExt as _,
    path::PathBuf,
};

use serde_json::Value;
use tidewater_cli::harness::{
    Cluster, ClusterSpec,
    counter::{Counter, NAME},
    isolate_mounts,
};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::{
    host_name::CONFIG_VARIABLE,
    rpc::{Durability, ProgramPhase},
};

use crate::{
    binary::{Ran, tidewater},
    golden::pin,
    markdown::page,
    on_tls::{reran_on_tls, with_certificates},
    operations::section,
    shell::{Background, LIMIT, Shell},
    telemetry::await_output,
    tool::{can_mount, command, file, have},
};

/// The guide sections that this module runs.
pub(crate) const SECTIONS: [&str; 6] = [
    "Creating the database",
    "Defining PostgreSQL",
    "Starting PostgreSQL",
    "Connecting to PostgreSQL",
    "Switching PostgreSQL over",
    "Growing the database",
];

fn start() -> Cluster {
    let spec = ClusterSpec { metas: 1, chunkservers: 3, ..ClusterSpec::for_tests() };
    Cluster::start(spec).expect("the cluster starts")
}

fn run(cluster: &Cluster, args: &[&str]) -> Ran {
    let flags =
        ["-o", "json", "--yes", "--timeout", "1m", "--endpoint", &cluster.endpoints().join(",")];
    tidewater(&[args, &flags].concat())
}

fn pinned(cluster: &Cluster, args: &[&str]) -> Value {
    let printed = run(cluster, args).expect_code(0).json();
    pin("failover", &args[..2].join(" "), &printed);
    printed
}

/// Gives the test's thread its own mount namespace, and unmounts these directories if the test fails.
struct Mounts(Vec<String>);

impl Mounts {
    fn isolate(cluster: &Cluster, names: &[&str]) -> Self {
        isolate_mounts(cluster.directory()).expect("a mount namespace");
        Self(names.iter().map(|name| file(cluster.directory(), name)).collect())
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        for directory in &self.0 {
            drop(command("umount", &["-l", directory]).output());
        }
    }
}

#[test]
fn a_volume_is_formatted_only_on_request_and_never_over_data() {
    if reran_on_tls() || !can_mount() || !have(&["mkfs.ext4", "mount", "umount", "bash"]) {
        return;
    }
    let cluster = start();
    let mounts = Mounts::isolate(&cluster, &["mount point", "other"]);
    let point = &*mounts.0[0];
    let other = &*mounts.0[1];
    let kept = format!("{point}/kept");
    for name in ["v", "raw"] {
        cluster.create_volume(name, 128 << 20, 3, Durability::Flush).expect("created");
    }
    let refused = run(&cluster, &["volume", "mount", "v", point]).expect_code(1);
    assert!(refused.stderr.contains("--format"), "{}", refused.stderr);
    run(&cluster, &["volume", "mount", "missing", point]).expect_code(3);
    run(&cluster, &["volume", "unmount", point]).expect_code(3);

    assert_eq!(pinned(&cluster, &["volume", "mount", "v", point, "--format"])["formatted"], true);
    let data: Vec<_> = (0..3 << 20).map(|i: u32| (i % 251) as u8).collect();
    fs::write(&kept, &data).expect("written");
    run(&cluster, &["volume", "mount", "v", other]).expect_code(4);
    run(&cluster, &["volume", "mount", "raw", point]).expect_code(4);
    let open = fs::File::open(&kept).expect("opens");
    run(&cluster, &["volume", "unmount", point]).expect_code(4);
    drop(open);
    pinned(&cluster, &["volume", "unmount", point]);
    assert_eq!(run(&cluster, &["attach", "list"]).json()["items"], Value::Array(Vec::new()));

    let mounted = run(&cluster, &["volume", "mount", "v", point, "--format"]).expect_code(0).json();
    assert_eq!(mounted["formatted"], false);
    run(&cluster, &["volume", "unmount", point]).expect_code(0);
    run(&cluster, &["volume", "mount", "v", point, "--read-only"]).expect_code(0);
    assert!(fs::read(&kept).expect("readable") == data);
    assert_eq!(fs::write(&kept, "").map_err(|e| e.kind()), Err(ErrorKind::ReadOnlyFilesystem));
    run(&cluster, &["volume", "unmount", point]).expect_code(0);

    // Data that is not a file system, and far from the start.
    let raw = || {
        cluster.block_on(cluster.control().volume("raw").open(Open::exclusive())).expect("opens")
    };
    let volume = raw();
    cluster.block_on(volume.write_at(100 << 20, vec![7; 4096])).expect("written");
    cluster.block_on(volume.close()).expect("closed");
    run(&cluster, &["volume", "mount", "raw", point, "--format"]).expect_code(1);
    let volume = raw();
    assert_eq!(cluster.block_on(volume.read_at(0, 4096)).expect("read"), vec![0; 4096]);
}

#[test]
fn a_hung_or_panicked_thread_loses_its_traffic_to_a_sibling_without_a_failover() {
    let cluster = start();
    let counter = Counter::start(&cluster).expect("starts");
    let program = cluster.await_serving(NAME, 0, 1).expect("serves");
    let mut dead = BTreeSet::new();
    for fault in ["hang", "panic"] {
        let udp = UdpSocket::bind("127.0.0.1:0").expect("binds");
        let worker = counter.ask_udp(&udp).expect("answers").worker;
        let on_worker = || loop {
            let mut session = counter.connect().expect("connects");
            if session.ask("get").expect("answers").worker == worker {
                break session;
            }
        };
        let mut victim = on_worker();
        let mut parked = on_worker();
        let value = parked.ask("add").expect("answers").value;
        assert_eq!(victim.ask(fault).map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
        dead.insert(worker);

        let reply = parked.ask("get").expect("the parked connection survives");
        assert_eq!((reply.requests, reply.value), (3, value), "the connection keeps its state");
        let mut workers = vec![reply.worker, counter.ask_udp(&udp).expect("is rebound").worker];
        workers.extend((0..8).map(|_| counter.ask("get").expect("answers").worker));
        assert!(workers.iter().all(|worker| !dead.contains(worker)), "{workers:?} {dead:?}");
    }
    assert_eq!(cluster.await_serving(NAME, 0, 1).expect("serves").generation, program.generation);

    // Losing the last worker fails the instance.
    for _ in 0..2 {
        assert!(counter.ask("hang").is_err());
    }
    let next = cluster.await_serving(NAME, program.generation, 0).expect("fails over");
    assert!(next.reason.contains("every worker"), "{}", next.reason);
    assert_eq!(counter.ask("get").expect("answers").value, 2);
}

#[test]
fn operators_move_pause_stop_and_redefine_a_program() {
    let cluster = start();
    let mut counter = Counter::start(&cluster).expect("starts");
    let first = cluster.await_serving(NAME, 0, 1).expect("serves").active_instance;
    let path = file(cluster.directory(), "program.toml");
    let define = |rest: &str| {
        let text = format!("name = '{NAME}'\nvolumes = ['{NAME}']\ntcp = ['counter']\n{rest}");
        fs::write(&path, text).expect("written");
    };
    for (rest, code) in
        [("udp = []", 4), ("typo = 1", 2), ("dead_after = '0s'", 2), ("udp = ['a b']", 2)]
    {
        define(rest);
        run(&cluster, &["program", "apply", &path]).expect_code(code);
    }
    define("udp = ['counter']\ndead_after = '4s'");
    pinned(&cluster, &["program", "apply", &path]);
    run(&cluster, &["redirector", "run", NAME, "--tcp", "other=127.0.0.1:0"]).expect_code(2);
    run(&cluster, &["redirector", "run", "missing", "--tcp", "counter=127.0.0.1:0"]).expect_code(3);
    run(&cluster, &["program", "switchover", NAME, "--to", "missing"]).expect_code(3);
    run(&cluster, &["program", "switchover", NAME, "--to", &first]).expect_code(4);

    counter.ask("add").expect("answers");
    assert_ne!(pinned(&cluster, &["program", "switchover", NAME])["activeInstance"], first);
    assert_eq!(counter.ask("add").expect("answers").value, 2);
    cluster.await_serving(NAME, 0, 1).expect("a standby");
    assert_eq!(
        pinned(&cluster, &["program", "failover", NAME, "--to", &first])["activeInstance"],
        first
    );
    let shown = run(&cluster, &["program", "show", NAME]).json();
    assert_eq!(
        (&shown["failover"]["phase"], &shown["instances"][0]["id"]),
        (&"serving".into(), &first.clone().into())
    );

    pinned(&cluster, &["program", "pause", NAME]);
    counter.instances.remove(&first);
    let paused = cluster
        .await_program(NAME, LIMIT, |program| program.waiting.contains("paused"))
        .expect("waits");
    assert_eq!(paused.active_instance, first);
    // The finding appears with the leader's next scheduling round.
    await_output(&cluster, "health", |health| health.to_string().contains("PROGRAM_UNAVAILABLE"));
    pinned(&cluster, &["program", "resume", NAME]);
    assert_eq!(counter.ask("add").expect("waits for the standby").value, 3);

    run(&cluster, &["program", "remove", NAME]).expect_code(4);
    pinned(&cluster, &["program", "stop", NAME]);
    pinned(&cluster, &["program", "start", NAME]);
    assert_eq!(counter.ask("get").expect("waits for the start").value, 3);
    run(&cluster, &["program", "stop", NAME]).expect_code(0);
    cluster
        .await_program(NAME, LIMIT, |program| program.phase() == ProgramPhase::Stopped)
        .expect("stopped");
    counter.instances.clear();
    run(&cluster, &["program", "remove", NAME]).expect_code(0);
    run(&cluster, &["volume", "delete", NAME]).expect_code(0);
}

#[test]
fn the_failover_demo_loses_no_increment() {
    let ran = tidewater(&["demo", "--scenario", "failover"]).expect_code(0);
    assert!(ran.stdout.contains("200 increments acknowledged"), "{}", ran.stdout);
}

/// Runs `program install` with the configuration directory of `host`, and starts the processes that it prints.
fn install_on(shell: &Shell, cluster: &Cluster, host: &str, command: &str) -> Vec<Background> {
    shell.run(&format!("{CONFIG_VARIABLE}={host} {command} --timeout 1m 2>{host}.err"));
    let printed = fs::read_to_string(cluster.directory().join(format!("{host}.err")));
    let start = |line: &str| {
        let line = line.trim().strip_prefix('(')?.strip_suffix(')')?;
        let line =
            line.replace("agent run pg", &format!("agent run pg --instance {host} --host {host}"));
        Some(shell.start(&format!("bash -c {}", tidewater_proto::shell::quoted(&line))))
    };
    printed.expect("written").lines().filter_map(start).collect()
}

/// A repeated installation keeps a working certificate, and replaces a revoked one.
fn check_reinstallation(shell: &Shell, cluster: &Cluster) {
    let install =
        format!("{CONFIG_VARIABLE}=c tidewater program install pg --only redirector --timeout 1m");
    let certificate = "c/tls/pg/client-cert.pem";
    shell.run(&format!(
        "{install}; cp {certificate} first.pem; {install} -o json >installed.json; cmp {certificate} first.pem"
    ));
    let printed = fs::read(cluster.directory().join("installed.json")).expect("written");
    pin("failover", "program install", &serde_json::from_slice(&printed).expect("JSON"));
    shell.run("[ $(stat -c %a c/programs/pg.env) = 600 ] && ! grep AGENT c/programs/pg.env");
    shell.run("tidewater cert revoke --cert first.pem --yes --timeout 1m");
    shell.await_code(&format!("{install}; ! cmp -s {certificate} first.pem"), 0);
    // A program's certificate cannot get another one.
    let unprivileged =
        format!("{CONFIG_VARIABLE}=d tidewater program install pg --tls-dir c/tls/pg --timeout 1m");
    assert_eq!(shell.code_of(&unprivileged), Some(4), "{}", shell.printed());
}

/// Maintenance moves the program away from its active host, and keeps it away.
fn check_maintenance(shell: &Shell, cluster: &Cluster) {
    let before = cluster.await_serving("pg", 0, 1).expect("serves");
    let host = &before.active_instance;
    shell.run(&format!(
        "tidewater host maintenance start {host} --timeout 1m 2>&1 | grep 'may be stopped'"
    ));
    let other = cluster.await_serving("pg", before.generation, 0).expect("serves").active_instance;
    assert_ne!(other, *host);
    let refusals = [
        (format!("program switchover pg --to {host}"), "host in maintenance"),
        (format!("host maintenance start {other} --timeout 2s"), "has no standby"),
    ];
    for (command, reason) in refusals {
        shell.await_code(&format!("{{ ! tidewater {command}; }} 2>&1 | grep '{reason}'"), 0);
    }
    shell.run(&format!("tidewater host maintenance end {host} --timeout 1m"));
}

#[test]
fn the_postgresql_guide_runs() {
    if reran_on_tls()
        || !can_mount()
        || !have(&["mkfs.xfs", "bash", "runuser", "setpriv", "psql", "pg_ctlcluster"])
    {
        return;
    }
    let versions = fs::read_dir("/usr/lib/postgresql").expect("installed").flatten();
    let installed: PathBuf = versions.map(|version| version.path()).max().expect("a version");
    let cluster = start();
    let _mounts = Mounts::isolate(&cluster, &["pg"]);
    let directory = cluster.directory().to_str().expect("UTF-8");
    fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).expect("changed");
    let mut shell = Shell::new(cluster.directory());
    let [program, redirector] = [(); 2].map(|()| shell.port().to_string());
    let relocated = |text: &str| {
        // Two passes, because one of the test's ports may contain the guide's other port.
        text.replace("15432", "PROGRAM_PORT")
            .replace("6432", &redirector)
            .replace("PROGRAM_PORT", &program)
            .replace("/srv", directory)
            .replace("/usr/lib/postgresql/15", installed.to_str().expect("UTF-8"))
            .replace("--pwprompt", &format!("--pwfile {directory}/pg.password"))
            .replace("-k ''", "-k '' -c dynamic_shared_memory_type=sysv")
    };
    let guide = page("docs/guides/postgresql.md");
    let definition = guide.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next());
    let definition = relocated(definition.expect("a definition"));
    fs::write(format!("{directory}/pg.toml"), definition).expect("written");
    fs::write(format!("{directory}/pg.password"), "secret").expect("written");

    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    shell.set("PGPASSWORD", "secret");
    let delegate = "tidewater cert delegate --ca /var/lib/tidewater/ca --timeout 1m";
    shell.run(&with_certificates(delegate).expect("on TLS"));
    let mut running = Vec::new();
    for text in SECTIONS.iter().flat_map(|title| section(title)) {
        let text = relocated(&text);
        if text.contains(" volume resize ") {
            // These come first, because a start after the resize would have to place hundreds of segments.
            check_reinstallation(&shell, &cluster);
            check_maintenance(&shell, &cluster);
        }
        if text.contains(" program install ") {
            running.extend(install_on(&shell, &cluster, "a", &text));
            // Both hosts share this machine's ports.
            running.extend(install_on(&shell, &cluster, "b", &format!("{text} --only agent")));
            cluster
                .await_serving("pg", 0, 1)
                .unwrap_or_else(|e| panic!("{e}\n{}", shell.printed()));
            shell.await_code(&format!("pg_isready -h 127.0.0.1 -U postgres -p {redirector}"), 0);
        } else {
            shell.run(&text);
        }
    }
    assert!(shell.printed().contains("(1 row)"), "{}", shell.printed());
    crate::transcript::assert_current(&SECTIONS, &shell.printed());
    let client = format!("-h 127.0.0.1 -p {redirector} -U postgres postgres");
    let scale = std::env::var("TIDEWATER_PGBENCH_SCALE").unwrap_or_else(|_| "1".to_owned());
    let _loading =
        shell.start(&format!("sh -c 'pgbench -i -q -s {scale} {client}; echo $? >loaded'"));
    assert!(
        (0..10)
            .any(|_| shell.code_of("timeout 50 sh -c 'until [ -s loaded ]; do sleep 0.1; done'")
                == Some(0))
    );
    shell.run("[ $(cat loaded) = 0 ]");
    let is_large = "COPY (SELECT) TO PROGRAM '[ \\$(df -m --output=size . | tail -1) -gt 30000 ]'";
    shell.await_code(&format!("psql -c \"{is_large}\" {client}"), 0);
    // The checks and probes must leave nothing in the log of a server that is up.
    let printed = shell.printed();
    let is_noise = |line: &&str| line.contains("FATAL") && !line.contains("the database system is");
    // A shutdown aborts a check that is still authenticating, and logs that under various messages.
    let runs = printed.split("starting PostgreSQL");
    let before_shutdown = runs.filter_map(|run| run.split("received fast shutdown").next());
    assert_eq!(before_shutdown.flat_map(str::lines).filter(is_noise).collect::<Vec<_>>(), [""; 0]);
    let shown = run(&cluster, &["program", "show", "pg"]).expect_code(0).stdout;
    assert!(shown.contains(r#""reason": """#) && !shown.contains(r#""lastChange": """#), "{shown}");
}
