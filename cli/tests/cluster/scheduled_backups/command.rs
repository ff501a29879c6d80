//! `backup schedule`, on one cluster and on two.

use tidewater_proto::rpc::Durability;

use super::{
    section,
    site::{MIB, Site},
};
use crate::{
    console::check_lag,
    markdown::page,
    on_tls::{reran_on_tls, with_certificates},
};

#[test]
fn packaged_schedule_reads_only_changes_and_prunes_only_its_volumes() {
    if reran_on_tls() {
        return;
    }
    let shared = tempfile::tempdir().expect("a directory");
    let mut site = Site::start(shared.path(), &["prod/a", "other"]);
    let issue = "tidewater cert issue backup --ca /var/lib/tidewater/ca --role program --volume 'prod/*' --out tls";
    site.shell.run(&with_certificates(issue).expect("on TLS"));
    site.shell.run("tidewater backup create other; tidewater backup create other");
    for bad in ["--every 1m", "--every 0s --prefix p", "--every 1m --prefix p --key-file wrong"] {
        let text =
            format!("head -c 32 /dev/urandom | base64 >wrong; tidewater backup schedule {bad}");
        assert_eq!(site.shell.code_of(&text), Some(2), "{bad}");
    }
    // This group is too large, so it always fails.
    for n in 0..65 {
        site.cluster
            .create_volume(&format!("prod/0/{n}"), MIB, 1, Durability::Sync)
            .expect("created");
    }
    let options = "--tls-dir tls --every 1s --prefix prod/ --group prod/0/ --parallel 1";
    site.shell.set("SCHEDULE_OPTIONS", options);
    let unit = page("packaging/systemd/tidewater-backup-schedule.service");
    let command = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/"));
    let schedule = site.shell.start(command.expect("a command"));
    site.wait("the first backup", || !site.backups("prod/a").is_empty());
    site.write("prod/a", 2, 4096);
    site.create("prod/new");
    site.wait("the change", || site.backups("prod/a").iter().any(|b| b["readBytes"] == MIB));
    site.wait("the new volume", || !site.backups("prod/new").is_empty());
    site.await_finding("BACKUP_OVERDUE.* prod/0/.* failed: .*64 volumes");
    assert!(schedule.stop().success());
    assert!(site.shell.printed().contains("cannot back up group \"prod/0/\""));
    assert_eq!(site.snapshots("prod/a").len(), 1);

    let first = site.backups("prod/a").remove(0);
    let _schedule =
        site.schedule(&format!("{options} --keep-last 1 --prune-every 1s --standby typo/"));
    site.wait("a warning", || site.shell.printed().contains("no backups under the prefix"));
    site.wait("a prune", || site.shell.printed().contains("pruned backups"));
    assert!(site.backups("prod/a")[0] != first);
    assert_eq!((site.backups("other").len(), site.snapshots("other").len()), (2, 0));
}

#[test]
fn schedules_share_their_volumes_and_clean_up_after_a_hung_backup() {
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["a"]);
    let both = [(); 2].map(|()| site.schedule("--every 1h --prefix ''"));
    site.wait("the first backup", || site.shell.printed().contains("created a backup"));
    drop(both);
    // Volumes start in the order of their names, so the restarted schedule considers `a` first.
    site.create("b");
    let restarted = site.schedule("--every 1h --prefix '' --parallel 1");
    site.wait("the second volume", || !site.backups("b").is_empty());
    assert!(restarted.stop().success());
    assert_eq!(site.backups("a").len(), 1);

    // Reading the volume's record now hangs, as on a dead network file system.
    let records = "cd $TIDEWATER_BACKUP_REPO/volumes";
    site.shell.run(&format!("{records}; r=$(ls -rt | sed -n 1p); mv $r ../../record; mkfifo $r"));
    let base = site.snapshots("a");
    let schedule = site.schedule("--every 1s --prefix '' --parallel 1");
    site.wait("the hung backup", || site.snapshots("a").len() == 2);
    let before = site.backups("b").len();
    site.wait("other backups", || site.backups("b").len() > before + 1);
    drop(schedule);
    let left = site.snapshots("a");
    assert_eq!((left.len(), &left[0], site.backups("a").len()), (2, &base[0], 1));

    site.shell.run(&format!("{records}; mv ../../record $(find . -type p)"));
    let schedule = site.schedule("--every 1s --prefix a");
    site.wait("the clean-up", || site.snapshots("a").iter().all(|name| !left.contains(name)));
    assert!(schedule.stop().success());
    assert_eq!(site.snapshots("a").len(), 1);
    assert_eq!(site.backups("a")[1]["readBytes"], 0);
}

#[test]
fn one_schedule_at_both_sites_follows_a_promotion_and_a_demotion() {
    if reran_on_tls() {
        return;
    }
    let shared = tempfile::tempdir().expect("a directory");
    let mut first = Site::start(shared.path(), &["prod/db-1", "prod/db-2", "prod/web"]);
    let mut second = Site::start(shared.path(), &[]);
    let command = section("Schedules without a policy")
        .remove(0)
        .replace("1m", "2s")
        .replace(" --repo /mnt/backups", "");
    let [_following, leading] = [&second, &first].map(|site| site.shell.start(&command));
    second.wait("the standbys", || {
        ["prod/db-2", "prod/web"].map(|n| second.first_byte(n)) == [Some(1); 2]
    });
    assert_eq!(
        first.backups("prod/db-1")[0]["group"],
        serde_json::json!(["prod/db-1", "prod/db-2"])
    );
    first.write("prod/web", 2, 4096);
    second.wait("the update", || second.first_byte("prod/web") == Some(2));
    assert!(!second.shell.printed().contains("created a backup"));

    second.shell.run("tidewater standby promote prod/web");
    second.write("prod/web", 3, 4096);
    second.wait("a backup of the promoted volume", || {
        second.shell.printed().contains("created a backup")
    });
    // A demotion is refused while a backup reads the volume.
    first.shell.await_code("tidewater standby demote prod/web --yes", 0);
    first.wait("the way back", || first.first_byte("prod/web") == Some(3));
    assert_eq!(second.first_byte("prod/web"), Some(3));
    first.wait("the base to go", || !first.snapshots("prod/web").concat().contains("backup-"));

    assert!(leading.stop().success());
    check_lag(&mut first.shell, "prod/db-1", "ago, overdue");
    second.await_finding("STANDBY_BEHIND.* prod/db-1");
    check_lag(&mut second.shell, "prod/db-1", "behind, overdue");
}
