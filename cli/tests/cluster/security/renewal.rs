//! The cluster's issuer: delegation, renewal, the end of a line of renewals, and the custody of the key.

use std::fs;

use tidewater_cli::harness::wait_until;
use tidewater_proto::tls::{pki::Certificate, renewal::CertificateFile};

use super::{
    authorities::openssl_ca,
    revocation::{AS_ALICE, await_health, await_refusal},
    site::Site,
};
use crate::{golden, shell::LIMIT, tool::have};

const CONFLICT: Option<i32> = Some(4);

/// The certificate in the TLS directory `who`.
pub(super) fn certificate(site: &Site, who: &str) -> Certificate {
    CertificateFile::all_in(&site.path(who)).pop().expect("a certificate").chain.remove(0)
}

pub(super) fn delegate(site: &Site) {
    let command = format!("cert delegate --ca {} -o json --timeout 1m", site.path("ca").display());
    golden::pin("security", "cert delegate", &site.run_as("alice", &command).expect_code(0).json());
}

/// Waits until `who` has a later certificate for the key and the grants of `old`.
pub(super) fn await_renewal(site: &Site, who: &str, old: &Certificate) {
    let renewed = wait_until(who, LIMIT, || {
        let new = certificate(site, who);
        if new.serial == old.serial { Err(site.shell.printed()) } else { Ok(new) }
    });
    let new = renewed.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!((&new.name, &new.key, new.line()), (&old.name, &old.key, old.line()));
    assert_eq!((new.uris(), new.hosts()), (old.uris(), old.hosts()));
    assert!(new.until >= old.until);
}

/// Issues a certificate with five days left of a long life, so that it is due at once.
fn issue_due(site: &Site, who: &str, side: &str, names: &str) -> Certificate {
    site.shell.run(&format!(
        "mkdir -p {who}; cp ca/ca-cert.pem {who}; \
         openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout {who}/{side}-key.pem -subj /CN={who} \
           -addext basicConstraints=CA:FALSE -addext subjectAltName={names} -out request"
    ));
    let start = (jiff::Timestamp::now() - jiff::SignedDuration::from_hours(100 * 24))
        .strftime("%Y%m%d%H%M%SZ");
    openssl_ca(
        site,
        "ca",
        &[&format!("-in request -startdate {start} -days 5 -out {who}/{side}-cert.pem")],
    );
    certificate(site, who)
}

#[test]
fn processes_renew_under_an_earlier_ca_and_report_a_failure() {
    if !have(&["bash", "openssl", "nbdinfo", "qemu-img"]) {
        return;
    }
    let mut site = Site::new(1, 1);
    // Earlier releases created a root that forbids intermediate CAs.
    site.shell.run(
        "openssl req -x509 -key ca/ca-key.pem -subj '/CN=Tidewater CA 01' -days 999 -out ca/ca-cert.pem \
           -addext basicConstraints=critical,CA:TRUE,pathlen:0; rm -r ca/ca-crl.pem alice m1 c1",
    );
    site.issue("alice", "--role admin");
    let server = "URI:urn:tidewater:role:server";
    let program = "URI:urn:tidewater:role:program,URI:urn:tidewater:volume:db,IP:127.0.0.1";
    let due = [("m1", "server", server), ("c1", "server", server), ("db", "client", program)];
    let due = due.map(|(who, side, names)| (who, issue_due(&site, who, side, names)));
    // Not even root can create the temporary file.
    site.shell.run("mkdir c1/server-cert.pem.renewed");
    site.start_all("require");
    site.shell.run(&format!("{AS_ALICE} volume create db --size 1MiB --replicas 1"));
    let port = site.gateway("--tls-dir db --export db --program db");

    site.shell.run(&format!(
        "tidewater cert delegate --ca ca --out issuer 2>&1 | grep 'signed again'; {AS_ALICE} cert delegate --from issuer"
    ));
    await_health(&site, &["CERT_RENEWAL_FAILED", "s1", "cannot write"]);
    site.shell.run("rmdir c1/server-cert.pem.renewed");
    for (who, old) in &due {
        await_renewal(&site, who, old);
    }
    site.await_findings("alice", &[]);

    site.shell.run(&format!(
        "{AS_ALICE} cert issue guest --role program --volume db --no-renew --out guest"
    ));
    site.shell.await_code(
        &format!("nbdinfo --size 'nbds://127.0.0.1:{port}/db?tls-certificates=guest'"),
        0,
    );
    site.issue("offline", "--role program --volume db");
    for who in ["guest", "db", "offline"] {
        site.shell.run(&format!(
            "qemu-img info --object tls-creds-x509,id=t,endpoint=client,dir={who} \
             --image-opts driver=nbd,host=127.0.0.1,port={port},export=db,tls-creds=t"
        ));
    }
    for who in ["guest", "alice"] {
        assert_eq!(site.shell.code_of(&format!("tidewater cert renew {who}")), CONFLICT, "{who}");
    }
}

