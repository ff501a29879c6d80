//! The commands of docs/guides/iscsi.md, on a cluster with TLS.

use std::net::SocketAddr;

use serde_json::Value;
use tidewater_cli::harness::{Cluster, Daemon, wait_until};
use tidewater_proto::rpc::Durability;

use super::{
    SEGMENT_BYTES,
    initiator::{AUTHENTICATION_FAILED, DONE, FORBIDDEN, Initiator, Login, NOT_FOUND, read_cdb},
    small_cluster, text,
};
use crate::{
    binary::{Ran, tidewater},
    golden::pin,
    health::await_finding,
    observe::metric,
    on_tls::{reran_on_tls, tls_directory, with_certificates},
    operations::section,
    shell::{LIMIT, Shell},
    telemetry::poll_output,
    transcript::assert_current,
};

const HOSTS: &str = "Running the hosts";
const CREATE: &str = "Creating a target";
const ROLL_BACK: &str = "Rolling back";
const REMOVE: &str = "Removing initiators and targets";
pub(crate) const SECTIONS: [&str; 4] = [HOSTS, CREATE, ROLL_BACK, REMOVE];

/// The guide's initiator.
const NAME: &str = "iqn.1991-05.com.microsoft:win1";

fn run(cluster: &Cluster, command: &str) -> Ran {
    let endpoints = cluster.endpoints().join(",");
    let flags = ["-o", "json", "--yes", "--timeout", "1m", "--endpoint", &endpoints];
    tidewater(&command.split(' ').chain(flags).collect::<Vec<_>>())
}

fn pinned(cluster: &Cluster, verb: &str, args: &str) -> Value {
    let printed = run(cluster, &format!("iscsi {verb} {args}")).expect_code(0).json();
    pin("iscsi", &format!("iscsi {verb}"), &printed);
    printed
}

/// Polls a command while `initiator` keeps its session open.
fn await_with_session(
    cluster: &Cluster,
    initiator: &mut Initiator,
    command: &str,
    wanted: impl Fn(&Value) -> bool,
) -> Value {
    let printed = wait_until(command, LIMIT, || {
        initiator.read(0);
        poll_output(cluster, command, &wanted)
    });
    printed.unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn the_guide_serves_a_volume_only_to_its_initiator_and_refuses_a_stale_one() {
    if reran_on_tls() {
        return;
    }
    let cluster = small_cluster();
    cluster.create_volume("san/win1", SEGMENT_BYTES, 1, Durability::Sync).expect("created");
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    let [portal, floating] = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], shell.port())));
    let [issue, serve] = section(HOSTS).try_into().expect("two commands");
    let authority = with_certificates("/var/lib/tidewater/ca").expect("on TLS");
    shell.run(&format!("{issue} --ca {authority}"));
    let serve = serve.replace("10.0.1.11", &portal.to_string());
    let _host = shell.start(&serve.replace("10.0.1.10", &floating.to_string()));
    for command in section(CREATE) {
        shell.run(&command);
    }

    let mut initiator = check_access(&cluster, floating);
    assert_eq!(initiator.write(0, 1), DONE);
    check_monitoring(&cluster, &mut initiator);
    check_helper_volumes(&cluster, &authority);
    run(&cluster, "snapshot create san/win1@monday").expect_code(0);
    assert_eq!(initiator.write(0, 2), DONE);

    // A stop alone leaves the initiator's cache valid.
    run(&cluster, "program stop iscsi/win1").expect_code(0);
    run(&cluster, "program start iscsi/win1").expect_code(0);
    assert_eq!(initiator.read(0), 2);
    let mut commands = section(ROLL_BACK);
    let confirmation = commands.pop().expect("commands");
    for command in commands {
        shell.run(&command);
    }
    assert_eq!(initiator.log_in(), FORBIDDEN);
    assert!(await_finding(&cluster, "ISCSI_INITIATOR_STALE").contains(NAME));
    shell.run(&confirmation);
    assert_eq!(initiator.read(0), 1);

    let [deny, delete] = section(REMOVE).try_into().expect("two commands");
    shell.run(&deny);
    let late = initiator.begin(&read_cdb(0), &[]).and_then(|()| initiator.finish());
    assert!(late.is_err(), "a denied initiator's session answered {late:?}");
    assert_eq!(initiator.log_in(), FORBIDDEN);
    shell.run(&delete);
    let left =
        |command| run(&cluster, command).expect_code(0).json()["items"].as_array().map(Vec::len);
    assert_eq!([left("volume list"), left("volume trash list")], [Some(1), Some(0)]);
    assert_current(&SECTIONS, &shell.printed());

    pinned(&cluster, "create", "again san/win1 --shared");
    pinned(&cluster, "allow", &format!("again {NAME} --mutual"));
    pinned(&cluster, "deny", &format!("again {NAME}"));
    pinned(&cluster, "delete", "again");
    run(&cluster, "iscsi delete again").expect_code(3);
}

