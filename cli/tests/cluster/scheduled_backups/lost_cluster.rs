//! `backup restore --all`, and its guide.

use std::{fs, path::Path};

use serde_json::Value;
use tidewater_proto::rpc;

use super::site::{MIB, Site};
use crate::{
    golden::pin,
    on_tls::{reran_on_tls, with_certificates},
    operations::section,
    s3,
    tool::have,
};

/// The sections of the guide whose commands run here.
pub(crate) const GUIDE: [&str; 3] =
    ["Checking what would come back", "Restoring the cluster", "Resuming work"];
const RESTORE: &str = "tidewater backup restore --all";
/// One setting of each kind that a cluster with a single server accepts.
const SETTINGS: &str = r#"
    printf '%s\n' 'name = "pg"' 'volumes = ["pg/data", "pg/wal"]' 'tcp = ["sql"]' \
        'redirector = "--tcp sql=127.0.0.1:1"' >pg.toml
    tidewater program apply pg.toml
    printf '%s\n' 'name = "stray"' 'volumes = ["unsaved"]' 'tcp = ["sql"]' \
        'redirector = "--tcp sql=127.0.0.1:2"' >stray.toml
    tidewater program apply stray.toml
    tidewater policy create standard --prefix pg/ --prefix web/ --every 300d --repo $TIDEWATER_BACKUP_REPO --no-service
    tidewater volume set web/a --weight 200 --label team=web
    tidewater volume set unsaved --weight 300
    tidewater snapshot schedule set web/a --every 300d --keep 2
    tidewater slo set --volume pg/data --p99 10s
    tidewater slo set --program pg --p99 20s
    tidewater predict set --mode shadow
    tidewater quota set web/ --size 1MiB
    tidewater cert issue app --role program --volume 'web/*' --out app
    tidewater cert issue thief --role viewer --out thief
    tidewater cert revoke thief --yes"#;

fn site(shared: &Path, volumes: &[&str]) -> Site {
    let mut site = Site::start(shared, volumes);
    // An exported function, which gives every command a generous timeout.
    site.shell.set("BASH_FUNC_tidewater%%", r#"() { command tidewater "$@" --timeout 1m; }"#);
    site.shell
        .run(&with_certificates("tidewater cert delegate --ca /var/lib/tidewater/ca").unwrap());
    site
}

fn follow(site: &Site, title: &str, options: &str) {
    for text in section(title) {
        let text = text.replace("/mnt/backups", "$TIDEWATER_BACKUP_REPO");
        let text = text.replace("backup.key", "$TIDEWATER_BACKUP_KEY_FILE");
        // The package test sets up the backup service, which needs systemd.
        let text = match text.split_once(" --key-file") {
            Some((start, _)) if text.contains(" policy set ") => format!("{start} --no-service"),
            _ => text,
        };
        site.shell
            .run(&format!("{}=etc {text} {options}", tidewater_proto::host_name::CONFIG_VARIABLE));
    }
}

/// Runs the command, and returns its rows as `STATE TYPE NAME`, each with its detail.
fn restore(site: &Site, options: &str) -> Vec<(String, String)> {
    site.shell.run(&format!("{RESTORE} {options} -o json >steps"));
    let printed = fs::read(site.cluster.directory().join("steps")).unwrap();
    let printed: Value = serde_json::from_slice(&printed).unwrap();
    pin("backup", "backup restore all", &printed);
    let text = |row: &Value, field: &str| row[field].as_str().unwrap().to_owned();
    let describe = |row: &Value| {
        (["state", "type", "name"].map(|field| text(row, field)).join(" "), text(row, "detail"))
    };
    printed["items"].as_array().unwrap().iter().map(describe).collect()
}

#[track_caller]
fn detail<'a>(rows: &'a [(String, String)], wanted: &str) -> &'a str {
    let found = rows.iter().find(|(row, _)| row == wanted);
    &found.unwrap_or_else(|| panic!("no {wanted:?} in {rows:#?}")).1
}

fn await_restored(site: &Site) {
    site.shell.await_code("{ tidewater health -o json || true; } >health; grep kind health && ! grep PARTLY_RESTORED health", 0);
}

/// The kind, subject and value of each setting, with volumes by their names.
fn settings(site: &Site) -> Vec<String> {
    let reply = site.cluster.control().get_settings(rpc::GetSettingsRequest::default());
    let contents = site.cluster.block_on(reply).unwrap().contents.unwrap();
    let name = |id: &u64| &contents.volumes.iter().find(|volume| volume.id == *id).unwrap().name;
    let describe = |own: &rpc::Setting| {
        let volumes: Vec<_> = own.volumes.iter().map(name).collect();
        format!("{} {} {volumes:?} {}", own.kind, own.name, own.value)
    };
    contents.settings.iter().map(describe).collect()
}

