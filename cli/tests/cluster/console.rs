//! The web console, in headless Chromium and over plain HTTP, against a real cluster.

mod actions;
mod decisions;
mod figures;
pub(crate) mod logins;

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;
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

/// Names that would change the page or a command if they were parsed as markup, a URL, an option or shell code.
const VOLUME: &str = "-a/<img/src=x>&b#c?  it's $HOME";
const PROGRAM: &str = "<b>db</b>";
pub(crate) const SECTION: &str = "Starting the console";
pub(crate) const LOGIN_SECTION: &str = "Logging in";

fn cluster(chunkservers: usize) -> (Cluster, Shell) {
    cluster_of(ClusterSpec { chunkservers, ..four_servers(16 << 20) })
}

fn cluster_of(spec: ClusterSpec) -> (Cluster, Shell) {
    let cluster = Cluster::start(spec).expect("the cluster starts");
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    (cluster, shell)
}

fn console(shell: &Shell, port: u16, flags: &str) -> Background {
    let command = section(SECTION)[0].replace(":7481", &format!(":{port}"));
    let viewer = crate::on_tls::tls_directory("console");
    let console = shell.start(&format!("{command} --tls-dir {viewer} {flags}"));
    await_listener(port);
    console
}

fn await_listener(port: u16) {
    let listens = || TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string());
    wait_until("the console", IO_LIMIT, listens).expect("the console listens");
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
    for bad in ["volume-page?sort=colour", "volume-page?offset=-1", "load?scope=volume"] {
        assert_eq!(status(&format!("GET /api/{bad}"), "localhost", secret), "400", "{bad}");
    }
    assert_eq!(status("GET /../Cargo.toml", "localhost", secret), "404");
}

/// A console with its pages open in Chromium.
struct Session {
    browser: Browser,
    port: u16,
    server: Option<Background>,
}

impl Session {
    fn start(shell: &mut Shell) -> Self {
        let port = shell.port();
        Self { server: Some(console(shell, port, "")), browser: Browser::start(), port }
    }

    /// Like [`Self::start`], for a cluster without TLS.
    fn start_in_plaintext(shell: &mut Shell) -> Self {
        let port = shell.port();
        let server = shell.start(&format!("tidewater console run --listen 127.0.0.1:{port}"));
        await_listener(port);
        Self { server: Some(server), browser: Browser::start(), port }
    }

    fn visit(&self, page: &str, wanted: &[&str]) {
        self.browser.open(&format!("http://127.0.0.1:{}/#{page}", self.port));
        self.browser.await_text("main[aria-busy=false]", wanted);
    }

    fn await_panel(&self, title: &str, wanted: &[&str]) {
        self.browser.await_text(&format!("section[aria-label='{title}']"), wanted);
    }

    /// The command that the page offers under `label`.
    fn command(&self, label: &str) -> String {
        let term = format!(
            "[...document.querySelectorAll('.actions dt')].find(dt => dt.innerText === '{label}')"
        );
        let text =
            self.browser.evaluate(&format!("{term}.parentNode.querySelector('code').innerText"));
        text.as_str().expect("text").to_owned()
    }

    /// Waits until the page shows a present load above zero, and all three charts, while `work` keeps up the load.
    fn await_load(&self, mut work: impl FnMut()) {
        let is_shown = "document.querySelectorAll('[aria-label=Load] canvas').length >= 3 \
             && /^[1-9]|^0\\.\\d/.test(document.querySelector('[aria-label=IOPS] strong').innerText)";
        wait_until("the load and its charts", IO_LIMIT * 2, || {
            work();
            if self.browser.evaluate(is_shown) == true {
                return Ok(());
            }
            Err(self.browser.evaluate("document.body.innerText").to_string())
        })
        .unwrap_or_else(|error| panic!("{error}"));
    }
}

/// An expression that is true if the selector matches elements, and all of them are in view without scrolling sideways.
fn fits(selector: &str) -> String {
    format!(
        "(all => all.length > 0 && all.every(one => one.getBoundingClientRect().right \
             <= one.closest('section').getBoundingClientRect().right))([...document.querySelectorAll('{selector}')])"
    )
}

/// Runs a `tidewater` command with a timeout that suits a busy machine.
fn run(shell: &Shell, command: &str) {
    shell.run(&command.replacen("tidewater ", "tidewater --timeout 2m ", 1));
}

/// Repeats a request until the cluster answers it in time.
fn view(port: u16, path: &str) -> Value {
    let answered = wait_until(path, IO_LIMIT, || {
        let response = request(port, &format!("GET /api/{path}"), "Host: localhost");
        if response.starts_with("HTTP/1.1 200") { Ok(response) } else { Err(response) }
    });
    let response = answered.unwrap_or_else(|error| panic!("{error}"));
    serde_json::from_str(response.split_once("\r\n\r\n").expect("a body").1).expect("JSON")
}

