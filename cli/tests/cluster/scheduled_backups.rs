//! The backup timer's services, and the cluster's record of each volume's last backup.

mod command;
mod damage;
pub(crate) mod lost_cluster;
mod overlaps;
mod policies;
mod site;

use std::fs;

use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec};
use tidewater_proto::rpc::Durability;

use crate::{
    binary::tidewater,
    golden,
    markdown::{page, sections},
    on_tls::{reran_on_tls, with_certificates},
    shell::Shell,
    tool::have,
};

const VOLUME: &str = "prod/db-01";

/// The commands of a section of the reference.
fn section(title: &str) -> Vec<String> {
    let found = sections(&page("docs/reference/backups.md"))
        .into_iter()
        .find(|section| section.title == title);
    let commands = found.expect("the section exists").commands;
    commands.iter().map(|shown| with_certificates(&shown.text).expect("on TLS")).collect()
}

/// A script with the settings and commands of a packaged service, for the instance [`VOLUME`].
fn script(unit: &str, settings: &str) -> String {
    let unit = page(&format!("packaging/systemd/{unit}@.service"));
    let commands = unit.lines().filter_map(|line| line.strip_prefix("Exec")?.split_once('='));
    let commands: Vec<_> = commands.map(|(_, command)| command.trim_start_matches('-')).collect();
    let commands = commands.join("\n").replace("%I", VOLUME).replace("/usr/bin/", "");
    let commands = commands.replace("/var/lib/tidewater-backup", ".");
    // systemd does not split a variable in braces into words.
    let commands = commands.replace("${", "\"${").replace('}', "}\"");
    let defaults = page("packaging/config/backup.env");
    format!(
        "set -a\nown=$TIDEWATER_TLS_DIR\n{defaults}\nTIDEWATER_TLS_DIR=$own\n{settings}\n{commands}"
    )
}

#[test]
fn packaged_services_back_up_and_prune_and_health_reports_a_missing_backup() {
    if reran_on_tls() || !have(&["bash", "flock", "grep"]) {
        return;
    }
    let spec = ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() };
    let cluster = Cluster::start(spec).expect("the cluster starts");
    cluster.create_volume(VOLUME, 8 << 20, 1, Durability::Sync).expect("created");
    let directory = tempfile::tempdir().expect("a directory");
    let endpoint = cluster.endpoints().join(",");
    let mut shell = Shell::new(directory.path());
    shell.set("TIDEWATER_ENDPOINT", endpoint.as_str());
    let json = |command: &str| -> Value {
        let command = format!("{command} --endpoint {endpoint} --timeout 1m -o json");
        tidewater(&command.split(' ').collect::<Vec<_>>()).expect_code(0).json()
    };
    let status = |name: &str| json(&format!("volume show {name}"))["backup"].clone();
    let await_overdue = |name: &str| {
        let health = "{ tidewater health || true; }";
        shell.await_code(&format!("{health} | grep 'BACKUP_OVERDUE.* {name} '"), 0);
    };
    for command in section("The backup timer") {
        shell.run(&command);
    }
    assert_eq!(status(VOLUME), Value::Null);

    // The repository is not set, so no backup ever succeeds.
    let settings = format!("TIDEWATER_ENDPOINT={endpoint}");
    let unset = script("tidewater-backup", &format!("{settings} BACKUP_EVERY=1s"));
    assert_eq!(shell.code_of(&unset), Some(2), "{}", shell.printed());
    await_overdue(VOLUME);
    assert_eq!(status(VOLUME)["last"], Value::Null);

    json(&format!("snapshot create {VOLUME}@old"));
    let repo = directory.path().join("repo").display().to_string();
    let settings = format!("{settings} TIDEWATER_BACKUP_REPO={repo}");
    shell.run("head -c 32 /dev/urandom | base64 >key");
    let encrypted = format!("{settings}-encrypted TIDEWATER_BACKUP_KEY_FILE=key");
    for unit in ["tidewater-backup", "tidewater-backup-prune"] {
        shell.run(&script(unit, &encrypted));
    }
    assert_eq!(shell.code_of("tidewater backup list --repo repo-encrypted"), Some(2));
    for retention in ["", "BACKUP_RETENTION='--keep-last 1'"] {
        shell.run(&script("tidewater-backup", &settings));
        shell.run(&script("tidewater-backup-prune", &format!("{settings} {retention}")));
    }
    let backups = json(&format!("backup list --repo {repo}"))["items"].clone();
    assert_eq!(backups.as_array().map(Vec::len), Some(1), "{backups}");
    let recorded = status(VOLUME);
    assert_eq!(recorded["last"]["id"], backups[0]["id"]);
    assert_eq!((&recorded["everyMs"], &recorded["overdue"]), (&86_400_000.into(), &false.into()));
    shell.run(&format!("tidewater volume show {VOLUME} > shown"));
    let shown = fs::read_to_string(directory.path().join("shown")).expect("readable");
    assert!(shown.contains("last backup: ") && shown.contains("expected every 1d"), "{shown}");

    json(&format!("volume rename {VOLUME} moved"));
    json(&format!("backup create moved@old --repo {repo}"));
    assert_eq!(status("moved"), recorded, "a backup of an older snapshot is not the last");
    golden::pin("backup", "backup expect", &json("backup expect moved --every 1s"));
    await_overdue("moved");
    json("backup expect moved --clear");
    assert_eq!(status("moved")["overdue"], false);
}
