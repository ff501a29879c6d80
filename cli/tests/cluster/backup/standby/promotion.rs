//! Promotions of standbys that are behind their repository, or have lost it.

use super::{BACK_UP, VOLUME, following};

const PROMOTE: &str = "standby promote --prefix prod/";

#[test]
fn a_promotion_applies_a_newer_backup_or_is_refused() {
    let (a, b) = following();
    let held = a.group();
    a.fill(VOLUME, 0..512, 1);
    a.json(&format!("backup create {VOLUME}"), 0);
    b.assert_refuses(PROMOTE, 4, "--ungroup");

    let newest = a.json(BACK_UP, 0)["items"][0]["id"].clone();
    let rehearsal = b.json(&format!("{PROMOTE} --dry-run"), 0).to_string();
    assert!(rehearsal.contains("would first apply"), "{rehearsal}");
    a.shell.run("mv repository/objects hidden");
    b.assert_refuses(&format!("standby promote {VOLUME}"), 4, "cannot apply its newer backup");
    let manifest = format!("repository/backups/{newest}.json");
    a.shell.run(&format!("mv hidden repository/objects; cp {manifest} intact; echo >>{manifest}"));
    b.assert_refuses(PROMOTE, 4, "may lack a newer backup");
    a.shell.run(&format!("mv intact {manifest}"));
    b.assert_refuses(&format!("{PROMOTE} --key-file /dev/null"), 2, "--repo=");
    a.json("volume create unrelated --size 1MiB --replicas 1", 0);
    a.json("backup create unrelated --repo other", 0);
    let other = a.cluster.directory().join("other");
    b.assert_refuses(
        &format!("{PROMOTE} --repo {}", other.display()),
        4,
        "has no backups in this repository",
    );
    b.assert_read_only();
    b.assert_holds(&held);

    b.json(PROMOTE, 0);
    b.assert_holds(&a.group());
    b.fill(VOLUME, 0..512, 2);
}

#[test]
fn a_promotion_outlasts_a_repository_that_is_lost_hangs_or_is_damaged() {
    let (a, b) = following();
    for name in ["lost", "hung"] {
        a.json(&format!("volume create {name} --size 1MiB --replicas 1"), 0);
        a.json(&format!("backup create {name}"), 0);
        b.json(&format!("standby create {name}"), 0);
    }
    b.shell.run("mkdir hung; mkfifo hung/repository.json");
    for name in ["lost", "hung"] {
        b.json(&format!("standby promote {name} --repo {name}"), 0);
        b.shell.run("grep 'cannot compare' err");
        b.fill(name, 0..512, 1);
    }

    let held = a.group();
    a.fill(VOLUME, 0..512, 2);
    a.json(BACK_UP, 0);
    a.shell.run("rm -r repository/objects");
    b.assert_refuses(PROMOTE, 4, "--force");
    b.json(&format!("{PROMOTE} --force"), 0);
    b.shell.run("grep 'cannot apply its newer backup' err");
    b.assert_holds(&held);
    b.fill(VOLUME, 0..512, 3);
}
