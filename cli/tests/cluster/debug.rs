//! Offline verification and metadata reconstruction, using the commands from the manual.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use serde_json::Value;
use tidewater_cli::{
    harness::{ClusterSpec, Daemon, ExportSpec, wait_until},
    nbd_client::NbdClient,
};

use crate::{
    binary::tidewater,
    on_tls::reran_on_tls,
    operations::{CHECK, REBUILD, section},
    scene::{HEAL_LIMIT, IO_LIMIT, Scene, three_servers},
    shell::Shell,
    tool::have,
};

const MIB: u64 = 1 << 20;
const SEGMENT_BYTES: u64 = 16 * MIB;
const VOLUME_BYTES: u64 = 96 * MIB;
const SERVERS: usize = 3;
const BLOCK: usize = 4096;
const UNHEALTHY: i32 = 6;
const CONFLICT: i32 = 4;
const NOT_FOUND: i32 = 3;

fn servers() -> impl Iterator<Item = Daemon> {
    (0..SERVERS).map(Daemon::Chunkserver)
}

fn directory(scene: &Scene, daemon: Daemon) -> PathBuf {
    scene.cluster.directory().join(daemon.to_string())
}

/// Runs `verify-store`, checks the exit code and returns the report.
fn verify(directory: &Path, code: i32) -> Value {
    let directory = directory.to_str().expect("UTF-8");
    tidewater(&["debug", "verify-store", directory, "-o", "json"]).expect_code(code).json()
}

/// Runs `verify-meta`, checks the exit code and returns the report.
fn verify_meta(directory: &Path, code: i32) -> Value {
    let directory = directory.to_str().expect("UTF-8");
    tidewater(&["debug", "verify-meta", directory, "-o", "json"]).expect_code(code).json()
}

fn metas(scene: &Scene) -> impl Iterator<Item = Daemon> + use<> {
    (0..scene.cluster.spec().metas).map(Daemon::Meta)
}

/// The write-ahead log of a meta node's database that was written last.
fn newest_log(directory: &Path) -> PathBuf {
    let files = fs::read_dir(directory.join("db")).expect("a database").flatten();
    let logs =
        files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|e| e == "log"));
    logs.max().expect("a write-ahead log")
}

/// The commands of a section of the page, for a cluster's directory.
fn shown(title: &str, scene: &Scene) -> Vec<String> {
    let directory = scene.cluster.directory().to_str().expect("UTF-8").to_owned();
    section(title).iter().map(|text| ours(text, &directory)).collect()
}

/// A command with the directories of a cluster instead of those of the page.
fn ours(text: &str, directory: &str) -> String {
    text.replace("/var/lib/tidewater/c", &format!("{directory}/chunkserver-"))
        .replace("/var/lib/tidewater/m", &format!("{directory}/m"))
        .replace("/backup/", &format!("{directory}/"))
}

/// Verifies every chunk of the volume.
fn check(nbd: &mut NbdClient) {
    let mut back = vec![0; MIB as usize];
    for number in 0..VOLUME_BYTES / MIB {
        nbd.read(number * MIB, &mut back).expect("read");
        assert!(back == chunk(number), "wrong bytes in chunk {number}");
    }
}

