//! Agents and redirectors of release 0.4.0 beside current ones.

use std::{env, os::unix::fs::symlink};

use super::{
    passes_plain_datagram,
    stage::{Client, PROGRAM, Stage},
};
use crate::{markdown::root, tool::run};

#[test]
#[ignore = "builds release 0.4.0, unless TIDEWATER_PREVIOUS names its binary"]
fn traffic_passes_between_releases_until_the_upgrade_is_finalized() {
    let Some(mut stage) = Stage::new() else { return };
    let old = env::var("TIDEWATER_PREVIOUS").unwrap_or_else(|_| {
        let build = format!("{}/scripts/build-release.sh ad77266c", root().display());
        run("sh", &["-c", &build]).trim().to_owned()
    });
    stage.site.issue("old", PROGRAM);
    let current = tidewater_cli::harness::binary().expect("built");
    let link = stage.site.path("tidewater");
    symlink(&old, &link).expect("linked");
    let path = format!("{}:{}", stage.site.path("").display(), env::var("PATH").expect("set"));
    stage.site.shell.set("PATH", path);
    stage.start("require");
    let new = current.to_str().expect("UTF-8");

    // Every pair of releases, first under the old servers.
    let redirectors = [stage.redirector(&old, "old"), stage.redirector(new, "app")];
    for binary in [&old, new] {
        let agent = stage.agent(binary, "app");
        drop(redirectors.each_ref().map(Client::of));
        assert!(agent.stop().success());
    }
    std::fs::remove_file(&link).expect("removed");
    symlink(new, &link).expect("linked");
    for server in stage.site.servers() {
        stage.site.start(&server, "require");
    }
    let agent = stage.agent(&old, "app");
    drop(redirectors.each_ref().map(Client::of));
    stage.await_outdated(&["agent"]);
    assert!(agent.stop().success());
    let agent = stage.agent(new, "app");
    let [mut outdated, mut upgraded] = redirectors.each_ref().map(Client::of);
    stage.await_outdated(&["redirector"]);
    let generation = stage.generation();
    assert!(passes_plain_datagram(&stage, generation, &mut upgraded));

    let finalized = stage.site.until("alice", "cluster upgrade finalize", |ran| ran.code == 0);
    assert!(finalized.stdout.contains("redirector of app on 127.0.0.1"), "{}", finalized.stdout);
    outdated.await_reset();
    assert!(!passes_plain_datagram(&stage, generation, &mut upgraded));

    // The current redirector refuses an agent that returns to the old release.
    stage.await_text("app.state", "requires-tls");
    assert!(agent.stop().success());
    let _agent = stage.agent(&old, "app");
    let mut outdated = Client::of(&redirectors[0]);
    stage.site.await_log("the cluster requires TLS");
    upgraded.udp.send(b"downgraded").expect("sent");
    outdated.assert_served();
    assert!(!stage.read("datagrams").contains("downgraded"));
}
