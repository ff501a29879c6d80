//! `tidewater up`, and its gateway's on-demand exports.

use std::{fs, net::SocketAddr, path::Path};

use rustix::process::{Pid, Signal, kill_process};
use tidewater_cli::{
    harness::{ScratchDir, wait_until},
    nbd_client::NbdClient,
};

use crate::{
    console::request,
    markdown::{page, sections},
    operations::section,
    shell::{Background, LIMIT, Shell},
    small_disk::SmallDisk,
    tool::{can_mount, have},
    transcript::assert_current,
};

pub(crate) const SECTION: &str = "One machine";
pub(crate) const README_SECTION: &str = "From an empty directory to a file system";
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
    let nbd = shell.port();
    let console = shell.port();
    let meta = shell.port();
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
    assert!(!shell.printed().contains("warning"), "{}", shell.printed());
    assert_current(&[SECTION], &shell.printed());
    let uri = format!("nbd://127.0.0.1:{nbd}");
    let nbd = SocketAddr::from(([127, 0, 0, 1], nbd));
    let mut client = NbdClient::connect(nbd, "disk", LIMIT).expect("exported");
    client.write(8192, &DATA, true).expect("written");
    shell.run(&format!("(qemu-img info {uri}/disk 2>&1 || :) | grep 'limited to one client'"));
    drop(client);
    shell.run(&format!("nbdinfo --map {uri}/disk | grep hole"));
    shell.run("tidewater volume create other --size 1G");
    shell.run(&format!("test $(nbdinfo --list {uri} | grep -c ^export=) = 2"));
    shell.run(&format!("! qemu-img info {uri}/missing"));
    assert!(NbdClient::connect(nbd, "", LIMIT).is_err(), "there is no default export");
    // An unused volume is detached, so it can be deleted, and a new size takes effect.
    shell.await_code("tidewater volume delete other --yes", 0);
    shell.run("tidewater volume resize disk 11G");
    shell.await_code("test -z \"$(tidewater attach list -o name)\"", 0);
    assert_eq!(read_back(nbd).size_bytes(), 11 << 30);

    let client = read_back(nbd);
    kill_process(child(&running, "gateway-1.toml"), Signal::KILL).expect("killed");
    drop(client);
    let restarted =
        || shell.printed().contains("gateway-1 exited").then_some(()).ok_or_else(String::new);
    wait_until("the restart", LIMIT, restarted).expect("noticed");
    shell.await_code("grep -q 'will be restarted: signal: 9' log", 0);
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
    shell.run("echo damaged > \"$(find . -path '*/s2/catalog/CURRENT' | grep .)\"");
    let running = up(&shell, &start);
    read_back(nbd);
    assert!(running.stop().success(), "{}", shell.printed());
}

/// A shell whose commands reach the cluster that the returned flags of `up` start.
fn on_own_ports(directory: &Path) -> (Shell, String) {
    let mut shell = Shell::new(directory);
    let [nbd, console, meta] = [(); 3].map(|()| format!("127.0.0.1:{}", shell.port()));
    let flags =
        format!("--capacity 1G --listen {meta} --nbd-listen {nbd} --console-listen {console}");
    shell.set("TIDEWATER_ENDPOINT", meta);
    (shell, flags)
}

#[test]
fn up_and_the_demo_state_the_space_that_they_need_before_they_start() {
    if !SmallDisk::can_be_had() {
        return;
    }
    let directory = ScratchDir::create(None).expect("a directory");
    let (shell, flags) = on_own_ports(directory.path());
    shell.run("mkdir small");
    let _disk = SmallDisk::under(directory.path().join("small"), "400M");
    for (command, cause) in [
        (format!("up --dir small/up {flags}"), "3 new chunkservers needs 1GiB of free space"),
        ("demo --dir small/demo".to_owned(), "the demo needs 3GiB of free space"),
        ("demo --dir small/demo --size 1TiB".to_owned(), "the demo needs 4.5GiB of free space"),
    ] {
        assert_eq!(shell.code_of(&format!("tidewater {command}")), Some(2), "{}", shell.printed());
        assert!(shell.printed().contains(cause), "{}", shell.printed());
    }
    shell.run("test $(du -sk small | cut -f 1) -lt 1024");
}

