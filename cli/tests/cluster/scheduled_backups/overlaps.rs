//! Several schedules, and manual prunes, for one volume.

use super::site::Site;
use crate::tool::{can_mount, have};

#[test]
fn hosts_with_different_disks_at_one_path_both_get_backups() {
    if !can_mount() || !have(&["unshare", "hostname"]) {
        return;
    }
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["a"]);
    site.shell.run("mkdir one two disk");
    let start = |host: &str| {
        site.shell.start(&format!(
            "unshare -mu sh -ec 'hostname {host}; mount --bind {host} disk; \
             exec tidewater backup schedule --every 1s --prefix a --repo disk'"
        ))
    };
    let await_increments = |host: &str| {
        let list = format!("tidewater backup list --repo {host} -o json");
        site.shell.await_code(&format!("[ $({list} | grep -c 'readBytes.: 0') -ge 2 ]"), 0);
    };
    let one = start("one");
    await_increments("one");
    let two = start("two");
    await_increments("two");
    assert!(two.stop().success());
    site.await_finding("BACKUP_OVERDUE.*/disk on two");
    assert!(one.stop().success());
    assert_eq!(site.snapshots("a").len(), 2, "each disk has its own base");

    // The second host recognises its disk without the first one.
    let two = start("two");
    site.await_logged("created a backup", 1);
    assert!(two.stop().success());
    site.shell.run("tidewater backup forget --repo 'disk on two'");
}

#[test]
fn a_second_schedule_drops_neither_the_interval_nor_the_backups_of_the_first() {
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["prod/db", "prod/web"]);
    let rare = "--every 30d --prefix prod/db --keep-within 365d";
    let first = site.schedule(rare);
    site.wait("the first backup", || site.shell.printed().contains("created a backup"));
    assert!(first.stop().success());
    let monthly = site.backups("prod/db").remove(0);

    let _second = site.schedule("--every 1s --prefix prod/ --keep-last 1 --prune-every 1s");
    site.wait("the other volume", || !site.backups("prod/web").is_empty());
    let unclaimed = site.backups("prod/web").remove(0);
    site.wait("a prune", || !site.backups("prod/web").contains(&unclaimed));
    assert_eq!(site.backups("prod/db")[0], monthly);
    site.await_logged("kept backups for another schedule", 1);

    let first = site.schedule(rare);
    site.wait("both to report the change", || {
        site.shell.printed().matches("changing the expected").count() >= 3
    });
    site.shell.await_code("tidewater volume show prod/db | grep 'expected every 1s'", 0);

    assert!(first.stop().success());
    site.shell
        .run("touch -d '38 days ago' $TIDEWATER_BACKUP_REPO/$(grep -om1 'schedules/.*json' log)");
    site.wait("the claim to lapse", || !site.backups("prod/db").contains(&monthly));
}

#[test]
fn a_manual_prune_honours_a_schedule_until_its_claim_lapses_or_a_backup_is_named() {
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["a", "b"]);
    let counts = || ["a", "b"].map(|name| site.backups(name).len());
    // The second schedule differs only in its rules, which must not replace those of the running one.
    let generous = site.schedule("--every 1s --prefix a --keep-last 100");
    site.wait("three backups", || counts()[0] >= 3);
    let kept = site.backups("a");
    let strict = site.schedule("--every 1s --prefix a --keep-last 1 --prune-every 1s");
    site.await_logged("kept backups for another schedule", 2);
    assert!(strict.stop().success());
    assert!(generous.stop().success());
    assert!(site.backups("a").starts_with(&kept));

    site.shell.run("tidewater backup create b; tidewater backup create b");
    let [claimed, _] = counts();
    site.shell.run(
        "tidewater backup prune --keep-last 1 --volume a --yes 2>&1 | grep 'note: the schedule'",
    );
    site.shell.run("tidewater backup prune --keep-last 1 --yes");
    assert_eq!(counts(), [claimed, 1]);

    site.shell.run("cd $TIDEWATER_BACKUP_REPO; echo garbage >schedules/damaged.json");
    assert_eq!(site.shell.code_of("tidewater backup prune --keep-last 1 --yes"), Some(6));
    site.shell.run(&format!("tidewater backup prune --backup {} --yes", kept[0]["id"]));
    assert_eq!(counts(), [claimed - 1, 1]);

    site.shell.run("cd $TIDEWATER_BACKUP_REPO/schedules; rm damaged.json; touch -d '8 days ago' *");
    site.shell.run("rm -f $TIDEWATER_BACKUP_REPO/backups/*.pending");
    site.shell.run("tidewater backup prune --keep-last 1 --yes");
    assert_eq!(counts(), [1, 1]);
}
