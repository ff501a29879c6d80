//! Gateways with identical names are cloned, paused and restarted while each is written to. No history may have two
//! writers, and no holder that runs may lose its volume.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::Path,
    process::{Child, Command},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use rustix::process::{Pid, Signal, kill_process};
use tidewater_client::rpc;
use tidewater_jepsen::disk::{FaultyDisk, Keep, can_mount};
use tidewater_launcher::{
    Cluster, ClusterSpec, Daemon, ExportSpec, PARENT_VARIABLE, Ports, ScratchDir, binary,
    nbd_client::NbdClient, wait_until,
};
use tidewater_proto::testing;

const LIMIT: Duration = Duration::from_mins(2);
const MACHINE_ID: &str = "/etc/machine-id";

/// An acknowledged write. Holders are numbered in the order of their start.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Write {
    holder: usize,
    began: Duration,
    ended: Duration,
}

/// Finds a write of one holder that began after a write of a later holder had been acknowledged.
fn two_writers(history: &[Write]) -> Option<[Write; 2]> {
    let holders = history.iter().map(|write| write.holder).max()?;
    let first_of = |holder| history.iter().filter(|w| w.holder == holder).min_by_key(|w| w.ended);
    (0..=holders).filter_map(first_of).find_map(|&newer| {
        let late = history.iter().find(|old| old.holder < newer.holder && old.began > newer.ended);
        Some([newer, *late?])
    })
}

#[test]
fn the_checker_rejects_writers_that_take_turns() {
    let write = |holder, began, ended| {
        let [began, ended] = [began, ended].map(Duration::from_secs);
        Write { holder, began, ended }
    };
    let handed_over = [write(0, 0, 1), write(0, 2, 9), write(2, 3, 4), write(2, 5, 6)];
    assert_eq!(two_writers(&handed_over), None);
    let in_turns = [write(0, 0, 1), write(2, 2, 3), write(0, 4, 5)];
    assert_eq!(two_writers(&in_turns), Some([in_turns[1], in_turns[2]]));
}

/// What a holder sees as its machine's id and its kernel's boot id.
#[derive(Clone, Copy, Debug)]
struct Machine {
    id: usize,
    boot: usize,
}

struct Holder {
    number: usize,
    machine: Machine,
    process: Child,
}

impl Holder {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).expect("signalled");
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        drop(self.process.kill().and_then(|()| self.process.wait()));
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Starts the holder again on its own machine.
    Duplicate,
    /// Starts a copy of its machine, which has the same machine id.
    ExactClone,
    /// Starts a copy whose machine id differs.
    Clone,
    Restart,
}

struct Run<'a> {
    cluster: &'a Cluster,
    began: Instant,
    history: Mutex<Vec<Write>>,
}