#[test]
fn a_renamed_binary_starts_its_servers_from_itself() {
    let directory = ScratchDir::create(None).expect("a directory");
    let (shell, flags) = on_own_ports(directory.path());
    let install = r#"built=$(command -v tidewater); ln -L "$built" tw || cp "$built" tw"#;
    shell.run(install);
    // A decoy under the usual name: any server started from it would fail.
    shell.run("ln -s /bin/false tidewater");
    let running =
        up(&shell, &format!("env -u TIDEWATER_BIN ./tw up --dir data --servers 1 {flags}"));
    let gateway = child(&running, "gateway-1.toml");
    shell.run(&format!("readlink /proc/{}/exe | grep '/tw$'", gateway.as_raw_nonzero()));

    // A restart also works without a neighbour, and after an upgrade has replaced the file.
    shell.run(&format!("rm tidewater tw; {install}"));
    kill_process(child(&running, "m1.toml"), Signal::KILL).expect("killed");
    shell.await_code("grep -q 'will be restarted' log && ./tw volume list", 0);
    assert!(running.stop().success(), "{}", shell.printed());
}

/// Checks that the CLI lists exactly these servers, each with the address in the configuration file of its name.
fn assert_servers(shell: &Shell, files: &[(&str, &str)]) {
    shell.run(&format!("test $(tidewater node list -o name | wc -l) = {}", files.len()));
    for (id, name) in files {
        let address = format!("$(grep '^listen' data/{name}.toml | cut -d '\"' -f 2)");
        shell.await_code(&format!("tidewater node list | grep \"^{id} *up *{address} \""), 0);
        shell.run(&format!("test -s data/{name}.log -a -f data/{name}/identity.json"));
    }
}

#[test]
fn files_are_named_after_their_servers_and_released_names_still_open() {
    let directory = ScratchDir::create(None).expect("a directory");
    let (shell, flags) = on_own_ports(directory.path());
    let start =
        |servers| up(&shell, &format!("tidewater up --dir data {flags} --servers {servers}"));
    let running = start(3);
    assert_servers(&shell, &[("s1", "s1"), ("s2", "s2"), ("s3", "s3")]);
    shell.run("tidewater cluster members | grep ^m1 && test -f data/m1.toml");
    shell.run("tidewater volume create kept --size 1G");
    assert!(running.stop().success(), "{}", shell.printed());

    // The layout of 5b81c25, in which a number need not be the id. One server is given up, and its id is not reused.
    for (new, old) in [("m1", "meta-1"), ("s1", "chunkserver-2"), ("s2", "chunkserver-1")] {
        shell.run(&format!(
            "cd data; mv {new} {old}; sed 's/\"{new}\"/\"{old}\"/' {new}.toml >{old}.toml; rm {new}.*"
        ));
    }
    shell.run("rm -r data/s3*");
    let running = start(2);
    shell.await_code("tidewater node remove s3 --yes", 0);
    assert!(running.stop().success(), "{}", shell.printed());
    let servers = [("s1", "chunkserver-2"), ("s2", "chunkserver-1"), ("s4", "s4"), ("s5", "s5")];
    let running = start(4);
    assert_servers(&shell, &servers);
    shell.run("tidewater volume show kept && ! ls -d data/s3* && ! ls -d data/m1*");
    assert!(running.stop().success(), "{}", shell.printed());

    // A crash in a rename, after its first step.
    shell.run("cd data; mv s5 s3; mv s5.log s3.log; sed -i 's/\"s5\"/\"s3\"/' s5.toml");
    let running = start(4);
    assert_servers(&shell, &servers);
    assert!(running.stop().success(), "{}", shell.printed());
}

#[test]
fn the_readme_session_ends_with_a_mounted_file_system() {
    if !can_mount() || !have(&["mkfs.ext4", "df"]) {
        return;
    }
    let directory = ScratchDir::create(None).expect("a directory");
    let (shell, flags) = on_own_ports(directory.path());
    let readme = sections(&page("README.md"));
    let session = readme.iter().find(|section| section.title == README_SECTION).expect("there");
    let (first, rest) = session.commands.split_first().expect("commands");
    let running = up(&shell, &format!("{} {flags}", first.text));
    let mount_point = directory.path().join("mnt").display().to_string();
    let script: Vec<_> =
        rest.iter().map(|shown| shown.text.replace("/mnt/disk", &mount_point)).collect();
    let undo = format!("trap 'tidewater volume unmount --force {mount_point}' ERR");
    shell.run(&format!("{undo}\n{}", script.join("\n")));
    let printed = shell.printed();
    let is_usage = |line: &str| line.starts_with("/dev/") && line.ends_with(&mount_point);
    assert!(printed.lines().any(is_usage), "df does not list the mount:\n{printed}");
    assert_current(&[README_SECTION], &printed);
    assert!(running.stop().success(), "{printed}");
}
