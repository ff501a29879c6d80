//! `tidewater setup`, and the hosts that join with its token. `make test-package` runs the same under systemd.

mod addresses;
mod disks;

pub(crate) mod backups;

mod metrics;

use std::{fs, os::unix::net::UnixDatagram};

use serde_json::Value;
use tempfile::TempDir;

use crate::{
    golden::pin,
    markdown::{commands, page},
    operations::section,
    shell::{Background, LIMIT, Shell},
    tool::{can_mount, have, skip},
    transcript,
};

pub(crate) const GUIDE: [&str; 4] =
    ["Starting a cluster", "Adding servers", "Adding clients", "Managing join tokens"];
pub(crate) const TWO_HOSTS_GUIDE: [&str; 2] = ["Setting up two hosts", "Growing to three hosts"];
pub(crate) const DISKS_GUIDE: [&str; 2] = ["Adding a disk", "Replacing a disk"];
pub(crate) const README_SECTION: &str = "Three hosts in three commands";
/// The id of a join token in the guide.
const PAGE_TOKEN_ID: &str = "5f0c93d1a7e2";
const PACKAGED_FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/config");
/// Expands to the token that `setup` has printed.
const TOKEN: &str = "$(grep -o 'twjoin1_[A-Za-z0-9_-]*' node1/out)";
const USAGE: i32 = 2;
const CONFLICT: i32 = 4;
const UNREACHABLE: i32 = 5;

/// Hosts that each have a directory and ports on this machine.
struct Hosts {
    shell: Shell,
    console: u16,
    directory: TempDir,
}

