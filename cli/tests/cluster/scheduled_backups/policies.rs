//! `backup schedule --policies`, and the prunes of policies.

use serde_json::{Value, json};

use super::site::{MIB, Site};
use crate::on_tls::{reran_on_tls, with_certificates};

fn create_policy(site: &Site, arguments: &str) {
    site.shell.run(&format!("tidewater policy create {arguments} --repo $TIDEWATER_BACKUP_REPO"));
}

fn backups_by(site: &Site, policy: &str, volume: &str) -> Vec<Value> {
    site.backups(volume).into_iter().filter(|backup| backup["policy"] == policy).collect()
}

#[test]
fn policy_backs_up_groups_incrementally_and_expires_only_its_own_backups() {
    if reran_on_tls() {
        return;
    }
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["prod/db-1", "prod/db-2"]);
    let issue = "tidewater cert issue backup --ca /var/lib/tidewater/ca --role program --volume 'prod/*' --out tls";
    site.shell.run(&with_certificates(issue).expect("on TLS"));
    for bad in ["", "--policies --every 1h", "--policies --prefix p", "--policies --keep-last 1"] {
        assert_eq!(
            site.shell.code_of(&format!("tidewater backup schedule {bad}")),
            Some(2),
            "{bad}"
        );
    }
    site.shell.run(
        "tidewater backup create prod/db-1 2>first; tidewater backup create prod/db-1 2>second",
    );
    site.shell.run("test $(cat first second | grep -c 'all data was read again') = 1");
    site.shell.run(
        "tidewater policy create elsewhere --prefix prod/ --every 1d --keep-last 1 --repo other",
    );
    create_policy(&site, "monthly --volume prod/db-1 --every 30d --keep-monthly 12");
    let schedule = site.schedule("--tls-dir tls --policies --prune-every 1s");
    site.wait("the monthly backup", || !backups_by(&site, "monthly", "prod/db-1").is_empty());
    let others = site.backups("prod/db-1");

    create_policy(&site, "often --group prod/db- --every 2s --keep-last 1 --backup-keep-last 2");
    let often = || backups_by(&site, "often", "prod/db-2");
    site.wait("the group", || !often().is_empty());
    let first = often().remove(0);
    assert_eq!(first["group"], json!(["prod/db-1", "prod/db-2"]));
    site.write("prod/db-2", 2, 4096);
    site.wait("the change", || site.shell.printed().contains(&format!("read_bytes={MIB}")));
    site.wait("a prune", || !often().contains(&first));
    assert!(schedule.stop().success());
    assert!(site.backups("prod/db-1").starts_with(&others));
    assert!(backups_by(&site, "elsewhere", "prod/db-1").is_empty());
    assert_eq!(site.shell.code_of("tidewater backup prune --policy elsewhere --yes"), Some(4));
    site.shell.run("tidewater volume show prod/db-2 | grep 'last backup: 2'");
    site.shell.run("tidewater backup restore prod/db-2 restored");
    assert_eq!(site.first_byte("restored"), Some(2));
}

#[test]
fn backups_outlast_plain_rules_their_policy_and_a_rename_out_of_it() {
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["prod/a", "prod/b"]);
    let counts = || ["prod/a", "prod/b"].map(|name| site.backups(name).len());
    create_policy(&site, "p --prefix prod/ --every 2s --keep-last 2 --backup-keep-last 100");
    let schedule = site.schedule("--policies");
    site.wait("three rounds", || counts().iter().all(|&count| count >= 3));
    assert!(schedule.stop().success());
    let before = counts();

    site.shell.run("tidewater backup prune --keep-last 1 --yes; tidewater backup verify");
    // The fence against earlier releases has outlasted the prune.
    site.shell.run("test -e $TIDEWATER_BACKUP_REPO/backups/19700101T000000Z-*.json");
    site.shell.run("tidewater volume rename prod/b left --force");
    let oldest = site.backups("prod/a")[0]["id"].clone();
    let change = "tidewater policy set p --backup-keep-last 2";
    site.shell.run(&format!("{change} --dry-run | grep {oldest}"));
    site.shell
        .run(&format!("TIDEWATER_BACKUP_KEY_FILE= {change} --dry-run 2>&1 | grep 'not listed'"));
    site.shell.run(&format!("{change} --confirm p"));
    site.shell.run(&format!("tidewater backup prune --policy p --dry-run | grep {oldest}"));
    assert_eq!(counts(), before);

    // A pending backup may yet be revoked, so it displaces no other.
    let newest = site.backups("prod/a").pop().expect("a backup")["id"].clone();
    let marker = format!("$TIDEWATER_BACKUP_REPO/backups/{newest}.pending");
    site.shell.run("rm -f $TIDEWATER_BACKUP_REPO/backups/*.pending");
    site.shell.run(&format!("touch {marker}; tidewater backup prune --policy p --yes"));
    assert_eq!(counts(), [3, before[1]]);
    site.shell.run(&format!("rm {marker}; tidewater backup prune --policy p --yes"));
    assert_eq!(counts(), [2, before[1]]);

    site.shell.run("tidewater policy delete p");
    assert_eq!(site.shell.code_of("tidewater backup prune --policy p --yes"), Some(3));
    create_policy(&site, "p --prefix prod/ --volume left --every 1d --keep-last 1");
    site.shell.run("tidewater backup prune --policy p --yes");
    assert_eq!(counts(), [2, before[1]], "a new policy inherits no backups");
}

