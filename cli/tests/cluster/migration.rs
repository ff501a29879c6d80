//! Migrations between real processes, driven through the CLI while a client reads and writes.

use std::{
    collections::BTreeSet,
    fs,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, DeviceSpec},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::Tier;

use crate::{
    binary::{Ran, tidewater},
    corruption::damage,
    golden,
    on_tls::reran_on_tls,
    scene::{Scene, four_servers},
};

const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;
const SEGMENT: usize = 4 * MIB;
/// The first two segments are written. The rest of the volume is not placed.
const WRITTEN: usize = 2 * SEGMENT;
const LIMIT: Duration = Duration::from_mins(3);

/// Runs a command against the cluster, with JSON output.
pub(crate) fn run(cluster: &Cluster, command: &str) -> Ran {
    let endpoints = cluster.endpoints().join(",");
    let flags = ["-o", "json", "--timeout", "60s", "--endpoint", &endpoints];
    tidewater(&command.split(' ').chain(flags).collect::<Vec<_>>())
}

/// A volume on the first three chunkservers. Tests name chunkservers by position.
struct Fixture {
    scene: Scene,
    ids: Vec<u64>,
    data: Vec<u8>,
}

/// A cluster of three NVMe servers and one more server for each of `others`.
fn spec(metas: usize, others: &[DeviceSpec]) -> ClusterSpec {
    let devices_of = (3..).zip(others.iter().map(|device| vec![device.clone()])).collect();
    ClusterSpec {
        metas,
        chunkservers: 3 + others.len(),
        devices_of,
        ..four_servers(SEGMENT as u64)
    }
}

fn ssd() -> DeviceSpec {
    DeviceSpec { tier: Tier::Ssd, ..DeviceSpec::default() }
}

impl Fixture {
    fn start(spec: ClusterSpec) -> Self {
        let daemons = (0..spec.chunkservers).map(Daemon::Chunkserver);
        let scene = Scene::start(spec, 256 << 20);
        let ids = daemons.map(|daemon| scene.cluster.server_run(daemon).unwrap().server).collect();
        let mut fixture = Self { scene, ids, data: vec![0; WRITTEN] };
        StdRng::seed_from_u64(1).fill_bytes(&mut fixture.data);
        fixture.ids[3..].iter().for_each(|id| drop(fixture.ok(&format!("node cordon {id}"))));
        fixture.scene.nbd().write(0, &fixture.data, true).unwrap();
        fixture.scene.await_full_redundancy();
        fixture.ids[3..].iter().for_each(|id| drop(fixture.ok(&format!("node uncordon {id}"))));
        fixture
    }

    fn ok(&self, command: &str) -> Value {
        run(&self.scene.cluster, command).expect_code(0).json()
    }

    fn migrate_to(&self, positions: &[usize], flags: &str) -> String {
        let servers: Vec<_> = positions.iter().map(|&at| format!("s{}", self.ids[at])).collect();
        format!("volume migrate v --to {} {flags}", servers.join(","))
    }

    fn await_output(&mut self, command: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let found = self.scene.cluster.await_condition(command, LIMIT, |cluster| {
            let ran = run(cluster, command);
            let value = serde_json::from_str(&ran.stdout).ok().filter(&wanted);
            value.ok_or(ran.stdout + &ran.stderr)
        });
        found.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Waits for a state of a migration, and returns the migration's detail.
    fn await_state(&mut self, id: u64, state: &str) -> String {
        let shown = self.await_output(&format!("migration show {id}"), |migration| {
            migration["state"] == state || !migration["ended"].is_null()
        });
        assert_eq!(shown["state"], state, "{shown:#}");
        shown["detail"].to_string()
    }

    /// Waits until the members of every placed segment are exactly these servers.
    fn await_members(&mut self, positions: &[usize]) {
        let wanted: BTreeSet<_> = positions.iter().map(|&at| Some(self.ids[at])).collect();
        self.await_output("segment list v", |list| {
            list["items"].as_array().unwrap().iter().all(|segment| {
                let members = segment["members"].as_array().unwrap();
                wanted == members.iter().map(|member| member["server"].as_u64()).collect()
            })
        });
    }

    fn load(&self) -> Load {
        let mut nbd = self.scene.nbd();
        let mut data = self.data.clone();
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut random = StdRng::seed_from_u64(2);
            while stopped.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
                let at = random.random_range(0..WRITTEN / BLOCK) * BLOCK;
                let block = &mut data[at..][..BLOCK];
                assert_reads(&mut nbd, at, block);
                random.fill_bytes(block);
                nbd.write(at as u64, block, false).expect("no write fails during a migration");
            }
            assert_reads(&mut nbd, 0, &data);
        });
        Load { stop, thread }
    }
}