/// Runs a cluster until its repository has backups and settings, and then destroys it. Returns its id and its settings.
fn lose_cluster(shared: &Path) -> (String, Vec<String>) {
    let old = site(shared, &["unsaved", "web/gone", "web/a", "pg/wal", "pg/data"]);
    old.write("pg/data", 7, MIB);
    old.shell.run(SETTINGS);

    // The certificate of an earlier release's service lacks the grant, and the finding's command adds it.
    old.shell.run("tidewater cert issue backup --role program --volume '*' --out service");
    let service = old.schedule("--policies --tls-dir service");
    old.await_finding("SETTINGS_NOT_BACKED_UP.*--read-settings");
    old.shell.run("eval \"$({ tidewater health || true; } | grep -o 'tidewater cert issue.* --out') service\"");
    old.shell
        .await_code(&format!("{RESTORE} --dry-run | grep -c '^planned  *volume  ' | grep -x 4"), 0);
    old.shell.await_code("{ tidewater health -o json || true; } >health; grep kind health && ! grep SETTINGS_NOT health", 0);
    follow(&old, GUIDE[0], "");
    old.shell.run("! tidewater quota set x --size 1MiB --tls-dir service && ! grep -rqa -e pg/data -e standard $TIDEWATER_BACKUP_REPO");

    old.shell.await_code("tidewater volume delete web/gone --yes", 0);
    old.shell.await_code(&format!("{RESTORE} --dry-run | grep 'web/gone.*was deleted'"), 0);
    assert_eq!(old.shell.code_of(&format!("{RESTORE} --yes --force")), Some(3), "its own cluster");
    drop(service);
    let mut expected = settings(&old);
    expected.retain(|setting| !setting.contains("unsaved"));
    // These changes come after the last settings, and one volume has a newer backup than its group.
    old.create("late");
    old.shell.run("tidewater program stop pg");
    old.write("pg/data", 8, MIB);
    old.shell.run("tidewater backup create late; tidewater backup create pg/data");
    crate::transcript::assert_current(&GUIDE[..1], &old.shell.printed());
    let status = old.cluster.block_on(old.cluster.control().status(rpc::StatusRequest::default()));
    (status.unwrap().cluster, expected)
}

