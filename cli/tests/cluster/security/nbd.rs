//! STARTTLS with QEMU and libnbd, and programs on a replicated cluster.

use std::fs;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;

use super::site::{PLAINTEXT, Site};
use crate::tool::have;

pub(super) fn uri(port: u16, export: &str, who: &str) -> String {
    format!("'nbds://127.0.0.1:{port}/{export}?tls-certificates={who}'")
}

pub(super) fn qemu(port: u16, export: &str, who: &str) -> String {
    format!(
        "--object tls-creds-x509,id=t,endpoint=client,dir={who} \
         --image-opts driver=nbd,host=127.0.0.1,port={port},export={export},tls-creds=t"
    )
}

/// Asserts that a command fails, and that it prints `message`.
pub(super) fn fails(site: &Site, command: &str, message: &str) {
    let code = site.shell.code_of(&format!("{command} > failed 2>&1"));
    let printed = fs::read_to_string(site.path("failed")).expect("readable");
    assert!(code != Some(0) && printed.contains(message), "{command}: {code:?}\n{printed}");
}

#[test]
fn nbd_clients_use_starttls_and_reach_only_their_volumes() {
    if !have(&["bash", "nbdcopy", "nbdinfo", "qemu-img", "qemu-io"]) {
        return;
    }
    let mut site = Site::new(1, 3);
    site.start_all("require");
    for name in ["web", "db"] {
        site.run_as("alice", &format!("volume create {name} --size 8MiB")).expect_code(0);
        site.issue(name, &format!("--role program --volume {name} --host 127.0.0.1"));
    }
    site.issue("viewer", "--role viewer");
    site.issue("expired", "--role admin --valid-for 1s");
    site.issue("gateway", "--role server --host 127.0.0.1");
    site.shell.run(
        "tidewater cert init --ca ca2; tidewater cert issue x --ca ca2 --role admin --out foreign; \
         cp ca/ca-cert.pem foreign; rm foreign/ca-crl.pem; mkdir none; cp ca/ca-cert.pem none",
    );
    let mut image = vec![0; 8 << 20];
    StdRng::seed_from_u64(1).fill(&mut image[..]);
    fs::write(site.path("image"), &image).expect("writable");

    let port =
        site.gateway("--tls-dir gateway --unix nbd.sock --threads 2 --export web --export db");
    site.shell.await_code(&format!("nbdinfo {}", uri(port, "db", "db")), 0);
    site.shell.run(&format!("nbdcopy --flush image {}", uri(port, "db", "db")));
    site.shell.run(&format!("qemu-img convert -O raw {} copy", qemu(port, "db", "db")));
    assert!(
        fs::read(site.path("copy")).expect("readable") == image,
        "QEMU reads what libnbd wrote"
    );
    site.shell.await_code(&format!("qemu-io -c 'write -P 7 0 4M' {}", qemu(port, "web", "web")), 0);
    site.shell.run(&format!("qemu-io -c 'read -P 7 0 4M' {}", qemu(port, "web", "alice")));
    site.shell.run("nbdcopy 'nbd+unix:///db?socket=nbd.sock' - | cmp - image");

    site.shell.run(&format!("nbdinfo --list --json {} > list", uri(port, "", "db")));
    let list: Value =
        serde_json::from_slice(&fs::read(site.path("list")).expect("readable")).expect("JSON");
    let exports = list["exports"].as_array().expect("a list");
    assert_eq!(exports.iter().map(|export| &export["export-name"]).collect::<Vec<_>>(), ["db"]);
    for who in ["web", "viewer"] {
        fails(&site, &format!("qemu-img info {}", qemu(port, "db", who)), "no such export");
    }
    fails(&site, &format!("nbdinfo nbd://127.0.0.1:{port}/db"), "TLS");
    fails(&site, &format!("qemu-img info nbd://127.0.0.1:{port}/db"), "TLS");
    site.await_expiry("expired");
    for who in ["none", "foreign", "expired"] {
        fails(&site, &format!("nbdinfo {}", uri(port, "db", who)), "nbdinfo: ");
    }

    // Revocation ends a connection that is already open.
    let reads = "-c 'read 0 4k' -c 'sleep 100' ".repeat(1_000);
    let reader =
        site.shell.start(&format!("qemu-io {reads} {} > reads 2>&1", qemu(port, "web", "web")));
    site.shell.await_code("grep -q 'read 4096/4096' reads", 0);
    site.revoke("web", &["gateway"]);
    site.shell.await_code("grep -q 'read failed' reads", 0);
    drop(reader);
    fails(&site, &format!("nbdinfo {}", uri(port, "web", "web")), "nbdinfo: ");

    // A gateway with a program's certificate is that program.
    for (flags, message) in [
        ("--export web --program db", "program:db may not use volume \"web\""),
        ("--export db --program web", "program:db may not act as program \"web\""),
    ] {
        fails(&site, &format!("tidewater gateway run --tls-dir db --unix x.sock {flags}"), message);
    }
    site.run_as("alice", "snapshot create db@s --timeout 1m").expect_code(0);
    let port = site.gateway("--tls-dir db --export db@s,mode=read-only --export db --program db --take-over --io-timeout 20s --volume-threads 3");
    site.shell.await_code(&format!("nbdcopy {} - | cmp - image", uri(port, "db@s", "alice")), 0);
    site.shell.await_code(&format!("nbdcopy {} - | cmp - image", uri(port, "db", "db")), 0);
    site.run_as("alice", "volume rename db moved --force").expect_code(0);
    site.shell.await_code(&format!("qemu-io -c 'read 0 4k' {}", qemu(port, "db", "db")), 1);

    let events = site.run_as("viewer", "event list -o json").expect_code(0).json();
    let actors = |subject: &str| -> Vec<_> {
        let events = events["items"].as_array().expect("a list").iter();
        events.filter(|event| event["subject"] == subject).map(|event| &event["actor"]).collect()
    };
    assert_eq!(actors("db")[..2], ["admin:alice", "server:gateway"]);
    assert!(actors("db").iter().any(|actor| *actor == "program:db"), "{events}");
    assert_eq!(events["items"][0]["actor"], "admin:alice", "the cluster's creation");

    for (who, message) in [
        ("viewer", "permission denied: viewer:viewer may not call CreateVolume"),
        (PLAINTEXT, "permission denied: the cluster requires a TLS certificate"),
    ] {
        let denied = site.run_as(who, "volume create x --size 1MiB").expect_code(1);
        assert!(denied.stderr.contains(message), "{}", denied.stderr);
    }
}
