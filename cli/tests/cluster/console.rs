//! The web console, in headless Chromium and over plain HTTP, against a real cluster.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, ExportSpec, wait_until},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::Durability;

use crate::{
    browser::Browser,
    on_tls::reran_on_tls,
    operations::section,
    scene::{IO_LIMIT, four_servers},
    shell::{Background, Shell},
    tool::have,
};

/// Names that would change the page if they were parsed as markup or as part of a URL.
const VOLUME: &str = "a/<img/src=x>&b#c";
const PROGRAM: &str = "<b>db</b>";
pub(crate) const SECTION: &str = "Starting the console";

fn cluster(chunkservers: usize) -> (Cluster, Shell) {
    let spec = ClusterSpec { metas: 1, chunkservers, ..four_servers(16 << 20) };
    let cluster = Cluster::start(spec).expect("the cluster starts");
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    (cluster, shell)
}

fn console(shell: &Shell, port: u16, flags: &str) -> Background {
    let console =
        shell.start(&format!("{} --listen 127.0.0.1:{port} {flags}", section(SECTION)[0]));
    let listens = || TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string());
    wait_until("the console", IO_LIMIT, listens).expect("the console listens");
    console
}

/// Sends one request and returns the whole response.
pub(crate) fn request(port: u16, line: &str, headers: &str) -> String {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("connects");
    socket.write_all(format!("{line} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).expect("sent");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("a response");
    response
}

#[test]
fn the_console_checks_the_host_and_the_password_and_only_reads() {
    if reran_on_tls() {
        return;
    }
    let (cluster, mut shell) = cluster(0);
    let port = shell.port();
    let exposed = format!("tidewater console run --listen 0.0.0.0:{port}");
    assert_eq!(shell.code_of(&exposed), Some(2));
    assert!(shell.printed().contains("--password-file"), "{}", shell.printed());
    fs::write(cluster.directory().join("short"), "tide\n").expect("written");
    assert_eq!(shell.code_of(&format!("{exposed} --password-file short")), Some(2));

    fs::write(cluster.directory().join("secret"), "spring:tide-at-noon\r\n").expect("written");
    let _console = console(&shell, port, "--password-file secret --allow-host tide.example");
    let status = |line: &str, host: &str, password: &str| {
        let basic = STANDARD.encode(format!("anyone:{password}"));
        let response =
            request(port, line, &format!("Host: {host}\r\nAuthorization: Basic {basic}"));
        assert!(response.contains("content-security-policy: default-src 'self'"), "{response}");
        response[9..12].to_owned()
    };
    let secret = "spring:tide-at-noon";
    for line in ["GET /", "GET /app.js", "GET /api/status"] {
        for host in ["localhost:1", "127.0.0.1", "[::1]:80", "Tide.Example:443"] {
            assert_eq!(status(line, host, secret), "200", "{line} at {host}");
        }
        for host in ["other.example", "localhost.example", "127.0.0.1.example"] {
            assert_eq!(status(line, host, secret), "421", "{line} at {host}");
        }
        assert_eq!(status(line, "localhost", "neap"), "401");
        assert!(request(port, line, "Host: localhost").starts_with("HTTP/1.1 401"));
    }
    assert_eq!(status("POST /api/status", "localhost", secret), "405");
    assert_eq!(status("GET /api/volume%20delete?name=v", "localhost", secret), "404");
    assert_eq!(status("GET /api/volume?name=--help", "localhost", secret), "404");
    assert_eq!(status("GET /api/volume", "localhost", secret), "400");
    assert_eq!(status("GET /../Cargo.toml", "localhost", secret), "404");
}

#[test]
fn the_console_follows_a_cluster_from_empty_to_disconnected() {
    if reran_on_tls() || !have(&["chromium", "chromedriver"]) {
        return;
    }
    let (mut cluster, mut shell) = cluster(2);
    let port = shell.port();
    let server = console(&shell, port, "");
    let browser = Browser::start();
    let visit = |page: &str, wanted: &[&str]| {
        browser.open(&format!("http://127.0.0.1:{port}/#{page}"));
        browser.await_text("main", wanted);
    };
    visit("overview", &["2 of 2 up", "No problems", "nvme", "local / z1 / r2 / h2", "leader"]);
    browser.screenshot("overview");
    visit("programs", &["There are no programs"]);
    visit("migrations", &["There are no migrations"]);
    visit("decisions", &["has not proposed"]);
    visit("volumes/missing", &["Cannot show this page", "missing"]);
    visit("volumes", &["There are no volumes"]);
    browser.screenshot("empty");

    // The open page picks up the new volume by itself.
    let volume = cluster.create_volume(VOLUME, 64 << 20, 1, Durability::Sync).expect("created").id;
    browser.await_text("main", &[VOLUME, "64 MiB"]);
    shell.run("tidewater predict set --mode shadow --interval 500ms");
    let export = ExportSpec { program: PROGRAM.to_owned(), ..ExportSpec::exclusive(VOLUME) };
    let gateway = cluster.add_gateway(&[export]).expect("a gateway");
    shell.run(&format!("tidewater slo set --program '{PROGRAM}' --p99 20s"));
    let mut nbd = NbdClient::connect(cluster.address(gateway), VOLUME, IO_LIMIT).expect("accepts");
    browser.evaluate("document.querySelector('main a').click()");
    wait_until("the chart and the heat map", IO_LIMIT * 2, || {
        nbd.write(0, &[1; 4096], false).expect("written");
        let found = browser.evaluate("document.querySelectorAll('canvas, .heat').length");
        if found == 2 {
            Ok(())
        } else {
            Err(browser.evaluate("document.body.innerText").to_string())
        }
    })
    .expect("shown");
    let map = cluster.segments(volume).expect("listed");
    let other = 3 - map[0].members[0].server;
    shell.run(&format!("tidewater volume migrate '{VOLUME}' --to s{other} --probation 10m"));
    browser.await_text("main", &[&format!("Volume {VOLUME}"), "probation", "manual"]);
    browser.screenshot("volume");
    visit("migrations", &[VOLUME, "manual"]);
    browser.screenshot("migrations");
    visit("programs", &[PROGRAM, VOLUME, "p99 20,000 ms"]);
    browser.screenshot("programs");
    assert_eq!(browser.evaluate("document.querySelectorAll('main img, main b').length"), 0);

    visit("overview", &["2 of 2 up"]);
    cluster.kill(Daemon::Chunkserver(1)).expect("killed");
    browser.await_text("main", &["1 of 2 up", "NODE_DOWN"]);
    cluster.kill(Daemon::Meta(0)).expect("killed");
    browser.await_text("[role=alert]", &["Disconnected"]);
    browser.await_text("main.stale", &["1 of 2 up"]);
    browser.screenshot("disconnected");
    cluster.restart(Daemon::Meta(0)).expect("restarted");
    browser.await_text("main:not(.stale)", &["of 2 up"]);
    drop(server);
    browser.await_text("[role=alert]", &["server does not answer"]);
}
