//! The planner learns the capacity of slow devices whose limit it does not know, and relieves one that saturates.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use tidewater_client::{Open, blocking, rpc};
use tidewater_jepsen::disk::{Access, Effect, FaultyDisk, Rule, can_mount};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, ScratchDir, wait_until};

const SERVERS: usize = 3;
const SEGMENTS: u64 = 6;
const SEGMENT_BYTES: u64 = 4 << 20;
/// Too long for the block cache, so every read reaches the device.
const READ_BYTES: u64 = 64 << 10;
const DELAY: Duration = Duration::from_millis(50);
/// Far more than the reads that a server runs at once.
const READERS: u64 = 96;
const LIMIT: Duration = Duration::from_mins(2);

type Disk = blocking::Disk<tidewater_client::Volume>;

/// Stops the readers on drop, including when the test panics.
struct StopAtEnd<'a>(&'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Reads all segments in turn, and checks the data.
fn read(disk: &Disk, first: u64, pause: Duration, stop: &AtomicBool) {
    for number in (first..).take_while(|_| !stop.load(Relaxed)) {
        let segment = number % SEGMENTS;
        let piece = number * 7 % (SEGMENT_BYTES / READ_BYTES);
        let data = disk.read_at(segment * SEGMENT_BYTES + piece * READ_BYTES, READ_BYTES as u32);
        assert!(data.expect("read").iter().all(|&byte| u64::from(byte) == segment + 1));
        thread::sleep(pause);
    }
}

#[test]
fn a_slow_device_is_measured_before_its_overload_and_then_sheds_primaries() {
    if let Err(why) = can_mount() {
        tidewater_proto::testing::skip(&why);
        return;
    }
    let directory = ScratchDir::create(None).expect("a disk");
    let mount = |index: usize| {
        let [at, beneath] =
            ["disk", "beneath"].map(|n| directory.path().join(format!("{n}-{index}")));
        (
            Daemon::Chunkserver(index),
            FaultyDisk::mount(&at, &beneath, index as u64).expect("mounted"),
        )
    };
    let disks: BTreeMap<_, _> = (0..SERVERS).map(mount).collect();
    let mut cluster = Cluster::start(ClusterSpec {
        metas: 1,
        chunkservers: SERVERS,
        segment_bytes: SEGMENT_BYTES,
        parent: Some(directory.path().to_path_buf()),
        folders: disks.iter().map(|(daemon, disk)| (*daemon, disk.path().to_path_buf())).collect(),
        ..ClusterSpec::for_tests().with_planner()
    })
    .expect("a cluster");
    let volume = cluster.create_volume("v", SEGMENTS * SEGMENT_BYTES, 3, rpc::Durability::Sync);
    let volume = volume.expect("created").id;
    let client = blocking::Cluster::connect(cluster.endpoints()).expect("connected");
    let disk = client.open("v", Open::exclusive()).expect("open");
    for at in (0..SEGMENTS * SEGMENT_BYTES).step_by(1 << 20) {
        disk.write_at(at, vec![(at / SEGMENT_BYTES + 1) as u8; 1 << 20]).expect("written");
    }
    cluster.await_full_redundancy(volume, LIMIT).expect("replicated");
    let control = cluster.control();
    let busy = cluster.server_run(Daemon::Chunkserver(0)).unwrap().server;
    for index in 0..SEGMENTS as u32 {
        let request =
            rpc::MovePrimaryRequest { volume, index, to_server: busy, ..Default::default() };
        cluster.block_on(control.move_primary(request)).expect("handed over");
    }
    for disk in disks.values() {
        disk.add(Rule {
            access: Access::Read,
            class: None,
            effect: Effect::Delay(DELAY),
            one_in: 1,
        });
    }
    let settings =
        rpc::SetPredictSettingsRequest { interval_ms: Some(1_000), ..Default::default() };
    cluster.block_on(control.set_predict_settings(settings)).expect("set");
    let decisions = || cluster.block_on(control.list_decisions(rpc::Empty {})).unwrap().decisions;

    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let (disk, stop, _guard) = (&disk, &stop, StopAtEnd(&stop));
        scope.spawn(move || read(disk, 0, 3 * DELAY, stop));
        wait_until("a measured capacity", LIMIT, || {
            let status = cluster.block_on(control.get_predict_status(rpc::Empty {})).unwrap();
            let mut servers = status.servers.iter().filter(|server| server.server == busy);
            // The tier suggests 100,000 requests per second.
            let is_measured =
                servers.any(|s| s.capacity_source == "measured" && s.capacity < 200.0);
            is_measured.then_some(()).ok_or(format!("{status:?}"))
        })
        .unwrap();
        assert_eq!(decisions(), [], "a light load causes no move");

        for reader in 1..=READERS {
            scope.spawn(move || read(disk, reader * 11, Duration::ZERO, stop));
        }
        let settled = wait_until("a settled handover", LIMIT, || {
            let found = decisions().into_iter().find(|decision| decision.after.is_some());
            found.ok_or_else(|| {
                format!("{:?}", cluster.block_on(control.get_predict_status(rpc::Empty {})))
            })
        })
        .unwrap();
        assert_eq!((&settled.action[..], &settled.reason[..]), ("handover", "reactive"));
        assert_eq!(
            (settled.bytes, settled.migration, &settled.sources[..]),
            (0, None, &[busy][..])
        );
        // Either loop may decide first. The planning loop acts on the demand, which can exceed the measured utilisation.
        assert!(settled.explanation.as_ref().unwrap().source_utilisation > 0.8, "{settled:?}");
        // The light load keeps the device busy for at most a quarter of the time.
        assert!(settled.before.unwrap().utilisation > Some(0.5), "{settled:?}");
        let targets: BTreeSet<_> = decisions().into_iter().flat_map(|d| d.targets).collect();
        assert!(targets.len() >= 2, "{:?}", decisions());
    });
}