#[test]
fn policy_stops_at_a_vanished_or_replaced_repository() {
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["a", "other"]);
    create_policy(&site, "p --volume a --every 2s --keep-last 2");
    let schedule = site.schedule("--policies");
    site.await_logged("created a backup", 1);
    assert!(schedule.stop().success());

    site.shell.run("rm -r $TIDEWATER_BACKUP_REPO");
    let _schedule = site.schedule("--policies --prune-every 1s");
    site.await_logged("has vanished", 1);
    site.shell
        .run("tidewater backup create other 2>&1 | tee error || true; grep 'has vanished' error");
    site.shell.run(
        "test ! -e $TIDEWATER_BACKUP_REPO; tidewater backup create other --repo new; mv new $TIDEWATER_BACKUP_REPO",
    );
    site.await_logged("has been replaced", 1);
    site.await_finding("POLICY_BACKUP_OVERDUE.* failed: .*has been replaced");
    assert!(site.backups("a").is_empty());

    site.shell.run("tidewater backup forget");
    site.wait("a new backup", || !site.backups("a").is_empty());
}

#[test]
fn service_uses_the_key_of_the_repository_that_is_at_the_location_now() {
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["a", "other"]);
    site.shell.run("tidewater backup create other; tidewater backup create other --repo second");
    // The long interval makes the service keep its repository open for a minute.
    let _schedule = site.schedule("--policies --every 1h --prefix none/");
    site.await_logged("started the schedule", 1);
    site.shell.run("mv $TIDEWATER_BACKUP_REPO first; mv second $TIDEWATER_BACKUP_REPO");
    create_policy(&site, "p --volume a --every 2s --keep-last 2");
    site.await_logged("created a backup", 1);
    site.shell.run("tidewater backup restore a copy");
    assert_eq!(site.first_byte("copy"), Some(1));
}

#[test]
fn errors_give_working_remedies_for_unreadable_manifests_and_an_unmounted_disk() {
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["a", "other"]);
    let shell = &site.shell;
    shell.run("tidewater backup create other; tidewater backup create other");
    shell.run("for f in $TIDEWATER_BACKUP_REPO/backups/*.json; do echo x >$f; done");
    shell.run("tidewater backup create a");
    let follow_hint = |command: &str| {
        assert_eq!(shell.code_of(&format!("tidewater backup {command} 2>error")), Some(6));
        shell.run(
            r#"hint=$(grep -o 'run `[^`]*' error | cut -c6-); test -n "$hint"; eval "$hint --yes""#,
        );
    };
    follow_hint("restore a copy");
    assert_eq!(site.first_byte("copy"), Some(1));
    follow_hint("verify");
    shell.run("tidewater backup verify; tidewater backup prune --keep-last 1 --yes");

    if shell.code_of("unshare -rm mount --bind /etc/fstab /etc/fstab") == Some(0) {
        shell.run(r#"mkdir disk; echo "LABEL=x $(pwd -P)/disk xfs nofail" >fstab"#);
        let create = "mount --bind fstab /etc/fstab && tidewater backup create a --repo disk/repo";
        assert_eq!(shell.code_of(&format!("unshare -rm sh -c '{create}' 2>error")), Some(3));
        shell.run("grep 'is not mounted' error; test ! -e disk/repo");
    }
}
