//! The `cert` commands, and renewal, expiry and revocation on running servers.

use std::{fs, os::unix::fs::PermissionsExt as _};

use serde_json::Value;

use super::site::Site;
use crate::{golden, tool::have};

fn json(site: &Site, command: &str) -> Value {
    site.shell.run(&format!("tidewater cert {command} -o json > printed"));
    serde_json::from_slice(&fs::read(site.path("printed")).expect("readable")).expect("JSON")
}

#[test]
fn the_cert_commands_keep_keys_private_and_overwrite_nothing() {
    let site = Site::new(1, 0);
    let created = json(&site, "init --ca new --if-not-exists");
    golden::pin("security", "cert init", &created);
    let repeated = json(&site, "init --ca new --if-not-exists");
    assert_eq!((&created["changed"], &repeated["changed"]), (&true.into(), &false.into()));
    assert_eq!(repeated["serial"], created["serial"]);
    let issue = "issue db --ca new --role program --volume 'a b/ü*' --out db";
    let first = json(&site, issue);
    let second = json(&site, issue);
    golden::pin("security", "cert issue", &first);
    assert_eq!(first["volumes"][0], "a b/ü*");
    for key in ["new/ca-key.pem", "db/client-key.pem"] {
        let mode = fs::metadata(site.path(key)).expect("exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{key}");
    }
    let revoke = |issued: &Value| {
        json(&site, &format!("revoke --no-publish --ca new --serial {}", issued["serial"]))
    };
    let revoked = || json(&site, "list --ca new").to_string().matches("revoked").count();
    golden::pin("security", "cert revoke", &revoke(&first));
    golden::pin("security", "cert list", &json(&site, "list --ca new"));
    assert_eq!(revoked(), 1);
    revoke(&second);
    assert_eq!(revoked(), 2, "a revocation keeps the earlier ones");

    site.shell.run(
        "cp -r new damaged; : > damaged/ca-crl.pem; cp -r alice mixed; cp db/client-key.pem mixed",
    );
    let keys = || ["new/ca-key.pem", "db/client-key.pem"].map(|key| fs::read(site.path(key)).ok());
    let before = keys();
    for (command, code) in [
        ("cert init --ca new", 4),
        ("cert issue other --ca new --role admin --out db", 4),
        ("cert issue other --ca new --role admin --out new", 4),
        ("cert issue x --ca missing --role admin --out x", 3),
        ("cert issue x --ca new --role admin --volume v --out x", 2),
        ("cert issue x --ca new --role admin --valid-for 0s --out x", 2),
        ("cert issue x --ca new --role server --host 'a b' --out x", 2),
        ("cert issue $'a\\tb' --ca new --role admin --out x", 2),
        ("cert revoke nobody --ca new", 3),
        ("cert revoke db --ca damaged", 1),
        ("--tls-dir missing status", 2),
        ("--tls-dir mixed status", 2),
        ("meta run --id 1 --data-dir x --tls-dir alice", 2),
        ("meta run --id 1 --data-dir x --tls-mode allow", 2),
    ] {
        assert_eq!(site.shell.code_of(&format!("tidewater {command}")), Some(code), "{command}");
    }
    assert!(keys() == before && !site.path("x").exists());
}

#[test]
fn certificates_are_reported_renewed_and_revoked_without_a_restart() {
    let mut site = Site::new(1, 1);
    let mut serials = Vec::new();
    for (name, lifetime) in [("m1", "20m"), ("c1", "25m")] {
        let issue =
            format!("issue {name} --ca ca --role server --valid-for {lifetime} --out {name}");
        serials.push(json(&site, &issue)["serial"].clone());
    }
    site.start_all("require");
    site.await_findings("alice", &["CERT_EXPIRING server:m1", "CERT_EXPIRING server:c1"]);
    site.issue("c1", "--role server");
    site.await_findings("alice", &["CERT_EXPIRING server:m1"]);

    fs::write(site.path("m1/server-key.pem"), "truncated").expect("writable");
    site.await_findings("alice", &["CERT_EXPIRING server:m1", "CERT_RELOAD_FAILED m1"]);
    site.issue("m1", "--role server");
    site.await_findings("alice", &[]);

    for serial in serials {
        site.revoke(&format!("--serial {serial}"), &["alice"]);
    }
    site.issue("bob", "--role admin");
    site.run_as("bob", "volume list").expect_code(0);
    site.revoke("bob", &[]);
    site.until("bob", "volume list", |ran| ran.stderr.contains("CertificateRevoked"));
    site.await_findings("alice", &[]);

    // Expiry ends a connection that is already open.
    site.issue("c1", "--role server --valid-for 15s");
    site.await_findings("alice", &["CERT_EXPIRING server:c1"]);
    site.await_log("closing a connection peer=server:c1");
    site.await_findings("alice", &["NODE_DOWN s1"]);
    site.issue("c1", "--role server");
    site.await_findings("alice", &[]);
}