impl Run<'_> {
    /// Starts a holder, and returns it unless the volume is refused.
    fn start(&self, number: usize, machine: Machine, address: SocketAddr) -> Option<Holder> {
        let file = |name: String, text: usize| {
            let path = self.cluster.directory().join(format!("holder-{number}.{name}"));
            fs::write(&path, format!("{text:032}\n")).expect("written");
            path
        };
        let script = format!(
            "mount --bind \"$1\" /proc/sys/kernel/random/boot_id; [ ! -e {MACHINE_ID} ] || mount --bind \"$2\" {MACHINE_ID}
             exec \"$0\" gateway run --export v --take-over=own --listen {address} --state-dir \"$1.state\""
        );
        let log = self.cluster.directory().join(format!("holder-{number}.log"));
        let process = Command::new("unshare")
            .args(["--mount", "sh", "-ec", &script])
            .args([
                binary().expect("built"),
                file("boot".into(), machine.boot),
                file("id".into(), machine.id),
            ])
            .env(PARENT_VARIABLE, std::process::id().to_string())
            .env("TIDEWATER_ENDPOINT", self.cluster.endpoints().join(","))
            .stderr(File::create(&log).expect("created"))
            .spawn();
        let mut holder = Holder { number, machine, process: process.expect("starts") };
        let serves = wait_until("a holder to serve or exit", LIMIT, || {
            if let Some(status) = holder.process.try_wait().expect("a child") {
                assert_eq!(status.code(), Some(4), "{:?}", fs::read_to_string(&log));
                return Ok(false);
            }
            NbdClient::connect(address, "v", LIMIT).map(|_| true).map_err(|e| e.to_string())
        });
        serves.unwrap().then_some(holder)
    }

    /// Writes until the first error.
    fn write(&self, holder: usize, address: SocketAddr) {
        let Ok(mut nbd) = NbdClient::connect(address, "v", LIMIT) else { return };
        loop {
            let began = self.began.elapsed();
            if nbd.write(0, &[holder as u8; 4096], false).is_err() {
                return;
            }
            self.history.lock().unwrap().push(Write { holder, began, ended: self.began.elapsed() });
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn await_write(&self, holder: usize) {
        let now = self.began.elapsed();
        let has_written = || {
            let history = self.history.lock().unwrap();
            let is_new = |write: &Write| write.holder == holder && write.began > now;
            history.iter().any(is_new).then_some(()).ok_or(format!("holder {holder} is silent"))
        };
        wait_until("a write", LIMIT, has_written).unwrap();
    }
}

#[test]
fn cloned_paused_and_restarted_holders_never_write_together() {
    if let Err(why) = can_mount() {
        return testing::skip(&why);
    }
    let spec = ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() };
    let cluster = Cluster::start(spec).expect("a cluster");
    cluster.create_volume("v", 1 << 20, 1, rpc::Durability::Sync).expect("created");
    let kinds = [Fault::Duplicate, Fault::ExactClone, Fault::Clone, Fault::Restart];
    let mut faults: Vec<_> = kinds.iter().flat_map(|&kind| [(kind, false), (kind, true)]).collect();
    faults.shuffle(&mut StdRng::seed_from_u64(testing::seed()));
    let run = &Run { cluster: &cluster, began: Instant::now(), history: Mutex::default() };
    let mut ports = Ports::claim().expect("ports");
    thread::scope(|scope| {
        let mut start = |number, machine| {
            let address = SocketAddr::from(([127, 0, 0, 1], ports.take().expect("a port")));
            let holder = run.start(number, machine, address)?;
            scope.spawn(move || run.write(number, address));
            run.await_write(number);
            Some(holder)
        };
        let mut current = start(0, Machine { id: 0, boot: 0 }).expect("the volume is free");
        let mut replaced = Vec::new();
        for (number, (fault, is_paused)) in (1..).zip(faults) {
            eprintln!("holder {number}: {fault:?}, paused: {is_paused}");
            current.signal(if is_paused { Signal::STOP } else { Signal::CONT });
            let own = current.machine;
            // Only silence can show that a holder on the same machine id belongs to an earlier boot.
            let (machine, succeeds) = match fault {
                Fault::Duplicate => (own, false),
                Fault::ExactClone => (Machine { boot: number, ..own }, is_paused),
                Fault::Clone => (
                    Machine { id: number, boot: number },
                    is_paused && !Path::new(MACHINE_ID).exists(),
                ),
                Fault::Restart => {
                    current.signal(Signal::KILL);
                    (own, true)
                }
            };
            let successor = start(number, machine);
            current.signal(Signal::CONT);
            assert_eq!(successor.is_some(), succeeds, "INV-SUCCESSOR: {fault:?}");
            replaced.extend(successor.map(|new| std::mem::replace(&mut current, new)));
            run.await_write(current.number);
        }
    });
    assert_eq!(two_writers(&run.history.lock().unwrap()), None);
}

#[test]
fn after_writes_are_lost_every_flush_of_an_export_fails_and_health_names_it() {
    if let Err(why) = can_mount() {
        return testing::skip(&why);
    }
    let directory = ScratchDir::create(None).expect("a disk");
    let server = Daemon::Chunkserver(0);
    let disk = FaultyDisk::mount_below(directory.path(), 0, 0).expect("mounted");
    let mut cluster = Cluster::start(ClusterSpec {
        metas: 1,
        chunkservers: 1,
        parent: Some(directory.path().to_path_buf()),
        folders: [(server, disk.path().to_path_buf())].into(),
        ..ClusterSpec::for_tests()
    })
    .expect("a cluster");
    cluster.create_volume("v", 1 << 20, 1, rpc::Durability::Flush).expect("created");
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("v")]).expect("serves");
    let address = cluster.address(gateway);
    let connect = || NbdClient::connect(address, "v", LIMIT / 4).expect("exported");
    let mut nbd = connect();
    nbd.write(0, &[1; 4096], true).expect("written");

    disk.freeze();
    let written = nbd.write(4096, &[2; 4096], false);
    cluster.begin_kill(&[server]).expect("signalled");
    disk.let_go();
    written.expect("acknowledged from memory");
    cluster.kill(server).expect("gone");
    disk.cut(Keep::None).expect("cut");
    cluster.restart(server).expect("restarted");

    nbd.flush().expect_err("the loss is reported");
    nbd.flush().expect_err("and reported again");
    connect().flush().expect_err("also to another client");
    let is_named = |cluster: &Cluster| {
        let health = cluster.block_on(cluster.control().get_health(rpc::Empty {}));
        let health = format!("{health:?}");
        if health.contains("WRITES_LOST") { Ok(()) } else { Err(health) }
    };
    cluster.await_condition("a finding", LIMIT, is_named).expect("reported");
}
