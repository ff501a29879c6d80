//! Join tokens: single use, expiry, interrupted joins, and the ways to start a joined machine's servers.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
};

use serde_json::Value;

use super::site::Site;
use crate::{
    binary::{Ran, tidewater},
    golden::pin,
    small_disk::SmallDisk,
    tool::have,
};

const USAGE: i32 = 2;
const CONFLICT: i32 = 4;

fn text(site: &Site, name: &str) -> String {
    site.path(name).to_str().expect("UTF-8").to_owned()
}

/// Creates a token, and returns its id and its text.
fn create(site: &Site, arguments: &str) -> (String, String) {
    let command =
        format!("join-token create {arguments} --ca {} -o json --timeout 1m", text(site, "ca"));
    let created = site.run_as("alice", &command).expect_code(0).json();
    pin("join", "join-token create", &created);
    let field = |name: &str| created[name].as_str().expect("a string").to_owned();
    (field("id"), field("token"))
}

/// Joins the machine whose configuration directory is `machine`.
fn join(site: &Site, machine: &str, token: &str) -> Ran {
    tidewater(&[
        "join",
        token,
        "--config-dir",
        &text(site, machine),
        "-o",
        "json",
        "--timeout",
        "1m",
    ])
}

#[track_caller]
fn assert_refused(ran: Ran, code: i32, reason: &str) {
    let ran = ran.expect_code(code);
    assert!(ran.stderr.contains(reason), "{}", ran.stderr);
}

fn await_state(site: &Site, id: &str, state: &str) {
    site.until("alice", "join-token list -o jsonl", |ran| {
        let mut tokens =
            ran.stdout.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        tokens.any(|token| token["id"] == id && token["state"] == state)
    });
}

#[test]
fn a_token_admits_one_machine_until_it_expires_or_is_deleted() {
    let mut site = Site::new(3, 0);
    site.start_all("require");
    let (used_id, used) = create(&site, "web --role program --volume web/*");
    let (_, open) = create(&site, "bob --role admin");
    let (expired_id, expired) = create(&site, "late --role viewer --ttl 1s");
    let (deleted_id, deleted) = create(&site, "gone --role viewer");
    assert!(used.len() < 300 && !used.contains(char::is_whitespace), "{used}");

    let joined = join(&site, "web", &used).expect_code(0).json();
    assert_eq!((&joined["state"], &joined["role"]), (&"joined".into(), &"program".into()));
    assert_eq!(
        join(&site, "web", &used).expect_code(0).json(),
        joined,
        "the same machine may repeat"
    );
    let key = site.path("web/tls/web/client-key.pem");
    assert_eq!(key.metadata().expect("written").mode() & 0o777, 0o600);
    site.run_as("alice", "volume create web/a --size 1MiB --replicas 1").expect_code(0);
    site.shell
        .run("unset TIDEWATER_ENDPOINT; set -a; . web/web.env; tidewater snapshot list web/a");
    assert_refused(site.run_as("web/tls/web", "join-token list"), 1, "permission denied");
    let key = fs::read_to_string(key).expect("readable");
    let secret = key.lines().nth(2).expect("a line of the key");
    assert_eq!(
        site.shell.code_of(&format!("grep -rqF -e '{secret}' -e '{open}' m?.data ca")),
        Some(1)
    );
    let removed = site.run_as("alice", &format!("join-token delete {deleted_id} -o json"));
    pin("join", "join-token delete", &removed.expect_code(0).json());
    assert_refused(
        site.run_as("alice", &format!("join-token delete {used_id}")),
        CONFLICT,
        "cert revoke",
    );
    await_state(&site, &expired_id, "expired");

    let leader = site.until("alice", "cluster info -o json", |ran| {
        ran.code == 0 && ran.json()["leader"].is_u64()
    });
    site.kill(&format!("m{}", leader.json()["leader"]));
    assert_refused(join(&site, "second", &used), CONFLICT, "already been used");
    assert_refused(join(&site, "second", &expired), CONFLICT, "has expired");
    assert_refused(join(&site, "second", &deleted), CONFLICT, "has been deleted");
    assert_refused(join(&site, "second", &open[..open.len() - 9]), USAGE, "incomplete or mistyped");
    assert!(!site.path("second/tls").exists());

    // Of three machines that race with one token, each reading it in another way, exactly one wins.
    fs::write(site.path("token"), format!("{open}\r\n")).expect("writable");
    site.shell.run(
        "tidewater join --timeout 1m --config-dir race1 < token &
         tidewater join --timeout 1m --config-dir race2 --token-file token &
         TIDEWATER_JOIN_TOKEN=$(cat token) tidewater join --timeout 1m --config-dir race3 &
         wait; test $(ls -d race?/tls | wc -l) = 1; test $(ls race?/join-*.json | wc -l) = 3
         tidewater --tls-dir race?/tls/bob --timeout 1m join-token list",
    );
    // The leader checks for expired tokens once per second, so the expiry event may not be logged yet.
    let list = "event list --raw --kind join-token-changed --timeout 1m";
    let events = site.until("alice", list, |ran| ran.stdout.contains("expired;"));
    let events = events.expect_code(0).stdout;
    for recorded in ["admin:alice", "created;", "claimed;", "used;", "deleted;"] {
        assert!(events.contains(recorded), "{recorded}:\n{events}");
    }
}

