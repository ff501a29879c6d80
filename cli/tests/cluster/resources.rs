//! The open files of servers and gateways.

use std::{fs, net::TcpStream};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use tidewater_cli::{
    harness::{Cluster, Daemon, ExportSpec, wait_until},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::Durability;

use crate::telemetry::{LIMIT, await_output, small, start};

const META: Daemon = Daemon::Meta(0);

fn open_files(cluster: &Cluster, daemon: Daemon) -> u64 {
    fs::read_dir(format!("/proc/{}/fd", cluster.pid(daemon).unwrap())).unwrap().count() as u64
}

fn limit_files(cluster: &Cluster, daemon: Daemon, files: Option<u64>) {
    let pid = Pid::from_raw(cluster.pid(daemon).unwrap().cast_signed());
    let maximum = getrlimit(Resource::Nofile).maximum;
    prlimit(pid, Resource::Nofile, Rlimit { current: files.or(maximum), maximum }).unwrap();
}

fn await_shortage(cluster: &Cluster, subject: &str, message: &str) {
    await_output(cluster, "health", |health| {
        health["items"].as_array().into_iter().flatten().any(|finding| {
            let has = |field: &str, text| finding[field].to_string().contains(text);
            has("code", "OPEN_FILES_LOW") && has("subject", subject) && has("message", message)
        })
    });
}

#[test]
fn health_names_processes_that_are_short_or_out_of_files() {
    let mut cluster = start(small());
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("v")]).unwrap();
    let connect = |daemon, count| -> Vec<_> {
        (0..count).map(|_| TcpStream::connect(cluster.address(daemon)).unwrap()).collect()
    };
    let server = Daemon::Chunkserver(0);
    limit_files(&cluster, server, Some(open_files(&cluster, server) * 11 / 10));
    await_shortage(&cluster, "s1", "files");
    limit_files(&cluster, server, None);

    let nbd =
        || NbdClient::connect(cluster.address(gateway), "v", LIMIT).map_err(|e| e.to_string());
    let _clients: Vec<_> = (0..50).map(|_| wait_until("the export", LIMIT, nbd).unwrap()).collect();
    let name = format!("pid {}", cluster.pid(gateway).unwrap());
    limit_files(&cluster, gateway, Some(open_files(&cluster, gateway) + 8));
    await_shortage(&cluster, &name, "of at most");
    limit_files(&cluster, gateway, Some(8));
    await_shortage(&cluster, &name, "has run out");
    limit_files(&cluster, gateway, None);

    // These clients outnumber the leader's free and spare descriptors.
    limit_files(&cluster, META, Some(open_files(&cluster, META) + 8));
    let _waiting = connect(META, 50);
    await_shortage(&cluster, "m1", "has run out");
    limit_files(&cluster, META, None);
    await_output(&cluster, "health", |health| !health.to_string().contains("OPEN_FILES_LOW"));
    cluster.check_alive().unwrap();
}

#[test]
fn the_volumes_of_a_gateway_share_their_meta_connections() {
    let mut cluster = start(small());
    let loops = std::thread::available_parallelism().unwrap().get() as u64;
    let names: Vec<_> = (0..loops + 40).map(|index| format!("v{index}")).collect();
    for name in &names {
        cluster.create_volume(name, 1 << 20, 1, Durability::Sync).unwrap();
    }
    let before = open_files(&cluster, META);
    let exports: Vec<_> = names.iter().map(|name| ExportSpec::exclusive(name)).collect();
    let gateway = cluster.add_gateway(&exports).unwrap();
    for name in &names {
        let connect =
            || NbdClient::connect(cluster.address(gateway), name, LIMIT).map_err(|e| e.to_string());
        wait_until(name, LIMIT, connect).unwrap().read(0, &mut [0; 512]).unwrap();
    }
    let shared = wait_until("few connections", LIMIT, || {
        let added = open_files(&cluster, META).saturating_sub(before);
        (added < loops + 20).then_some(()).ok_or(format!("{added} more files"))
    });
    shared.unwrap();
}
