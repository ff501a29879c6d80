//! The figures on the console's pages agree with each other, and follow migrations, rebuilds and iSCSI targets.

use std::time::Duration;

use tidewater_cli::harness::{Cluster, ClusterSpec, wait_until};

use super::{Session, cluster_of, logins::output, run};
use crate::{
    scene::{IO_LIMIT, four_servers},
    shell::Shell,
    tool::have,
};

#[test]
fn figures_agree_through_a_migration_and_a_rebuild() {
    if !have(&["chromium", "chromedriver"]) {
        return;
    }
    let repair_delay = Duration::from_secs(1);
    let (mut cluster, mut shell) =
        cluster_of(ClusterSpec { chunkservers: 3, repair_delay, ..four_servers(16 << 20) });
    let session = Session::start_in_plaintext(&mut shell);

    session.visit("health", &["No problems were found"]);
    with_answer(&session, "summary", "Promise.reject(new Error())", || {
        session.await_panel("Problems", &["Health is unknown"]);
    });
    with_answer(&session, "summary", "{ ...body, pendingDecisions: 2 }", || {
        session.browser.await_text("#banner", &["2 decisions of the planner await approval"]);
    });
    search_for_a_host(&session);
    show_a_target(&session, &mut shell);
    migrate_and_rebuild(&session, &mut cluster, &shell);
}

/// Replaces the answers of a view while `check` runs, for a state that a cluster would need long to reach.
/// `replacement` is an expression, in which `body` is the real answer.
fn with_answer(session: &Session, view: &str, replacement: &str, check: impl FnOnce()) {
    session.browser.evaluate(&format!(
        "void (window.realFetch = fetch, window.fetch = async (url, options) => {{ \
             const reply = await realFetch(url, options); \
             if (!url.includes('/api/{view}?')) return reply; \
             const body = await reply.json(); \
             return Response.json(await ({replacement})); \
         }})"
    ));
    check();
    session.browser.evaluate("void (window.fetch = realFetch)");
}

fn search_for_a_host(session: &Session) {
    session.visit("events?events.search=h2", &[" (h2)"]);
    // This list has host names only in its cells, and not among its sort keys.
    session.visit("servers?servers.search=(h2)", &[" (h2)"]);
    let rows = "document.querySelectorAll('[aria-label=Chunkservers] tbody tr').length";
    session.browser.await_true(&format!("{rows} === 1"));
}

fn show_a_target(session: &Session, shell: &mut Shell) {
    run(shell, "tidewater volume create lun --size 8MiB --replicas 3");
    run(shell, "tidewater iscsi create win1 lun");
    let portal = format!("127.0.0.1:{}", shell.port());
    let _host = shell.start(&format!("tidewater iscsi run --instance host-a --listen {portal}"));
    session.visit("programs", &["iSCSI targets"]);
    session.await_panel("iSCSI targets", &["win1", "lun", "serving", "host-a"]);
    session.browser.follow("win1");
    session.await_panel("iSCSI target", &["iqn.", &portal, "No initiator is logged in"]);
    run(shell, "tidewater iscsi delete win1 --yes");
    shell.await_code("tidewater volume delete lun --yes", 0);
    let id = &output(shell, "tidewater volume trash list")["items"][0]["id"];
    run(shell, &format!("tidewater volume trash purge v{id} --confirm lun"));
}

fn migrate_and_rebuild(session: &Session, cluster: &mut Cluster, shell: &Shell) {
    shell.run("head -c 4M /dev/urandom > data");
    run(shell, "tidewater volume import data db --replicas 2");
    // A migration takes its size from the last report, which may date from the middle of the import.
    let settled = wait_until("the volume's size and members", IO_LIMIT, || {
        let volume = output(shell, "tidewater volume show db");
        let segments = output(shell, "tidewater segment list db");
        let is_settled =
            volume["usedBytes"] == 4 << 20 && segments["items"][0]["members"][1].is_object();
        if is_settled { Ok(segments) } else { Err(format!("{volume} {segments}")) }
    });
    let segments = settled.unwrap_or_else(|error| panic!("{error}"));
    let [kept, source] = [0, 1]
        .map(|at| segments["items"][0]["members"][at]["server"].as_u64().expect("two members"));
    let spare = 1 + 2 + 3 - kept - source;
    let migrate = format!("tidewater volume migrate db --to {kept},{spare} --probation 1h");
    let id = output(shell, &migrate)["id"].clone();
    session.visit("jobs", &["migration-"]);
    session.await_panel("Running jobs", &["4 MiB of 4 MiB", "probation, 3 of 4 steps done"]);
    run(shell, &format!("tidewater job cancel migration-{id}"));
    session.await_panel("Running jobs", &["No job is running"]);

    // The dead server still stores its replica, which the rebuild has replaced.
    let victim = cluster.daemon_of(source).expect("listed").expect("running");
    cluster.kill(victim).expect("killed");
    session
        .visit(&format!("servers/s{source}"), &["Replicas\n0\n", "The server stores no replicas"]);

    // The leader's forecast counts no capacity for a draining server.
    run(shell, &format!("tidewater node drain s{source} --yes"));
    session.browser.await_true(
        "fetch('api/nodes').then(reply => reply.json()).then(nodes => nodes.items.some(node => node.draining))",
    );
    let capacity = |page: &str, selector: &str| {
        session.visit(page, &[]);
        session.browser.await_text(selector, &["iB"]);
        let text = format!("document.querySelector(\"{selector}\").innerText");
        session.browser.evaluate(&format!("{text}.match(/of ([\\d.]+ .iB)/)[1]"))
    };
    // This page makes the browser forget the earlier list of servers.
    session.visit("jobs", &["Running jobs"]);
    let forecast = capacity("forecast", "[aria-label='Time until each tier is full']");
    assert_eq!(capacity("overview", "[aria-label=Capacity]"), forecast);
    assert_eq!(capacity("overview", ".tiles"), forecast);
    let growing = "{ items: ['nvme', 'ssd', 'hdd'].map(name => \
                   ({ scope: 'tier', name, growthBytesPerDay: 759 << 20, timeToFullMs: null })) }";
    with_answer(session, "space", growing, || {
        session.await_panel("Capacity", &["759 MiB/day", "too far off to forecast"]);
    });
}
