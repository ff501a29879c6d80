//! Corrupt blocks are never returned to clients. Reads and the scrub repair them from another replica.

use std::{
    fs::OpenOptions,
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, wait_until},
    nbd_client::NbdClient,
};

use crate::{
    health::await_finding,
    observe::metric,
    scene::{HEAL_LIMIT, Scene, three_servers},
};

const MIB: u64 = 1 << 20;
const VOLUME_BYTES: u64 = 48 * MIB;
const SERVERS: usize = 3;
const BLOCK: usize = 4096;
/// The block of each chunk that is damaged.
const DAMAGED_AT: u64 = 7 * BLOCK as u64;
const DAMAGED_CHUNKS: u64 = 12;

/// A volume full of random bytes.
fn full(scrub_bytes_per_second: u64) -> (Scene, NbdClient, Vec<u8>) {
    let spec = ClusterSpec {
        scrub_bytes_per_second: Some(scrub_bytes_per_second),
        ..three_servers(16 * MIB)
    };
    let scene = Scene::start(spec, VOLUME_BYTES);
    let mut nbd = scene.nbd();
    let mut data = vec![0; VOLUME_BYTES as usize];
    StdRng::seed_from_u64(11).fill_bytes(&mut data);
    for (at, chunk) in (0..).step_by(MIB as usize).zip(data.chunks(MIB as usize)) {
        nbd.write(at, chunk, false).expect("written");
    }
    scene.cluster.destage().expect("destaged");
    (scene, nbd, data)
}

fn servers() -> impl Iterator<Item = Daemon> {
    (0..SERVERS).map(Daemon::Chunkserver)
}

/// A server's slot files, one per device.
pub(crate) fn slots(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for entry in directory.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            all.extend(slots(&path)?);
        } else if path.file_name().is_some_and(|name| name == "slots") {
            all.push(path);
        }
    }
    Ok(all)
}

/// Finds the file and offset at which a server stores `block`.
fn find(cluster: &Cluster, server: Daemon, block: &[u8]) -> (PathBuf, u64) {
    let directory = cluster.directory().join(server.to_string());
    for path in slots(&directory).expect("a directory") {
        let Ok(file) = OpenOptions::new().read(true).open(&path) else { continue };
        let mut buffer = vec![0; MIB as usize];
        let mut at = 0;
        while let Ok(read @ 1..) = file.read_at(&mut buffer, at) {
            let found = buffer[..read].chunks_exact(BLOCK).position(|stored| stored == block);
            if let Some(index) = found {
                return (path, at + (index * BLOCK) as u64);
            }
            at += read as u64;
        }
    }
    panic!("{server} does not have the block");
}

/// Corrupts one byte of a stored block and returns the block's file and offset.
pub(crate) fn damage(cluster: &Cluster, server: Daemon, block: &[u8]) -> (PathBuf, u64) {
    let (path, at) = find(cluster, server, block);
    let file = OpenOptions::new().write(true).open(&path).expect("a file");
    file.write_all_at(&[!block[99]], at + 99).expect("damaged");
    file.sync_all().expect("on the disk");
    (path, at)
}

fn damaged_block(data: &[u8], chunk: u64) -> &[u8] {
    &data[(chunk * MIB + DAMAGED_AT) as usize..][..BLOCK]
}

fn repaired(cluster: &Cluster) -> u64 {
    servers().map(|server| metric(cluster, server, "tidewater_mended_blocks_total") as u64).sum()
}

fn check(nbd: &mut NbdClient, data: &[u8], chunk: u64) {
    let mut back = vec![0; MIB as usize];
    nbd.read(chunk * MIB, &mut back).expect("read");
    assert!(back == data[(chunk * MIB) as usize..][..back.len()], "wrong bytes in chunk {chunk}");
}

#[test]
fn a_read_repairs_a_corrupt_block() {
    let (scene, mut nbd, data) = full(0);
    // Corrupt two of three replicas, so that some repairs first ask a peer that is also corrupt.
    for chunk in 0..DAMAGED_CHUNKS {
        for i in [0, 1] {
            let server = Daemon::Chunkserver((chunk as usize + i) % SERVERS);
            damage(&scene.cluster, server, damaged_block(&data, chunk));
        }
    }
    for chunk in 0..DAMAGED_CHUNKS {
        check(&mut nbd, &data, chunk);
    }
    wait_until("the repair to be counted", HEAL_LIMIT, || match repaired(&scene.cluster) {
        0 => Err("none yet".to_owned()),
        _ => Ok(()),
    })
    .expect("repaired");
    let given_up = |server| metric(&scene.cluster, server, "tidewater_rotten_given_up_total");
    assert!(servers().all(|server| given_up(server) == 0.0), "one copy always had the right bytes");
    nbd.disconnect().expect("disconnected");
}

#[test]
fn the_scrub_repairs_corrupt_blocks_that_nobody_reads() {
    let (scene, mut nbd, data) = full(512 * MIB);
    let places: Vec<_> = (0..DAMAGED_CHUNKS)
        .map(|chunk| {
            let server = Daemon::Chunkserver(chunk as usize % SERVERS);
            (chunk, damage(&scene.cluster, server, damaged_block(&data, chunk)))
        })
        .collect();
    wait_until("the scrub to repair all blocks", HEAL_LIMIT, || {
        for (chunk, (path, at)) in &places {
            let mut stored = vec![0; BLOCK];
            let file = OpenOptions::new().read(true).open(path).map_err(|e| e.to_string())?;
            file.read_exact_at(&mut stored, *at).map_err(|e| e.to_string())?;
            if stored != damaged_block(&data, *chunk) {
                return Err(format!("chunk {chunk} is wrong still"));
            }
        }
        match repaired(&scene.cluster) {
            blocks if blocks >= DAMAGED_CHUNKS => Ok(()),
            blocks => Err(format!("only {blocks} have been counted")),
        }
    })
    .expect("repaired, and counted");
    for chunk in 0..DAMAGED_CHUNKS {
        check(&mut nbd, &data, chunk);
    }
    nbd.disconnect().expect("disconnected");
}

#[test]
fn a_disk_with_many_corrupt_chunks_is_reported_as_failing() {
    let (scene, _nbd, data) = full(512 * MIB);
    let [occasional, failing] = [0, 1].map(Daemon::Chunkserver);
    // Many blocks of one chunk count once.
    for block in data.chunks(BLOCK).take(20) {
        damage(&scene.cluster, occasional, block);
    }
    wait_until("the scrub to repair the chunk", HEAL_LIMIT, || match repaired(&scene.cluster) {
        20.. => Ok(()),
        blocks => Err(format!("only {blocks} blocks have been counted")),
    })
    .expect("repaired");
    for chunk in 0..16 {
        damage(&scene.cluster, failing, damaged_block(&data, chunk));
    }
    let finding = await_finding(&scene.cluster, "DEVICE_FAILING");
    assert!(finding.contains("corrupt or unreadable blocks"), "{finding}");
    assert!(finding.contains("host h2"), "{finding}");
    let health = crate::migration::run(&scene.cluster, "health").stdout;
    assert!(!health.contains("host h1"), "{health}");
}
