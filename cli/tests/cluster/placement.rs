//! Data moves by itself off full and unstable servers, and apart over zones.

use std::{fs, time::Duration};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tidewater_cli::harness::{ClusterSpec, Daemon, DeviceSpec};
use tidewater_proto::erasure::Scheme;

use crate::{
    full::{fill_until_reported, write_if_room},
    scene::{HEAL_LIMIT, Scene, VOLUME, four_servers},
    telemetry::{await_output, ok},
};

const MIB: u64 = 1 << 20;

fn chunk(index: u64) -> Vec<u8> {
    let mut data = vec![0; MIB as usize];
    StdRng::seed_from_u64(index).fill_bytes(&mut data);
    data
}

fn write(scene: &Scene, mib: u64) {
    let mut nbd = scene.nbd();
    (0..mib).for_each(|index| nbd.write(index * MIB, &chunk(index), true).unwrap());
}

fn check(scene: &Scene, mib: u64) {
    let mut nbd = scene.nbd();
    let mut found = vec![0; MIB as usize];
    for index in 0..mib {
        nbd.read(index * MIB, &mut found).unwrap();
        assert!(found == chunk(index), "wrong data in chunk {index}");
    }
}

fn id(scene: &Scene, position: usize) -> u64 {
    scene.cluster.server_run(Daemon::Chunkserver(position)).unwrap().server
}

/// Waits until the members of every segment satisfy `wanted`.
fn await_members(scene: &Scene, wanted: impl Fn(&[u64]) -> bool) {
    await_output(&scene.cluster, "segment list v", |list| {
        list["items"].as_array().unwrap().iter().all(|segment| {
            let members = segment["members"].as_array().unwrap().iter();
            wanted(&members.filter_map(|member| member["server"].as_u64()).collect::<Vec<_>>())
        })
    });
}

fn await_healthy(scene: &Scene) {
    await_output(&scene.cluster, "health", |health| health["items"][0].is_null());
}

/// Restarts the chunkserver at `position` in `zone`.
fn relabel(scene: &mut Scene, position: usize, zone: &str) {
    let config = scene.cluster.directory().join(format!("chunkserver-{}.toml", position + 1));
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("\"z1\"", &format!("\"{zone}\""))).unwrap();
    scene.cluster.stop(Daemon::Chunkserver(position)).unwrap();
    scene.cluster.restart(Daemon::Chunkserver(position)).unwrap();
}

#[test]
fn full_servers_shed_replicas_to_empty_ones() {
    const DATA_MIB: u64 = 72;
    let devices = vec![DeviceSpec { capacity_bytes: 64 * MIB, ..DeviceSpec::default() }];
    let spec = ClusterSpec { chunkservers: 6, devices, ..four_servers(8 * MIB) };
    let scene = Scene::start(spec, DATA_MIB * MIB);
    let cordon = |verb| {
        for at in 3..6 {
            ok(&scene.cluster, &format!("node {verb} {}", id(&scene, at)));
        }
    };
    // Thin segments commit the first three servers to more than they can hold.
    cordon("cordon");
    let mut nbd = scene.nbd();
    (0..DATA_MIB).step_by(8).for_each(|index| nbd.write(index * MIB, &[1; 4096], true).unwrap());
    let mut fits = 0;
    fill_until_reported(&scene.cluster, || {
        while write_if_room(&mut nbd, fits * MIB, &chunk(fits)) {
            fits += 1;
            assert!(fits < DATA_MIB);
        }
        eprintln!("refused after {fits} MiB");
    });

    cordon("uncordon");
    for index in fits..DATA_MIB {
        let write = || nbd.write(index * MIB, &chunk(index), true).map_err(|why| why.to_string());
        tidewater_cli::harness::wait_until("room for a write", HEAL_LIMIT, write).unwrap();
    }
    let events = ok(&scene.cluster, "event list --kind migration-changed");
    assert!(events.to_string().contains("nearly-full"), "{events:#}");
    check(&scene, DATA_MIB);
}

#[test]
fn replicas_spread_again_when_a_zone_returns() {
    let spec = ClusterSpec { repair_delay: Duration::from_secs(1), ..four_servers(MIB) };
    let mut scene = Scene::start(spec, 4 * MIB);
    for (position, zone) in ["a", "a", "b", "c"].into_iter().enumerate() {
        relabel(&mut scene, position, zone);
    }
    let [b, c] = [2, 3].map(|position| id(&scene, position));
    let spans_zones = |set: &[u64]| set.len() == 3 && set.contains(&b) && set.contains(&c);
    write(&scene, 4);
    await_members(&scene, spans_zones);

    scene.cluster.kill(Daemon::Chunkserver(3)).unwrap();
    write(&scene, 4);
    await_members(&scene, |set| set.len() == 3 && !set.contains(&c));
    await_output(&scene.cluster, "health", |health| {
        health.to_string().contains("the loss of zone local/a would block I/O to 4 segments")
    });

    scene.cluster.restart(Daemon::Chunkserver(3)).unwrap();
    await_members(&scene, spans_zones);
    await_healthy(&scene);
    check(&scene, 4);
}

#[test]
fn fragments_spread_over_new_zones() {
    let repair_delay = Duration::from_secs(1);
    let mut scene =
        Scene::start(ClusterSpec { repair_delay, ..ClusterSpec::for_erasure() }, 8 * MIB);
    let spare = id(&scene, 6);
    ok(&scene.cluster, &format!("node cordon {spare}"));
    write(&scene, 8);
    scene.cluster.encode(VOLUME, Scheme { data: 4, parity: 2 }, HEAL_LIMIT).unwrap();
    // The three servers that stay in the first zone hold one fragment too many.
    for (position, zone) in (3..).zip(["b", "b", "c", "c"]) {
        relabel(&mut scene, position, zone);
    }
    await_output(&scene.cluster, "health", |health| {
        health.to_string().contains("zone local/z1 would lose data of 1 segment")
    });

    ok(&scene.cluster, &format!("node uncordon {spare}"));
    await_output(&scene.cluster, &format!("node show {spare}"), |node| node["fragments"] == 1);
    await_healthy(&scene);
    check(&scene, 8);
}

#[test]
fn a_server_that_keeps_crashing_is_named_and_replaced() {
    // No spare is used merely because the server is away for a while.
    let spec = ClusterSpec { repair_delay: Duration::from_hours(1), ..four_servers(MIB) };
    let mut scene = Scene::start(spec, 2 * MIB);
    let [crashing, spare] = [2, 3].map(|position| id(&scene, position));
    ok(&scene.cluster, &format!("node cordon {spare}"));
    write(&scene, 2);
    let crash = |scene: &mut Scene| {
        scene.cluster.kill(Daemon::Chunkserver(2)).unwrap();
        write(scene, 2);
        scene.cluster.restart(Daemon::Chunkserver(2)).unwrap();
    };
    for _ in 0..3 {
        crash(&mut scene);
        await_members(&scene, |set| set.contains(&crashing));
    }

    ok(&scene.cluster, &format!("node uncordon {spare}"));
    crash(&mut scene);
    let is_named = |finding: &Value| {
        finding["code"] == "NODE_UNSTABLE" && finding["subject"] == format!("s{crashing}")
    };
    await_output(&scene.cluster, "health", |health| {
        health["items"].as_array().is_some_and(|findings| findings.iter().any(is_named))
    });
    await_members(&scene, |set| set.contains(&spare) && !set.contains(&crashing));
    check(&scene, 2);
}
