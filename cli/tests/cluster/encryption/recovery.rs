//! Encrypted volumes in backups, as standbys, and after the loss of the metadata.

use std::fs;

use tidewater_cli::harness::{ClusterSpec, Daemon, wait_until};

use super::{CONFLICT, SEGMENT_BYTES, Site, USAGE};
use crate::{
    binary::tidewater,
    scene::three_servers,
    shell::LIMIT,
    tool::{file, have},
};

fn one_server() -> ClusterSpec {
    ClusterSpec { chunkservers: 1, ..three_servers(SEGMENT_BYTES) }
}

#[test]
fn backups_and_standbys_hold_ciphertext_and_follow_a_change_of_keys() {
    let a = Site::start(one_server());
    let b = Site::start(one_server());
    let repository = a.home.path().join("repository");
    let repo = format!("--repo {}", repository.display());
    let mut model = a.import(1);
    let first = a.ok(&format!("backup create v {repo}"));
    assert_eq!(first["encrypted"], true);
    let id = first["id"].as_str().expect("an id");
    let manifest = fs::read_to_string(repository.join(format!("backups/{id}.json")));
    assert!(manifest.expect("stored").contains(r#""format": 2"#), "releases must refuse it");
    b.ok(&format!("standby create v {repo}"));
    b.assert_holds("v", 0, &model);
    b.refuses("volume key add v --key-file ./a.key --new-key-file ./b.key", CONFLICT, "standby");

    let original = model.clone();
    a.write("v", 0, &mut model, 2);
    a.rotate("v");
    a.ok(&format!("backup create v {repo}"));
    b.ok(&format!("backup restore {id} old {repo}"));
    b.assert_holds("old", 1, &original);
    b.refuses("volume key list old --key-file ./a.key", USAGE, "wrong key file");
    b.ok(&format!("backup restore {id} original --original-keys {repo}"));
    b.assert_holds("original", 0, &original);
    b.ok(&format!("standby update {repo}"));
    b.ok("standby promote v");
    b.refuses("volume key list v --key-file ./a.key", USAGE, "wrong key file");
    b.write("v", 1, &mut model, 3);

    b.ok(&format!("backup create v {repo}"));
    a.ok(&format!("standby demote v {repo}"));
    a.assert_holds("v", 1, &model);
    // The snapshots of a volume would be unreadable with the slots of another master key.
    b.ok("volume create other --size 16MiB --replicas 1 --key-file ./a.key");
    let demote = format!("standby demote other --from {id} --discard-local {repo}");
    b.refuses(&demote, CONFLICT, "another master key");
    assert!(!b.ok("snapshot list other").to_string().contains("diverged-"));
    let master = a.master("v", 1);
    a.assert_no_secrets(&master, &[&repository, b.cluster.directory()]);
}

#[test]
fn the_chunkservers_return_the_latest_keys_to_restored_and_rebuilt_metadata() {
    if !have(&["bash"]) {
        return;
    }
    let mut site = Site::start(one_server());
    let shell = site.shell();
    let server = Daemon::Chunkserver(0);
    let directory = file(site.cluster.directory(), &server.to_string());
    let model = site.import(1);
    site.ok("cluster backup ./older");
    site.rotate("v");
    shell.await_code(&format!(r#"grep -E '"generation": ?3' {directory}/key-slots.json"#), 0);
    site.cluster.kill_all().expect("killed");

    let address = site.cluster.endpoints()[0].clone();
    for (id, backup, name) in [(11, "older", "v"), (12, "rebuilt", "recovered-v1")] {
        if backup == "rebuilt" {
            let out = file(site.home.path(), backup);
            tidewater(&["debug", "rebuild-table", "--out", &out, &directory]).expect_code(0);
        }
        let node = format!("--id {id} --data-dir m{id} --listen {address}");
        shell.run(&format!("tidewater meta restore --backup {backup} --servers 1 {node}"));
        let _meta = shell.start(&format!("tidewater meta run {node}"));
        site.cluster.launch(server).expect("started");
        let list = format!("volume key list {name} --key-file ./b.key");
        let listed = wait_until("the restore to finish", LIMIT, || match site.run(&list) {
            ran if [0, USAGE].contains(&ran.code) => Ok(ran),
            ran => Err(ran.stderr),
        });
        listed.expect("answered").expect_code(0);
        site.assert_holds(name, 1, &model);
        site.cluster.kill(server).expect("killed");
    }

    fs::write(format!("{directory}/key-slots.json"), "{").expect("written");
    let node = format!("--id 13 --data-dir m13 --listen {address}");
    shell.run(&format!("tidewater meta restore --backup rebuilt --servers 1 {node}"));
    let _meta = shell.start(&format!("tidewater meta run {node}"));
    site.cluster.launch(server).expect("started");
    shell.await_code("tidewater cluster info | grep '1 of 1, key slots damaged'", 0);
    site.refuses("cluster finish-restore --without s9", CONFLICT, "--without-keys");
    site.run("cluster finish-restore --without-keys").expect_code(0);
}
