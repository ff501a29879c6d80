//! Ordinary operator mistakes and chores: copied directories, new addresses, backups and logs.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, PARENT_VARIABLE, Ports, binary, wait_until},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::Durability;

use crate::{
    binary::tidewater,
    golden,
    migration::run,
    on_tls::reran_on_tls,
    operations::{MOVE_METAS, section},
    scene::{HEAL_LIMIT, IO_LIMIT, VOLUME, export, four_servers},
    shell::{LIMIT, Shell},
};

const SERVER: Daemon = Daemon::Chunkserver(0);
const SEGMENT_BYTES: u64 = 1 << 20;

fn start(metas: usize, chunkservers: usize) -> Cluster {
    let spec = ClusterSpec { metas, chunkservers, ..four_servers(SEGMENT_BYTES) };
    Cluster::start(spec).expect("the cluster starts")
}

/// Exports a new volume and connects to it.
fn serve(cluster: &mut Cluster, replicas: u32) -> NbdClient {
    cluster.create_volume(VOLUME, 64 * SEGMENT_BYTES, replicas, Durability::Sync).unwrap();
    let gateway = cluster.add_gateway(&[export()]).unwrap();
    NbdClient::connect(cluster.address(gateway), VOLUME, IO_LIMIT).unwrap()
}

fn member_counts(cluster: &Cluster) -> Vec<usize> {
    cluster.segments(1).unwrap().iter().map(|segment| segment.members.len()).collect()
}

#[test]
fn stop_and_staggered_start_of_the_cluster_remove_no_member() {
    let mut cluster = start(1, 3);
    let meta = Daemon::Meta(0);
    let servers = [0, 1, 2].map(Daemon::Chunkserver);
    let mut nbd = serve(&mut cluster, 3);
    for index in 0..6 {
        nbd.write(index * SEGMENT_BYTES, &[7; 4096], true).unwrap();
    }
    for stops_meta_first in [false, true] {
        cluster.await_full_redundancy(1, HEAL_LIMIT).unwrap();
        if stops_meta_first {
            cluster.stop(meta).unwrap();
        }
        for daemon in servers {
            let pid = Pid::from_raw(cluster.pid(daemon).unwrap().cast_signed()).unwrap();
            kill_process(pid, Signal::TERM).unwrap();
            thread::sleep(Duration::from_millis(150));
        }
        for daemon in servers {
            let has_ended = || cluster.has_ended(daemon).then_some(()).ok_or_else(String::new);
            wait_until("the server to exit", LIMIT, has_ended).unwrap();
        }
        cluster.kill_together(&servers).unwrap();
        if stops_meta_first {
            cluster.restart(meta).unwrap();
            cluster.await_leader().unwrap();
        }
        for daemon in servers {
            cluster.restart(daemon).unwrap();
            // Longer than a primary waits for a silent member.
            for _ in 0..20 {
                assert_eq!(member_counts(&cluster), [3; 6], "after the start of {daemon}");
                thread::sleep(Duration::from_millis(100));
            }
        }
        assert_eq!(first_byte(&mut nbd), 7);
    }
}

fn first_byte(nbd: &mut NbdClient) -> u8 {
    let mut block = [0; 4096];
    nbd.read(0, &mut block).unwrap();
    block[0]
}

