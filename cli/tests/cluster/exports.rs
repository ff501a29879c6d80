//! Export retries, configuration reloads and take-over after a gateway crash.

use std::{
    fs,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, ExportSpec, wait_until},
    nbd_client::{NbdClient, NbdError},
};
use tidewater_client::{BlockDeviceExt as _, Kind, Open};
use tidewater_proto::rpc::{Durability, GetVolumeRequest};

use crate::{
    binary::tidewater,
    migration::run,
    scene::{IO_LIMIT, three_servers},
};

const SIZE: u64 = 64 << 20;
/// A volume that cannot be attached is tried again every few seconds.
const LATER: Duration = Duration::from_secs(30);
/// Time for at least one more try.
const TRIED_AGAIN: Duration = Duration::from_secs(7);

fn create(cluster: &Cluster, volume: &str) {
    cluster.create_volume(volume, SIZE, 3, Durability::Sync).expect("created");
}

fn await_export(cluster: &Cluster, gateway: Daemon, export: &str) {
    let address = cluster.address(gateway);
    let connect = || NbdClient::connect(address, export, IO_LIMIT).map_err(|e| e.to_string());
    let mut nbd = wait_until("it is exported", LATER, connect).expect(export);
    nbd.write(0, &[1; 4096], false).expect("written");
}

/// Edits a gateway's file, and has the gateway read it.
fn read_again(cluster: &Cluster, gateway: Daemon, edit: impl FnOnce(String) -> String) {
    let file = cluster.directory().join(format!("{gateway}.toml"));
    let text = fs::read_to_string(&file).expect("there");
    fs::write(&file, edit(text)).expect("written");
    let pid = cluster.pid(gateway).expect("runs");
    let pid = Pid::from_raw(pid.cast_signed()).expect("not 0");
    kill_process(pid, Signal::HUP).expect("signalled");
}

#[test]
fn a_gateway_serves_available_volumes_and_adds_others_without_a_restart() {
    let mut cluster = Cluster::start(three_servers(SIZE)).expect("starts");
    create(&cluster, "early");
    let exports = ["late", "early"].map(ExportSpec::exclusive);
    let gateway = cluster.add_gateway(&exports).expect("one of them is there");
    await_export(&cluster, gateway, "early");
    let nameless = NbdClient::connect(cluster.address(gateway), "", IO_LIMIT);
    assert!(nameless.is_err(), "the default export would be ambiguous");
    for (export, cause) in [("late", "attach volume late"), ("unlisted", "no such export")] {
        let refusal = NbdClient::connect(cluster.address(gateway), export, IO_LIMIT).unwrap_err();
        assert!(refusal.to_string().contains(cause), "{refusal}");
    }
    create(&cluster, "late");
    await_export(&cluster, gateway, "late");

    create(&cluster, "added");
    // Also set `take-over = "own"`, so that the gateway can reattach after being killed.
    read_again(&cluster, gateway, |text| {
        let last = text.rfind("[[export]]").expect("there are exports");
        let added = text[last..].replace("\"early\"", "\"added\"");
        format!("{text}\n{added}").replace("\"never\"", "\"own\"")
    });
    await_export(&cluster, gateway, "added");

    cluster.kill(gateway).expect("killed");
    cluster.restart(gateway).expect("it takes over from itself");
    for export in ["early", "late", "added"] {
        await_export(&cluster, gateway, export);
    }
}

