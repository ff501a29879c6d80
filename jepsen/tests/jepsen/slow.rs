//! A live chunkserver with slow writes or reads loses its primaries and replicas quickly and without
//! flapping.
//!
//! The disks are backed by tmpfs, so that other I/O on the machine does not affect their latency. Clients
//! pause between requests to leave CPU time for the servers.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
    time::Duration,
};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tidewater_client::{Open, blocking, rpc};
use tidewater_jepsen::disk::{Access, Effect, FaultyDisk, Rule, RuleId, can_mount};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, ScratchDir, wait_until};

const METAS: usize = 3;
const SERVERS: usize = 5;
const REPLICAS: u32 = 3;
const SEGMENTS: u64 = 5;
const SEGMENT_BYTES: u64 = 4 << 20;
/// The minimum journal size, to save tmpfs memory.
const JOURNAL_BYTES: u64 = 24 << 20;
const BLOCK: u64 = 4096;
/// Write size when filling the volume.
const PIECE: usize = 512 << 10;
/// Large enough that the data exceeds the servers' caches.
const LARGE_SEGMENT_BYTES: u64 = 16 << 20;
/// Latency added to each access of the slow disk.
const DELAY: Duration = Duration::from_millis(300);
const SLOW_WRITES: Rule =
    Rule { access: Access::Write, class: None, effect: Effect::Delay(DELAY), one_in: 1 };
/// A smaller delay for detection-only tests: about ten times the peers' latency.
const MILD_DELAY: Duration = Duration::from_millis(15);
/// Pause between a client's requests.
const THINKS: Duration = Duration::from_millis(10);
/// How long a server must stay fast before its slow mark clears.
const HOLD: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_mins(1);

/// Stops the clients on drop, including when the test panics.
struct StopAtEnd<'a>(&'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// The number of acknowledged writes.
type Writes = AtomicU64;

/// Writes to one segment, one block after the other.
fn load(
    disk: &blocking::Disk<tidewater_client::Volume>,
    segment: u64,
    stop: &AtomicBool,
    to: &Writes,
) {
    let blocks = SEGMENT_BYTES / BLOCK;
    for number in 0.. {
        if stop.load(Relaxed) {
            return;
        }
        let at = segment * SEGMENT_BYTES + number * 7 % blocks * BLOCK;
        disk.write_at(at, vec![number as u8; BLOCK as usize]).expect("written");
        to.fetch_add(1, Relaxed);
        thread::sleep(THINKS);
    }
}

/// Reads blocks of one segment, each once.
fn read(disk: &blocking::Disk<tidewater_client::Volume>, segment: u64, stop: &AtomicBool) {
    let blocks = LARGE_SEGMENT_BYTES / BLOCK;
    for number in 0..blocks {
        if stop.load(Relaxed) {
            return;
        }
        let at = segment * LARGE_SEGMENT_BYTES + number * 7 % blocks * BLOCK;
        assert_eq!(disk.read_at(at, BLOCK as u32).expect("read")[..], [1; BLOCK as usize]);
        thread::sleep(THINKS);
    }
}

/// Asserts that clients do not wait for `disk`: 100 more writes are acknowledged while every write to it hangs.
/// Replaces the rule `slow` meanwhile, and returns its successor.
fn assert_not_awaited(disk: &FaultyDisk, slow: RuleId, writes: &Writes) -> RuleId {
    let hang = disk.add(Rule { effect: Effect::Hang, ..SLOW_WRITES });
    let delayed = disk.lift(slow);
    let before = writes.load(Relaxed);
    let progress =
        wait_until("more than 100 writes", LIMIT, || match writes.load(Relaxed) - before {
            101.. => Ok(()),
            count => Err(format!("{count} writes")),
        });
    let slow = disk.add(SLOW_WRITES);
    // Lift the rule before asserting, because a process blocked on its disk cannot exit.
    disk.lift(hang);
    assert!(delayed > 0, "the disk was used");
    progress.expect("clients make progress");
    slow
}

/// A tmpfs mount, unmounted on drop.
struct Memory(PathBuf);

impl Memory {
    fn mount(at: PathBuf) -> Self {
        fs::create_dir_all(&at).expect("writable");
        mount("tmpfs", &at, "tmpfs", MountFlags::empty(), None).expect("as root");
        Self(at)
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.0, UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", self.0.display());
        }
    }
}

/// A cluster on faulty disks and a client with an open volume. The field order is the required drop order.
struct Scene {
    disk: blocking::Disk<tidewater_client::Volume>,
    _client: blocking::Cluster,
    cluster: Cluster,
    disks: BTreeMap<Daemon, FaultyDisk>,
    volume: u64,
    _memory: Memory,
    _directory: ScratchDir,
}

impl Scene {
    /// Starts the default cluster, or returns `None` if faulty disks are unavailable.
    fn start(segment_bytes: u64) -> Option<Self> {
        Self::of(SERVERS, segment_bytes)
    }

