//! Publishing revocation lists, and the reports of the processes that receive them.

use std::fs;

use super::{
    authorities::{create, openssl_admin, openssl_ca},
    site::Site,
};
use crate::{golden, tool::have};

pub(super) const AS_ALICE: &str = "tidewater --tls-dir alice --timeout 1m";

pub(super) fn await_refusal(site: &Site, who: &str) {
    site.until(who, "volume list", |ran| ran.stderr.to_lowercase().contains("revoked"));
}

pub(super) fn await_health(site: &Site, texts: &[&str]) {
    site.until("alice", "health -o jsonl", |ran| {
        ran.stdout.lines().any(|line| texts.iter().all(|text| line.contains(text)))
    });
}

#[test]
fn published_list_reaches_every_process_and_survives_restarts() {
    if !have(&["bash", "openssl", "nbdinfo", "qemu-io"]) {
        return;
    }
    let mut site = Site::new(3, 1);
    site.issue("db", "--role program --volume db --host 127.0.0.1");
    // No process can write this path, not even as root, so the gateway starts without a cache every time.
    fs::create_dir(site.path("db/cluster-crl.pem")).expect("writable");
    site.issue("carol", "--role admin");
    openssl_admin(&site, "bob", "");
    site.start_all("require");
    site.shell.run(&format!("{AS_ALICE} volume create db --size 1MiB --replicas 1"));
    let gateway = "--tls-dir db --export db --program db --take-over";
    let info =
        |port, who| format!("nbdinfo --size 'nbds://127.0.0.1:{port}/db?tls-certificates={who}'");
    let port = site.gateway(gateway);
    site.shell.await_code(&info(port, "bob"), 0);

    let reads = "-c 'read 0 4k' -c 'sleep 100' ".repeat(1_000);
    let reader = site.shell.start(&format!(
        "qemu-io {reads} --object tls-creds-x509,id=t,endpoint=client,dir=bob \
         --image-opts driver=nbd,host=127.0.0.1,port={port},export=db,tls-creds=t > reads 2>&1"
    ));
    site.shell.await_code("grep -q 'read 4096/4096' reads", 0);
    site.until("alice", "cert revoke bob", |ran| ran.stderr.contains("an NBD client of gateway"));
    site.shell.run(&format!(
        "cp -r ca copy; {AS_ALICE} cert revoke --yes --ca ca --cert bob/client-cert.pem -o json | grep '\"published\": true'"
    ));
    site.shell.await_code("grep -q 'read failed' reads", 0);
    drop(reader);
    await_refusal(&site, "bob");
    site.await_findings("alice", &[]);

    // A copy of the CA, which never heard of bob, publishes while the gateway stalls and two servers are down.
    site.shell.run(&format!("kill -STOP {}", site.pid("gateway")));
    site.kill("m3");
    site.kill("c1");
    site.shell
        .run("tidewater cert revoke --no-publish carol --ca copy 2>&1 | grep 'NOT in effect'");
    site.until("carol", "volume list", |ran| ran.code == 0);
    let publish = format!("cert publish --ca {} -o json", site.path("copy").display());
    let published = site.until("alice", &publish, |ran| ran.code == 0).json();
    golden::pin("security", "cert publish", &published);
    assert_eq!(published["revoked"], 2);
    site.start("m3", "require");
    site.start("c1", "require");
    let port = site.gateway(gateway);
    let revoked = info(port, "carol");
    let valid = info(port, "alice");
    site.shell.run(&format!("until {valid}; do if {revoked}; then exit 1; fi; done"));
    for who in ["bob", "carol"] {
        assert_ne!(site.shell.code_of(&info(port, who)), Some(0), "{who}");
        await_refusal(&site, who);
    }
    site.await_findings("alice", &[]);

    site.shell.run(&format!("kill -STOP {}", site.pid("gateway")));
    site.shell.run(&format!("{AS_ALICE} cert revoke --ca ca --serial 1234"));
    await_health(&site, &["REVOCATIONS_DIFFER", "gateway program:db"]);
    site.shell.run(&format!("kill -CONT {}", site.pid("gateway")));
    site.await_findings("alice", &[]);
}