/// Take-over applies at start-up only, not to later holders or to the gateway's own attachments.
#[test]
fn a_gateway_fences_neither_later_holders_nor_its_own_attachments() {
    let mut cluster = Cluster::start(three_servers(SIZE)).expect("starts");
    create(&cluster, "early");
    let forced = |volume| ExportSpec { take_over: true, ..ExportSpec::exclusive(volume) };
    let first = cluster.add_gateway(&["late", "early"].map(forced)).expect("one of them is there");
    create(&cluster, "late");
    let second = ExportSpec { instance: "2".to_owned(), ..forced("late") };
    let second = cluster.add_gateway(&[second]).expect("it has the volume");
    let connect = |cluster: &Cluster, gateway, export| {
        NbdClient::connect(cluster.address(gateway), export, IO_LIMIT).expect("exported")
    };
    let mut clients = [connect(&cluster, first, "early"), connect(&cluster, second, "late")];

    let endpoints = cluster.endpoints().join(",");
    let renamed =
        tidewater(&["volume", "rename", "early", "renamed", "--force", "--endpoint", &endpoints]);
    assert_eq!(renamed.code, 0, "{}", renamed.stderr);
    read_again(&cluster, first, |text| text.replace("\"early\"", "\"renamed\""));
    let until = Instant::now() + TRIED_AGAIN;
    while Instant::now() < until {
        for client in &mut clients {
            client.write(0, &[2; 4096], true).expect("nobody is fenced");
        }
    }
}