fn assert_reads(nbd: &mut NbdClient, offset: usize, expected: &[u8]) {
    let mut found = vec![0; expected.len()];
    nbd.read(offset as u64, &mut found).expect("no read fails during a migration");
    assert!(found == expected, "wrong data at offset {offset}");
}

/// A client that checks every read against its acknowledged writes.
struct Load {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl Load {
    fn check(self) {
        drop(self.stop);
        self.thread.join().expect("the client saw no error and no wrong data");
    }
}

pub(crate) const SECTION: &str = "Moving a volume";

#[test]
fn the_commands_of_the_guide_move_a_volume() {
    if reran_on_tls() {
        return;
    }
    let mut f = Fixture::start(spec(1, &[ssd(), ssd(), ssd()]));
    let servers = [3, 4, 5].map(|at| format!("s{}", f.ids[at])).join(",");
    for command in crate::operations::section(SECTION) {
        let command = command.replace("prod/db-01", "v").replace("s4,s5,s6", &servers);
        let pin = |f: &Fixture| f.ok("volume list")["items"][0]["pin"].clone();
        let unpins = command.contains("unpin");
        if unpins {
            assert_eq!(pin(&f), serde_json::json!({ "servers": [], "tier": null }));
        }
        let printed = f.ok(command.trim_start_matches("tidewater "));
        if unpins {
            golden::pin("migration", "volume unpin", &printed);
            assert_eq!(pin(&f), Value::Null);
        }
    }
    let endpoints = f.scene.cluster.endpoints().join(",");
    let tables = [&["migration", "list"][..], &["migration", "show", "1"]].map(|args| {
        tidewater(&[args, &["--timeout", "60s", "--endpoint", &endpoints]].concat())
            .expect_code(0)
            .stdout
    });
    crate::transcript::assert_current(&[SECTION], &tables.concat());
    f.await_members(&[3, 4, 5]);
    assert_reads(&mut f.scene.nbd(), 0, &f.data);
}

#[test]
fn a_volume_rolls_back_after_the_switch_and_moves_across_a_leader_change() {
    let mut f = Fixture::start(spec(3, &[ssd(), ssd(), ssd()]));
    let load = f.load();
    let plan = f.ok("volume migrate v --to-tier ssd --segments 1- --dry-run");
    assert_eq!((&plan["segmentCount"], &plan["segments"][0]["index"]), (&1.into(), &1.into()));
    let refused = run(&f.scene.cluster, "volume migrate v --to-tier hdd").expect_code(4);
    assert!(refused.stderr.contains("too few hosts"), "{}", refused.stderr);
    assert_eq!(f.ok("migration list")["items"], Value::Array(Vec::new()));

    let migrate = f.migrate_to(&[3, 4, 5], "--probation 1h");
    f.ok(&migrate);
    assert!(run(&f.scene.cluster, &migrate).expect_code(4).stderr.contains("already migrating"));
    f.await_state(1, "probation");
    f.await_members(&[0, 1, 2, 3, 4, 5]);
    golden::pin("migration", "migration pause", &f.ok("migration pause 1"));
    golden::pin("migration", "migration resume", &f.ok("migration resume 1"));
    let rolled_back = f.ok("migration rollback 1 --wait");
    assert_eq!(rolled_back["state"], "rolled-back");
    golden::pin("migration", "migration rollback", &rolled_back);
    f.await_members(&[0, 1, 2]);

    f.ok("volume migrate v --to-tier ssd --probation 1s");
    let leader = f.scene.cluster.await_leader().unwrap();
    f.scene.cluster.kill(leader).unwrap();
    let done = f.ok("migration show 2 --wait");
    assert_eq!((&done["state"], &done["reason"]), (&"done".into(), &"manual".into()), "{done:#}");
    assert!(done["verifiedBytes"].as_u64() >= Some(3 * WRITTEN as u64), "{done:#}");
    run(&f.scene.cluster, "migration rollback 2").expect_code(4);

    // A segment that is first written after the move follows its volume.
    f.scene.nbd().write(WRITTEN as u64, &[1; BLOCK], true).unwrap();
    f.await_members(&[3, 4, 5]);
    f.scene.cluster.kill_together(&[0, 1, 2].map(Daemon::Chunkserver)).unwrap();
    load.check();
}

#[test]
fn a_byte_flipped_on_the_destination_after_the_copy_is_found() {
    // The low rate leaves time to pause before the copy ends.
    let rebuild_bytes_per_second = Some(1 << 20);
    let mut f = Fixture::start(ClusterSpec { rebuild_bytes_per_second, ..spec(1, &[ssd()]) });
    f.ok(&f.migrate_to(&[0, 1, 3], "--segments 0 --probation 0s"));
    f.await_output("segment list v", |list| list["items"][0]["learners"][0].is_object());
    assert_eq!(f.ok("migration pause 1")["state"], "copying");
    f.await_output("segment list v", |list| list["items"][0]["members"][3].is_object());
    damage(&f.scene.cluster, Daemon::Chunkserver(3), &f.data[..BLOCK]);
    f.ok("migration resume 1");
    let detail = f.await_state(1, "rolled-back");
    assert!(detail.contains("verification of segment v#"), "{detail}");
    f.await_members(&[0, 1, 2]);
    f.load().check();
}

#[test]
fn a_destination_that_dies_or_fills_up_causes_a_rollback() {
    let mut f = Fixture::start(spec(1, &[DeviceSpec { capacity_bytes: 64 << 20, ..ssd() }]));
    let load = f.load();
    let migrate = f.migrate_to(&[0, 1, 3], "--probation 1h");
    f.ok(&migrate);
    f.await_state(1, "probation");
    f.scene.cluster.kill(Daemon::Chunkserver(3)).unwrap();
    assert!(f.await_state(1, "rolled-back").contains("is down"));
    f.scene.cluster.restart(Daemon::Chunkserver(3)).unwrap();

    // Thin segments fit the destination at first, and then grow beyond it.
    let mut nbd = f.scene.nbd();
    let offsets = (2..20).map(|index| (index * SEGMENT) as u64);
    f.ok(&format!("node cordon {}", f.ids[3]));
    offsets.clone().for_each(|offset| nbd.write(offset, &[1; BLOCK], true).unwrap());
    f.ok(&format!("node uncordon {}", f.ids[3]));
    f.await_output(&migrate, |started| started["id"] == 2);
    f.await_state(2, "probation");
    offsets.for_each(|offset| nbd.write(offset, &f.data[..SEGMENT], true).unwrap());
    assert!(f.await_state(2, "rolled-back").contains("out of space"));
    f.await_members(&[0, 1, 2]);
    let refusal = f.scene.cluster.await_condition("a refusal", LIMIT, |cluster| {
        let ran = run(cluster, &format!("{migrate} --dry-run"));
        if ran.stderr.contains("not enough space") { Ok(ran.code) } else { Err(ran.stderr) }
    });
    assert_eq!(refusal.unwrap(), 4);
    load.check();
}

#[test]
fn probation_rejects_a_slower_destination_only_if_it_breaks_the_slo() {
    let added_latency = Some(Duration::from_millis(80));
    let slow = DeviceSpec { tier: Tier::Hdd, added_latency, ..DeviceSpec::default() };
    let mut f = Fixture::start(spec(1, &[slow]));
    let load = f.load();
    f.ok("slo set --volume v --p99 40ms");
    f.ok(&f.migrate_to(&[0, 1, 3], "--probation 1h"));
    let detail = f.await_state(1, "rolled-back");
    assert!(detail.contains("SLO"), "{detail}");
    f.ok("slo set --volume v --p99 10s");
    f.ok(&f.migrate_to(&[0, 1, 3], "--probation 5s --wait"));
    load.check();
}

#[test]
fn replicas_leave_a_shared_host_and_a_blocked_drain_is_reported() {
    let repair_delay = Duration::from_secs(2);
    let mut f = Fixture::start(ClusterSpec { repair_delay, ..spec(1, &[DeviceSpec::default()]) });
    let load = f.load();
    let reports = |code: &'static str| move |health: &Value| health.to_string().contains(code);
    f.ok(&format!("node cordon {}", f.ids[3]));
    f.ok(&format!("node drain {}", f.ids[2]));
    f.await_output("health", reports("DRAIN_BLOCKED"));
    f.scene.nbd().write(WRITTEN as u64, &[1; BLOCK], true).unwrap();
    f.await_members(&[0, 1, 2]);
    f.ok(&format!("node uncordon {}", f.ids[2]));

    let config = f.scene.cluster.directory().join("chunkserver-3.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("\"h3\"", "\"h2\"")).unwrap();
    f.scene.cluster.restart(Daemon::Chunkserver(2)).unwrap();
    f.await_output("health", reports("REPLICAS_SHARE_HOST"));
    f.scene.await_full_redundancy();
    f.ok(&format!("node uncordon {}", f.ids[3]));
    f.await_output("migration list", |list| {
        list["items"][0]["reason"] == "rebalance" && list["items"][0]["state"] == "done"
    });
    f.await_output("health", |health| health["items"][0].is_null());

    for replicas in [1, 3] {
        f.await_output(&format!("volume set v --replicas {replicas}"), |v| {
            v["replicas"] == replicas
        });
        f.await_output("segment list v", |list| {
            let mut segments = list["items"].as_array().unwrap().iter();
            segments.all(|segment| segment["members"].as_array().unwrap().len() == replicas)
        });
    }
    load.check();
}