    /// Starts a cluster with `servers` chunkservers.
    fn of(servers: usize, segment_bytes: u64) -> Option<Self> {
        if let Err(why) = can_mount() {
            tidewater_proto::testing::skip(&why);
            return None;
        }
        let directory = ScratchDir::create(None).expect("a disk");
        let memory = Memory::mount(directory.path().join("memory"));
        let disk = |(number, daemon): (u64, Daemon)| {
            let at = directory.path().join(format!("disk-{daemon}"));
            let beneath = memory.0.join(daemon.to_string());
            (daemon, FaultyDisk::mount(&at, &beneath, number).expect("mounted"))
        };
        let daemons = (0..METAS).map(Daemon::Meta).chain((0..servers).map(Daemon::Chunkserver));
        let disks: BTreeMap<_, _> = (0..).zip(daemons).map(disk).collect();
        let directories = disks.iter().map(|(daemon, disk)| (*daemon, disk.path().to_path_buf()));
        let cluster = Cluster::start(ClusterSpec {
            metas: METAS,
            chunkservers: servers,
            segment_bytes,
            journal_bytes: JOURNAL_BYTES,
            slow_hold: Some(HOLD),
            parent: Some(directory.path().to_path_buf()),
            folders: directories.collect(),
            ..ClusterSpec::default()
        })
        .expect("a cluster");
        let bytes = SEGMENTS * segment_bytes;
        let volume = cluster.create_volume("v", bytes, REPLICAS, rpc::Durability::Sync);
        let volume = volume.expect("made").id;
        let client = blocking::Cluster::connect(cluster.endpoints()).expect("connected");
        let disk = client.open("v", Open::exclusive()).expect("open");
        Some(Self {
            disk,
            _client: client,
            cluster,
            disks,
            volume,
            _memory: memory,
            _directory: directory,
        })
    }
}

/// The `server-slow` and `server-well` events in the audit log.
pub(crate) fn reported(cluster: &Cluster) -> Vec<String> {
    let request = rpc::ListEventsRequest { after_revision: 0, limit: 10_000 };
    let events = cluster.block_on(cluster.control().list_events(request)).expect("answered").events;
    let kinds = ["server-slow", "server-well"];
    let reported = events.into_iter().filter(|event| kinds.contains(&event.kind.as_str()));
    reported.map(|event| format!("{} {}", event.subject, event.kind)).collect()
}

#[test]
fn a_slow_server_has_no_primaries_or_replicas_until_it_recovers() {
    let Some(mut scene) = Scene::start(SEGMENT_BYTES) else { return };
    let Scene { disk, cluster, disks, volume, .. } = &mut scene;
    let disk = &*disk;
    let volume = *volume;
    let stop = AtomicBool::new(false);
    let writes = Writes::default();
    for segment in 0..SEGMENTS {
        disk.write_at(segment * SEGMENT_BYTES, vec![1; BLOCK as usize]).expect("written");
    }
    cluster.await_full_redundancy(volume, LIMIT).expect("whole");
    thread::scope(|scope| {
        for segment in 0..SEGMENTS {
            let stop = &stop;
            let writes = &writes;
            scope.spawn(move || load(disk, segment, stop, writes));
        }
        let _stop = StopAtEnd(&stop);
        under_load(disks, cluster, volume, &writes);
    });
}

fn holds_nothing(cluster: &Cluster, volume: u64, server: u64) -> Result<(), String> {
    let segments = cluster.segments(volume).map_err(|e| e.to_string())?;
    let held = segments.iter().filter(|s| s.members.iter().any(|m| m.server == server));
    let held: Vec<_> = held.map(|s| format!("#{} led by {}", s.index, s.primary)).collect();
    if held.is_empty() { Ok(()) } else { Err(held.join(", ")) }
}

#[test]
fn a_server_with_slow_reads_loses_its_primaries() {
    let Some(mut scene) = Scene::start(LARGE_SEGMENT_BYTES) else { return };
    for at in (0..SEGMENTS * LARGE_SEGMENT_BYTES).step_by(PIECE) {
        scene.disk.write_at(at, vec![1; PIECE]).expect("written");
    }
    // The segment that was written last would otherwise be read from memory.
    scene.cluster.destage().expect("destaged");
    is_left_out(&mut scene, (Access::Read, Effect::Delay(MILD_DELAY)), read);
}

#[test]
fn a_server_that_writes_ten_times_slower_than_its_peers_is_left_out() {
    is_left_out_whose_writes_have(Effect::Delay(MILD_DELAY));
}