fn await_withdrawn(cluster: &Cluster, gateway: Daemon, export: &str) {
    wait_until("the export to be withdrawn", LATER, || {
        match NbdClient::connect(cluster.address(gateway), export, IO_LIMIT) {
            Err(NbdError::Refused { .. }) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .expect(export);
}

#[test]
fn a_reload_removes_and_replaces_exports_and_leaves_the_others_alone() {
    let spec = ClusterSpec { chunkservers: 1, ..three_servers(SIZE) };
    let mut cluster = Cluster::start(spec).expect("starts");
    let create =
        |cluster: &Cluster, name, size| cluster.create_volume(name, size, 1, Durability::Sync);
    for name in ["other", "v"] {
        create(&cluster, name, SIZE).unwrap();
    }
    let gateway = cluster.add_gateway(&["other", "v"].map(ExportSpec::exclusive)).unwrap();
    let cluster = &cluster;
    let connect = |export| {
        let connect = || NbdClient::connect(cluster.address(gateway), export, IO_LIMIT);
        wait_until(export, LATER, || connect().map_err(|e| e.to_string())).unwrap()
    };
    let attachments = || run(cluster, "attach list v").json()["items"].as_array().unwrap().clone();
    let mut other = connect("other");
    let mut client = connect("v");

    // A removed export serves its connected client, and is detached when that client leaves.
    let mut both = String::new();
    read_again(cluster, gateway, |text| {
        both.clone_from(&text);
        text[..text.rfind("[[export]]").unwrap()].to_owned()
    });
    await_withdrawn(cluster, gateway, "v");
    await_withdrawn(cluster, gateway, "");
    client.write(0, &[1; 4096], true).expect("the client is undisturbed");
    drop(client);
    let detached = || if attachments().is_empty() { Ok(()) } else { Err("attached".to_owned()) };
    wait_until("the volume to be detached", LATER, detached).unwrap();

    // The name returns for another volume.
    run(cluster, "volume rm v --yes").expect_code(0);
    create(cluster, "v", 2 * SIZE).unwrap();
    read_again(cluster, gateway, |_| both.clone());
    assert_eq!(connect("v").size_bytes(), 2 * SIZE);

    // An idle export that is fenced is withdrawn, and returns only on a reload.
    run(cluster, &format!("attach detach {} --yes", attachments()[0]["session"])).expect_code(0);
    await_withdrawn(cluster, gateway, "v");
    read_again(cluster, gateway, |text| text);
    connect("v").write(0, &[2; 4096], true).unwrap();

    // Changed settings replace the attachment.
    read_again(cluster, gateway, |text| {
        let (first, last) = text.split_at(text.rfind("[[export]]").unwrap());
        first.to_owned() + &last.replace("exclusive", "read-only")
    });
    wait_until("a read-only export", LATER, || match connect("v").write(0, &[2; 4096], true) {
        Err(NbdError::Failed { errno: 1 }) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .unwrap();
    other.write(0, &[3; 4096], true).expect("the other export was never interrupted");
}

#[test]
fn a_restarted_gateway_serves_the_active_segments_while_another_is_down() {
    let spec = ClusterSpec { chunkservers: 2, ..three_servers(SIZE) };
    let mut cluster = Cluster::start(spec).expect("starts");
    let volume = cluster.create_volume("v", 8 * SIZE, 1, Durability::Sync).expect("created");
    let export = ExportSpec { take_over: true, ..ExportSpec::exclusive("v") };
    let gateway = cluster.add_gateway(&[export]).expect("exported");
    let address = cluster.address(gateway);
    let connect = || NbdClient::connect(address, "v", IO_LIMIT).expect("exported");
    let mut client = connect();
    for index in 0..8 {
        client.write(index * SIZE, &[1; 4096], true).expect("written");
    }
    let mut primaries = cluster.led(volume.id).expect("listed");
    let (server, inactive) = primaries.pop_first().expect("one primary");
    let (_, active) = primaries.pop_first().expect("another primary");

    for end in [Cluster::kill, Cluster::stop] {
        cluster.kill(server).expect("killed");
        end(&mut cluster, gateway).expect("ended");
        cluster.restart(gateway).expect("the gateway attaches the volume");
        client = connect();
        client.write(u64::from(active[0]) * SIZE, &[2; 4096], true).expect("written");

        cluster.restart(server).expect("restarted");
        let mut data = [0; 4096];
        client.read(u64::from(inactive[0]) * SIZE, &mut data).expect("read");
        assert_eq!(data, [1; 4096]);
        let is_ready = |cluster: &Cluster| {
            let request = GetVolumeRequest { name: "v".to_owned() };
            match cluster.block_on(cluster.control().get_volume(request)) {
                Ok(volume) if volume.attachments[0].ready => Ok(()),
                other => Err(format!("{other:?}")),
            }
        };
        cluster.await_condition("every segment's token", IO_LIMIT, is_ready).unwrap();
    }
}

#[test]
fn a_take_over_beside_an_inactive_segment_fences_the_running_holder_segment_by_segment() {
    let spec = ClusterSpec { chunkservers: 2, ..three_servers(SIZE) };
    let mut cluster = Cluster::start(spec).expect("starts");
    let volume = cluster.create_volume("v", 8 * SIZE, 1, Durability::Sync).expect("created");
    let open = |cluster: &Cluster, options: Open| {
        let options = options.io_timeout(IO_LIMIT);
        cluster.block_on(cluster.control().volume("v").open(options)).expect("attached")
    };
    let old = open(&cluster, Open::exclusive());
    for index in 0..8 {
        cluster.block_on(old.write_at(index * SIZE, vec![1; 4096])).expect("written");
    }
    let primaries = cluster.led(volume.id).expect("listed");
    let mut offsets = primaries.iter().map(|(&server, led)| (server, u64::from(led[0]) * SIZE));
    let (server, inactive) = offsets.next().expect("one primary");
    let (_, active) = offsets.next().expect("another primary");

    cluster.kill(server).expect("killed");
    let new = open(&cluster, Open::exclusive().take_over());
    let reader = open(&cluster, Open::read_only());
    cluster.block_on(new.write_at(active, vec![2; 4096])).expect("written");
    assert_eq!(cluster.block_on(reader.read_at(active, 4096)).expect("read"), vec![2; 4096]);
    let late = cluster.block_on(old.write_at(active, vec![9; 4096]));
    assert_eq!(late.expect_err("INV-FENCE").kind, Kind::Fenced);

    cluster.restart(server).expect("restarted");
    assert_eq!(cluster.block_on(new.read_at(inactive, 4096)).expect("read"), vec![1; 4096]);
    cluster.block_on(new.write_at(inactive, vec![3; 4096])).expect("written");
}
