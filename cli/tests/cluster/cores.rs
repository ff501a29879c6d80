//! One volume on several threads: the work spreads, and data, flushes and fencing behave as on one thread.

use std::{
    fs,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, wait_until},
    nbd_client::NbdClient,
};
use tidewater_client::{BlockDeviceExt as _, Kind, Op, Open, Volume, blocking::Disk};
use tidewater_proto::rpc::Durability;

use crate::{
    migration::run,
    mounting::Stop,
    on_tls::reran_on_tls,
    scene::{IO_LIMIT, Scene, VOLUME, three_servers},
};

const WRITERS: usize = 4;
const REGION_BYTES: usize = 2 << 20;
/// One segment, so that all requests share one connection to a chunkserver.
const VOLUME_BYTES: u64 = (WRITERS * REGION_BYTES) as u64;

/// The CPU time of each I/O thread of a process, in clock ticks.
fn io_thread_ticks(pid: u32) -> Vec<u64> {
    let ticks = |task: fs::DirEntry| {
        let stat = fs::read_to_string(task.path().join("stat")).ok()?;
        let times = stat.split_once("(tw-io) ")?.1.split(' ').skip(11).take(2);
        Some(times.map(|ticks| ticks.parse::<u64>().expect("a number")).sum())
    };
    fs::read_dir(format!("/proc/{pid}/task")).expect("runs").flatten().filter_map(ticks).collect()
}

/// Waits until the process has `count` I/O threads, and at least two of them have done measurable work.
pub(crate) fn await_spread_work(pid: u32, count: usize) {
    let spread = wait_until("work on several I/O threads", IO_LIMIT, || {
        let ticks = io_thread_ticks(pid);
        let busy = ticks.iter().filter(|&&ticks| ticks >= 2).count();
        if ticks.len() == count && busy >= 2 { Ok(()) } else { Err(format!("{ticks:?}")) }
    });
    spread.unwrap();
}

/// An NBD connection or a library handle.
trait Client: Send {
    fn put(&mut self, offset: usize, data: &[u8]);
    fn get(&mut self, offset: usize, len: usize) -> Vec<u8>;
}

impl Client for NbdClient {
    fn put(&mut self, offset: usize, data: &[u8]) {
        self.write(offset as u64, data, false).expect("written");
    }

    fn get(&mut self, offset: usize, len: usize) -> Vec<u8> {
        let mut data = vec![0; len];
        self.read(offset as u64, &mut data).expect("read");
        data
    }
}

impl Client for Disk<Volume> {
    fn put(&mut self, offset: usize, data: &[u8]) {
        self.write_at(offset as u64, data.to_vec()).expect("written");
    }

    fn get(&mut self, offset: usize, len: usize) -> Vec<u8> {
        self.read_at(offset as u64, len as u32).expect("read").to_vec()
    }
}

/// Writes to each region of `model` through one client and reads through another, while the work spreads over the
/// three I/O threads of process `pid` and the segment's primary is killed. Returns the number of writes.
fn exercise<C: Client>(
    cluster: &mut Cluster,
    (volume, pid): (u64, u32),
    clients: [[C; 2]; WRITERS],
    model: &mut [u8],
) -> u64 {
    let stop = &AtomicBool::new(false);
    let writes = &[const { AtomicU64::new(0) }; WRITERS];
    let await_progress = || {
        for count in writes {
            let goal = count.load(Relaxed) + 10;
            let has_moved = || (count.load(Relaxed) >= goal).then_some(()).ok_or_else(String::new);
            wait_until("I/O to continue", IO_LIMIT, has_moved).unwrap();
        }
    };
    thread::scope(|scope| {
        let _stop = Stop(stop);
        for (index, (mut pair, region)) in
            clients.into_iter().zip(model.chunks_mut(REGION_BYTES)).enumerate()
        {
            scope.spawn(move || {
                let mut random = StdRng::seed_from_u64(index as u64);
                let start = index * REGION_BYTES;
                let range = |random: &mut StdRng| {
                    let len = [512, 4096, 4096, 192 << 10, 1 << 20][random.random_range(0..5)];
                    let at = random.random_range(0..=(REGION_BYTES - len) / 512) * 512;
                    at..at + len
                };
                while !stop.load(Relaxed) {
                    let written = range(&mut random);
                    for sector in region[written.clone()].chunks_mut(512) {
                        sector.fill(random.random());
                    }
                    pair[0].put(start + written.start, &region[written.clone()]);
                    for read in [written, range(&mut random)] {
                        let found = pair[1].get(start + read.start, read.len());
                        assert!(found == region[read.clone()], "{read:?} of region {index}");
                    }
                    pair.swap(0, 1);
                    writes[index].fetch_add(1, Relaxed);
                }
            });
        }
        await_progress();
        await_spread_work(pid, 3);
        let segment = cluster.segments(volume).expect("listed").remove(0);
        let primary = segment.members.iter().find(|member| member.replica == segment.primary);
        let primary = primary.expect("the primary is a member").server;
        cluster.kill(cluster.daemon_of(primary).expect("listed").expect("known")).expect("killed");
        await_progress();
    });
    writes.iter().map(|count| count.load(Relaxed)).sum()
}