fn directory(cluster: &Cluster, daemon: Daemon) -> PathBuf {
    cluster.directory().join(daemon.to_string())
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn log(cluster: &Cluster, daemon: Daemon) -> String {
    fs::read_to_string(cluster.directory().join(format!("{daemon}.log"))).unwrap()
}

/// Waits until `health` has a finding with this code, and returns its subject and message.
fn await_finding(cluster: &Cluster, code: &str) -> String {
    wait_until(code, HEAL_LIMIT, || {
        let health = run(cluster, "health").json();
        let found = health["items"].as_array().unwrap().iter().find(|item| item["code"] == code);
        found
            .map(|item| format!("{} {}", item["subject"], item["message"]))
            .ok_or(health.to_string())
    })
    .unwrap()
}

#[test]
fn a_copy_of_a_chunkserver_directory_never_replaces_the_original() {
    let mut cluster = start(1, 1);
    let mut nbd = serve(&mut cluster, 1);
    nbd.write(0, &[1; 4096], true).unwrap();
    let original = directory(&cluster, SERVER);
    let root = cluster.directory().to_owned();
    cluster.stop(SERVER).unwrap();
    copy(&original, &root.join("older"));
    cluster.restart(SERVER).unwrap();
    // A copy of a paused server has the current run, as a cloned virtual machine does.
    cluster.pause(SERVER).unwrap();
    copy(&original, &root.join("clone"));
    cluster.resume(SERVER).unwrap();
    nbd.write(0, &[2; 4096], true).unwrap();

    let mut shell = Shell::new(&root);
    let control = shell.port();
    let shard = shell.port();
    let command = |name: &str| {
        format!(
            "tidewater chunkserver run --config {SERVER}.toml --data-dir {name} --host {name} \
             --listen 127.0.0.1:{control} --shard-listen 127.0.0.1:{shard} --metrics-listen 127.0.0.1:0"
        )
    };
    let current = cluster.server_run(SERVER).unwrap();
    for (name, why) in [("older", "has since run"), ("clone", "is running")] {
        assert_eq!(shell.code_of(&command(name)), Some(4), "INV-STALE: {}", shell.printed());
        let finding = await_finding(&cluster, "DIRECTORY_REFUSED");
        assert!([name, why, "s1"].iter().all(|word| finding.contains(word)), "{finding}");
    }
    // Devices outside the data directory are not copied with it.
    let config = fs::read_to_string(root.join(format!("{SERVER}.toml"))).unwrap();
    let shared = config.replace("path = \"d0\"", &format!("path = \"{}/d0\"", original.display()));
    fs::write(root.join("shared.toml"), shared).unwrap();
    let sharing = command("older").replace(&format!("{SERVER}.toml"), "shared.toml");
    assert_eq!(shell.code_of(&sharing), Some(4));
    assert!(shell.printed().contains("d0 is in use"), "{}", shell.printed());
    assert_eq!((cluster.server_run(SERVER).unwrap(), first_byte(&mut nbd)), (current, 2));

    // A supervisor keeps restarting the copies after the original has stopped.
    cluster.kill(SERVER).unwrap();
    for name in ["older", "clone"] {
        assert_eq!(shell.code_of(&command(name)), Some(4), "INV-STALE: {}", shell.printed());
    }
    cluster.restart(SERVER).unwrap();
    assert_eq!(first_byte(&mut nbd), 2);

    // An operator can choose the older copy, which displaces the original.
    let _older = shell.start(&format!("{} --accept-stale-directory", command("older")));
    let displaced = || if cluster.has_ended(SERVER) { Ok(()) } else { Err(shell.printed()) };
    wait_until("the original to exit", LIMIT, displaced).unwrap();
    assert!(log(&cluster, SERVER).contains("stale or duplicate"));
    assert_eq!(first_byte(&mut nbd), 1);
}

#[test]
fn a_meta_node_with_an_older_or_empty_directory_stops_and_is_reported() {
    let mut cluster = start(3, 0);
    let leader = cluster.await_leader().unwrap();
    let index = (0..3).find(|&index| Daemon::Meta(index) != leader).unwrap();
    let node = Daemon::Meta(index);
    let root = cluster.directory().to_owned();
    let own = directory(&cluster, node);
    cluster.stop(node).unwrap();
    copy(&own, &root.join("older"));
    fs::create_dir(root.join("empty")).unwrap();
    cluster.restart(node).unwrap();
    for number in 0..3 {
        cluster.create_volume(&format!("v{number}"), 4096, 1, Durability::Sync).unwrap();
        cluster.await_caught_up(node, HEAL_LIMIT).unwrap();
    }
    cluster.stop(node).unwrap();
    fs::rename(&own, root.join("latest")).unwrap();

    let shell = Shell::new(&root);
    let start_on =
        |name| shell.code_of(&format!("tidewater meta run --config {node}.toml --data-dir {name}"));
    assert_eq!(start_on("older"), Some(1), "{}", shell.printed());
    let finding = await_finding(&cluster, "META_NODE_STALE");
    assert!(finding.contains(&format!("m{}", index + 1)), "{finding}");

    // The peers remember across restarts, and the one that remains can report it without being the leader.
    let peers: Vec<_> = (0..3).map(Daemon::Meta).filter(|&daemon| daemon != node).collect();
    for &daemon in &peers {
        cluster.stop(daemon).unwrap();
    }
    assert_eq!(start_on("older"), Some(1), "the directory stays marked without any peer");
    cluster.restart(peers[0]).unwrap();
    assert_eq!(start_on("empty"), Some(1), "{}", shell.printed());
    assert_eq!(
        shell.printed().matches("has lost durable writes").count(),
        3,
        "{}",
        shell.printed()
    );

    fs::rename(root.join("latest"), &own).unwrap();
    cluster.start_all().unwrap();
    let healthy = || Some(run(&cluster, "health")).filter(|ran| ran.code == 0).ok_or(String::new());
    wait_until("health with the right directory", HEAL_LIMIT, healthy).unwrap();
}

#[test]
fn all_meta_nodes_move_to_new_addresses_together() {
    if reran_on_tls() {
        return;
    }
    let mut cluster = start(3, 0);
    cluster.create_volume(VOLUME, 4096, 1, Durability::Sync).unwrap();
    (0..3).for_each(|index| cluster.await_caught_up(Daemon::Meta(index), HEAL_LIMIT).unwrap());
    (0..3).for_each(|index| cluster.stop(Daemon::Meta(index)).unwrap());
    let mut shell = Shell::new(cluster.directory());
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", shell.port()));
    shell.set("TIDEWATER_ENDPOINT", addresses.join(", "));
    let start_all = || {
        let command = |id: usize| {
            format!("tidewater meta run --config meta-{id}.toml --listen {}", addresses[id - 1])
        };
        [1, 2, 3].map(|id| shell.start(&command(id)))
    };
    let running = start_all();
    let swapped = format!("tidewater cluster set-addresses --node 1={}", addresses[1]);
    shell.await_code(&swapped, 4);
    for text in section(MOVE_METAS) {
        let place = |text: String, (id, ours): (u32, &String)| {
            text.replace(&format!("10.1.0.{id}:7400"), ours)
        };
        shell.await_code(&(1..).zip(&addresses).fold(text, place), 0);
    }
    let first = format!("1={}", addresses[0]);
    let again = tidewater(&[
        "cluster",
        "set-addresses",
        "--node",
        &first,
        "-o",
        "json",
        "--timeout",
        "60s",
    ]);
    golden::pin("maintenance", "cluster set-addresses", &again.expect_code(0).json());

    drop(running);
    let _running = start_all();
    shell.await_code("tidewater health && tidewater volume resize v 1M", 0);
}

#[test]
fn a_backup_file_and_the_snapshot_at_a_stop_hold_the_latest_change() {
    let mut cluster = start(1, 0);
    let created = run(&cluster, "volume create first --size 10GB --replicas 2").expect_code(0);
    assert!(
        created.stderr.contains("exceeds the number of available hosts (0)"),
        "{}",
        created.stderr
    );
    assert_eq!(created.json()["sizeBytes"], 10_000_003_072_u64);
    let root = cluster.directory().to_owned();
    let back_up = format!("cluster backup {}/backup", root.display());
    golden::pin("maintenance", "cluster backup", &run(&cluster, &back_up).expect_code(0).json());
    run(&cluster, "volume create second --size 1G").expect_code(0);
    run(&cluster, &back_up).expect_code(4);
    cluster.stop(Daemon::Meta(0)).unwrap();

    let shell = Shell::new(&root);
    let restore = |from: &str, to: &str| {
        shell.code_of(&format!(
            "tidewater meta restore --backup {from} --servers 0 --id 9 --data-dir {to}"
        ))
    };
    shell.run("head -c -1 backup > truncated");
    assert_eq!(restore("truncated", "a"), Some(1));
    for (from, to, volumes) in
        [("backup", "a", "1 volume"), ("meta-1/snapshots/*", "b", "2 volumes")]
    {
        assert_eq!(restore(from, to), Some(0), "{}", shell.printed());
        assert!(shell.printed().contains(&format!(": {volumes},")), "{}", shell.printed());
    }
}

#[test]
fn the_leader_logs_a_server_failure_in_a_few_lines() {
    let mut cluster = start(1, 2);
    let mut nbd = serve(&mut cluster, 2);
    (0..64).for_each(|segment| nbd.write(segment * SEGMENT_BYTES, &[1; 4096], false).unwrap());
    let fits = run(&cluster, "volume create fits --size 1M --replicas 2").expect_code(0);
    assert_eq!(fits.stderr, "", "two hosts are enough for two replicas");
    let meta = Daemon::Meta(0);
    let victim = cluster.server_run(SERVER).unwrap().server;
    let before = log(&cluster, meta).len();
    let await_lines = |cluster: &Cluster, parts: &[&str]| {
        wait_until("the log lines", HEAL_LIMIT, || {
            let new = log(cluster, meta).split_off(before);
            if parts.iter().all(|part| new.contains(part)) { Ok(new) } else { Err(new) }
        })
        .unwrap()
    };
    cluster.kill(SERVER).unwrap();
    let down = format!("chunkservers are down servers=s{victim}");
    let lines = await_lines(&cluster, &[&down, "degraded=64", "member-removed"]);
    assert!(lines.lines().count() < 64, "{lines}");
    cluster.restart(SERVER).unwrap();
    await_lines(&cluster, &["chunkservers are up", "server-restarted", "all segments are healthy"]);

    let named = format!("s{victim} (");
    assert!(lines.contains(&format!("servers={named}")), "{lines}");
    let endpoints = cluster.endpoints().join(",");
    let table = |words: [&str; 3]| {
        tidewater(&[&words[..], &["--endpoint", &endpoints]].concat()).expect_code(0).stdout
    };
    wait_until("the outage's events", HEAL_LIMIT, || {
        let events = table(["event", "list", "--no-headers"]);
        let has = |kind| events.lines().any(|row| row.contains(kind) && row.contains(&named));
        if has("server-down") && has("server-up") { Ok(()) } else { Err(events.clone()) }
    })
    .unwrap();
    let map = table(["volume", "map", VOLUME]);
    assert!(map.contains(&format!("{VOLUME}#63")) && map.contains(&named), "{map}");
}

#[test]
fn reads_of_unplaced_segments_succeed_across_pauses_of_the_meta_leader() {
    let mut cluster = start(1, 1);
    drop(serve(&mut cluster, 1));
    let gateway = cluster.address(Daemon::Gateway(0));
    let stop = &AtomicBool::new(false);
    let reads = &AtomicU64::new(0);
    thread::scope(|scope| {
        for reader in 0..12 {
            scope.spawn(move || {
                let mut nbd = NbdClient::connect(gateway, VOLUME, IO_LIMIT).unwrap();
                while !stop.load(Ordering::Relaxed) {
                    nbd.read(reader * SEGMENT_BYTES, &mut [0; 512]).expect("a pause is no error");
                    reads.fetch_add(1, Ordering::Relaxed);
                    thread::sleep(Duration::from_millis(10));
                }
            });
        }
        let paused = (0..3).try_for_each(|_| {
            let enough = reads.load(Ordering::Relaxed) + 240;
            wait_until("the readers to make progress", LIMIT, || {
                let done = reads.load(Ordering::Relaxed);
                (done >= enough).then_some(()).ok_or(format!("{done} of {enough} reads"))
            })?;
            cluster.pause(Daemon::Meta(0))?;
            thread::sleep(Duration::from_millis(1_100));
            cluster.resume(Daemon::Meta(0))
        });
        stop.store(true, Ordering::Relaxed);
        paused.unwrap();
    });
}

#[test]
fn a_log_that_is_full_or_unread_does_not_stop_a_server() {
    let root = tempfile::tempdir().unwrap();
    let mut ports = Ports::claim().unwrap();
    let (_unread, mut pipe) = std::io::pipe().unwrap();
    let capacity = rustix::pipe::fcntl_getpipe_size(&pipe).unwrap();
    pipe.write_all(&vec![0; capacity]).unwrap();
    let full = File::options().write(true).open("/dev/full").unwrap();
    for (name, stderr) in [("full", Stdio::from(full)), ("unread", pipe.into())] {
        let address = format!("127.0.0.1:{}", ports.take().unwrap());
        let mut node = Command::new(binary().unwrap())
            .args([
                "meta",
                "run",
                "--id",
                "1",
                "--metrics-listen",
                "127.0.0.1:0",
                "--listen",
                &address,
            ])
            .args([
                "--heartbeat-interval",
                "1s",
                "--election-timeout-min",
                "3s",
                "--election-timeout-max",
                "4s",
            ])
            .arg("--data-dir")
            .arg(root.path().join(name))
            .env(PARENT_VARIABLE, std::process::id().to_string())
            .stderr(stderr)
            .spawn()
            .unwrap();
        let member = format!("1={address}");
        let init = tidewater(&[
            "cluster",
            "init",
            "--node",
            &member,
            "--endpoint",
            &address,
            "--timeout",
            "60s",
        ]);
        let ended = node.try_wait().unwrap();
        node.kill().unwrap();
        node.wait().unwrap();
        assert_eq!((init.code, ended), (0, None), "{name}: {}", init.stderr);
    }
}

#[test]
fn the_version_flag_and_impossible_raft_timings_are_answered_at_once() {
    let version = tidewater(&["--version"]).expect_code(0).stdout;
    assert_eq!(version.split_whitespace().nth(1), Some(env!("CARGO_PKG_VERSION")), "{version}");
    let root = tempfile::tempdir().unwrap();
    let node = ["meta", "run", "--id", "1", "--data-dir", root.path().to_str().unwrap()];
    for flag in
        ["--heartbeat-interval=1s", "--election-timeout-min=1s", "--election-timeout-max=300ms"]
    {
        let refused = tidewater(&[&node[..], &[flag]].concat()).expect_code(2);
        assert!(refused.stderr.contains("election"), "{}", refused.stderr);
    }
}