#[test]
fn servers_that_miss_a_revocation_or_a_reload_are_reported() {
    let mut site = Site::new(3, 1);
    site.start_all("require");
    site.issue("bob", "--role admin");
    site.shell.run(
        "tidewater cert revoke --no-publish bob --ca ca; cp ca/ca-crl.pem m1; cp ca/ca-crl.pem m2",
    );
    site.await_findings("alice", &["REVOCATIONS_DIFFER m3", "REVOCATIONS_DIFFER s1"]);
    site.shell.run("cp ca/ca-crl.pem m3; echo truncated > c1/ca-crl.pem");
    site.await_findings("alice", &["CERT_RELOAD_FAILED s1", "REVOCATIONS_DIFFER s1"]);
    site.shell.run("cp ca/ca-crl.pem c1");
    site.await_findings("alice", &[]);

    site.issue("db", "--role program --volume db");
    site.run_as("alice", "volume create db --size 1MiB --replicas 1").expect_code(0);
    assert_eq!(site.run_as("db", "volume show db -o json").expect_code(0).json()["health"], "ok");
}

#[test]
fn an_existing_ca_replaces_the_first_while_the_cluster_runs() {
    if !have(&["bash", "openssl"]) {
        return;
    }
    let mut site = Site::new(1, 1);
    site.start_all("require");
    site.shell.run(
        "cp -r alice old-alice; mkdir new; \
         openssl req -x509 -newkey rsa:2048 -noenc -days 400 -subj /O=Example/CN=Storage \
           -keyout new/ca-key.pem -out new.pem; \
         for d in new m1 c1 alice old-alice; do cat new.pem ca/ca-cert.pem > $d/ca-cert.pem; done",
    );
    for name in ["m1", "c1"] {
        site.await_log(&format!("reloaded the TLS credentials identity=server:{name}"));
    }
    for (name, role) in [("m1", "server"), ("c1", "server"), ("alice", "admin"), ("bob", "admin")] {
        site.shell.run(&format!("tidewater cert issue {name} --ca new --role {role} --out {name}"));
    }
    site.until("bob", "volume list", |ran| ran.code == 0);
    site.shell.run(
        "tidewater cert revoke --no-publish bob --ca new; \
         for d in m1 c1 alice; do cp new.pem $d/ca-cert.pem; cp new/ca-crl.pem $d; done",
    );
    site.shell.run(
        "mkdir sub; openssl req -x509 -CA new.pem -CAkey new/ca-key.pem -newkey rsa:2048 -noenc -days 300 \
           -subj /CN=Intermediate -keyout sub/ca-key.pem -out sub/ca-cert.pem; \
         tidewater cert issue carol --ca sub --role viewer --out carol; \
         cat sub/ca-cert.pem >> carol/client-cert.pem; cp new.pem carol/ca-cert.pem",
    );
    site.until("carol", "volume list", |ran| ran.code == 0);
    site.until("old-alice", "volume list", |ran| ran.stderr.contains("UnknownCA"));
    site.until("bob", "volume list", |ran| ran.stderr.contains("CertificateRevoked"));
    site.await_findings("alice", &[]);
}

#[test]
fn a_client_refuses_a_server_whose_certificate_has_another_role() {
    use tidewater_proto::tls::{Credentials, Mode};

    let site = Site::new(1, 0);
    site.issue("db", "--role program --host 127.0.0.1");
    let load = |name| Credentials::load(site.path(name), Mode::Require).expect("loads");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        for (name, expected) in [("m1", None), ("db", Some("the peer is program:db, not a server"))]
        {
            let client = load("alice");
            let server = load(name);
            let (near, far) = tokio::io::duplex(1 << 16);
            let (connected, _) = tokio::join!(client.connect(near), server.accept(far));
            match (connected.err().map(|error| error.to_string()), expected) {
                (None, None) => {}
                (Some(error), Some(expected)) if error.contains(expected) => {}
                other => panic!("{name}: {other:?}"),
            }
        }
    });
}
