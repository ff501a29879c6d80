//! CAs that openssl created: those that must work, and those that must be refused.

use std::fs;

use tidewater_proto::tls::{Credentials, Mode};

use super::site::Site;
use crate::tool::have;

const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";

/// Creates a CA directory with `openssl req`. The `ca-cert.pem` of an intermediate also holds its issuers.
pub(super) fn create(site: &Site, name: &str, issuer: Option<&str>, flags: &str) {
    let key = if flags.contains("-newkey") { "" } else { P256 };
    let signer = issuer.map(|ca| format!("-CA {ca}/ca-cert.pem -CAkey {ca}/ca-key.pem"));
    site.shell.run(&format!(
        "mkdir {name}; openssl req -x509 -noenc -days 400 -subj /CN={name} {key} {} {flags} \
         -keyout {name}/ca-key.pem -out {name}/ca-cert.pem",
        signer.unwrap_or_default()
    ));
    if let Some(issuer) = issuer {
        site.shell.run(&format!("cat {issuer}/ca-cert.pem >> {name}/ca-cert.pem"));
    }
}

/// Lets `openssl ca` act as the CA in the directory `ca`, with an empty database.
pub(super) fn openssl_ca(site: &Site, ca: &str, commands: &[&str]) {
    let config = "[ca]\ndefault_ca=c\n[c]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\npolicy=p\n\
                  default_md=sha256\ndefault_crl_days=30\ncopy_extensions=copy\n[p]\ncommonName=supplied\n";
    fs::write(site.path("ca.cnf"), config).expect("writable");
    fs::write(site.path("index"), "").expect("writable");
    for command in commands {
        site.shell.run(&format!(
            "openssl ca -batch -notext -config ca.cnf -cert {ca}/ca-cert.pem -keyfile {ca}/ca-key.pem {command}"
        ));
    }
}

/// Issues an admin's certificate from the CA `ca` with openssl.
pub(super) fn openssl_admin(site: &Site, name: &str, flags: &str) {
    site.shell.run(&format!(
        "mkdir {name}; cp ca/ca-cert.pem {name}; \
         openssl req -x509 -CA ca/ca-cert.pem -CAkey ca/ca-key.pem {P256} -noenc -days 90 -subj /CN={name} {flags} \
           -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth \
           -addext subjectAltName=URI:urn:tidewater:role:admin \
           -keyout {name}/client-key.pem -out {name}/client-cert.pem"
    ));
}

