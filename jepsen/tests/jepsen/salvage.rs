//! After a power cut on disks that ignored syncs, every replica detects data loss. The segment stays offline
//! until an operator salvages it.

use std::time::Duration;

use tidewater_client::{Open, blocking, rpc};
use tidewater_jepsen::disk::{Access, Class, Effect, FaultyDisk, Keep, Rule, can_mount};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, ScratchDir};

const SERVERS: usize = 3;
const BLOCK: usize = 4096;
const BLOCKS: u64 = 512;
/// Enough overwrites to wrap the minimum-size journals.
const ROUNDS: u8 = 24;
const LIMIT: Duration = Duration::from_mins(1);

fn write_all(disk: &blocking::Disk<tidewater_client::Volume>, value: u8) {
    // Use small writes, because writes of 64 KiB and more bypass the journal.
    const PIECE: u64 = 15;
    for first in (0..BLOCKS).step_by(PIECE as usize) {
        let data = vec![value; PIECE.min(BLOCKS - first) as usize * BLOCK];
        disk.write_at(first * BLOCK as u64, data).expect("written");
    }
}

/// Waits until the segment is inactive with a single remaining member.
fn last_replica(cluster: &mut Cluster, volume: u64) -> rpc::Segment {
    let alone = |cluster: &Cluster| {
        let segments = cluster.segments(volume).map_err(|error| error.to_string())?;
        let [segment] = &segments[..] else { return Err(format!("{segments:?}")) };
        let is_alone = segment.members.len() == 1 && segment.active_epoch != Some(segment.epoch);
        if is_alone { Ok(segment.clone()) } else { Err(format!("{segment:?}")) }
    };
    cluster.await_condition("replicas to report data loss", LIMIT, alone).expect("they do")
}

#[test]
fn data_left_by_lying_disks_is_served_once_an_operator_accepts_it() {
    if let Err(why) = can_mount() {
        tidewater_proto::testing::skip(&why);
        return;
    }
    let directory = ScratchDir::create(None).expect("a disk");
    let mount = |number: usize| {
        FaultyDisk::mount_below(directory.path(), number, number as u64).expect("mounted")
    };
    let disks: Vec<_> = (0..SERVERS).map(mount).collect();
    let directories = disks.iter().map(|disk| disk.path().to_path_buf());
    let mut cluster = Cluster::start(ClusterSpec {
        metas: 1,
        chunkservers: SERVERS,
        parent: Some(directory.path().to_path_buf()),
        folders: (0..).map(Daemon::Chunkserver).zip(directories).collect(),
        ..ClusterSpec::for_tests()
    })
    .expect("a cluster");
    let bytes = BLOCKS * BLOCK as u64;
    let volume = cluster.create_volume("v", bytes, 3, rpc::Durability::Sync).expect("made").id;
    let client = blocking::Cluster::connect(cluster.endpoints()).expect("connected");
    let disk = client.open("v", Open::exclusive()).expect("open");
    write_all(&disk, 1);
    let lie =
        Rule { access: Access::Sync, class: Some(Class::Journal), effect: Effect::Lie, one_in: 1 };
    for disk in &disks {
        disk.add(lie);
    }
    (2..=ROUNDS).for_each(|value| write_all(&disk, value));

    disks.iter().for_each(FaultyDisk::freeze);
    let servers: Vec<_> = (0..SERVERS).map(Daemon::Chunkserver).collect();
    cluster.begin_kill(&servers).expect("signalled");
    disks.iter().for_each(FaultyDisk::let_go);
    for (daemon, disk) in servers.iter().zip(&disks) {
        cluster.kill(*daemon).expect("gone");
        disk.cut(Keep::None).expect("cut");
        disk.heal();
    }
    for daemon in servers {
        cluster.launch(daemon).expect("it starts");
    }
    let segment = last_replica(&mut cluster, volume);

    let force = |damaged| {
        let keep_server = segment.members[0].server;
        let segments = vec![rpc::ForceOrder { volume, index: 0, keep_server }];
        let request = rpc::ForceSegmentsRequest { segments, damaged, ..Default::default() };
        cluster.block_on(cluster.control().force_segments(request))
    };
    force(false).expect_err("it has lost something");
    force(true).expect("what is left is served");
    let found = disk.read_at(0, bytes as u32).expect("all of it is readable");
    let blocks = found.chunks(BLOCK).map(|block| (block[0], block.iter().all(|b| *b == block[0])));
    let (values, whole): (Vec<u8>, Vec<bool>) = blocks.unzip();
    assert!(whole.iter().all(|whole| *whole), "blocks are whole");
    assert!(values.iter().all(|value| (1..=ROUNDS).contains(value)), "{values:?}");
    assert!(values.iter().any(|value| *value < ROUNDS), "nothing was lost: the disks did not lie");
    write_all(&disk, ROUNDS + 1);
    cluster
        .await_full_redundancy(volume, LIMIT)
        .expect("replicas are rebuilt from the salvaged one");
}
