//! Reads and data follow a program, on real processes.

use std::{process::Command, time::Duration};

use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, DeviceSpec};
use tidewater_client::{Handover, Open, Volume, blocking};
use tidewater_proto::rpc;

use crate::{binary::tidewater, golden::pin, migration::run, scene::four_servers};

const SEGMENTS: u64 = 6;
const SEGMENT: u64 = 4 << 20;
const LIMIT: Duration = Duration::from_mins(2);

fn open(cluster: &Cluster, host: &str) -> blocking::Disk<Volume> {
    let topology = rpc::Topology { host: host.to_owned(), ..Default::default() };
    let options = Open::exclusive().accepting_handover().program("db", host).topology(topology);
    blocking::Cluster::connect(cluster.endpoints()).unwrap().open("shop", options).unwrap()
}

/// Reads every segment again and again, until `condition` holds.
fn read_until(
    cluster: &mut Cluster,
    disk: &blocking::Disk<Volume>,
    what: &str,
    condition: impl Fn(&Cluster) -> Result<(), String>,
) {
    let result = cluster.await_condition(what, LIMIT, |cluster| {
        for segment in 0..SEGMENTS {
            assert_eq!(
                disk.read_at(segment * SEGMENT, 4096).unwrap()[..],
                [segment as u8 + 1; 4096]
            );
        }
        condition(cluster)
    });
    result.unwrap_or_else(|error| panic!("{error}\n{}", run(cluster, "predict status").stdout));
}

fn leads_all(cluster: &Cluster, volume: u64, index: usize) -> Result<(), String> {
    let led = cluster.led(volume).map_err(|error| error.message)?;
    (led[&Daemon::Chunkserver(index)].len() as u64 == SEGMENTS)
        .then_some(())
        .ok_or(format!("{led:?}"))
}

fn prints(cluster: &Cluster, command: &str, wanted: impl Fn(&Value) -> bool) -> Result<(), String> {
    let ran = run(cluster, command);
    serde_json::from_str(&ran.stdout).ok().filter(wanted).map(drop).ok_or(ran.stdout + &ran.stderr)
}

#[test]
fn reads_follow_the_lock_unless_the_volume_opts_out() {
    // A stated capacity keeps other tests on the same disk from making the servers look busy.
    let devices = vec![DeviceSpec { iops: Some(50_000), ..DeviceSpec::default() }];
    let spec = ClusterSpec { metas: 1, chunkservers: 3, devices, ..four_servers(SEGMENT) };
    let mut cluster = Cluster::start(spec).unwrap();
    run(&cluster, "predict set --mode auto --interval 500ms").expect_code(0);
    let volume =
        cluster.create_volume("shop", SEGMENTS * SEGMENT, 3, rpc::Durability::Sync).unwrap().id;
    pin(
        "predict",
        "predict unfollow",
        &run(&cluster, "predict unfollow shop").expect_code(0).json(),
    );
    assert!(run(&cluster, "predict unfollow missing").stderr.contains("missing"));
    let source = open(&cluster, "h1");
    for segment in 0..SEGMENTS {
        source.write_at(segment * SEGMENT, vec![segment as u8 + 1; 4096]).unwrap();
    }
    read_until(&mut cluster, &source, "the planner to see the reads", |cluster| {
        prints(cluster, "predict status", |status| {
            let hold = status["volumes"][0]["hold"].as_str().unwrap_or_default();
            status["steps"].as_u64() > Some(6) && hold.contains("does not follow")
        })
    });
    prints(&cluster, "decision list", |list| !list.to_string().contains("proximity")).unwrap();

    pin("predict", "predict follow", &run(&cluster, "predict follow shop").expect_code(0).json());
    read_until(&mut cluster, &source, "h1 to serve the reads", |c| leads_all(c, volume, 0));
    for command in ["top volumes", "metrics query volume_local_read_ratio"] {
        read_until(&mut cluster, &source, command, |cluster| {
            prints(cluster, command, |found| {
                let row = &found["items"][0];
                row["localReadRatio"] == 1.0
                    || row["points"].as_array().is_some_and(|p| p.iter().any(|p| p["value"] == 1.0))
            })
        });
    }

    assert!(
        cluster.block_on(cluster.control().announce_handover("shop", &Handover::to("h2"))).unwrap()
    );
    let destination = open(&cluster, "h2");
    destination.write_at(4096, vec![9; 4096]).unwrap();
    read_until(&mut cluster, &destination, "h2 to serve the reads", |c| leads_all(c, volume, 1));

    let decisions =
        cluster.block_on(cluster.control().list_decisions(rpc::Empty {})).unwrap().decisions;
    let last = decisions.iter().rfind(|decision| decision.reason == "proximity").unwrap();
    assert_eq!(
        (last.action.as_str(), last.proximity.as_ref().unwrap().host.as_str()),
        ("handover", "h2")
    );
    let explain = format!("explain decision {}", last.id);
    read_until(&mut cluster, &destination, "a measured gain", |cluster| {
        prints(cluster, &explain, |decision| decision["realisedGainSeconds"].as_f64() > Some(0.0))
    });
    let flags = ["--endpoint", &cluster.endpoints()[0]];
    let text =
        tidewater(&explain.split(' ').chain(flags).collect::<Vec<_>>()).expect_code(0).stdout;
    assert!(text.contains("round trip from host h2") && text.contains("-> 0.05 ms"), "{text}");
}

#[test]
fn the_zones_demo_hands_over_and_copies_until_all_reads_are_local() {
    let mut demo = Command::new(env!("CARGO_BIN_EXE_tidewater"));
    let output = demo.args(["demo", "--scenario", "zones"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    for action in ["handover", "copy"] {
        let is_shown =
            text.lines().any(|line| line.contains(action) && line.ends_with("towards h4"));
        assert!(is_shown, "no {action} in\n{text}");
    }
}