#[test]
fn a_token_is_bound_to_its_cluster_and_does_not_survive_a_restore() {
    let mut site = Site::new(1, 0);
    site.start_all("require");
    let (_, token) = create(&site, "bob --role viewer");
    let listed = site.run_as("alice", "join-token list -o json").expect_code(0).json();
    assert_eq!(listed["items"][0]["state"], "unused");
    pin("join", "join-token list", &listed);
    site.shell.run(
        "tidewater --tls-dir alice cluster backup metadata
         tidewater cert init --ca other
         tidewater cert issue m1 --ca other --role server --out foreign
         tidewater cert issue bob --ca other --role viewer --out taken/tls/bob",
    );
    let wrong = format!("join-token create x --ca {}", text(&site, "other"));
    assert_refused(site.run_as("alice", &wrong), USAGE, "does not work with this cluster");
    assert_refused(join(&site, "taken", &token), CONFLICT, "another cluster");

    site.kill("m1");
    let flags = format!("--listen {} --metrics-listen 127.0.0.1:0", site.metas[0]);
    let foreign = site
        .shell
        .start(&format!("tidewater meta run --id 1 --data-dir f {flags} --tls-dir foreign"));
    assert_refused(join(&site, "bob", &token), 1, "the token was not sent");
    drop(foreign);

    let node = format!("--id 7 --data-dir restored {flags} --tls-dir m1");
    site.shell.run(&format!("tidewater meta restore --backup metadata --servers 1 {node}"));
    let _restored = site.shell.start(&format!("tidewater meta run {node}"));
    assert_refused(join(&site, "bob", &token), 3, "no join token");
}

#[test]
fn a_join_continues_after_a_full_disk_and_after_a_kill() {
    if !have(&["grep"]) || !SmallDisk::can_be_had() {
        return;
    }
    let mut site = Site::new(1, 0);
    site.start_all("require");
    let (id, token) = create(&site, "node2 --run meta,chunkserver");
    fs::create_dir_all(site.path("etc/tls")).expect("writable");
    fs::write(site.path("etc/chunkserver.toml"), "[journal]\nsize = '64MiB'\n").expect("writable");
    let disk = SmallDisk::under(site.path("etc/tls"), "8M");
    disk.fill();
    // The sync returns ext4's reservations, which leaves room for a few small files.
    site.shell.run(
        "while head -c 1024 /dev/zero >> etc/tls/filler; do sync etc/tls/filler; done 2> /dev/null",
    );
    let meta = site.shell.port();
    let shard = site.shell.port();
    let command = format!(
        "tidewater join {token} --config-dir etc --data-dir data --timeout 1m \
         --meta-listen 127.0.0.1:{meta} --shard-listen 127.0.0.1:{shard}"
    );
    assert_eq!(site.shell.code_of(&format!("{command} --start none")), Some(1));
    site.await_log("No space left");
    await_state(&site, &id, "joining");
    assert_refused(join(&site, "second", &token), CONFLICT, "already been used");
    disk.make_room();

    // The meta node becomes a voter, so killing the join takes the quorum with it.
    site.shell.run(&format!("{command} --start none -o json | grep awaiting-meta-node"));
    let unfinished = fs::read(site.path(&format!("etc/join-{id}.json"))).expect("readable");
    let killed = site.shell.start(&command);
    site.until("alice", "cluster members", |ran| {
        ran.stdout.contains("m2") && !ran.stdout.contains("learner")
    });
    drop(killed);
    site.shell.await_code("! grep -qsa \"$PWD/etc/[a-z]*.toml\" /proc/[0-9]*/cmdline", 0);
    // The join may have finished before the kill. It must also cope with a lost record of that.
    fs::write(site.path(&format!("etc/join-{id}.json")), unfinished).expect("writable");

    let running = site.shell.start(&format!("{command} > joined"));
    await_state(&site, &id, "used");
    site.until("alice", "node list -o jsonl", |ran| ran.stdout.contains("\"alive\":true"));
    site.shell.await_code("grep -w joined joined", 0);
    assert!(running.stop().success());
    assert!(
        fs::read_to_string(site.path("etc/chunkserver.toml")).expect("readable").contains("64MiB")
    );
}

