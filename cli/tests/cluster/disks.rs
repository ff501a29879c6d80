//! Servers with several disks in one tier.

use std::{fs, time::Duration};

use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, DeviceSpec};

use crate::{
    migration::run,
    observe::metric,
    scene::{Scene, move_primary, three_servers},
};

const MIB: u64 = 1 << 20;
const SEGMENT_MIB: u64 = 2;
const VOLUME_MIB: u64 = 24;
const SERVER: Daemon = Daemon::Chunkserver(0);
const LIMIT: Duration = Duration::from_mins(2);

fn chunk(number: u64) -> Vec<u8> {
    (number + 1).to_le_bytes().repeat(MIB as usize / 8)
}

/// Waits until the server's devices hold this many MiB, and every chunk is on its replica's device.
fn await_usage(scene: &mut Scene, wanted: &[u64]) {
    let check = |cluster: &Cluster| {
        let devices = cluster.server(SERVER).map_err(|error| error.to_string())?.devices;
        let used: Vec<_> = devices.iter().map(|device| device.used_bytes / MIB).collect();
        let strays = metric(cluster, SERVER, "tidewater_stray_chunks") as u64;
        if used == wanted && strays == 0 {
            Ok(())
        } else {
            Err(format!("{used:?}, {strays} strays"))
        }
    };
    scene.cluster.await_condition("even devices", LIMIT, check).expect("regrouped");
}

#[test]
fn disks_fill_evenly_and_an_added_or_returned_disk_takes_its_share() {
    let device = |n| DeviceSpec {
        name: format!("d{n}"),
        capacity_bytes: 128 * MIB,
        ..DeviceSpec::default()
    };
    let devices_of = [(0, (0..3).map(device).collect())].into();
    let spec = ClusterSpec { devices_of, ..three_servers(SEGMENT_MIB * MIB) };
    let mut scene = Scene::start(spec, VOLUME_MIB * MIB);
    let mut nbd = scene.nbd();
    for number in 0..VOLUME_MIB {
        nbd.write(number * MIB, &chunk(number), false).expect("written");
    }
    scene.await_full_redundancy();
    scene.cluster.destage().expect("destaged");
    await_usage(&mut scene, &[8, 8, 8]);

    let config = scene.cluster.directory().join(format!("{SERVER}.toml"));
    let text = fs::read_to_string(&config).expect("the server's configuration");
    fs::write(&config, text + "\n[[device]]\nname = 'd3'\ncapacity = '128MiB'\n").expect("written");
    scene.cluster.restart(SERVER).expect("restarted");
    await_usage(&mut scene, &[6, 6, 6, 6]);

    let server = scene.cluster.server_run(SERVER).expect("up").server;
    run(&scene.cluster, &format!("device drain s{server} d0")).expect_code(0);
    await_usage(&mut scene, &[0, 8, 8, 8]);
    run(&scene.cluster, &format!("device drain s{server} d0 --cancel")).expect_code(0);
    await_usage(&mut scene, &[6, 6, 6, 6]);

    scene.await_full_redundancy();
    let mut found = vec![0; MIB as usize];
    for number in 0..VOLUME_MIB {
        move_primary(&scene.cluster, scene.volume, (number / SEGMENT_MIB) as u32, server);
        nbd.read(number * MIB, &mut found).expect("read");
        assert!(found == chunk(number), "chunk {number}");
    }
}