#[test]
fn a_slow_server_without_a_spare_becomes_a_learner_and_delays_no_write() {
    let Some(mut scene) = Scene::of(REPLICAS as usize, SEGMENT_BYTES) else { return };
    let Scene { disk, cluster, disks, volume, .. } = &mut scene;
    let disk = &*disk;
    let volume = *volume;
    for segment in 0..SEGMENTS {
        disk.write_at(segment * SEGMENT_BYTES, vec![1; BLOCK as usize]).expect("written");
    }
    cluster.await_full_redundancy(volume, LIMIT).expect("whole");
    let daemon = cluster.busiest(volume).expect("answered").expect("a primary exists");
    let id = cluster.server(daemon).expect("known").address.expect("it has one").server;
    let rule = disks[&daemon].add(SLOW_WRITES);
    let stop = AtomicBool::new(false);
    let writes = Writes::default();
    let follows = |cluster: &Cluster| {
        let segments = cluster.segments(volume).map_err(|e| e.to_string())?;
        let is_aside = |s: &rpc::Segment| {
            s.members.len() == 2
                && s.learners.iter().any(|l| l.server == id && s.aside == [l.replica])
        };
        let others: Vec<_> = segments.iter().filter(|s| !is_aside(s)).collect();
        if others.is_empty() { Ok(()) } else { Err(format!("{others:?}")) }
    };
    let rule = thread::scope(|scope| {
        for segment in 0..SEGMENTS {
            let stop = &stop;
            let writes = &writes;
            scope.spawn(move || load(disk, segment, stop, writes));
        }
        let _stop = StopAtEnd(&stop);
        cluster
            .await_condition("the slow server to become a learner", LIMIT, follows)
            .expect("noticed");
        assert_not_awaited(&disks[&daemon], rule, &writes)
    });
    disks[&daemon].lift(rule);
    cluster.await_full_redundancy(volume, LIMIT).expect("a member again");
    assert_eq!(reported(cluster), [format!("s{id} server-slow"), format!("s{id} server-well")]);
}

#[test]
fn a_server_whose_disk_writes_hang_is_removed_from_its_sets() {
    is_left_out_whose_writes_have(Effect::Hang);
}

fn is_left_out_whose_writes_have(effect: Effect) {
    let Some(mut scene) = Scene::start(SEGMENT_BYTES) else { return };
    for segment in 0..SEGMENTS {
        scene.disk.write_at(segment * SEGMENT_BYTES, vec![1; BLOCK as usize]).expect("written");
    }
    is_left_out(&mut scene, (Access::Write, effect), |disk, segment, stop| {
        load(disk, segment, stop, &Writes::default());
    });
}

/// Slows the disk of the server with the most primaries under `load`, and asserts that it is excluded.
fn is_left_out(
    scene: &mut Scene,
    (access, effect): (Access, Effect),
    load: impl Fn(&blocking::Disk<tidewater_client::Volume>, u64, &AtomicBool) + Sync,
) {
    let Scene { disk, cluster, disks, volume, .. } = scene;
    let disk = &*disk;
    let volume = *volume;
    cluster.await_full_redundancy(volume, LIMIT).expect("whole");
    let daemon = cluster.busiest(volume).expect("answered").expect("a primary exists");
    let id = cluster.server(daemon).expect("known").address.expect("it has one").server;
    let slow = Rule { access, class: None, effect, one_in: 1 };
    let rule = disks[&daemon].add(slow);
    let stop = AtomicBool::new(false);
    let noticed = thread::scope(|scope| {
        for segment in 0..SEGMENTS {
            let load = &load;
            let stop = &stop;
            scope.spawn(move || load(disk, segment, stop));
        }
        let is_away = |cluster: &Cluster| holds_nothing(cluster, volume, id);
        let _stop = StopAtEnd(&stop);
        cluster.await_condition("the slow server to be excluded", LIMIT, is_away)
    });
    // The server is now idle but still slow, and must stay excluded.
    let whole = cluster.await_full_redundancy(volume, LIMIT);
    thread::sleep(HOLD + HOLD / 2);
    let held = holds_nothing(cluster, volume, id);
    let reported = reported(cluster);
    // Lift the rule before asserting, because a process blocked on its disk cannot exit.
    disks[&daemon].lift(rule);
    noticed.expect("noticed");
    whole.expect("spares took its place");
    assert!(held.is_ok(), "the server rejoined while still slow");
    assert_eq!(reported, [format!("s{id} server-slow")], "no flapping");
}

fn under_load(
    disks: &BTreeMap<Daemon, FaultyDisk>,
    cluster: &mut Cluster,
    volume: u64,
    writes: &Writes,
) {
    // Pick a server that is primary for some segments and secondary for others.
    let daemon = cluster.busiest(volume).expect("answered").expect("a primary exists");
    let id = cluster.server(daemon).expect("known").address.expect("it has one").server;
    let rule = disks[&daemon].add(SLOW_WRITES);
    let is_away = |cluster: &Cluster| holds_nothing(cluster, volume, id);
    cluster.await_condition("the slow server to be left out", LIMIT, is_away).expect("noticed");
    cluster.await_full_redundancy(volume, LIMIT).expect("spares took its place");
    let rule = assert_not_awaited(&disks[&daemon], rule, writes);
    assert!(is_away(cluster).is_ok(), "the server rejoined while still slow");
    assert_eq!(reported(cluster), [format!("s{id} server-slow")], "no flapping");
    disks[&daemon].lift(rule);
    wait_until("the mark to go", LIMIT, || match cluster.server(daemon) {
        Ok(server) if !server.slow => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .expect("fast again");
}