/// Returns the guide's initiator.
fn check_access(cluster: &Cluster, portal: SocketAddr) -> Initiator {
    let allowed = run(cluster, &format!("iscsi allow win1 {NAME}")).expect_code(0).json();
    let [iqn, secret] = ["iqn", "secret"].map(|field| text(&allowed[field]));
    let initiator = |name, iqn, secret| Initiator::new(name, iqn, secret, vec![portal]);
    cluster.await_serving("iscsi/win1", 0, 0).expect("serves");
    assert_eq!(initiator(NAME, &iqn, "another-secret-1").log_in(), AUTHENTICATION_FAILED);
    assert_eq!(initiator("iqn.2000-01.test:other", &iqn, &secret).log_in(), FORBIDDEN);
    assert_eq!(initiator(NAME, "iqn.2000-01.test:absent", &secret).log_in(), NOT_FOUND);
    let second = run(cluster, "iscsi allow win1 iqn.2000-01.test:other").expect_code(4);
    assert!(second.stderr.contains("--shared"), "{}", second.stderr);
    run(cluster, "iscsi run --listen 0.0.0.0").expect_code(2);
    // The volume belongs to the first target. The failed command leaves nothing behind.
    run(cluster, "iscsi create second san/win1").expect_code(4);
    run(cluster, "iscsi delete second").expect_code(3);
    let mut initiator = initiator(NAME, &iqn, &secret);
    assert_eq!(initiator.log_in(), Login::Accepted);
    initiator
}

fn check_monitoring(cluster: &Cluster, initiator: &mut Initiator) {
    let has_session = |target: &Value| target["sessions"][0]["initiator"] == NAME;
    pin(
        "iscsi",
        "iscsi show",
        &await_with_session(cluster, initiator, "iscsi show win1", has_session),
    );
    let listed = |list: &Value| has_session(&list["items"][0]);
    pin("iscsi", "iscsi list", &await_with_session(cluster, initiator, "iscsi list", listed));
    await_with_session(cluster, initiator, "status", |status| {
        let series = "tidewater_iscsi_sessions{target=\"win1\"}";
        status["iscsi"]["sessions"] == 1 && metric(cluster, Daemon::Meta(0), series) as u64 == 1
    });
}

/// Neither an ordinary grant, nor a snapshot, nor a policy reaches the secrets and the reservations.
fn check_helper_volumes(cluster: &Cluster, authority: &str) {
    let broad = tls_directory("broad");
    let issue =
        format!("cert issue broad --role program --volume * --ca {authority} --out {broad}");
    run(cluster, &issue).expect_code(0);
    let export = |volume: &str, tls: &str| {
        let out = cluster.directory().join(format!("export-{}", rand::random::<u64>()));
        run(cluster, &format!("volume export {volume} {} --tls-dir {tls}", out.display()))
    };
    let refused = export(".iscsi/access/win1", &broad);
    assert!(refused.code != 0 && refused.stderr.contains("grant"), "{}", refused.stderr);
    let listed = run(cluster, &format!("iscsi list --tls-dir {broad}")).expect_code(0).json();
    assert_eq!(listed["items"], Value::Array(Vec::new()));
    let shown = run(cluster, &format!("iscsi show win1 --tls-dir {}", tls_directory("console")));
    assert_eq!(shown.expect_code(0).json()["initiators"], Value::Null, "a viewer");

    run(cluster, "snapshot create .iscsi/state/win1@old").expect_code(2);
    run(cluster, "snapshot schedule set .iscsi/state/win1 --every 1h --keep 2").expect_code(2);
    run(cluster, "volume rename .iscsi/state/win1 plain --force").expect_code(2);
    run(cluster, "policy create all --prefix san/ --prefix . --every 1h").expect_code(0);
    let policy = run(cluster, "policy show all").expect_code(0).stdout;
    assert!(policy.contains("san/win1") && !policy.contains(".iscsi/"), "{policy}");
    run(cluster, "policy delete all").expect_code(0);
}