#[test]
fn revoking_or_reissuing_ends_the_whole_line_also_after_a_restore() {
    let mut site = Site::new(1, 1);
    site.start_all("require");
    delegate(&site);
    for who in ["first", "last", "reissued", "bystander"] {
        site.issue(who, "--role viewer");
        site.shell.run(&format!("cp -r {who} {who}-copy; tidewater cert renew {who}-copy"));
    }
    site.shell.run(&format!(
        "{AS_ALICE} cluster backup before; {AS_ALICE} cert revoke --ca ca --cert first/client-cert.pem; \
         {AS_ALICE} cert revoke --cert last-copy/client-cert.pem"
    ));
    site.issue("reissued", "--role viewer");
    let renewed = site.run_as("reissued", "cert renew -o json").expect_code(0).json();
    golden::pin("security", "cert renew", &renewed);
    let check = |site: &Site| {
        for who in ["first", "first-copy", "last", "last-copy"] {
            await_refusal(site, who);
            assert_ne!(site.run_as(who, "cert renew").code, 0, "{who}");
        }
        site.until("reissued-copy", "cert renew", |ran| ran.stderr.contains("has been replaced"));
        site.run_as("reissued-copy", "volume list").expect_code(0);
        site.run_as("bystander-copy", "cert renew").expect_code(0);
    };
    check(&site);
    site.await_findings("alice", &[]);

    site.kill("m1");
    site.kill("c1");
    let node = format!("--id 11 --data-dir m11 --listen {}", site.metas[0]);
    site.shell.run(&format!(
        "rm -f {{m1,c1,alice,first*,last*}}/cluster-crl.pem; tidewater meta restore --backup before --servers 1 {node}"
    ));
    let _restored = site
        .shell
        .start(&format!("tidewater meta run {node} --tls-dir m1 --metrics-listen 127.0.0.1:0"));
    site.start("c1", "require");
    // The backup has no key, so the restored cluster needs a new issuer.
    site.await_findings("alice", &["ISSUER_KEY_MISSING cluster"]);
    delegate(&site);
    check(&site);

    let unpublished = "tidewater cert revoke bystander --ca ca";
    assert_eq!(site.shell.code_of(unpublished), Some(1));
    assert_eq!(site.shell.code_of(&format!("{unpublished} --no-publish")), Some(0));
}

#[test]
fn issuing_key_outlives_its_first_holders_and_never_reaches_a_witness() {
    let mut site = Site::new(3, 0);
    site.start_all("require");
    site.kill("m3");
    let _witness = site.shell.start("tidewater meta run --config m3.toml --witness true");
    site.until("alice", "cluster transfer-leader 3", |ran| ran.code == 0);
    delegate(&site);
    site.shell.await_code("cmp m1.data/issuer-key.pem m2.data/issuer-key.pem", 0);
    let issue = format!("{AS_ALICE} cert issue m4 --role server --out m4");
    site.kill("m1");
    site.shell.run(&format!("rm -r ca; {issue}; {AS_ALICE} cluster remove-member 1 --yes"));
    let remove_second = format!("{AS_ALICE} cluster remove-member 2 --yes");
    assert_eq!(site.shell.code_of(&remove_second), CONFLICT);
    site.await_log("has the issuing key; first add");

    let address = ([127, 0, 0, 1], site.shell.port()).into();
    site.metas.push(address);
    site.start("m4", "require");
    site.shell.run(&format!("{AS_ALICE} cluster add-member 4={address}"));
    site.shell.await_code(&remove_second, 0);
    site.kill("m2");
    site.shell.run(&format!("{AS_ALICE} cert issue web --role program --out web; {AS_ALICE} cert revoke web; {AS_ALICE} cluster backup backup"));

    let key = fs::read_to_string(site.path("m4.data/issuer-key.pem")).expect("passed on");
    let secret = key.lines().nth(2).expect("a line of the key");
    assert_eq!(
        site.shell.code_of(&format!("grep -rqF -e '{secret}' m3 m3.data m4.data/db backup log")),
        Some(1)
    );
    site.shell.run("test $(stat -c %a m4.data/issuer-key.pem) = 600");
}