impl Hosts {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut shell = Shell::new(directory.path());
        let console = shell.port();
        shell.set("TIDEWATER_CONFIG_DIR", "node1/etc");
        Self { shell, console, directory }
    }

    /// Prepares a host, and returns the `setup` or `join` command `text` as that host runs it.
    fn command(&mut self, host: &str, text: &str) -> String {
        self.shell.run(&format!(
            "mkdir -p {host}/etc {host}/srv/nvme0/tidewater; echo 'journal.size = \"32MiB\"' > {host}/etc/chunkserver.toml"
        ));
        // A directory stands in for the manual's disk, which this machine may really have.
        let text = text.replace("/dev/nvme0n1", "/srv/nvme0");
        assert!(!text.contains("/dev/"), "{text}");
        let text = text.replace("/srv/", &format!("{host}/srv/"));
        let text = text.replace("TOKEN", TOKEN).replace(" join", &format!(" join <<<{TOKEN}"));
        let text =
            text.replace(" setup", &format!(" setup --console-listen 127.0.0.1:{}", self.console));
        let meta = self.shell.port();
        let shard = self.shell.port();
        format!(
            "{text} --name {host} --config-dir {host}/etc --data-dir {host}/data --timeout 1m \
             --meta-listen 127.0.0.1:{meta} --shard-listen 127.0.0.1:{shard}"
        )
    }

    fn start(&self, host: &str, command: &str) -> Background {
        self.shell.run(&format!("rm -f {host}/out"));
        self.shell.start(&format!("{command} > {host}/out"))
    }

    fn await_ready(&self, host: &str) {
        self.shell.await_code(&format!("grep -qsE 'joined|twjoin1_' {host}/out"), 0);
    }

    fn add(&mut self, host: &str, text: &str) -> Background {
        let command = self.command(host, text);
        let running = self.start(host, &command);
        self.await_ready(host);
        running
    }

    /// Kills a command, and waits until its servers have followed it.
    fn kill(&self, host: &str, running: Background) {
        drop(running);
        self.shell.await_code(&format!("! grep -qsa \"$PWD/{host}/etc/\" /proc/[0-9]*/cmdline"), 0);
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.directory.path().join(path)).expect(path)
    }

    /// Installs the package's environment files, which may hold passwords.
    fn install_package(&self, host: &str) {
        self.shell.run(&format!("install -D -m 0600 -t {host}/etc {PACKAGED_FILES}/*.env"));
    }

    /// Checks that every environment file of the host names the same meta nodes as its console's.
    fn assert_same_endpoints(&self, host: &str) {
        self.shell.run(&format!(
            "wanted=$(grep ^TIDEWATER_ENDPOINT= {host}/etc/console.env)
             for file in {host}/etc/*.env; do
                 test \"$(grep ^TIDEWATER_ENDPOINT= $file)\" = \"$wanted\"
                 test $(stat -c %a $file) = 600
             done"
        ));
    }

    fn await_members(&self, voters: usize, learners: usize) {
        self.shell.await_code(
            &format!(
                "tidewater cluster members -o jsonl > members
                 test $(grep -c '\"voter\":true' members) = {voters}
                 test $(grep -c '\"voter\":false' members) = {learners}"
            ),
            0,
        );
    }

    #[track_caller]
    fn assert_refused(&self, command: &str, code: i32, reason: &str) {
        let exit = self.shell.code_of(&format!("exec {command} 2> refusal"));
        let printed = self.read("refusal");
        assert!(exit == Some(code) && printed.contains(reason), "{command}: {exit:?}\n{printed}");
    }
}

/// Reads a service's notifications until it is ready, or no more arrive.
fn receives_ready(systemd: &UnixDatagram) -> bool {
    let mut message = [0; 128];
    while let Ok(length) = systemd.recv(&mut message) {
        if message[..length].ends_with(b"STATUS=ready") {
            return true;
        }
    }
    false
}

#[test]
fn the_deploy_guide_sets_up_hosts_that_keep_three_voters() {
    let [starting, adding, clients, tokens] = GUIDE.map(section);
    let readme = commands(&page("README.md"));
    for text in [&starting[0], &adding[0]] {
        assert!(readme.iter().any(|shown| shown.text == *text), "the README lacks {text}");
    }
    let mut hosts = Hosts::new();
    for host in ["node1", "node2", "node3"] {
        hosts.install_package(host);
    }
    hosts.shell.run("echo TIDEWATER_ENDPOINT=chosen.invalid:7400 >> node3/etc/backup.env");
    let first = hosts.add("node1", &starting[0]);
    let _second = hosts.add("node2", &format!("{} --zone west", adding[0]));
    hosts.await_members(1, 1);
    assert!(hosts.read("node2/etc/gateway.toml").contains("zone = \"west\""));

    let racing = ["node3", "node4"].map(|host| (host, hosts.command(host, &adding[0])));
    let _racing = racing.map(|(host, command)| hosts.start(host, &command));
    hosts.await_ready("node3");
    hosts.await_ready("node4");
    hosts.await_members(3, 1);
    hosts.shell.run("ls node{1,2,3,4}/srv/nvme0/tidewater/slots");
    hosts.assert_same_endpoints("node1");
    hosts.assert_same_endpoints("node2");
    assert!(hosts.read("node3/etc/backup.env").ends_with("=chosen.invalid:7400\n"));

    for text in adding[1..].iter().chain(&clients).chain(&tokens) {
        let text = if text == "tidewater join" {
            "tidewater join --config-dir client <token"
        } else {
            text
        };
        let text = text.replace(PAGE_TOKEN_ID, "$(cat token)");
        let saved = if text.contains("join-token create") { "| tee token" } else { "" };
        hosts.shell.run(&format!("{text} --timeout 1m {saved}"));
    }
    let printed = hosts.read("node1/out") + &hosts.read("node2/out") + &hosts.shell.printed();
    transcript::assert_current(&GUIDE, &printed);
    transcript::assert_current(&[README_SECTION], &printed);
    // A client's join changes only the services that use its certificate.
    hosts.install_package("vault");
    hosts.shell.run(
        "sed -i s,/etc/tidewater/tls/backup,$PWD/vault/etc/tls/vault, vault/etc/backup-schedule.env
         token=$(tidewater join-token create vault --role program --volume v --timeout 1m | grep ^twjoin)
         tidewater join --config-dir vault/etc --timeout 1m <<<$token
         grep -Fx $(grep ^TIDEWATER_ENDPOINT= vault/etc/vault.env) vault/etc/backup-schedule.env",
    );
    assert_eq!(hosts.read("vault/etc/backup.env"), page("packaging/config/backup.env"));
    hosts.shell.await_code(&format!(": < /dev/tcp/127.0.0.1/{}", hosts.console), 0);
    let volumes = crate::console::request(hosts.console, "GET /api/volumes", "Host: localhost");
    assert!(volumes.starts_with("HTTP/1.1 200"), "{volumes}");

    hosts.kill("node1", first);
    hosts.shell.set("TIDEWATER_CONFIG_DIR", "node4/etc");
    hosts.shell.await_code("tidewater host list | grep -E '^node1 +down'", 0);
    hosts.await_members(3, 1);
    hosts.shell.run("tidewater host remove node1 --yes --timeout 1m");
    hosts.await_members(3, 0);

    // The removed host returns, and only its meta node knows the other hosts.
    hosts.shell.set("TIDEWATER_CONFIG_DIR", "node1/etc");
    hosts.shell.set("TIDEWATER_META_NODES_DIR", "");
    let _returned = hosts.shell.start("tidewater meta run --config node1/etc/meta.toml");
    for command in ["health", "volume list"] {
        let output = format!("(tidewater {command} --timeout 1s 2>&1 || true)");
        hosts.shell.await_code(&format!("{output} | grep 'this host has been removed'"), 0);
    }
}

#[test]
fn two_hosts_and_a_witness_default_to_two_replicas_and_grow_to_three_hosts() {
    let [setting_up, growing] = TWO_HOSTS_GUIDE.map(section);
    let mut hosts = Hosts::new();
    let _first = hosts.add("node1", &setting_up[0]);
    let _second = hosts.add("node2", &setting_up[1]);
    hosts.install_package("small");
    let join_witness = hosts.command("small", &setting_up[2]);
    let witness = hosts.start("small", &join_witness);
    hosts.await_ready("small");
    hosts
        .shell
        .run("tidewater volume create prod/db-01 --size 1G --timeout 1m | grep -E '^replicas +2$'");
    hosts.await_members(3, 0);
    hosts.shell.run(
        "test ! -e small/data/chunkserver; test ! -e small/etc/tls/host-admin
         TIDEWATER_CONFIG_DIR=small/etc tidewater status --timeout 1m",
    );
    hosts.shell.run(
        "tidewater cluster set --default-replicas 3 --timeout 1m
         head -c 1M /dev/urandom > image; tidewater volume import image wide --timeout 1m
         tidewater cluster set --default-replicas auto --timeout 1m",
    );
    hosts.shell.await_code("(tidewater health || true) | grep 'volume set wide --replicas 2'", 0);

    // The witness has no issuing key, and a host must be able to join while it leads.
    hosts.shell.await_code("tidewater cluster transfer-leader small", 0);
    let _third = hosts.add("node3", &growing[0]);
    hosts.shell.run("tidewater volume create new --size 1G --timeout 1m | grep -E '^replicas +3$'");
    for text in &growing[1..] {
        hosts.shell.run(&format!("{text} --timeout 1m"));
    }
    hosts.await_members(3, 0);
    hosts.shell.await_code("tidewater health", 0);
    let namesake = hosts.command("NODE2", "tidewater join");
    hosts.assert_refused(&namesake, CONFLICT, "already has a host");

    // The former witness starts afresh as a full host, and names a wrong disk at first.
    hosts.kill("small", witness);
    hosts.assert_refused(&format!("{join_witness} --start none"), CONFLICT, "has been revoked");
    hosts.shell.run("rm -r small/data small/etc/tls small/etc/*.json; mkdir -p wrong/tidewater");
    let join = hosts.command("small", "tidewater join --voter");
    hosts.shell.run(&format!("{join} --disk wrong --start none"));
    let _voter = hosts.start("small", &format!("{join} --disk small/srv/nvme0"));
    hosts.await_ready("small");
    hosts.await_members(4, 0);
    hosts.assert_same_endpoints("small");
    assert!(!hosts.read("small/etc/meta.toml").contains("witness"));
    assert!(!hosts.read("small/etc/chunkserver.toml").contains("wrong"));
}

#[test]
fn a_setup_continues_after_kills_and_overwrites_nothing() {
    let mut hosts = Hosts::new();
    let setup = hosts.command("node1", "tidewater setup --disk /srv/nvme0:SSD -o json");
    hosts.shell.run(
        "mkdir -p spare/tidewater used/tidewater; echo kept | tee used/tidewater/slots node1/srv/nvme0/file",
    );
    for (flags, code, reason) in [
        ("--disk used:ssd", CONFLICT, "is not empty"),
        ("--disk missing", USAGE, "No such file"),
        ("--disk spare:ssd --disk ./spare/tidewater/:ssd", USAGE, "twice"),
        ("--address 0.0.0.0", USAGE, "wildcard"),
    ] {
        hosts.assert_refused(&format!("{setup} {flags}"), code, reason);
    }
    hosts.shell.run("test $(ls node1/etc) = chunkserver.toml; test ! -e node1/data");

    for sign in ["etc/setup.json", "etc/tls/server", "data/meta/db", "data/chunkserver/catalog"] {
        let running = hosts.start("node1", &setup);
        hosts.shell.run(&format!("until test -e node1/{sign}; do sleep 0.01; done"));
        hosts.kill("node1", running);
    }
    let running = hosts.start("node1", &setup);
    hosts.await_ready("node1");
    hosts.shell.run("tidewater volume create v --size 1G --replicas 1 --timeout 1m");
    let created: Value = serde_json::from_str(&hosts.read("node1/out")).expect("JSON");
    pin("join", "setup", &created);
    hosts.kill("node1", running);
    let endpoint = created["endpoint"].as_str().expect("a string");
    hosts.assert_refused("tidewater volume list --timeout 2s", UNREACHABLE, endpoint);

    // The backup service names the cluster that it cannot reach, and is ready only once that answers.
    let systemd = UnixDatagram::bind(hosts.directory.path().join("notify")).expect("bound");
    systemd.set_nonblocking(true).expect("set");
    let _backups = hosts.shell.start(
        "env -u TIDEWATER_PARENT NOTIFY_SOCKET=notify \
         tidewater backup schedule --policies --repo $PWD/repo --timeout 1s 2> backups.log",
    );
    hosts.shell.await_code(&format!("grep -F 'cluster at {endpoint}' backups.log"), 0);
    assert!(!receives_ready(&systemd));

    hosts.assert_refused(&format!("{setup} --disk spare:ssd"), CONFLICT, "other disks");
    hosts.assert_refused(&setup.replace(":SSD", ":hdd"), CONFLICT, "with the tier ssd");
    hosts.assert_refused(&format!("{setup} --address 127.0.0.2"), CONFLICT, endpoint);
    hosts.assert_refused(&setup.replace("--name node1", "--name x"), CONFLICT, "already named");
    hosts.assert_refused(&setup.replace("node1/etc", "etc2"), CONFLICT, "data of a meta node");
    hosts.assert_refused(&setup.replace("node1/data", "lost"), CONFLICT, "no longer has its data");

    // As if the kill had come between the cluster's creation and the record of it.
    let mut progress: Value =
        serde_json::from_str(&hosts.read("node1/etc/setup.json")).expect("JSON");
    progress["finished"] = false.into();
    progress["admission"]["cluster"] = "".into();
    fs::write(hosts.directory.path().join("node1/etc/setup.json"), progress.to_string())
        .expect("writable");
    let _running = hosts.start("node1", &setup);
    hosts.await_ready("node1");
    assert!(hosts.read("node1/out").contains(&created["cluster"].to_string()));
    systemd.set_nonblocking(false).expect("set");
    systemd.set_read_timeout(Some(LIMIT)).expect("set");
    assert!(receives_ready(&systemd));
    hosts.shell.run(
        "tidewater volume show v --timeout 1m; tidewater node list --timeout 1m | grep d0:ssd
         grep kept used/tidewater/slots; grep kept node1/srv/nvme0/file",
    );

    let second = hosts.add("node2", "tidewater join TOKEN");
    let shown = fs::read_to_string(format!("/proc/{}/cmdline", second.pid())).expect("running");
    assert!(shown.contains("node2") && !shown.contains("twjoin1_"), "{shown}");
    hosts.assert_refused("tidewater setup --config-dir node2/etc", CONFLICT, "another cluster");
}

#[test]
fn a_setup_finds_the_only_address_and_asks_about_several() {
    if !have(&["unshare", "ip", "script"]) {
        return;
    }
    if !rustix::process::geteuid().is_root() {
        skip("network namespaces need root");
        return;
    }
    let hosts = Hosts::new();
    let setup = "tidewater setup --name node1 --data-dir data --start none";
    let one = "ip link set lo up; ip address add 10.0.0.1/32 dev lo";
    let two = format!("{one}; ip address add 10.1.0.1/32 dev lo");
    let isolated = |script: String| format!("unshare --net sh -ec '{script}'");
    hosts.assert_refused(&isolated(setup.to_owned()), USAGE, "no network address");
    hosts.assert_refused(&isolated(format!("{two}; {setup}")), USAGE, "10.0.0.1, 10.1.0.1");
    let found = format!("{one}; {setup} --config-dir one");
    hosts.assert_refused(&isolated(found), UNREACHABLE, "at 10.0.0.1:7400");
    let answered = format!("{two}; echo 2 | script -qec \"{setup}\" /dev/null >&2");
    hosts.assert_refused(&isolated(answered), UNREACHABLE, "at 10.1.0.1:7400");
}

#[test]
fn renamed_host_keeps_its_name_and_its_volumes() {
    if !can_mount() || !have(&["bash", "unshare", "hostname", "nbdinfo"]) {
        return;
    }
    let mut hosts = Hosts::new();
    let _first = hosts.add("node1", "tidewater setup --start foreground");
    let shell = &hosts.shell;
    shell.run("tidewater volume create v --size 1MiB --replicas 1 --timeout 1m; mkdir unjoined");
    // Kills the gateway once it serves, so that its successor must recognise the attachment.
    let serve = |kernel_name: &str, config: &str| {
        let gateway = shell.start(&format!(
            "unshare -u sh -ec 'hostname {kernel_name}; TIDEWATER_CONFIG_DIR={config} exec tidewater gateway run \
             --config node1/etc/gateway.toml --export v --take-over=own --unix $PWD/nbd --metrics-listen 127.0.0.1:0'"
        ));
        shell.await_code("nbdinfo --size \"nbd+unix:///v?socket=$PWD/nbd\"", 0);
        let pid = gateway.pid();
        drop(gateway);
        shell.await_code(&format!("test ! -e /proc/{pid}/fd/0"), 0);
    };
    let assert_holder = |host: &str| {
        shell.run(&format!(
            "tidewater attach list -o jsonl --timeout 1m > held; test $(wc -l < held) = 1; grep '\"host\":\"{host}\"' held
             test $(tidewater host list -o jsonl --timeout 1m | wc -l) = 1"
        ));
    };
    serve("first", "node1/etc");
    serve("second", "node1/etc");
    // Release 0.4.0 recorded the name only in the configuration files.
    shell.run("rm node1/etc/host-name");
    serve("third", "node1/etc");
    assert_holder("node1");

    // That release attached under the kernel's name.
    shell.run("tidewater attach detach $(grep -o '\"session\":[0-9]*' held | cut -d: -f2) --yes --timeout 1m");
    serve("third", "unjoined");
    serve("third", "node1/etc");
    assert_holder("third");
}
