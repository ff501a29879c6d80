//! Long runs with initiators that others have written.

use std::{
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, binary, wait_until},
    nbd_client::NbdClient,
};
use tidewater_proto::iscsi;

use super::{SEGMENT_BYTES, Stage, TARGET};
use crate::{
    markdown::root,
    shell::{LIMIT, Shell},
    tool::{can_mount, file, run},
};

const KILLS: usize = 50;
const SWITCHOVERS: usize = 20;
const WRITERS: u64 = 4;
/// Each writer keeps overwriting its own small range, so that a late copy of a write would replace a newer one.
const RANGE_BYTES: usize = 256 << 10;

/// What the writers have achieved since the last fault.
#[derive(Default)]
struct Progress {
    writes: [AtomicU64; WRITERS as usize],
    longest: Mutex<Duration>,
    is_over: AtomicBool,
}

impl Progress {
    /// Waits until each writer has completed some more writes. Returns the longest request since the last call.
    fn await_resumed(&self) -> Duration {
        for writes in &self.writes {
            let wanted = writes.load(Relaxed) + 10;
            let resumed = || (writes.load(Relaxed) >= wanted).then_some(()).ok_or_else(String::new);
            wait_until("writes to resume", LIMIT, resumed).expect("resumed");
        }
        std::mem::take(&mut self.longest.lock().expect("not poisoned"))
    }
}

/// Ends the writers also if the test fails.
struct Finish<'a>(&'a Progress);

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Relaxed);
    }
}

/// Writes random sectors, and compares the whole range with its model after each write.
fn write_and_check(server: SocketAddr, writer: u64, seed: u64, progress: &Progress) {
    let mut nbd = NbdClient::connect(server, TARGET, LIMIT).expect("QEMU accepts");
    let mut random = StdRng::seed_from_u64(seed + writer);
    let base = writer * SEGMENT_BYTES;
    let mut model = vec![0; RANGE_BYTES];
    let mut read = model.clone();
    while !progress.is_over.load(Relaxed) {
        let start = 512 * random.random_range(0..RANGE_BYTES / 512);
        let end = (start + 512 * random.random_range(1..=64)).min(RANGE_BYTES);
        random.fill_bytes(&mut model[start..end]);
        let began = Instant::now();
        nbd.write(base + start as u64, &model[start..end], false).expect("no write fails");
        nbd.read(base, &mut read).expect("no read fails");
        assert!(read == model, "seed {seed}: writer {writer} read a wrong block");
        let mut longest = progress.longest.lock().expect("not poisoned");
        *longest = began.elapsed().max(*longest);
        drop(longest);
        progress.writes[writer as usize].fetch_add(1, Relaxed);
        thread::sleep(Duration::from_millis(20));
    }
}

fn print_pauses(what: &str, mut pauses: Vec<Duration>) {
    pauses.sort();
    let [median, longest] = [pauses[pauses.len() / 2], pauses[pauses.len() - 1]];
    println!("{} {what}: median pause {median:.1?}, longest {longest:.1?}", pauses.len());
}

/// QEMU's iSCSI driver logs in at a third host, which is never promoted and so stands in for a floating portal.
#[test]
#[ignore = "takes ten minutes"]
fn qemu_loses_no_write_in_fifty_kills_and_twenty_switchovers() {
    let seed = tidewater_proto::testing::seed() % (1 << 32);
    let unpack = file(&root(), "scripts/unpack-packages.sh");
    let tools = run("bash", &[&unpack, "qemu-iscsi", "qemu-system-common", "qemu-block-extra"]);
    let tools = tools.trim();
    let spec = ClusterSpec { metas: 1, segment_bytes: SEGMENT_BYTES, ..ClusterSpec::for_tests() };
    let cluster = Cluster::start(spec).expect("the cluster starts");
    // Among standbys at the same distance from the data, the leader promotes the first by name.
    let mut stage = Stage::start(cluster, WRITERS * SEGMENT_BYTES, &["a", "b", "z"]);
    let initiator = stage.allow("iqn.2000-01.test:qemu");
    let program = iscsi::program(TARGET);
    if stage.await_serving(0, 2).active_instance == "z" {
        stage.run(&["program", "switchover", &program]).expect_code(0);
    }

    let mut shell = Shell::new(stage.cluster.directory());
    let server = SocketAddr::from(([127, 0, 0, 1], shell.port()));
    let _qemu = shell.start(&format!(
        "env LD_LIBRARY_PATH={tools}/usr/lib/x86_64-linux-gnu QEMU_MODULE_DIR={tools}/usr/lib/x86_64-linux-gnu/qemu \
         setpriv --pdeathsig KILL {tools}/usr/bin/qemu-storage-daemon --object secret,id=chap,data={} \
         --blockdev iscsi,node-name={TARGET},transport=tcp,portal={},target={},initiator-name={name},user={name},password-secret=chap \
         --nbd-server addr.type=inet,addr.host=127.0.0.1,addr.port={} --export nbd,id=e,node-name={TARGET},writable=on",
        initiator.secret,
        stage.portals["z"],
        stage.iqn,
        server.port(),
        name = initiator.name,
    ));
    let exported = || NbdClient::connect(server, TARGET, LIMIT).map_err(|_| shell.printed());
    wait_until("QEMU's export", LIMIT, exported).expect("exported");

    let progress = &Progress::default();
    thread::scope(|scope| {
        let _finish = Finish(progress);
        for writer in 0..WRITERS {
            scope.spawn(move || write_and_check(server, writer, seed, progress));
        }
        progress.await_resumed();
        let switch_over = |_| {
            // A busy machine may start a failover of its own, which refuses the command.
            let switched = wait_until("a switchover", LIMIT, || {
                stage.await_serving(0, 2);
                let ran = stage.run(&["program", "switchover", &program]);
                if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
            });
            switched.expect("switched over");
            progress.await_resumed()
        };
        print_pauses("switchovers", (0..SWITCHOVERS).map(switch_over).collect());
        let kill = |_| {
            let before = stage.await_serving(0, 2);
            stage.hosts.remove(&before.active_instance);
            stage.await_serving(before.generation, 0);
            stage.start_host(&before.active_instance, &[]);
            progress.await_resumed()
        };
        print_pauses("kills", (0..KILLS).map(kill).collect());
    });
}

#[test]
#[ignore = "boots two guests in an emulator"]
fn linux_with_multipath_and_ipxe_follow_a_floating_portal() {
    if can_mount() {
        let binary = binary().expect("built");
        let script = file(&root(), "scripts/iscsi-guests.sh");
        println!("{}", run("bash", &[&script, binary.to_str().expect("UTF-8")]));
    }
}
