//! The labels of volumes.

use serde_json::{Value, json};
use tidewater_cli::harness::{Cluster, Daemon};

use crate::{
    golden::pin,
    migration::run,
    on_tls::reran_on_tls,
    operations::section,
    shell::Shell,
    telemetry::{ok, small, start},
    tool::have,
};

pub(crate) const GUIDE: [&str; 2] = ["Labels", "Repeating commands in scripts"];

fn names(page: &Value) -> Vec<&str> {
    let items = page["items"].as_array().expect("a list");
    items.iter().map(|item| item["name"].as_str().expect("a name")).collect()
}

fn assert_lists(cluster: &Cluster, options: &str, expected: &[&str]) {
    assert_eq!(names(&ok(cluster, &format!("volume list {options}"))), expected, "{options}");
}

#[test]
fn labels_select_volumes_and_survive_restarts_the_trash_and_backups() {
    let mut cluster = start(small());
    let image = cluster.directory().join("image");
    std::fs::write(&image, [1; 4096]).unwrap();
    let create = "volume create a/1 --size 1MiB --replicas 1 --label env=prod --label note=é=,";
    let created = ok(&cluster, create);
    assert_eq!(created["labels"], json!({ "env": "prod", "note": "é=," }));
    pin("labels", "volume create", &ok(&cluster, "volume create b --size 1MiB --label env=test"));
    ok(&cluster, &format!("volume import {} a/2 --replicas 1 --label env=prod", image.display()));
    ok(&cluster, "snapshot create a/1@s");
    assert_eq!(ok(&cluster, "snapshot clone a/1@s c --label of=a")["labels"], json!({ "of": "a" }));
    let group = ok(&cluster, "snapshot clone a/1@s --group --label of=b");
    assert_eq!(group["items"][0]["labels"], json!({ "of": "b" }));
    let changed = ok(&cluster, "volume set a/2 --label env=old --label x= --remove-label absent");
    assert_eq!(changed["labels"], json!({ "env": "old", "x": "" }));
    ok(&cluster, "volume set a/2 --label env=prod --remove-label x");
    assert!(ok(&cluster, "event list --kind labels-changed").to_string().contains("removed x"));

    cluster.kill(Daemon::Meta(0)).unwrap();
    cluster.restart(Daemon::Meta(0)).unwrap();
    assert_lists(&cluster, "--label env=prod", &["a/1", "a/2"]);
    assert_lists(&cluster, "--label env --label !note", &["a/2", "b"]);
    assert_lists(&cluster, "--label env!=prod --label of!=b", &["b", "c", "v"]);
    assert_lists(&cluster, "--prefix a/ --label note", &["a/1"]);
    let first = ok(&cluster, "volume list --label env --limit 2");
    assert_eq!(names(&first), ["a/1", "a/2"]);
    let repo = format!("--repo {}", cluster.directory().join("repository").display());
    assert_eq!(ok(&cluster, &format!("backup create a/2 {repo}"))["labels"]["env"], "prod");
    // The token outlives the volume that it names.
    ok(&cluster, "volume delete a/2 --yes");
    let token = first["nextPageToken"].as_str().unwrap();
    let last = ok(&cluster, &format!("volume list --label env --limit 2 --page-token {token}"));
    assert_eq!((names(&last), &last["nextPageToken"]), (vec!["b"], &Value::Null));
    assert_eq!(names(&ok(&cluster, "volume trash list --label env=prod")), ["a/2"]);

    for (name, options, labels) in [
        ("r1", "--label copy=1", json!({ "env": "prod", "copy": "1" })),
        ("r2", "--live", json!({ "env": "prod" })),
        ("r3", "--no-original-labels", Value::Null),
    ] {
        ok(&cluster, &format!("backup restore a/2 {name} {options} {repo}"));
        assert_eq!(ok(&cluster, &format!("volume show {name}"))["labels"], labels, "{name}");
    }

    let many: Vec<_> = (0..63).map(|number| format!("--label k{number}=")).collect();
    for bad in [
        &format!("volume set a/1 {}", many.join(" ")),
        "volume set a/1 --label a=1 --label a=2",
        "volume set a/1 --label env=1 --remove-label env",
        "volume create d --size 1MiB --label env",
        "volume list --page-token nonsense",
    ] {
        assert_eq!(run(&cluster, bad).expect_code(2).error()["reason"], "invalid", "{bad}");
    }
    assert_eq!(ok(&cluster, "volume show a/1")["labels"], created["labels"]);
}

#[test]
fn the_commands_of_the_guide_to_labels_and_scripts_run() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let cluster = start(small());
    ok(&cluster, "cluster set --default-replicas 1");
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    for text in GUIDE.into_iter().flat_map(section) {
        shell.run(&text);
    }
    crate::transcript::assert_current(&GUIDE, &shell.printed());
}