#[test]
fn lost_cluster_returns_with_its_settings_and_without_its_deleted_volumes() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let shared = tempfile::tempdir().unwrap();
    let (old, expected) = lose_cluster(shared.path());
    let new = site(shared.path(), &[]);
    let plan = restore(&new, "--dry-run");
    assert!(detail(&plan, "planned volume pg/data").contains("lacks its group"));
    assert!(detail(&plan, "skipped volume unsaved").contains("no backup"));
    assert!(detail(&plan, "skipped volume-limits unsaved").contains("not restored"));
    assert!(detail(&plan, "skipped program stray").contains("not restored"));
    assert!(detail(&plan, "manual program pg").contains("program install pg"));
    assert!(!format!("{plan:?}").contains("program install stray"), "{plan:#?}");
    assert_eq!(
        detail(&plan, "manual certificate app"),
        "tidewater cert issue app --role program --volume 'web/*' --out DIR"
    );
    assert!(!format!("{plan:?}").contains("thief"), "{plan:#?}");
    let service = plan.iter().find(|(row, _)| row.starts_with("manual backup-service "));
    assert!(service.unwrap().1.contains("`tidewater policy set standard`"), "{plan:#?}");
    let earlier = detail(&plan, "skipped volume web/gone").split('`').nth(1).unwrap();
    detail(&restore(&new, &format!("--dry-run {earlier}")), "planned volume web/gone");

    new.shell.run(&format!("{{ ! {RESTORE} --yes; }} 2>&1 | grep 'may still be running'"));
    new.shell.run(&format!("{{ ! {RESTORE} --force; }} 2>&1 | grep 'not confirmed'"));
    // A failed step stops no other, and the quota, which the volume exceeds, waits for it.
    new.shell.run("tidewater quota set web/a --size 1MiB");
    assert_eq!(
        new.shell.code_of(&format!("{RESTORE} --yes --force")),
        Some(1),
        "{}",
        new.shell.printed()
    );
    assert_eq!(new.first_byte("web/a"), None);
    new.await_finding("CLUSTER_PARTLY_RESTORED.*1 step: volume web/a");
    new.shell.run(&format!("{RESTORE} --abandon --repo gone"));
    await_restored(&new);
    assert_eq!(new.shell.code_of(&format!("{RESTORE} --yes --force")), Some(1));
    new.await_finding("CLUSTER_PARTLY_RESTORED");
    new.shell.run("tidewater quota clear web/a");
    follow(&new, GUIDE[1], "--yes --force --live");
    await_restored(&new);
    let found = ["pg/data", "pg/wal", "web/a", "late", "web/gone"].map(|name| new.first_byte(name));
    assert_eq!(found, [Some(7), Some(1), Some(1), Some(1), None]);
    assert_eq!(settings(&new), expected);
    let programs =
        new.cluster.control().list_supervised_programs(rpc::SupervisedProgramsRequest::default());
    assert!(!new.cluster.block_on(programs).unwrap().programs[0].enabled);
    follow(&new, GUIDE[2], "");

    // The new cluster's backups name their origin, and its own settings do not make the repetition ambiguous.
    let _service = new.schedule("--policies");
    new.shell.await_code("test $(ls $TIDEWATER_BACKUP_REPO/settings | wc -l) = 2", 0);
    let standby = new.cluster.block_on(new.cluster.control().get_standby("pg/data")).unwrap();
    let origin = standby.as_ref().and_then(tidewater_backup::Origin::of);
    assert_eq!(origin.map(|origin| origin.cluster).as_ref(), Some(&old));
    new.shell.run("tidewater volume delete late --yes; tidewater quota clear web/");
    let repeated = restore(&new, "");
    assert!(detail(&repeated, "skipped volume late").contains("deleted since"));
    detail(&repeated, "restored quota-bytes web/");
    assert_eq!((new.first_byte("late"), settings(&new).len()), (None, expected.len() - 1));

    let third = Site::start(shared.path(), &["other"]);
    third
        .shell
        .await_code(&format!("{{ ! {RESTORE} --dry-run; }} 2>&1 | grep 'several clusters'"), 0);
    third.shell.run(&format!(
        "{{ ! {RESTORE} --yes --from {}; }} 2>&1 | grep 'already has volume'",
        &old[..8]
    ));
}

#[test]
fn settings_in_a_remote_bucket_follow_changes_and_restore_the_cluster() {
    let Some(weed) = s3::binary() else { return };
    let shared = tempfile::tempdir().unwrap();
    let mut old = Site::start(shared.path(), &["web/a", "web/gone"]);
    let mut new = Site::start(shared.path(), &[]);
    let (_server, relay) = s3::start_remote(&weed, &mut old.shell, shared.path(), 16 * MIB);
    s3::connect(&mut new.shell, relay.port(), s3::WRITER);
    for site in [&mut old, &mut new] {
        site.shell.set("TIDEWATER_BACKUP_REPO", format!("s3://{}/lost", s3::BUCKET));
    }
    old.shell.run(
        "head -c 32 /dev/urandom | base64 >volume.key
         tidewater volume create web/secret --size 1MiB --replicas 1 --key-file volume.key
         tidewater volume migrate web/a --to s1 --probation 0s --wait --timeout 1m
         tidewater policy create web --prefix web/ --every 300d --repo $TIDEWATER_BACKUP_REPO --no-service",
    );
    let service = old.schedule("--policies");
    let plan = format!("{RESTORE} --dry-run");
    new.shell.await_code(&format!("{plan} | grep -c '^planned  *volume  ' | grep -x 3"), 0);
    old.shell.run("tidewater volume set web/a --weight 200");
    old.shell.await_code("tidewater volume delete web/gone --yes", 0);
    // A slow repository makes the service pause for up to a minute, whereas a new one compares the settings at once.
    drop(service);
    let service = old.schedule("--policies");
    new.shell.await_code(&format!("{plan} | grep 'web/gone.*was deleted'"), 0);
    let expected = settings(&old);
    drop((service, old));

    new.shell.run(&format!("{{ ! {RESTORE} --yes; }} 2>&1 | grep 'may still be running'"));
    let rows = restore(&new, "--yes --force --timeout 1m");
    assert!(detail(&rows, "manual pin web/a").contains("pinned to s1"));
    detail(&rows, "manual volume-key web/secret");
    assert_eq!(["web/a", "web/gone"].map(|name| new.first_byte(name)), [Some(1), None]);
    assert_eq!(settings(&new), expected);
}
