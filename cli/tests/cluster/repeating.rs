//! `--if-not-exists`, the field `changed`, and the reasons of errors.

use std::{fs, thread};

use serde_json::Value;
use tidewater_cli::harness::ClusterSpec;

use crate::{
    binary::Ran,
    mounting::{Host, is_possible},
};

const FLAG: &str = "--if-not-exists";

fn start() -> Host {
    let host = Host::with(ClusterSpec { chunkservers: 1, ..Host::spec() });
    host.ok("cluster set --default-replicas 1");
    host
}

fn changed(ran: &Ran) -> bool {
    let printed = ran.json();
    let item = printed.get("items").map_or(&printed, |items| &items[0]);
    item["changed"].as_bool().unwrap_or_else(|| panic!("{printed:#}"))
}

fn reason(host: &Host, command: &str, code: i32) -> Value {
    host.run(command).expect_code(code).error()["reason"].take()
}

#[track_caller]
fn assert_changes_once(host: &Host, command: &str) {
    assert_eq!([(); 2].map(|()| changed(&host.ok(command))), [true, false], "{command}");
}

#[track_caller]
fn assert_differs(host: &Host, command: &str, difference: &str) {
    let error = host.run(&format!("{command} {FLAG}")).expect_code(4).error();
    assert_eq!(error["reason"], "differs", "{command}: {error}");
    assert!(error["message"].as_str().unwrap().contains(difference), "{command}: {error}");
}

#[test]
fn commands_that_create_can_be_repeated_and_report_differences() {
    let host = start();
    for (name, byte) in [("image", 1), ("a.key", 2), ("b.key", 3)] {
        let contents: Vec<_> = (0..4096_u32).map(|at| (at * byte % 251) as u8).collect();
        fs::write(host.path(name), contents).unwrap();
    }
    let create = "volume create v --size 1MiB --weight 200 --label a=1";
    for command in [
        create,
        "volume create e --size 1MiB --key-file ./a.key",
        "volume import ./image i --label a=1",
        "snapshot create v@s i@s",
        "snapshot clone v@s c",
    ] {
        assert_changes_once(&host, &format!("{command} {FLAG}"));
        assert_eq!(reason(&host, command, 4), "exists", "{command}");
    }
    assert_differs(&host, "volume create v --size 2MiB", "its size is 1MiB, not 2MiB");
    assert_differs(&host, "volume create e --size 1MiB", "encryption is on, not off");
    assert_differs(&host, "volume create e --size 1MiB --key-file ./b.key", "its key");
    assert_differs(&host, "volume import ./image i --label a=2", "label a");
    assert_differs(&host, "snapshot clone i@s c", "its parent is v@s, not i@s");
    assert_differs(&host, "snapshot create v@s c@s", "c@s is missing");
    host.ok("snapshot create c@s");
    assert_differs(&host, "snapshot create v@s c@s", "of another instant");

    let repo = "--repo ./repo --key-file ./a.key";
    host.ok(&format!("backup create i {repo}"));
    assert_changes_once(&host, &format!("backup restore i r {repo} {FLAG}"));
    assert_differs(&host, &format!("backup restore i v {repo}"), "its size");
    for add in [format!("backup key add {repo}"), "volume key add e --key-file ./a.key".to_owned()]
    {
        let add = format!("{add} --new-key-file ./b.key");
        assert_changes_once(&host, &format!("{add} --label one {FLAG}"));
        assert_differs(&host, &format!("{add} --label two"), "--label");
    }

    let node = &host.ok("cluster members").json()["items"][0];
    let node = format!("{}={}", node["id"], node["address"].as_str().unwrap());
    let segment_bytes = &host.ok("cluster info").json()["segmentBytes"];
    let init = format!("cluster init --node {node} --segment-size");
    assert!(!changed(&host.ok(&format!("{init} {segment_bytes} {FLAG}"))));
    assert_differs(&host, &format!("{init} 3MiB"), "--segment-size");
    assert!(!changed(&host.ok(&format!("cluster add-member {node}"))));

    fs::write(host.path("p.toml"), "name = \"p\"\nvolumes = [\"r\"]\n").unwrap();
    for command in [
        "snapshot clone v@s --group",
        "policy create daily --prefix none/ --every 1d",
        "program register db --instance 1",
        "program apply ./p.toml",
    ] {
        assert_changes_once(&host, command);
    }
    assert_eq!(reason(&host, "policy create daily --prefix none/ --every 2d", 4), "differs");

    for command in [
        "volume create raced --size 1MiB",
        "snapshot create raced@s",
        "volume import ./image raced-import",
        &format!("backup restore i raced-restore {repo}"),
    ] {
        let run = || changed(&host.ok(&format!("{command} {FLAG}")));
        let results = thread::scope(|scope| {
            [(); 3].map(|()| scope.spawn(run)).map(|racer| racer.join().unwrap())
        });
        assert!(results.contains(&true), "{command}");
    }
    let volumes = host.ok("volume list").stdout;
    assert!(!volumes.contains(".restoring-"), "the losers keep no data: {volumes}");

    host.ok("quota set full/ --size 1MiB");
    assert_eq!(reason(&host, "volume create full/v --size 2MiB", 1), "quota-exceeded");
    assert_eq!(reason(&host, "volume show absent", 3), "not-found");
}

#[test]
fn mounts_and_devices_can_be_repeated_and_report_differences() {
    if !is_possible(&[]) {
        return;
    }
    let host = start();
    for name in ["v", "w"] {
        host.ok(&format!("volume create {name} --size 16MiB"));
    }
    let mount = "volume mount v ./m --format --mount-options noatime";
    assert_changes_once(&host, &format!("{mount} {FLAG}"));
    assert_eq!(reason(&host, mount, 4), "exists");
    assert_differs(&host, "volume mount v ./m", "--mount-options is noatime, not none");
    assert_differs(&host, "volume mount v ./m --read-only", "--read-only is off, not on");
    assert_differs(&host, "volume mount w ./m", "its volume is v, not w");
    host.ok("volume rename v former --force");
    host.ok("volume create v --size 16MiB");
    assert_differs(&host, mount, "stale");
    host.ok("volume unmount ./m");

    host.ok("snapshot create former@s");
    host.ok("backup create former --repo ./repo");
    for mount in ["snapshot mount former@s ./m", "backup mount former ./m --repo ./repo"] {
        assert_changes_once(&host, &format!("{mount} {FLAG}"));
        assert_differs(&host, &format!("{mount} --partition 1"), "--partition is none, not 1");
        host.ok("volume unmount ./m");
    }

    assert_changes_once(&host, &format!("volume device attach w {FLAG}"));
    assert_differs(&host, "volume device attach w --wait-for-space", "--wait-for-space");
    assert_differs(&host, "volume device attach w --link ./link", "--link is none");
    host.ok("volume device detach w");
    assert_changes_once(&host, &format!("volume device attach w --link ./link {FLAG}"));
    assert_differs(&host, "volume device attach w --link ./link --partitions", "--partitions");
    host.ok("volume device detach w");
}
