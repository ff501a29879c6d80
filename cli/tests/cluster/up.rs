//! `tidewater up`, and its gateway's on-demand exports.

use std::{fs, net::SocketAddr};

use rustix::process::{Pid, Signal, kill_process};
use tidewater_cli::{
    harness::{ScratchDir, wait_until},
    nbd_client::NbdClient,
};

use crate::{
    console::request,
    operations::section,
    shell::{Background, LIMIT, Shell},
    tool::have,
};

pub(crate) const SECTION: &str = "One machine";
const DATA: [u8; 4096] = [7; 4096];

/// Starts the cluster and waits until it is ready.
fn up(shell: &Shell, command: &str) -> Background {
    let ready = || shell.printed().matches("The cluster is ready").count();
    let before = ready();
    let running = shell.start(command);
    wait_until(
        "the cluster",
        LIMIT,
        || if ready() > before { Ok(()) } else { Err(shell.printed()) },
    )
    .unwrap_or_else(|error| panic!("{error}"));
    running
}

fn read_back(nbd: SocketAddr) -> NbdClient {
    let connect = || NbdClient::connect(nbd, "disk", LIMIT).map_err(|error| error.to_string());
    let mut client = wait_until("the export", LIMIT, connect).expect("exported");
    let mut block = [0; 4096];
    client.read(8192, &mut block).expect("read");
    assert_eq!(block, DATA);
    client
}

/// The process that `up` started with the given configuration file.
fn child(up: &Background, config: &str) -> Pid {
    let tasks = fs::read_dir(format!("/proc/{}/task", up.pid())).expect("running").flatten();
    let children = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    let children = children.collect::<Vec<_>>().join(" ");
    let runs = |pid: &&str| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(config))
    };
    let pid = children.split_whitespace().find(runs).expect("a child");
    Pid::from_raw(pid.parse().expect("a number")).expect("positive")
}

#[test]
fn up_exports_volumes_on_demand_keeps_its_data_and_grows() {
    if !have(&["nbdinfo", "qemu-img"]) {
        return;
    }
    let directory = ScratchDir::create(None).expect("a directory");
    let mut shell = Shell::new(directory.path());
    let (nbd, console, meta) = (shell.port(), shell.port(), shell.port());
    shell.set("TIDEWATER_ENDPOINT", format!("127.0.0.1:{meta}"));
    let guide = section(SECTION);
    let start = format!("{} --console-listen 127.0.0.1:{console} --capacity 1G", guide[0]);
    let first = format!("{start} --listen 127.0.0.1:{meta} --nbd-listen 127.0.0.1:{nbd}");
    let running = up(&shell, &first);
    assert!(shell.printed().contains(&format!("http://127.0.0.1:{console}/")));
    wait_until("the console to show three servers", LIMIT, || {
        let status = request(console, "GET /api/status", "Host: localhost");
        if status.contains(r#""serversAlive": 3"#) { Ok(()) } else { Err(status) }
    })
    .expect("shown");
    assert_eq!(shell.code_of(&start), Some(4), "the directory is locked");

    for command in &guide[1..] {
        shell.run(&command.replace("localhost", &format!("127.0.0.1:{nbd}")));
    }
    let (uri, nbd) = (format!("nbd://127.0.0.1:{nbd}"), SocketAddr::from(([127, 0, 0, 1], nbd)));
    let mut client = NbdClient::connect(nbd, "disk", LIMIT).expect("exported");
    client.write(8192, &DATA, true).expect("written");
    shell.run(&format!("nbdinfo --map {uri}/disk | grep hole"));
    shell.run("tidewater volume create other --size 1G");
    shell.run(&format!("test $(nbdinfo --list {uri} | grep -c ^export=) = 2"));
    shell.run(&format!("! qemu-img info {uri}/missing"));
    assert!(NbdClient::connect(nbd, "", LIMIT).is_err(), "there is no default export");
    // An unused volume is detached, so it can be deleted, and a new size takes effect.
    shell.await_code("tidewater volume delete other --yes", 0);
    drop(client);
    shell.run("tidewater volume resize disk 11G");
    shell.await_code("test -z \"$(tidewater attach list -o name)\"", 0);
    assert_eq!(read_back(nbd).size_bytes(), 11 << 30);

    let client = read_back(nbd);
    kill_process(child(&running, "gateway-1.toml"), Signal::KILL).expect("killed");
    drop(client);
    let restarted =
        || shell.printed().contains("gateway-1 exited").then_some(()).ok_or_else(String::new);
    wait_until("the restart", LIMIT, restarted).expect("noticed");
    let client = read_back(nbd);
    assert!(running.stop().success(), "{}", shell.printed());
    drop(client);

    assert_eq!(shell.code_of(&format!("{start} --servers 2")), Some(2));
    assert_eq!(shell.code_of(&format!("{start} --listen 127.0.0.1:{console}")), Some(2));
    assert_eq!(shell.code_of(&format!("{start} --tls-dir tls")), Some(2), "TLS is unsupported");
    assert_eq!(shell.code_of("tidewater up --dir ."), Some(2), "other files are there");
    let running = up(&shell, &format!("{start} --servers 4"));
    shell.run("test $(tidewater node list -o name | wc -l) = 4");
    read_back(nbd);
    assert!(running.stop().success(), "{}", shell.printed());

    // The stop has kept every replica set, so the volume survives a server that cannot start.
    shell.run("echo damaged > \"$(find . -path '*/chunkserver-2/catalog/CURRENT' | grep .)\"");
    let running = up(&shell, &start);
    read_back(nbd);
    assert!(running.stop().success(), "{}", shell.printed());
}