/// Stands in for systemd. It records its calls, and the test starts the servers that it is asked for.
const SYSTEMCTL: &str = r#"#!/bin/bash
echo "$*" >> calls
server=${2#tidewater-}; server=${server%.service}
case $1 in
  cat) echo "ExecStart=/usr/bin/tidewater $server run --config $PWD/etc/$server.toml" ;;
  restart) touch "$server.wanted" ;;
esac
"#;

#[test]
fn a_join_starts_the_packaged_units_and_never_reuses_a_meta_id() {
    let mut site = Site::new(2, 0);
    site.start_all("require");
    site.until("alice", "cluster remove-member 2 --yes", |ran| [0, 3].contains(&ran.code));
    site.kill("m2");
    let (id, token) = create(&site, "node3 --run meta,chunkserver");
    let packaged = crate::markdown::root().join("packaging/config");
    site.shell.run(&format!(
        "mkdir bin; cp -r '{}' etc; printf '[journal]\\nsize = \"64MiB\"\\n' >> etc/chunkserver.toml",
        packaged.display()
    ));
    fs::write(site.path("bin/systemctl"), SYSTEMCTL).expect("writable");
    fs::set_permissions(site.path("bin/systemctl"), fs::Permissions::from_mode(0o755))
        .expect("changed");
    let is_root = rustix::process::geteuid().is_root();
    let user = if is_root { "--user nobody" } else { "" };
    let meta = site.shell.port();
    let _join = site.shell.start(&format!(
        "env PATH=\"$PWD/bin:$PATH\" tidewater join {token} --config-dir etc --data-dir data --start systemd {user} \
         --meta-listen 127.0.0.1:{meta} --shard-listen 127.0.0.1:0 --rack k7 --timeout 1m -o json > joined"
    ));
    let _units = ["meta", "chunkserver"].map(|server| {
        site.shell.await_code(&format!("test -e {server}.wanted"), 0);
        site.shell.start(&format!("tidewater {server} run --config etc/{server}.toml"))
    });
    await_state(&site, &id, "used");
    site.shell.await_code("grep -q tlsDir joined", 0);
    let joined: Value =
        serde_json::from_slice(&fs::read(site.path("joined")).expect("readable")).expect("JSON");
    pin("join", "join", &joined);
    assert_eq!(joined["metaId"], 3);
    site.shell.run(&format!(
        "grep -x 'enable tidewater-meta.service' calls; grep -x 'enable tidewater-chunkserver.service' calls
         tidewater --tls-dir alice cluster members -o jsonl | grep '\"id\":3,.*\"voter\":true'
         tidewater --tls-dir alice node list -o jsonl | grep k7
         (unset TIDEWATER_ENDPOINT TIDEWATER_TLS_DIR; TIDEWATER_CONFIG_DIR=etc tidewater status --timeout 1m)
         grep k7 etc/gateway.toml; grep :{meta} etc/gateway.toml; grep '^# ' etc/meta.toml.before-join"
    ));
    if is_root {
        site.shell.run("test $(stat -c %U etc/tls/server{,/server-key.pem} data/{meta,chunkserver} | uniq) = nobody");
    }
}
