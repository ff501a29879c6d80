//! Tokens that serve several hosts, and the way back for a host whose certificates have expired.

use std::collections::BTreeSet;

use super::{
    renewal::{await_renewal, certificate, delegate},
    revocation::{AS_ALICE, await_refusal},
    site::Site,
};
use crate::binary::{Ran, tidewater};

const DIRECTORIES: [&str; 3] = ["server", "host-admin", "host-console"];

fn create(site: &Site, arguments: &str) -> String {
    let created = site.run_as("alice", &format!("join-token create {arguments} --timeout 1m"));
    created.expect_code(0).stdout.trim().to_owned()
}

/// Joins the machine whose configuration directory is `machine`.
fn join(site: &Site, machine: &str, name: &str, token: &str) -> Ran {
    let directory = site.path(machine).display().to_string();
    tidewater(&[
        "join",
        token,
        "--name",
        name,
        "--config-dir",
        &directory,
        "--start",
        "none",
        "--timeout",
        "1m",
    ])
}

#[track_caller]
fn assert_refused(ran: Ran, reason: &str) {
    let ran = ran.expect_code(4);
    assert!(ran.stderr.contains(reason), "{}", ran.stderr);
}

#[test]
fn each_host_of_a_token_gets_its_own_name_and_keys_which_are_revoked_together() {
    let mut site = Site::new(1, 1);
    site.start_all("require");
    assert_refused(site.run_as("alice", "join-token create"), "cert delegate");
    delegate(&site);
    let token = create(&site, "--count 2 --run none");
    assert_refused(join(&site, "a", "c1", &token), "already has a host");

    // The first attempt ends after the cluster has admitted the host, as a kill at that point would.
    site.shell.run("mkdir -p a/tls/server/server-cert.pem.new");
    join(&site, "a", "a", &token).expect_code(1);
    site.shell.run("test -e a/tls/server/server-key.pem; rmdir a/tls/server/server-cert.pem.new");
    join(&site, "a", "a", &token).expect_code(0);
    assert_refused(join(&site, "b", "a", &token), "belongs to another certificate");
    join(&site, "b", "b", &token).expect_code(0);
    assert_refused(join(&site, "c", "c", &token), "as many hosts as it admits");

    let of_host = |host: &str| DIRECTORIES.map(|directory| format!("{host}/tls/{directory}"));
    let issued: Vec<_> =
        [of_host("a"), of_host("b")].concat().iter().map(|who| certificate(&site, who)).collect();
    assert_eq!(issued.iter().map(|one| &one.key).collect::<BTreeSet<_>>().len(), 6);
    assert_eq!(issued.iter().map(|one| &one.serial).collect::<BTreeSet<_>>().len(), 6);
    site.shell.run("tidewater cert renew a/tls/server");
    for (who, old) in of_host("a").iter().zip(&issued) {
        await_renewal(&site, who, old);
    }

    // The CA's list names only the server's certificate.
    site.shell
        .run(&format!("{AS_ALICE} cert revoke --ca ca --cert a/tls/server/server-cert.pem --yes"));
    for who in of_host("a") {
        await_refusal(&site, &who);
    }
    join(&site, "later", "a", &create(&site, "--run none")).expect_code(0);
    for who in ["b/tls/host-admin", "later/tls/host-admin"] {
        site.run_as(who, "cert list").expect_code(0);
    }
}

#[test]
fn expired_host_returns_with_a_token_or_with_the_ca() {
    let mut site = Site::new(1, 0);
    site.start_all("require");
    delegate(&site);
    join(&site, "a", "a", &create(&site, "--run none")).expect_code(0);
    site.shell
        .run("tidewater cert issue a --ca ca --role server --valid-for 2s --out a/tls/server");
    site.await_expiry("a/tls/server");
    assert_eq!(site.shell.code_of("tidewater cert renew a/tls/server"), Some(2));

    let expired = certificate(&site, "a/tls/server");
    site.shell.run("cp -r a/tls/server offline; tidewater cert renew offline --ca ca");
    await_renewal(&site, "offline", &expired);
    assert!(certificate(&site, "offline").until > expired.until);

    site.run_as("alice", "join-token create nobody --rejoin").expect_code(3);
    let token = create(&site, "a --rejoin");
    assert_refused(join(&site, "elsewhere", "a", &token), "holds no certificate");
    for _ in 0..2 {
        join(&site, "a", "a", &token).expect_code(0);
    }
    for directory in DIRECTORIES {
        site.run_as(&format!("a/tls/{directory}"), "volume list").expect_code(0);
    }
}