#[test]
fn the_console_follows_a_cluster_that_is_empty_busy_degraded_and_disconnected() {
    if reran_on_tls() || !have(&["chromium", "chromedriver"]) {
        return;
    }
    let (mut cluster, mut shell) = cluster(3);
    let mut session = Session::start(&mut shell);
    let browser = &session.browser;
    session.visit(
        "overview",
        &["3 of 3 up", "no volumes yet", "No job is running", "server-registered"],
    );
    browser.await_text("#banner", &["Healthy"]);
    browser.screenshot("empty");
    session.visit("servers", &["local / z1 / r2 / h2", "leader"]);
    session.visit("programs", &["There are no programs", "No program is supervised"]);
    session.visit("decisions", &["has not proposed"]);
    session.visit("forecast", &["No move is planned", "next 24 h", "still learning"]);
    session.visit("volumes/missing", &["Unavailable", "missing"]);
    session.visit("volumes", &["There are no volumes"]);

    // The open page picks up the new volume by itself.
    let volume = cluster.create_volume(VOLUME, 64 << 20, 3, Durability::Sync).expect("created").id;
    browser.await_text("main", &[VOLUME, "64 MiB", "healthy"]);
    run(&shell, "tidewater quota set --cluster --overcommit 100");
    session.await_panel("Quotas", &["100 × capacity", "192 MiB of"]);
    let export = ExportSpec { program: PROGRAM.to_owned(), ..ExportSpec::exclusive(VOLUME) };
    let gateway = cluster.add_gateway(&[export]).expect("a gateway");
    run(&shell, &format!("tidewater slo set --program '{PROGRAM}' --p99 20s"));
    let mut nbd = NbdClient::connect(cluster.address(gateway), VOLUME, IO_LIMIT).expect("accepts");
    let mut write = || nbd.write(0, &[1; 4096], false).expect("written");

    // The load must appear without a step of the planner, which takes five minutes.
    browser.follow(VOLUME);
    session.await_load(&mut write);
    session.await_panel("Replicas", &["s1 (h", "s2 (h", "s3 (h", "in sync"]);
    let endpoint = format!("--endpoint {} -- ", cluster.endpoints().join(","));
    assert!(session.command("Take a snapshot").contains(&endpoint));
    for label in ["Take a snapshot", "Schedule snapshots", "Set an SLO"] {
        run(&shell, &session.command(label));
    }
    run(&shell, &session.command("Limit its IOPS").replace("IOPS", "500"));
    session.await_panel("Snapshots and clones", &["NAME", "ready"]);
    run(&shell, &session.command("Clone a snapshot").replace("CLONE", "NAME-clone"));
    session.await_panel("Snapshots and clones", &["NAME-clone"]);
    session.await_panel("Settings", &[PROGRAM, "500 IOPS", "Throttled", "p99 10 ms"]);
    browser.await_text("main", &["every 1 h, keeping 24", "Time throttled"]);
    browser.screenshot("volume");
    assert_eq!(browser.evaluate("document.querySelectorAll('main img, main b').length"), 0);
    run(&shell, &session.command("Set an SLO").replace("10ms", "20s"));
    for page in ["overview", "programs/%3Cb%3Edb%3C%2Fb%3E"] {
        session.visit(page, &[VOLUME]);
        session.await_load(&mut write);
    }
    // Only the primary answers requests, and it may change on a busy machine.
    session.await_load(|| {
        write();
        let segment = cluster.segments(volume).expect("listed").remove(0);
        let primary = segment.members.iter().find(|member| member.replica == segment.primary);
        session.visit(&format!("servers/s{}", primary.expect("a member").server), &["Devices"]);
    });
    session.visit("programs", &[PROGRAM, VOLUME, "p99 20 s"]);
    session.visit("forecast", &["Server load"]);
    browser.await_true("document.querySelectorAll('.half [class*=heat-]').length >= 3");

    // No other server can take the replicas, so the drain stays in the list.
    run(&shell, "tidewater node drain s3 --yes");
    session.visit("jobs", &["s3", "tidewater job cancel"]);
    run(&shell, "tidewater node uncordon s3");

    let victim = cluster.daemon_of(3).expect("listed").expect("running");
    cluster.kill(victim).expect("killed");
    session.visit("volumes?show=unhealthy", &[VOLUME, "degraded", "2 of 3"]);
    // The clone shares the health of its parent.
    browser.await_text("#banner", &["Warning", "1 of 3 servers down", "2 volumes with warnings"]);
    browser.screenshot("degraded");
    browser.follow("Show problems →");
    let next_steps = ["the cluster rebuilds the server's replicas", "systemctl restart"];
    session.await_panel("Problems", &["NODE_DOWN", "SEGMENT_DEGRADED"]);
    session.await_panel("Problems", &next_steps);
    session.visit("volumes?volumes.search=degraded", &[VOLUME]);
    session.visit("jobs", &["rebuild", "0 of 1 replicas", "waiting for a server"]);
    session.visit("servers/s3", &["down", "NODE_DOWN"]);
    browser.await_text("[aria-label=IOPS] strong", &["–"]);
    session.visit("overview", &["2 of 3 up", "2 with problems"]);
    let program = "name = 'pg'\nvolumes = ['NAME-clone']\ntcp = ['sql']\n";
    fs::write(cluster.directory().join("pg.toml"), program).expect("written");
    run(&shell, "tidewater program apply pg.toml");
    session.await_panel("Standbys", &["pg", "none ready"]);
    browser.await_text("#banner", &["Error", "pg: ", "(PROGRAM_UNAVAILABLE)", "more problems"]);
    browser.resize(500, 900);
    browser.await_true("innerWidth <= 500 && document.documentElement.scrollWidth <= innerWidth");
    browser.screenshot("narrow");
    browser.await_true(&fits("[aria-label=Problems] td.remedy"));

    cluster.kill(Daemon::Meta(0)).expect("killed");
    browser.await_text("#banner", &["Disconnected", "Health is unknown"]);
    browser.await_text("main.stale", &["2 of 3 up"]);
    browser.screenshot("disconnected");
    cluster.restart(Daemon::Meta(0)).expect("restarted");
    browser.await_text("main:not(.stale)", &["of 3 up"]);
    drop(session.server.take());
    browser.await_text("[role=alert]", &["server does not answer"]);
}