#[test]
fn publication_needs_a_trusted_signature_and_spares_the_quorum() {
    if !have(&["bash", "openssl"]) {
        return;
    }
    let mut site = Site::new(3, 0);
    openssl_admin(&site, "bob", "");
    site.start_all("require");
    site.shell.run(
        "tidewater cert init --ca other; tidewater cert revoke --no-publish --ca other --serial 1",
    );
    for arguments in ["--ca other", "other/ca-crl.pem other/ca-cert.pem", "ca/ca-cert.pem"] {
        let publish = format!("{AS_ALICE} cert publish {arguments}");
        assert_eq!(site.shell.code_of(&publish), Some(2), "{arguments}\n{}", site.shell.printed());
    }
    openssl_ca(&site, "ca", &["-revoke bob/client-cert.pem", "-gencrl -out bob.crl"]);
    site.shell.run(&format!(
        "openssl crl -in bob.crl -outform DER -out bob.der; {AS_ALICE} cert publish bob.der"
    ));
    await_refusal(&site, "bob");

    site.shell.run("cp m2/server-cert.pem old-m2; cp m3/server-cert.pem old-m3");
    site.shell.run("tidewater cert revoke --no-publish --ca ca --cert old-m2");
    let second = format!("{AS_ALICE} cert revoke --ca ca --cert old-m3 --yes");
    // If m2 was the leader, the cluster is unavailable until the others have elected one.
    let answer = || site.shell.code_of(&second).filter(|&code| code != 5).ok_or_else(String::new);
    let answer =
        tidewater_cli::harness::wait_until("a leader's answer", crate::shell::LIMIT, answer);
    assert_eq!(answer.unwrap(), 4);
    site.await_log("the current certificate of m2, m3");
    site.issue("m2", "--role server");
    site.shell
        .run("[ $(openssl crl -in m2/ca-crl.pem -noout -text | grep -c 'Serial Number') = 1 ]");
    site.shell.await_code(&second, 0);
    await_health(&site, &["META_NODE_DOWN", "m3"]);
    site.issue("m3", "--role server");
    site.await_findings("alice", &[]);
}

#[test]
fn chunkserver_returns_the_lists_that_a_restore_lost() {
    let mut site = Site::new(1, 1);
    site.issue("bob", "--role admin");
    site.start_all("require");
    site.shell
        .run(&format!("{AS_ALICE} cluster backup before; {AS_ALICE} cert revoke bob --ca ca"));
    site.shell.await_code("test -e c1.data/cluster-crl.pem", 0);
    site.kill("m1");
    site.kill("c1");
    let node = format!("--id 11 --data-dir m11 --listen {}", site.metas[0]);
    site.shell.run(&format!(
        "rm -f {{m1,c1,alice}}/cluster-crl.pem; tidewater meta restore --backup before --servers 1 {node}"
    ));
    let _restored = site
        .shell
        .start(&format!("tidewater meta run {node} --tls-dir m1 --metrics-listen 127.0.0.1:0"));
    site.until("bob", "cluster info", |ran| ran.code == 0);
    site.start("c1", "require");
    await_refusal(&site, "bob");
    site.await_findings("alice", &[]);
}

#[test]
fn intermediates_are_revoked_and_reported_before_they_expire() {
    if !have(&["bash", "openssl"]) {
        return;
    }
    let mut site = Site::new(1, 1);
    create(&site, "root", None, "");
    create(&site, "sub", Some("root"), "");
    // Five days remain of a long life.
    site.shell.run(
        "mkdir old; openssl req -new -newkey rsa:2048 -noenc -keyout old/ca-key.pem -subj /CN=Old \
           -addext basicConstraints=CA:TRUE -out request",
    );
    openssl_ca(
        &site,
        "root",
        &["-in request -startdate 20010101000000Z -days 5 -out old/ca-cert.pem"],
    );
    site.shell.run(
        "for who in bob carol; do tidewater cert issue $who --ca sub --role admin --out $who; done; \
         tidewater cert issue gateway --ca old --role server --out gateway; \
         for d in m1 c1 alice bob carol gateway; do cat ca/ca-cert.pem root/ca-cert.pem > $d/ca-cert.pem; done",
    );
    site.start_all("require");
    site.gateway("--tls-dir gateway --export-all");
    await_health(&site, &["CERT_EXPIRING", "CN=Old", "gateway server:gateway"]);

    site.shell.run(&format!("{AS_ALICE} cert revoke bob --ca sub"));
    await_refusal(&site, "bob");
    site.until("carol", "volume list", |ran| ran.code == 0);
    site.shell.run(&format!("{AS_ALICE} cert revoke --cert sub/ca-cert.pem --ca root"));
    await_refusal(&site, "carol");
}