fn spec() -> ClusterSpec {
    three_servers(VOLUME_BYTES)
}

#[test]
fn a_gateway_spreads_one_volume_over_threads_and_a_flush_covers_all_connections() {
    let mut scene = Scene::with_durability(spec(), VOLUME_BYTES, Durability::Flush);
    let gateway = scene.gateway;
    let mut model = vec![1; VOLUME_BYTES as usize];
    let mut nbd = scene.nbd();
    for (index, chunk) in model.chunks(1 << 20).enumerate() {
        nbd.put(index << 20, chunk);
    }
    let idle = io_thread_ticks(scene.cluster.pid(gateway).expect("runs"));
    assert!(idle.is_empty(), "by default, one request at a time needs no I/O thread");

    scene.cluster.stop(gateway).expect("stops");
    let file = scene.cluster.directory().join(format!("{gateway}.toml"));
    let text = fs::read_to_string(&file).expect("readable");
    fs::write(&file, format!("volume-threads = 4\n{text}")).expect("written");
    scene.cluster.restart(gateway).expect("starts");

    let mut flusher = scene.nbd();
    let pid = scene.cluster.pid(gateway).expect("runs");
    let clients = [(); WRITERS].map(|()| [scene.nbd(), scene.nbd()]);
    exercise(&mut scene.cluster, (scene.volume, pid), clients, &mut model);
    flusher.flush().expect("flushed");
    scene.cluster.kill_all().expect("killed");
    scene.cluster.start_all().expect("started");
    assert!(scene.nbd().get(0, model.len()) == model, "flushed writes were lost");
}

/// The run on TLS is also a process of its own, so no other test's I/O threads are counted.
#[test]
fn a_library_clone_spreads_over_threads_under_one_attachment() {
    if reran_on_tls() {
        return;
    }
    let mut cluster = Cluster::start(spec()).expect("starts");
    cluster.create_volume("image", VOLUME_BYTES, 3, Durability::Flush).expect("created");
    let open = |cluster: &Cluster, name: &str, options: Open| {
        cluster.block_on(cluster.control().volume(name).open(options)).expect("opens")
    };
    let mut model = vec![1; VOLUME_BYTES as usize];
    let image = open(&cluster, "image", Open::exclusive());
    cluster.block_on(image.write_at(0, model.clone())).expect("written");
    cluster.block_on(image.close()).expect("closed");
    run(&cluster, "snapshot create image@s").expect_code(0);
    run(&cluster, &format!("snapshot clone image@s {VOLUME}")).expect_code(0);

    let volume = open(&cluster, VOLUME, Open::exclusive().threads(4.try_into().expect("positive")));
    let clients =
        [(); WRITERS].map(|()| [(); 2].map(|()| Disk::new(volume.clone()).expect("a runtime")));
    let writes = exercise(&mut cluster, (volume.id(), std::process::id()), clients, &mut model);
    let counted = volume.stats().snapshot().into_iter().find(|of| of.op == Op::Write);
    assert_eq!(counted.expect("listed").count, writes);
    let attachments = run(&cluster, &format!("attach list {VOLUME}")).json();
    assert_eq!(attachments["items"].as_array().expect("a list").len(), 1);
    cluster.block_on(volume.flush()).expect("flushed");
    cluster.kill_all().expect("killed");
    cluster.start_all().expect("started");

    let successor = open(&cluster, VOLUME, Open::exclusive().take_over());
    let refused = cluster.block_on(volume.write_at(0, vec![9; 1 << 20])).expect_err("fenced");
    assert_eq!(refused.kind, Kind::Fenced);
    let found = cluster.block_on(successor.read_at(0, model.len() as u32)).expect("read");
    assert!(found == model, "flushed writes were lost");
}
