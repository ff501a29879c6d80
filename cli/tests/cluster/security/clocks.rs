//! Certificates under wall clocks that are wrong for a while.

use std::{
    io::{self, Write as _},
    net::TcpListener,
    thread,
    time::Duration,
};

use tidewater_cli::harness::wait_until;
use tidewater_client::{Cluster, rpc};
use tidewater_proto::{
    clock::now_seconds,
    tls::{Credentials, Mode, pki::Certificate, renewal::CertificateFile},
};

use super::{
    renewal::{certificate, delegate},
    revocation::{AS_ALICE, await_health},
    site::Site,
};
use crate::{shell::LIMIT, tool::have};

/// Runs a command under a clock with this offset.
fn at(offset: &str, command: &str) -> String {
    format!(
        "FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_FORCE_MONOTONIC_FIX=0 faketime -m -f {offset} tidewater {command}"
    )
}

fn await_certificate(site: &Site, who: &str, is_wanted: fn(&Certificate) -> bool) -> Certificate {
    let found = wait_until(who, LIMIT, || {
        Some(certificate(site, who)).filter(is_wanted).ok_or_else(|| site.shell.printed())
    });
    found.unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn cluster_recovers_from_wrong_clocks_and_names_their_host() {
    if !have(&["bash", "faketime", "nbdinfo"]) {
        return;
    }
    let mut site = Site::new(1, 1);
    let set_clocks = |site: &Site, offset| {
        for name in ["m1", "c1", "gateway"] {
            site.set_clock(name, offset);
        }
    };
    set_clocks(&site, "+0");
    site.issue("db", "--role program --volume db --host 127.0.0.1");
    site.start_all("require");
    delegate(&site);
    site.shell.run(&format!("{AS_ALICE} volume create db --size 1MiB --replicas 1"));
    let port = site.gateway("--tls-dir db --export db --program db");
    // libnbd refuses a certificate that starts in the future.
    let read = format!("nbdinfo --content 'nbds://127.0.0.1:{port}/db?tls-certificates=alice'");
    site.shell.await_code(&read, 0);

    let holders = ["m1", "c1", "db"];
    let lifetime = certificate(&site, "db").validity().lifetime;
    set_clocks(&site, "+200d");
    let misdated =
        holders.map(|who| await_certificate(&site, who, |leaf| leaf.from > now_seconds()));
    site.kill("m1");
    set_clocks(&site, "+0");
    site.start("m1", "require");
    for (who, misdated) in holders.into_iter().zip(misdated) {
        let repaired = await_certificate(&site, who, |leaf| leaf.from <= now_seconds());
        assert_eq!((repaired.until, repaired.validity().lifetime), (misdated.until, lifetime));
    }
    site.shell.await_code(&read, 0);

    // Only by this clock is the certificate due.
    let serial = certificate(&site, "c1").serial;
    site.set_clock("c1", "+500d");
    await_health(&site, &["CLOCK_WRONG", "host c1 is 500 days ahead"]);
    await_health(&site, &["CERT_RENEWAL_FAILED", "not by the meta leader's"]);
    assert_eq!(certificate(&site, "c1").serial, serial);
    site.set_clock("c1", "+900d");
    await_health(&site, &["CLOCK_WRONG", "host c1 is far from"]);
    site.set_clock("c1", "+0");
    site.shell.await_code(&read, 0);
    site.until("alice", "health -o jsonl", |ran| {
        [0, 6].contains(&ran.code) && !ran.stdout.contains("CLOCK_WRONG")
    });
}

#[test]
fn dialled_peer_that_refuses_the_dates_of_a_valid_certificate_is_remembered() {
    /// A TLS record with the fatal alert `certificate_expired`.
    const ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 45];
    if !have(&["bash"]) {
        return;
    }
    let site = Site::new(0, 0);
    site.issue("peer", "--role server");
    let credentials = Credentials::load(site.path("peer"), Mode::Require).expect("loaded");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound");
    thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            // Closing with unread data would reset the connection.
            drop(socket.write_all(&ALERT).and_then(|()| io::copy(&mut socket, &mut io::sink())));
        }
    });
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let disputes = wait_until("the dispute", LIMIT, || {
        let answer = runtime.block_on(async {
            let builder = Cluster::builder().endpoints([address.to_string()]).single_node();
            let builder = builder.tls(credentials.clone()).timeout(Duration::from_secs(2));
            builder.build()?.status(rpc::StatusRequest {}).await
        });
        let disputes = credentials.date_disputes();
        if disputes.is_empty() { Err(format!("{answer:?}")) } else { Ok(disputes) }
    });
    assert_eq!(disputes.expect("remembered"), [address.ip()]);
}

#[test]
fn future_start_is_accepted_only_in_a_maintained_certificate_that_is_otherwise_valid() {
    if !have(&["bash", "faketime"]) {
        return;
    }
    let site = Site::new(0, 0);
    site.shell.run(&format!("rm -r ca alice; {}", at("+200d", "cert init --ca ca")));
    site.issue("peer", "--role server");
    for (who, lifetime, offset) in [
        ("ahead", "365d", "+200d"),
        ("revoked", "365d", "+200d"),
        ("expired", "1d", "-2d"),
        ("brief", "1d", "+2d"),
    ] {
        site.issue(who, &format!("--role server --valid-for {lifetime}"));
        site.shell.run(&at(offset, &format!("cert renew {who} --ca ca")));
    }
    site.shell.run(&at("+200d", "cert issue person --ca ca --role admin --out person"));
    site.revoke("revoked", &["peer"]);
    let accepts = |verifier: &str, who: &str| {
        let credentials = Credentials::load(site.path(verifier), Mode::Require).expect(verifier);
        let file = CertificateFile::all_in(&site.path(who)).pop().expect(who);
        credentials.verify(&file.chain).is_ok()
    };
    assert!(accepts("peer", "ahead") && accepts("ahead", "peer") && accepts("peer", "brief"));
    for who in ["revoked", "expired", "person"] {
        assert!(!accepts("peer", who), "{who}");
    }
    // To this holder, the clock may be 200 days behind, and the certificate would then have expired.
    assert!(!accepts("ahead", "brief"));

    // systemd would not restart a service after exit code 2.
    let redirector = "tidewater --tls-dir expired redirector run db --tcp sql=127.0.0.1:0";
    assert_eq!(site.shell.code_of(redirector), Some(1));
}