#[test]
fn long_lists_are_searched_sorted_and_paged_and_a_hidden_tab_does_not_poll() {
    if reran_on_tls() || !have(&["chromium", "chromedriver"]) {
        return;
    }
    let (cluster, mut shell) = cluster(1);
    for number in 0..60 {
        let name = format!("disk-{number:02}");
        cluster.create_volume(&name, (number + 1) << 20, 1, Durability::Sync).expect("created");
    }
    let session = Session::start(&mut shell);
    let browser = &session.browser;
    let first_row = "tbody tr";
    let page = view(session.port, "volume-page?query=DISK-1&sort=size&descending=true&limit=3");
    assert_eq!((&page["matched"], &page["items"][0]["name"]), (&10.into(), &"disk-19".into()));
    assert_eq!(page["items"].as_array().map(Vec::len), Some(3));

    session.visit("events", &["volume-created", "of 60MiB with 1 replica."]);
    browser.follow("Volumes");
    browser.await_text("main", &["disk-00", "1–50 of 60"]);
    browser.follow("Next");
    browser.await_text(first_row, &["disk-50"]);
    browser.follow("Size");
    browser.await_text(first_row, &["disk-59"]);
    browser.press("/K-2");
    browser.await_text(first_row, &["disk-29"]);
    // The field has kept the focus through the refresh.
    browser.press("x");
    browser.await_text("main", &["Nothing matches “K-2x”"]);
    crate::telemetry::ok(&cluster, "volume set disk-07 --label owner=<b>db</b>");
    session.visit("volumes/disk-07", &["of 8 MiB", "volume-created", "Labels", "owner=<b>db</b>"]);

    // A new load of this page has no request under way that could start another.
    browser.open("about:blank");
    session.visit("events", &["volume-created"]);
    browser.evaluate(
        "Object.defineProperty(document, 'hidden', { value: true, configurable: true }), \
         (real => window.fetch = (...given) => (window.polls++, real(...given)))(fetch), \
         window.polls = 0, window.ticks = 0, setInterval(() => window.ticks++, 2000)",
    );
    browser.await_true("ticks >= 2");
    assert_eq!(browser.evaluate("polls"), 0);
    browser.evaluate("delete document.hidden");
    browser.await_true("polls > 0");
}

/// Checks the planner's pages in a cluster in which `decision` has moved the volume `shop` and has been settled.
pub(crate) fn check_planner_pages(shell: &mut Shell, decision: u64) {
    if !have(&["chromium", "chromedriver"]) {
        return;
    }
    let session = Session::start(shell);
    let browser = &session.browser;
    session.visit("forecast", &["Server load"]);
    for half in [".half:not(.coming)", ".coming"] {
        browser.await_true(&format!("Boolean(document.querySelector('{half} [class*=heat-]'))"));
    }
    browser.screenshot("forecast");
    browser.follow("Decisions");
    browser.follow(&format!("#{decision}"));
    session.await_panel("Why", &["shop", "predicted", "Assumed inputs"]);
    browser.await_true("/→ <?[\\d.]+ m?s/.test(document.querySelector('.tiles').innerText)");
    browser.await_true("document.querySelectorAll('canvas').length >= 3");
    browser.screenshot("decision");
    browser.follow("shop");
    session.await_panel("Locality", &["Local reads"]);
}

/// Checks that each page of a cluster without TLS shows its texts.
pub(crate) fn check_pages(shell: &mut Shell, pages: &[(&str, &[&str])]) {
    if have(&["chromium", "chromedriver"]) {
        let session = Session::start_in_plaintext(shell);
        for (page, wanted) in pages {
            session.visit(page, wanted);
        }
    }
}

/// Checks that the list of volumes, and the page of `volume`, show `lag`.
pub(crate) fn check_lag(shell: &mut Shell, volume: &str, lag: &str) {
    if have(&["chromium", "chromedriver"]) {
        let session = Session::start(shell);
        session.visit("volumes", &[volume, lag]);
        session.browser.follow(volume);
        session.browser.await_text("main", &[lag, "expected every"]);
    }
}
