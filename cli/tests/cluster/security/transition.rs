//! The documented path from plaintext to TLS.

use tidewater_cli::{harness::wait_until, nbd_client::NbdClient};

use super::site::{PLAINTEXT, Site};
use crate::{shell::LIMIT, tool::have};

#[test]
fn a_plaintext_cluster_moves_to_tls_one_server_at_a_time() {
    if !have(&["bash", "nbdcopy"]) {
        return;
    }
    let mut site = Site::new(3, 3);
    site.start_all(PLAINTEXT);
    site.run_as(PLAINTEXT, "volume create v --size 1MiB").expect_code(0);
    let connect = |port| {
        let connect = || NbdClient::connect(([127, 0, 0, 1], port).into(), "v", LIMIT);
        wait_until("the gateway", LIMIT, || connect().map_err(|e| e.to_string())).expect("connects")
    };
    let mut nbd = connect(site.gateway("--export v"));
    let mut written = Vec::new();
    let mut who = PLAINTEXT;
    let mut port = 0;
    for mode in ["allow", "prefer", "require"] {
        for server in site.servers() {
            site.start(&server, mode);
            let block = [written.len().div_euclid(4096) as u8 + 1; 4096];
            nbd.write(written.len() as u64, &block, true).expect("written");
            written.extend(block);
            site.until(who, "health -o name --timeout 3s", |ran| {
                [0, 6].contains(&ran.code)
                    && ran.stdout.lines().all(|code| code == "TLS_NOT_REQUIRED")
            });
        }
        if mode == "allow" {
            who = "alice";
            site.until(who, "health -o name", |ran| ran.stdout == "TLS_NOT_REQUIRED\n");
            port = site.gateway("--export v --take-over --tls-dir c1 --tls-mode prefer");
            nbd = connect(port);
        }
    }
    site.await_findings(who, &[]);
    site.run_as(PLAINTEXT, "volume list").expect_code(1);
    // The gateway gives the volume to one client at a time.
    drop(nbd);
    written.resize(1 << 20, 0);
    std::fs::write(site.path("image"), written).expect("writable");
    site.shell.run(&format!(
        "nbdcopy 'nbds://127.0.0.1:{port}/v?tls-certificates=alice' - | cmp - image"
    ));
}

#[test]
fn only_a_server_that_requires_tls_listens_beyond_loopback_by_default() {
    for (flags, starts) in [
        ("", false),
        ("--tls-dir m1 --tls-mode prefer", false),
        ("--tls-dir m1 --tls-mode prefer --allow-plaintext", true),
        ("--tls-dir m1", true),
    ] {
        let site = Site::new(1, 0);
        let port = site.metas[0].port();
        let _server = site.shell.start(&format!(
            "tidewater meta run --id 1 --data-dir data --metrics-listen 127.0.0.1:0 \
             --listen 0.0.0.0:{port} --advertise 127.0.0.1:{port} {flags}"
        ));
        site.await_log(if starts { "meta node started" } else { "refusing to accept plaintext" });
        assert_eq!(site.path("data").exists(), starts, "{flags}");
    }
}