fn is_revoked(site: &Site, holder: &str) -> bool {
    match Credentials::load(site.path(holder), Mode::Require) {
        Ok(_) => false,
        Err(error) if error.reason == "it has been revoked" => true,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn unusual_cas_issue_and_revoke() {
    if !have(&["bash", "openssl"]) {
        return;
    }
    let site = Site::new(1, 0);
    let config = "[req]\ndistinguished_name=d\nstring_mask=MASK:0x800\n[d]\n";
    fs::write(site.path("bmp.cnf"), config).expect("writable");
    for (ca, issuer, flags) in [
        ("repeated", None, "-subj '/DC=com/DC=example/OU=a/OU=b/CN=Example CA' -newkey rsa:2048"),
        ("multivalued", None, "-subj /O=a+OU=b/CN=c -newkey ed25519"),
        ("bmp", None, "-config bmp.cnf -utf8 -subj /CN=Zürich -addext basicConstraints=CA:TRUE"),
        ("numeric", None, "-subj /INN=123456789012/CN=n -days 10"),
        ("intermediate", Some("repeated"), "-newkey ec -pkeyopt ec_paramgen_curve:P-384"),
    ] {
        create(&site, ca, issuer, flags);
        let root = issuer.unwrap_or(ca);
        site.shell.run(&format!(
            "rm -rf x; tidewater cert issue x --ca {ca} --role admin --host '[::1]' --host a.example. --out x; \
             cp {root}/ca-cert.pem x; openssl verify -CAfile x/ca-cert.pem -untrusted x/client-cert.pem x/client-cert.pem"
        ));
        assert!(!is_revoked(&site, "x"), "{ca}");
        site.shell
            .run(&format!("tidewater cert revoke --no-publish x --ca {ca}; cp {ca}/ca-crl.pem x"));
        assert!(is_revoked(&site, "x"), "{ca}");
    }
}

#[test]
fn ca_whose_certificates_cannot_work_is_refused() {
    if !have(&["bash", "openssl"]) {
        return;
    }
    let site = Site::new(1, 0);
    for (ca, issuer, flags) in [
        ("leaf", None, "-addext basicConstraints=CA:FALSE"),
        ("no-certs", None, "-addext keyUsage=cRLSign"),
        ("no-lists", None, "-addext keyUsage=keyCertSign"),
        ("web", None, "-addext extendedKeyUsage=serverAuth"),
        ("named", None, "-addext 'nameConstraints=permitted;DNS:example.com'"),
        ("below-named", Some("named"), ""),
        ("deepest", Some("ca"), ""),
        ("too-deep", Some("deepest"), ""),
        ("ed448", None, "-newkey ed448"),
        ("root", None, ""),
        ("sha1", Some("root"), "-sha1"),
        ("revoked", Some("root"), ""),
        ("mismatched", None, ""),
        ("expired", None, ""),
        ("future", None, ""),
    ] {
        create(&site, ca, issuer, flags);
    }
    site.shell.run(
        "cp root/ca-key.pem mismatched; \
         tidewater cert revoke --no-publish --ca root --cert revoked/ca-cert.pem; cp root/ca-crl.pem revoked",
    );
    for (ca, year) in [("expired", 2001), ("future", 2201)] {
        site.shell.run(&format!(
            "openssl req -new -key {ca}/ca-key.pem -subj /CN={ca} -addext basicConstraints=CA:TRUE -out request"
        ));
        let dates = format!("-startdate {year}0101000000Z -enddate {year}0201000000Z");
        openssl_ca(&site, ca, &[&format!("-selfsign -in request {dates} -out dated")]);
        site.shell.run(&format!("mv dated {ca}/ca-cert.pem"));
    }
    for (flags, reason) in [
        ("leaf", "CA:TRUE"),
        ("no-certs", "keyCertSign"),
        ("no-lists", "cRLSign"),
        ("web", "clientAuth"),
        ("named --host example.org", "name constraints"),
        ("below-named --host example.org", "name constraints"),
        ("too-deep", "path length"),
        ("ed448", "P-256"),
        ("sha1", "peers would reject"),
        ("revoked", "revoked by its issuer"),
        ("mismatched", "no CA certificate for the key"),
        ("expired", "has expired"),
        ("future", "not valid before"),
        ("root --valid-for 500d", "outlasts the CA"),
        ("root --host a:80", "invalid host"),
        ("root --volume 'a*b'", "invalid grant"),
    ] {
        let issue = format!("tidewater cert issue x --role program --out x --ca {flags} 2> error");
        assert_ne!(site.shell.code_of(&issue), Some(0), "{flags}");
        let error = fs::read_to_string(site.path("error")).expect("readable");
        assert!(error.contains(reason), "{flags}: {error}");
        assert!(!site.path("x").exists(), "{flags}");
    }
    site.shell.run("tidewater cert issue x --role server --out x --ca named --host a.example.com");
}

#[test]
fn every_revocation_list_of_an_issuer_is_applied_and_kept() {
    if !have(&["bash", "openssl"]) {
        return;
    }
    let site = Site::new(1, 0);
    let holders = ["by-serial", "by-file", "by-openssl"];
    for (name, serial) in holders.into_iter().zip(["0x80f1", "7", "0x0abc"]) {
        openssl_admin(&site, name, &format!("-set_serial {serial}"));
    }
    site.shell.run(
        "cp -r ca copy; tidewater cert revoke --no-publish --ca ca --serial 00:80:F1; \
         tidewater cert revoke --no-publish --ca copy --cert by-file/client-cert.pem",
    );
    openssl_ca(&site, "ca", &["-revoke by-openssl/client-cert.pem", "-gencrl -out openssl.crl"]);
    site.shell.run("cat alice/ca-crl.pem ca/ca-crl.pem copy/ca-crl.pem openssl.crl > all; cp all alice/ca-crl.pem");
    // A renewal from a CA directory that lacks some revocations keeps them.
    site.issue("alice", "--role admin");
    assert!(!is_revoked(&site, "alice"));
    for holder in holders {
        site.shell.run(&format!("cp alice/ca-crl.pem {holder}"));
        assert!(is_revoked(&site, holder), "{holder}");
    }
    site.shell.run(
        "cp all ca/ca-crl.pem; tidewater cert revoke --no-publish --ca ca --serial 1; \
         test $(tidewater cert list --ca ca | grep -c revoked) = 4",
    );

    // Serial numbers of another CA with the same name are unrelated.
    site.shell.run(
        "openssl x509 -in ca/ca-cert.pem -noout -subject -nameopt compat | cut -d= -f2- > subject",
    );
    create(&site, "namesake", None, "-subj \"$(cat subject)\"");
    let foreign = "tidewater cert revoke --no-publish --ca namesake --cert by-file/client-cert.pem";
    assert_eq!(site.shell.code_of(foreign), Some(3));
    site.shell
        .run("tidewater cert revoke --no-publish --ca namesake --serial 7; cp namesake/ca-crl.pem by-file");
    assert!(!is_revoked(&site, "by-file"));
}
