//! The path from `smartctl` to `device list` and the findings. A script stands in for `smartctl`, so no disk is queried.

use std::fs;

use serde_json::json;
use tidewater_cli::harness::{Cluster, ClusterSpec};

use crate::{
    console::check_pages,
    health::await_finding,
    shell::Shell,
    telemetry::{await_output, ok, small},
};

const SERIAL: &str = "S64FNE0R";

#[test]
fn a_failing_disk_is_named_with_its_drain_command_and_stays_named_while_its_server_is_down() {
    let spec = ClusterSpec { chunkservers: 0, ..small() };
    let mut cluster = Cluster::start(spec).expect("starts");
    let directory = cluster.directory().to_path_buf();
    let mut shell = Shell::new(&directory);
    shell.set("TIDEWATER_DISK_HEALTH_DIR", "records");
    let config = format!(
        "data-dir = 'data'\nmeta = {:?}\nlisten = '127.0.0.1:{}'\nshard-listen = ['127.0.0.1:{}']\n\
         metrics-listen = '127.0.0.1:0'\njournal.size = '32MiB'\ntopology.host = 'node7'\n\
         [[device]]\ncapacity = '256MiB'\n",
        cluster.endpoints(),
        shell.port(),
        shell.port()
    );
    fs::write(directory.join("server.toml"), config).expect("written");
    // The status of a disk that fails its self-assessment.
    shell.run(r"mkdir bin; printf '#!/bin/sh\ncat smart.json; exit 8\n' > bin/smartctl; chmod +x bin/smartctl");
    let check = |warning: u8| {
        let output = json!({
            "model_name": "ACME 9000",
            "serial_number": SERIAL,
            "smart_status": { "passed": warning == 0, "nvme": { "value": warning } },
            "nvme_smart_health_information_log": { "percentage_used": 93, "media_errors": 0 },
        });
        fs::write(directory.join("smart.json"), output.to_string()).expect("written");
        shell.run("PATH=$PWD/bin:$PATH tidewater chunkserver check-disks --config server.toml");
    };
    let server = shell.start("tidewater chunkserver run --config server.toml");
    let listed = await_output(&cluster, "device list", |list| list["items"][0]["path"].is_string());
    assert_eq!(listed["items"][0]["host"], "node7");
    assert_eq!(listed["items"][0]["disks"], json!([]));

    check(0);
    if shell.printed().contains("no disk found") {
        return eprintln!("skipped: {} is not on a block device", directory.display());
    }
    await_output(&cluster, "device list", |list| list["items"][0]["disks"][0]["health"] == "good");
    assert!(!crate::migration::run(&cluster, "health").stdout.contains("DEVICE_FAILING"));
    check(4);
    let finding = await_finding(&cluster, "DEVICE_FAILING");
    for fact in
        ["s1/d0", "degraded reliability", "host node7", "data/d0", "ACME 9000", SERIAL, "93 %"]
    {
        assert!(finding.contains(fact), "{finding}");
    }
    assert!(finding.contains("`tidewater node drain s1`"), "{finding}");
    let disk = &ok(&cluster, "node show s1")["devices"][0]["disks"][0];
    assert_eq!((&disk["health"], &disk["wearPercent"]), (&json!("failing"), &json!(93)));
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    let details = ["\tACME 9000\t", "\tfailing\t", "\t93 %\t", "nothing is drained automatically"];
    check_pages(&mut shell, &[("servers", &["failing"]), ("servers/s1", &details)]);

    // The leader records the disk within a second or two.
    let database = directory.join(format!("{}/db", cluster.await_leader().expect("a leader")));
    shell.await_code(&format!("grep -rqs {SERIAL} {}", database.display()), 0);
    drop(server);
    let leader = cluster.await_leader().expect("a leader");
    cluster.restart(leader).expect("restarted");
    await_output(&cluster, "device list", |list| {
        list["items"][0]["state"] == "down" && list["items"][0]["disks"][0]["serial"] == SERIAL
    });
}
