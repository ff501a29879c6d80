//! What a program's certificate may do with its volumes, through the CLI and through a shared gateway.

use std::fs;

use serde_json::Value;
use tidewater_proto::{
    rpc::{self, jobs_client::JobsClient, meta_client::MetaClient},
    tls::Role,
};

use super::{
    callers::{Caller, Callers, OTHER, OWN},
    calls::channel,
    nbd::{fails, qemu, uri},
    site::Site,
};
use crate::tool::{can_mount, have};

/// A cluster with the volumes `web/a` and `secret`, and the program `web`, which is granted `web/*`.
fn start() -> Site {
    let mut site = Site::new(1, 1);
    site.start_all("require");
    site.issue("web", "--role program --volume 'web/*' --host 127.0.0.1");
    for name in ["web/a", "secret"] {
        run(&site, "alice", &format!("volume create {name} --size 32MiB --replicas 1"));
    }
    site
}

fn run(site: &Site, who: &str, command: &str) -> Value {
    site.run_as(who, &format!("{command} --timeout 1m -o json")).expect_code(0).json()
}

fn assert_denied(site: &Site, who: &str, command: &str, message: &str) {
    let denied = site.run_as(who, command).expect_code(1).stderr;
    assert!(denied.contains("permission denied") && denied.contains(message), "{denied}");
}

fn column(list: &Value, field: &str) -> Vec<String> {
    let items = list.as_array().expect("a list").iter();
    items.map(|item| item[field].as_str().expect("a string").to_owned()).collect()
}

/// Runs a `qemu-io` command on `web/a`, through a gateway that has the program's certificate.
fn io(site: &Site, port: u16, command: &str) {
    site.shell.await_code(&format!("qemu-io -c '{command}' {}", qemu(port, "web/a", "web")), 0);
    site.until("web", "attach list web/a -o name", |ran| ran.code == 0 && ran.stdout.is_empty());
}

#[test]
fn program_snapshots_backs_up_and_rolls_back_its_volumes() {
    if !have(&["bash", "qemu-io"]) {
        return;
    }
    let mut site = start();
    site.issue("other", "--role program --volume 'web/*'");
    let port = site.gateway("--tls-dir web --export-all");
    io(&site, port, "write -P 1 0 2M");
    run(&site, "alice", "snapshot create web/a@safe");
    assert_eq!(run(&site, "web", "snapshot create web/a@own")["items"][0]["owner"], "web");
    io(&site, port, "write -P 2 0 1M");
    assert_eq!(run(&site, "web", "snapshot diff web/a@own")["items"][0]["bytes"], 1 << 20);
    assert_eq!(run(&site, "web", "volume du web/a")["snapshotBytes"], 1 << 20);

    let repo = site.path("repo").display().to_string();
    run(&site, "web", "backup expect web/a --every 1d");
    run(&site, "web", &format!("backup create web/a@own --repo {repo}"));
    let backup = run(&site, "web", &format!("backup create web/a --repo {repo}"));
    assert_eq!(run(&site, "web", "volume show web/a")["backup"]["last"]["id"], backup["id"]);

    run(&site, "web", "snapshot rollback web/a@safe --confirm web/a");
    io(&site, port, "read -P 1 0 2M");
    assert_eq!(column(&run(&site, "web", "snapshot list web/a")["items"], "name"), ["safe", "own"]);

    let not_own = "did not create; that needs the role admin";
    assert_denied(&site, "web", "snapshot delete web/a@safe --confirm web/a", not_own);
    assert_denied(&site, "other", "snapshot delete web/a@own --confirm web/a", not_own);
    for (command, message) in [
        ("snapshot create web/a@both secret@both", "\"secret\"; that needs a grant"),
        (format!("backup create secret --repo {repo}").as_str(), "\"secret\"; that needs a grant"),
        ("snapshot schedule remove web/a", "needs the role admin"),
        ("snapshot list", "name a volume"),
    ] {
        assert_denied(&site, "web", command, message);
    }

    // The names of clones outside the grants stay hidden.
    run(&site, "alice", "snapshot clone web/a@own hidden");
    run(&site, "alice", "snapshot clone web/a@own web/b");
    assert_eq!(run(&site, "web", "snapshot show web/a@own")["clones"], Value::from(["web/b"]));
    assert_denied(&site, "web", "snapshot delete web/a@own --confirm web/a", "clones outside");
    run(&site, "alice", "volume flatten hidden");
    run(&site, "web", "volume flatten web/b");
    run(&site, "web", "snapshot delete web/a@own --confirm web/a");
}