/// Test data unique to chunk `number`.
fn chunk(number: u64) -> Vec<u8> {
    let words = (0..MIB / 8).map(|word| (number << 32 | word).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    words.flat_map(u64::to_le_bytes).collect()
}

/// Fills a fully replicated volume, then rewrites part of every second chunk with small writes.
fn full() -> (Scene, NbdClient) {
    let mut scene =
        Scene::start(ClusterSpec { metas: 3, ..three_servers(SEGMENT_BYTES) }, VOLUME_BYTES);
    let mut nbd = scene.nbd();
    for number in 0..VOLUME_BYTES / MIB {
        nbd.write(number * MIB, &chunk(number), false).expect("written");
    }
    for number in (0..VOLUME_BYTES / MIB).step_by(2) {
        for (at, piece) in (0..).step_by(BLOCK).zip(chunk(number).chunks(BLOCK)).take(8) {
            nbd.write(number * MIB + at, piece, false).expect("written again");
        }
    }
    nbd.flush().expect("flushed");
    scene.await_full_redundancy();
    (scene, nbd)
}

#[test]
fn the_directories_of_a_killed_cluster_are_clean_and_a_corrupt_byte_is_found() {
    if reran_on_tls() {
        return;
    }
    let (mut scene, _nbd) = full();
    let running = directory(&scene, Daemon::Chunkserver(0));
    let running = running.to_str().expect("UTF-8").to_owned();
    let refused = tidewater(&["debug", "verify-store", &running, "-o", "json"]);
    assert_eq!(refused.expect_code(CONFLICT).error()["code"], "Conflict");
    scene.cluster.kill_all().expect("killed");

    let meta = directory(&scene, Daemon::Meta(0));
    for (verb, other) in
        [("verify-store", meta.to_str().expect("UTF-8")), ("verify-meta", &running)]
    {
        tidewater(&["debug", verb, other]).expect_code(NOT_FOUND);
    }
    let states: BTreeSet<_> = metas(&scene)
        .map(|meta| verify_meta(&directory(&scene, meta), 0))
        .map(|report| (report["applied"].as_u64(), report["stateHash"].to_string()))
        .collect();
    let applied: BTreeSet<_> = states.iter().map(|(applied, _)| applied).collect();
    assert!(applied.iter().all(|applied| **applied > Some(0)), "{states:?}");
    assert_eq!(applied.len(), states.len(), "nodes at one index have one state: {states:?}");
    for server in servers() {
        let report = verify(&directory(&scene, server), 0);
        let copies = report["copies"].as_array().expect("a list");
        assert_eq!(copies.len() as u64, VOLUME_BYTES / SEGMENT_BYTES, "{report:#}");
        assert!(copies.iter().all(|replica| replica["state"] == "whole"), "{report:#}");
    }
    let mut printed = String::new();
    for text in shown(CHECK, &scene) {
        let text = text.replace("/m1", "/meta-1");
        let words: Vec<_> = text.split_whitespace().skip(1).collect();
        printed += &tidewater(&words).expect_code(0).stdout;
    }
    crate::transcript::assert_current(&[CHECK], &printed);

    // After a restart and another kill, all data must still be in slots or in the journal.
    scene.cluster.start_all().expect("started");
    scene.await_full_redundancy();
    let server = Daemon::Chunkserver(1);
    let slots = directory(&scene, server).join("d0/slots");
    let stored = || slots.metadata().map(|meta| meta.len()).unwrap_or_default();
    wait_until("something in the slots", HEAL_LIMIT, || match stored() {
        bytes if bytes > 2 * MIB => Ok(()),
        bytes => Err(format!("{bytes} bytes")),
    })
    .expect("chunks are stored");
    // The second half of each meta node's write-ahead log must hold entries that the node has acknowledged.
    for index in 0..30 {
        scene
            .cluster
            .create_volume(
                &format!("filler-{index}"),
                MIB,
                3,
                tidewater_proto::rpc::Durability::Sync,
            )
            .expect("created");
    }
    scene.cluster.kill_all().expect("killed");
    let before = verify(&directory(&scene, server), 0);
    assert!(before["blocks"].as_u64() > Some(0), "{before:#}");

    // Corrupt slots one by one until reaching a slot that the catalog references.
    let file = OpenOptions::new().read(true).write(true).open(&slots).expect("a file");
    let found = (1..stored() / MIB).find_map(|place| {
        let at = place * MIB + 99;
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("read");
        file.write_all_at(&[!byte[0]], at).expect("damaged");
        let directory = directory(&scene, server);
        let directory = directory.to_str().expect("UTF-8");
        let ran = tidewater(&["debug", "verify-store", directory, "-o", "json"]);
        if ran.code == 0 {
            return None;
        }
        Some((place - 1, ran.expect_code(UNHEALTHY).json()))
    });
    let (slot, report) = found.expect("a slot in use");
    let finding = &report["firstFindings"][0];
    let message = finding["message"].as_str().expect("a text");
    assert!(message.contains(&format!("in slot {slot} of device")), "{report:#}");
    assert_eq!(report["findings"], 1, "{report:#}");
    let text =
        tidewater(&["debug", "verify-store", directory(&scene, server).to_str().expect("UTF-8")]);
    let text = text.expect_code(UNHEALTHY).stdout;
    assert!(text.contains(finding["code"].as_str().expect("a text")), "{text}");

    let meta = directory(&scene, Daemon::Meta(0));
    let log = newest_log(&meta);
    let mut bytes = fs::read(&log).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&log, bytes).expect("damaged");
    let report = verify_meta(&meta, UNHEALTHY);
    assert_eq!(report["firstFindings"][0]["code"], "META_ROLLED_BACK", "{report:#}");
}

#[test]
fn a_cluster_without_metadata_and_backup_is_rebuilt_from_its_chunkservers_directories() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let (mut scene, _) = full();
    let known = scene.cluster.segments(scene.volume).expect("listed");
    scene.cluster.kill_all().expect("killed");
    for server in servers() {
        verify(&directory(&scene, server), 0);
    }
    for meta in (0..scene.cluster.spec().metas).map(Daemon::Meta) {
        fs::remove_dir_all(directory(&scene, meta)).expect("removed");
    }
    let mut shell = Shell::new(scene.cluster.directory());
    let addresses = scene.cluster.endpoints().to_vec();
    shell.set("TIDEWATER_ENDPOINT", addresses.join(","));
    let partial = "tidewater debug rebuild-table --out partial $(grep -L '\"server\": 2' */identity.json | xargs dirname)";
    assert_eq!(shell.code_of(partial), Some(2), "{}", shell.printed());
    assert!(shell.printed().contains("add --without s2"), "{}", shell.printed());
    shell.run(&format!("{partial} --without s2"));

    let commands = shown(REBUILD, &scene);
    let mut commands = commands.iter().map(|text| text.replace("127.0.0.1:7401", &addresses[0]));
    for _ in 0..2 {
        shell.run(&commands.next().expect("rebuild-table, then restore"));
    }
    let _meta = shell.start(&commands.next().expect("run"));
    for server in servers() {
        scene.cluster.launch(server).expect("started");
    }
    wait_until("the volume is known again", HEAL_LIMIT, || {
        let now = scene.cluster.segments(scene.volume).map_err(|e| e.to_string())?;
        let active = now.iter().all(|segment| segment.active_epoch == Some(segment.epoch));
        if active && now.len() == known.len() { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .expect("all segments serve");
    scene.await_full_redundancy();
    let now = scene.cluster.segments(scene.volume).expect("listed");
    for (before, now) in known.iter().zip(&now) {
        let raised = now.epoch > before.epoch && now.token > before.token;
        assert!(raised && now.replicas == 3, "{before:?} became {now:?}");
    }
    shell.run(&commands.next().expect("rename"));
    let name = "prod/db-01";
    let gateway = scene.cluster.add_gateway(&[ExportSpec::exclusive(name)]).expect("a gateway");
    let address = scene.cluster.address(gateway);
    let mut nbd = NbdClient::connect(address, name, IO_LIMIT).expect("accepts");
    check(&mut nbd);
    nbd.write(0, &chunk(0), true).expect("written");
    check(&mut nbd);
    assert_eq!(commands.next(), None);
}
