//! A supervised program whose agent has only the program's certificate.

use std::fs;

use super::site::Site;
use crate::tool::{can_mount, have};

#[test]
fn an_agent_runs_its_program_with_the_programs_certificate() {
    if !can_mount() || !have(&["bash", "sleep"]) {
        return;
    }
    let mut site = Site::new(1, 3);
    site.start_all("require");
    site.issue("web", "--role program --volume 'web/*'");
    fs::write(site.path("web.toml"), "name = 'web'\n").expect("writable");
    site.shell.run("tidewater --tls-dir alice --timeout 1m program apply web.toml");
    let _agent = site.shell.start(
        "tidewater --tls-dir web agent run web --instance a --listen 127.0.0.1:0 -- sleep 300",
    );
    site.until("alice", "program show web -o json", |ran| {
        ran.code == 0 && ran.json()["failover"]["phase"] == "serving"
    });
    let printed = site.shell.printed();
    assert!(!printed.contains("permission denied"), "{printed}");
}