/// Leaves `volume` locked by a rollback to its snapshot `old`, as a client does that is killed before it writes.
fn interrupt_rollback(site: &Site, caller: &Caller, program: &str, volume: &str) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let channel = channel(site, caller);
        let mut meta = MetaClient::new(channel.clone());
        let mut jobs = JobsClient::new(channel);
        let volume = volume.to_owned();
        let program = program.to_owned();
        let attach =
            rpc::AttachRequest { volume, program, reads_snapshots: true, ..Default::default() };
        let attachment = meta.attach(attach).await.expect("attaches").into_inner().attachment;
        let session = attachment.expect("an attachment").session;
        let begin = rpc::BeginJobRequest { session, snapshot: "old".into(), ..Default::default() };
        jobs.begin_job(begin).await.expect("begins");
        jobs.lock_rollback(rpc::AttachmentRequest { session }).await.expect("locks");
        meta.detach(rpc::DetachRequest { session, ..Default::default() }).await.expect("detaches");
    });
}

#[test]
fn program_lists_the_jobs_of_its_volumes_and_cancels_its_own() {
    let mut site = Site::new(1, 1);
    let callers = Callers::new(&site);
    site.start_all("require");
    for name in [OWN, OTHER] {
        run(&site, "alice", &format!("volume create {name} --size 8MiB --replicas 1"));
        run(&site, "alice", &format!("snapshot create {name}@old"));
        interrupt_rollback(&site, callers.with_role(Role::Admin), "tidewater", name);
    }
    let jobs = |who| column(&run(&site, who, "job list")["items"], "id");
    assert_eq!(jobs("alice"), ["rollback-v1", "rollback-v2"]);
    assert_eq!(jobs(OWN), ["rollback-v1"]);
    assert_denied(&site, OWN, "job cancel rollback-v1", "did not start; that needs the role admin");
    assert_denied(&site, OWN, "job cancel rollback-v2", "that needs a grant");
    run(&site, "alice", "job cancel rollback-v1");

    interrupt_rollback(&site, callers.with_role(Role::Program), OWN, OWN);
    run(&site, OWN, "job cancel rollback-v1");
    assert_eq!(jobs("alice"), ["rollback-v2"]);
    assert_eq!(column(&run(&site, OWN, "snapshot list db")["items"], "name"), ["old"]);
}

#[test]
fn program_formats_and_mounts_its_volume() {
    if !can_mount() || !have(&["bash", "mkfs.ext4", "unshare"]) {
        return;
    }
    let site = start();
    // The mount namespace ends with the script, so a failure leaves nothing mounted.
    let script = "export TIDEWATER_TLS_DIR=$PWD/web
        tidewater volume mount web/a first --format --timeout 1m
        echo kept > first/file
        tidewater attach list web/a -o json > attached
        tidewater volume unmount first --timeout 1m
        tidewater volume mount web/a second --read-only --timeout 1m
        grep -q kept second/file
        tidewater volume unmount second --timeout 1m";
    site.shell.run(&format!("unshare --mount bash -ec '{script}'"));
    let attached = fs::read(site.path("attached")).expect("readable");
    let attached: Value = serde_json::from_slice(&attached).expect("JSON");
    assert_eq!(column(&attached["items"], "program"), ["web"]);
    assert!(column(&run(&site, "web", "attach list web/a")["items"], "program").is_empty());
}

/// The names that `NBD_OPT_LIST` returns to `who`, sorted.
fn listed(site: &Site, port: u16, who: &str) -> Vec<String> {
    site.shell.await_code(&format!("nbdinfo --list --json {} > list", uri(port, "", who)), 0);
    let list: Value =
        serde_json::from_slice(&fs::read(site.path("list")).expect("readable")).expect("JSON");
    let mut names = column(&list["exports"], "export-name");
    names.sort();
    names
}

/// Asserts that the program `web` can read `name` through the gateway and through the library, or through neither.
fn assert_access(site: &Site, port: u16, name: &str, is_granted: bool) {
    let read = format!("qemu-io -r -c 'read 0 4k' {}", qemu(port, name, "web"));
    let backup = format!("backup create {name} --repo {}", site.path("repo").display());
    if is_granted {
        site.shell.run(&read);
        run(site, "web", &backup);
    } else {
        fails(site, &read, "no such export");
        assert_denied(site, "web", &backup, "that needs a grant");
    }
}

