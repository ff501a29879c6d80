//! Webhooks, with receivers on loopback.

use std::{fs, thread, time::Duration};

use serde_json::Value;
use tidewater_cli::harness::{
    Cluster, ClusterSpec, Daemon,
    counter::{Counter, NAME},
    wait_until,
};
use tidewater_jepsen::webhook::{Answer, Receiver, SECRET};

use crate::{
    golden::pin,
    migration::run,
    observe::metric,
    on_tls::reran_on_tls,
    operations::section,
    shell::Shell,
    telemetry::{LIMIT, await_output, ok, small},
    tool::file,
};

pub(crate) const GUIDE: &str = "Webhooks";

/// Starts a receiver, and returns it with the path of a file that holds its URL.
fn start_receiver(cluster: &Cluster, name: &str) -> (Receiver, String) {
    let receiver = Receiver::start().expect("a port");
    let path = file(cluster.directory(), name);
    fs::write(&path, receiver.url() + "\n").expect("written");
    (receiver, path)
}

fn await_true(what: &str, holds: impl Fn() -> bool) {
    wait_until(what, LIMIT, || holds().then_some(()).ok_or_else(String::new)).expect("in time");
}

fn await_notification(receiver: &Receiver, event: &str, code: &Value, subject: &str) -> Value {
    let found = wait_until(event, LIMIT, || {
        let mut all = receiver.notifications(event).into_iter();
        let wanted = all.find(|one| one["code"] == *code && one["subject"] == subject);
        wanted.ok_or_else(|| format!("{:?}", receiver.accepted()))
    });
    found.unwrap_or_else(|error| panic!("{error}"))
}

fn assert_secret_is_kept(cluster: &Cluster, printed: &str) {
    let events = ok(cluster, "event list --limit 1000").to_string();
    assert!(events.contains("webhook-changed"), "{events}");
    let log = |daemon| fs::read_to_string(cluster.directory().join(format!("{daemon}.log")));
    let logs = cluster.daemons().map(|daemon| log(daemon).expect("a log"));
    for text in logs.chain([events, printed.to_owned(), ok(cluster, "webhook list").to_string()]) {
        assert!(!text.contains(SECRET), "{text}");
    }
}

#[test]
fn a_finding_survives_a_receiver_that_hangs_and_a_change_of_leader() {
    if reran_on_tls() {
        return;
    }
    let spec = ClusterSpec { metas: 3, chunkservers: 2, ..small() };
    let mut cluster = Cluster::start(spec).expect("starts");
    let (receiver, _) = start_receiver(&cluster, "slack.url");
    let (pings, ping_file) = start_receiver(&cluster, "ping.url");
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    for command in section(GUIDE) {
        shell.run(&command);
    }
    assert!(!receiver.notifications("test").is_empty() && !pings.accepted().is_empty());
    ok(&cluster, &format!("webhook set --ping --every 1s --url-file {ping_file}"));

    receiver.set(Answer::Never);
    let server = Daemon::Chunkserver(1);
    let subject = format!("s{}", cluster.server_run(server).expect("up").server);
    let host = cluster.server(server).expect("up").topology.expect("set").host;
    cluster.kill(server).expect("killed");
    await_true("a request", || receiver.unanswered() > 0);
    ok(&cluster, "volume create v --size 1MiB --replicas 1");

    let leader = cluster.await_leader().expect("a leader");
    cluster.kill(leader).expect("killed");
    receiver.set(Answer::Refuse);
    await_output(&cluster, "webhook list", |list| {
        list["items"][0]["failure"].as_str().is_some_and(|failure| failure.contains("503"))
    });
    let pinged = pings.accepted().len();
    receiver.set(Answer::Accept);
    let code = Value::from("NODE_DOWN");
    let raised = await_notification(&receiver, "raised", &code, &subject);
    assert_eq!(raised["host"], host);
    cluster.restart(server).expect("restarted");
    let cleared = await_notification(&receiver, "cleared", &code, &subject);
    assert!(cleared["id"].as_u64() > raised["id"].as_u64());
    await_true("the new leader's pings", || pings.accepted().len() > pinged);
    assert_secret_is_kept(&cluster, &shell.printed());

    // A leader without a quorum stops its pings. One may be under way.
    let leader = cluster.await_leader().expect("a leader");
    let follower =
        (0..3).map(Daemon::Meta).find(|&meta| meta != leader && cluster.is_running(meta));
    let follower = follower.expect("two nodes run");
    await_true("a follower", || metric(&cluster, follower, "tidewater_raft_follows_leader") > 0.0);
    cluster.kill(follower).expect("killed");
    await_true("no quorum", || metric(&cluster, leader, "tidewater_raft_is_leader") < 1.0);
    let pinged = pings.accepted().len();
    thread::sleep(Duration::from_secs(3));
    assert!(pings.accepted().len() <= pinged + 1);
}

#[test]
fn a_bad_url_changes_nothing_and_a_failover_is_reported() {
    let cluster = Cluster::start(ClusterSpec { chunkservers: 3, ..small() }).expect("starts");
    let (receiver, good) = start_receiver(&cluster, "good.url");
    let (refusing, bad) = start_receiver(&cluster, "bad.url");
    refusing.set(Answer::Refuse);
    let invalid = file(cluster.directory(), "invalid.url");
    fs::write(&invalid, SECRET).expect("written");
    run(&cluster, "webhook test").expect_code(3);
    pin("webhooks", "webhook set", &ok(&cluster, &format!("webhook set --url-file {good}")));
    let mut printed = String::new();
    for (arguments, code, reason) in [
        (refusing.url(), 2, "is a secret"),
        (format!("--url-file {}", refusing.url()), 2, "is a secret"),
        (format!("--url-file {invalid}"), 2, "the URL is invalid"),
        (format!("--url-file {bad}"), 1, "HTTP status 503"),
        (format!("--url-file {bad} --ping --every 10ms --no-test"), 2, "between 1 s and 24 h"),
    ] {
        let refusal = run(&cluster, &format!("webhook set {arguments}")).expect_code(code).stderr;
        assert!(refusal.contains(reason), "{refusal}");
        printed += &refusal;
    }
    let mut listed = ok(&cluster, "webhook list --reveal");
    // A slow machine may have had a finding to deliver.
    listed["items"][0]["lastSuccessMs"].take();
    assert_eq!(listed["items"][0]["url"], receiver.url());
    assert_eq!(listed["items"][1], Value::Null);
    pin("webhooks", "webhook list", &listed);

    let mut counter = Counter::start(&cluster).expect("starts");
    let active = cluster.await_serving(NAME, 0, 1).expect("serves").active_instance;
    counter.instances.retain(|instance, _| *instance != active);
    let failover = await_notification(&receiver, "failover", &Value::Null, NAME);
    assert!(failover["message"].as_str().is_some_and(|text| text.contains("failing over")));
    let series = format!("tidewater_program_failovers_total{{program=\"{NAME}\"}}");
    assert!(metric(&cluster, Daemon::Meta(0), &series) >= 1.0);
    assert_secret_is_kept(&cluster, &printed);

    pin("webhooks", "webhook test", &ok(&cluster, "webhook test"));
    pin("webhooks", "webhook clear", &ok(&cluster, "webhook clear"));
    assert_eq!(ok(&cluster, "webhook list")["items"][0], Value::Null);
}