#[test]
fn shared_gateway_and_library_agree_on_grants() {
    if !have(&["bash", "nbdinfo", "qemu-io"]) {
        return;
    }
    let mut site = start();
    site.issue("gateway", "--role server --host 127.0.0.1");
    for command in [
        "snapshot create secret@s web/a@s",
        "snapshot clone secret@s web/child",
        "snapshot create web/child@s",
        "snapshot clone web/child@s web/grandchild",
        "snapshot clone secret@s web/flat",
        "snapshot clone web/a@s web/b",
    ] {
        run(&site, "alice", command);
    }
    let exports = "--export web/a --export web/a@s --export web/b --export web/child --export web/child@s \
                   --export web/grandchild --export web/flat --export secret";
    for (flags, visible) in
        [(exports, &["web/a", "web/a@s", "web/b"][..]), ("--export-all", &["web/a", "web/b"])]
    {
        let port = site.gateway(&format!("--tls-dir gateway --threads 2 --take-over=own {flags}"));
        for name in ["web/a", "web/a@s", "web/b", "web/child", "web/grandchild", "web/flat"] {
            site.shell.await_code(&format!("nbdinfo --size {}", uri(port, name, "alice")), 0);
        }
        assert_eq!(listed(&site, port, "web"), visible);
        for name in ["web/a", "web/a@s", "web/b"] {
            assert_access(&site, port, name, true);
        }
        for name in ["secret", "web/child", "web/child@s", "web/grandchild", "web/flat"] {
            assert_access(&site, port, name, false);
        }
    }

    let port = site.gateway(&format!("--tls-dir gateway --threads 2 --take-over=own {exports}"));
    site.shell.await_code(&format!("nbdinfo --size {}", uri(port, "web/flat", "alice")), 0);
    run(&site, "alice", "volume flatten web/flat");
    assert_access(&site, port, "web/flat", true);

    // Renaming a volume, or the parent of a clone, ends the connections that are open.
    let reads = "-c 'read 0 4k' -c 'sleep 100' ".repeat(1_000);
    let _readers = [("web/a", "a.out"), ("web/b", "b.out")].map(|(name, out)| {
        site.shell.await_code(&format!("nbdinfo --size {}", uri(port, name, "web")), 0);
        let reader = format!("qemu-io {reads} {} > {out} 2>&1", qemu(port, name, "web"));
        let reader = site.shell.start(&reader);
        site.shell.await_code(&format!("grep -q 'read 4096/4096' {out}"), 0);
        reader
    });
    run(&site, "alice", "volume rename web/a moved --force");
    site.shell.await_code("grep -q 'read failed' a.out && grep -q 'read failed' b.out", 0);
    assert_access(&site, port, "web/b", false);
    assert_eq!(listed(&site, port, "web"), ["web/flat"]);
    run(&site, "alice", "volume rename secret web/open --force");
    assert_access(&site, port, "web/grandchild", true);
}

#[test]
fn read_only_grant_serves_a_clone_and_leaves_its_template_unchanged() {
    if !have(&["bash", "qemu-io"]) {
        return;
    }
    let mut site = start();
    site.issue("web", "--role program --volume 'web/*' --read-only-volume base --host 127.0.0.1");
    fs::write(site.path("image"), vec![7; 2 << 20]).expect("written");
    site.shell.run("tidewater --tls-dir alice volume import image base --replicas 1");
    run(&site, "alice", "snapshot create base@v1");
    run(&site, "alice", "snapshot clone base@v1 web/clone");

    let port = site.gateway("--tls-dir web --export-all");
    let commands = "-c 'write -P 1 512 512' -c 'read -P 1 512 512' -c 'read -P 7 1024 1M'";
    site.shell.await_code(&format!("qemu-io {commands} {}", qemu(port, "web/clone", "web")), 0);
    site.until("web", "attach list web/clone -o name", |ran| {
        ran.code == 0 && ran.stdout.is_empty()
    });
    run(&site, "web", "volume flatten web/clone");
    run(&site, "web", "volume show base");
    site.shell.run("tidewater --tls-dir web volume export base@v1 - | cmp - image");
    site.shell.run("tidewater --tls-dir web backup create base@v1 --repo repo");
    for command in ["snapshot create base@own", "snapshot rollback base@v1 --confirm base"] {
        assert_denied(&site, "web", command, "not read-only");
    }

    // This gateway may write, so it must enforce its client's grant.
    let read = |port, name| format!("qemu-io -r -c 'read -P 7 0 2M' {}", qemu(port, name, "web"));
    let port = site.gateway("--tls-dir c1 --export-all");
    site.shell.await_code(&read(port, "base@v1"), 0);
    fails(&site, &read(port, "base"), "no such export");
    let port = site.gateway("--tls-dir web --export-all --mode read-only");
    site.shell.await_code(&read(port, "base"), 0);

    let issue = "tidewater cert issue x --ca ca --out x --read-only-volume web/a";
    fails(&site, &format!("{issue} --role viewer"), "only to --role program");
    fails(&site, &format!("{issue} --role program --volume 'web/*'"), "cannot be read-only");
}
