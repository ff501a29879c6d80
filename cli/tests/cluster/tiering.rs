//! Tiering on real chunkservers with two devices, driven through the CLI.

use std::{fmt::Write as _, fs, ops::Range, time::Duration};

use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tidewater_cli::harness::{ClusterSpec, Daemon, DeviceSpec};
use tidewater_proto::rpc::Tier;

use crate::{
    binary::tidewater,
    golden::pin,
    migration::run,
    observe::metric,
    on_tls::reran_on_tls,
    operations::section,
    scene::{Scene, three_servers},
    shell::Shell,
};

/// The guide's section whose commands this file runs.
pub(crate) const GUIDE: &str = "Tier commands";
const MIB: usize = 1 << 20;
const CHUNKS: usize = 32;
/// 24 slots leave 17 for chunks, after the reserve.
const NVME_BYTES: u64 = 24 << 20;
const LIMIT: Duration = Duration::from_mins(3);

/// A volume of one segment with three replicas, filled with random data.
struct Fixture {
    scene: Scene,
    data: Vec<u8>,
    random: StdRng,
}

fn mib(value: &Value) -> u64 {
    value.as_u64().unwrap_or(u64::MAX) >> 20
}

impl Fixture {
    fn start() -> Self {
        let nvme =
            DeviceSpec { name: "nvme".into(), capacity_bytes: NVME_BYTES, ..Default::default() };
        let hdd = DeviceSpec { name: "hdd".into(), tier: Tier::Hdd, ..DeviceSpec::default() };
        let size = (CHUNKS * MIB) as u64;
        let spec = ClusterSpec { devices: vec![nvme, hdd], ..three_servers(size) };
        let scene = Scene::start(spec, size);
        let random = StdRng::seed_from_u64(1);
        let mut fixture = Self { scene, data: vec![0; CHUNKS * MIB], random };
        fixture.random.fill_bytes(&mut fixture.data);
        fixture.scene.nbd().write(0, &fixture.data, true).unwrap();
        fixture
    }

    fn ok(&self, command: &str) -> Value {
        run(&self.scene.cluster, command).expect_code(0).json()
    }

    /// Uses the chunks in `hot`, checking every read, until the output of `command` is as wanted.
    fn until(
        &mut self,
        hot: Range<usize>,
        command: &str,
        wanted: impl Fn(&Value) -> bool,
    ) -> Value {
        let mut nbd = self.scene.nbd();
        let data = &mut self.data;
        let random = &mut self.random;
        let found = self.scene.cluster.await_condition(command, LIMIT, |cluster| {
            for chunk in hot.clone().cycle().take(hot.len() * 4) {
                let at = chunk * MIB + random.random_range(0..256) * 4096;
                let mut block = [0; 4096];
                if random.random_ratio(1, 16) {
                    random.fill_bytes(&mut data[at..][..4096]);
                    nbd.write(at as u64, &data[at..][..4096], false).unwrap();
                }
                nbd.read(at as u64, &mut block).unwrap();
                assert!(block == data[at..][..4096], "wrong data at {at}");
            }
            let ran = run(cluster, command);
            serde_json::from_str(&ran.stdout).ok().filter(&wanted).ok_or(ran.stdout + &ran.stderr)
        });
        found.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Waits until all replicas together have this many MiB on NVMe, and the rest on HDD.
    fn until_on_nvme(&mut self, hot: Range<usize>, wanted: u64) -> Value {
        self.until(hot, "tier status", |status| {
            let bytes = &status["volumes"][0]["tierBytes"];
            (mib(&bytes["nvme"]), mib(&bytes["hdd"])) == (wanted, 3 * CHUNKS as u64 - wanted)
        })
    }

    fn check_data(&self) {
        let mut found = vec![0; self.data.len()];
        self.scene.nbd().read(0, &mut found).unwrap();
        assert!(found == self.data);
    }
}

/// The chunks of a heat map that have any bytes under `group` and `name`.
fn chunks(map: &Value, group: &str, name: &str) -> Vec<usize> {
    let cells = map["cells"].as_array().into_iter().flatten().filter(|cell| cell[group][name] != 0);
    cells.map(|cell| mib(&cell["offset"]) as usize).collect()
}

#[test]
fn a_hot_range_moves_up_on_every_replica_and_stays_through_a_restart() {
    const HOT: Range<usize> = 20..28;
    let mut fixture = Fixture::start();
    fixture.ok("tier policy set --volume v --pin hdd");
    fixture.until_on_nvme(0..0, 0);
    pin("tiering", "tier policy clear", &fixture.ok("tier policy clear --volume v"));
    // A write that the client retried counts as reuse, so a few other chunks may rise too.
    let is_up = |map: &Value| {
        let up = chunks(map, "tierBytes", "nvme");
        HOT.into_iter().all(|chunk| up.contains(&chunk))
    };
    pin("tiering", "tier heat", &fixture.until(HOT, "tier heat v", is_up));
    let is_replicated =
        |status: &Value| (3 * 8..99).contains(&mib(&status["volumes"][0]["tierBytes"]["nvme"]));
    let status = fixture.until(HOT, "tier status", is_replicated);
    pin("tiering", "tier status", &status);
    assert_eq!(status["programs"][0]["name"], "nbd");
    let servers = [0, 1, 2].map(Daemon::Chunkserver);
    let moves = "tidewater_tier_moves_total{tier=\"nvme\",direction=\"in\"}";
    let promoted = fixture.scene.cluster.await_condition("eight promotions", LIMIT, |cluster| {
        let counts = servers.map(|daemon| metric(cluster, daemon, moves));
        counts.iter().all(|&count| count >= 8.0).then_some(()).ok_or(format!("{counts:?}"))
    });
    promoted.unwrap();

    // Heat is saved every five seconds. Nothing uses the range after the restart, so its heat comes from disk.
    let started = std::time::Instant::now();
    fixture.until(HOT, "tier status", |_| started.elapsed() > Duration::from_secs(12));
    fixture.scene.cluster.kill_together(&servers).unwrap();
    fixture.scene.cluster.restart(Daemon::Meta(0)).unwrap();
    for daemon in servers {
        fixture.scene.cluster.launch(daemon).unwrap();
    }
    fixture.until(0..0, "tier heat v", |map| {
        let cold = chunks(map, "classBytes", "cold");
        is_up(map) && !cold.is_empty() && !cold.iter().any(|chunk| HOT.contains(chunk))
    });
    fixture.check_data();
}

#[test]
fn policies_are_enforced_refused_or_reported() {
    let mut fixture = Fixture::start();
    for (arguments, code, message) in [
        ("--volume v --pin ssd", 4, "no server has a working ssd device"),
        ("--volume none --auto", 3, "no volume"),
        ("--volume v --pin hdd --cold-after 1h", 2, "cannot be combined"),
        ("--program p --off", 2, "only the cluster's policy"),
    ] {
        let ran = run(&fixture.scene.cluster, &format!("tier policy set {arguments}"));
        assert!(ran.expect_code(code).stderr.contains(message), "{arguments}");
    }
    pin("tiering", "tier policy set", &fixture.ok("tier policy set --cluster --pin nvme"));
    let is_unmet = |health: &Value| health.to_string().contains("TIER_POLICY_UNMET");
    fixture.until(0..0, "health", is_unmet);

    fixture.ok("tier policy set --program nbd --fast-quota 4MiB");
    fixture.until_on_nvme(0..12, 3 * 4);
    fixture.until(0..0, "health", |health| !is_unmet(health));

    fixture.ok("tier policy set --volume v --cold-after 2s");
    fixture.until_on_nvme(0..0, 0);
    let policies = fixture.ok("tier policy list");
    pin("tiering", "tier policy list", &policies);
    assert_eq!(policies["items"].as_array().unwrap().len(), 3);
    fixture.check_data();
}

#[test]
fn a_drain_empties_a_device_through_a_crash_and_the_guide_works() {
    if reran_on_tls() {
        return;
    }
    let mut fixture = Fixture::start();
    let daemon = Daemon::Chunkserver(0);
    let id = fixture.scene.cluster.server_run(daemon).unwrap().server;
    let device = move |list: &Value, name: &str| {
        let mut devices = list["items"].as_array().into_iter().flatten();
        devices.find(|d| d["server"] == id && d["name"] == name).cloned().unwrap_or_default()
    };
    let list = fixture.until(0..0, "device list", |list| {
        (15..99).contains(&mib(&device(list, "hdd")["usedBytes"]))
    });
    pin("tiering", "device list", &list);
    let refused = |fixture: &Fixture, name: &str, code| {
        run(&fixture.scene.cluster, &format!("device drain {id} {name}")).expect_code(code).stderr
    };
    assert!(refused(&fixture, "hdd", 4).contains("MiB free"));
    assert!(refused(&fixture, "tape", 3).contains("no device"));

    fixture.ok("tier policy set --cluster --move-rate 4MiB");
    pin("tiering", "device drain", &fixture.ok(&format!("device drain {id} nvme")));
    fixture.until(0..CHUNKS, "device list", |list| mib(&device(list, "nvme")["usedBytes"]) < 14);
    fixture.scene.cluster.restart(daemon).unwrap();
    fixture.ok("tier policy set --cluster --off");
    fixture.ok(&format!("device drain {id} nvme --wait"));
    assert_eq!(device(&fixture.ok("device list"), "nvme")["usedBytes"], 0);
    fixture.scene.await_full_redundancy();
    crate::scene::move_primary(&fixture.scene.cluster, fixture.scene.volume, 0, id);
    fixture.check_data();

    let mut shell = Shell::new(fixture.scene.cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", fixture.scene.cluster.endpoints().join(","));
    for command in section(GUIDE) {
        shell.run(&command.replace("prod/db-01", "v"));
    }
    crate::transcript::assert_current(&[GUIDE], &shell.printed());
}

#[test]
fn predict_replay_scores_a_block_trace() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("trace");
    // Ten hot chunks, and a scan that never returns to a chunk.
    let mut trace = "timestamp_us,program,volume,op,offset_bytes,length_bytes\n".to_owned();
    for n in 0..2_000_u64 {
        let chunk = if n % 10 == 0 { 100 + n * 7 } else { n * 7 % 11 };
        writeln!(trace, "{},p,v,R,{},4096", n * 50_000, chunk << 20).unwrap();
    }
    fs::write(&path, &trace).unwrap();
    let replay = || tidewater(&["predict", "replay", path.to_str().unwrap(), "-o", "json"]);
    let report = replay().expect_code(0).json();
    let policies = report["policies"].as_array().unwrap();
    let names: Vec<_> = policies.iter().map(|policy| policy["name"].as_str().unwrap()).collect();
    assert_eq!(
        names,
        ["tidewater", "static", "lru", "lfu", "oracle", "no-prediction", "no-kept-copy"]
    );
    assert!(policies[0]["hit_ratio"].as_f64().unwrap() >= 0.9, "{report}");
    assert!(2 * mib(&policies[0]["bytes_moved"]) < mib(&policies[2]["bytes_moved"]), "{report}");
    assert!(policies[0]["slow_read_ratio"].as_f64().unwrap() <= 0.1, "{report}");
    assert!(
        policies[0]["slow_disk_time"].as_f64() < policies[2]["slow_disk_time"].as_f64(),
        "{report}"
    );
    assert!((0.5..1.0).contains(&policies[0]["mean_wait_ms"].as_f64().unwrap()), "{report}");
    assert!(policies[2]["wasted_promotions"].as_u64() > Some(100), "{report}");
    let with_pieces = ["predict", "replay", path.to_str().unwrap(), "--pieces"];
    let printed = tidewater(&with_pieces).expect_code(0).stdout;
    for expected in ["only in the replay", "\npieces ", "\nchunks-only ", "\npieces-no-prediction "]
    {
        assert!(printed.contains(expected), "{printed}");
    }
    fs::write(&path, trace + "1,p,v,R,x,1\n").unwrap();
    assert!(replay().expect_code(2).stderr.contains("line 2002"));
}

#[test]
fn the_tiering_demo_promotes_its_hot_range() {
    let printed = tidewater(&["demo", "--scenario", "tiering"]).expect_code(0).stdout;
    assert!(printed.contains(" 0 of 16 MiB") && printed.contains("16 of 16 MiB"), "{printed}");
    assert!(printed.contains("|........NNNNNNNNNNNNNNNN"), "{printed}");
    assert!(printed.contains("boot 4     192 reads, mean"), "{printed}");
}

#[test]
fn the_tiering_demo_plays_the_reads_of_a_trace() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("trace.csv");
    let demo = |rows: u64| {
        let row =
            |n: u64| format!("{n},p,v,{},{},4096\n", ["R", "W"][n as usize % 2], (n % 7) << 30);
        let header = "timestamp_us,program,volume,op,offset_bytes,length_bytes\n".to_owned();
        fs::write(&path, header + &(0..rows).map(row).collect::<String>()).unwrap();
        tidewater(&["demo", "--scenario", "tiering", "--trace", path.to_str().unwrap()])
    };
    assert!(demo(18).expect_code(2).stderr.contains("fewer than 10 reads"));
    let printed = demo(200).expect_code(0).stdout;
    assert!(
        printed.contains("3 replicas of 7MiB") && printed.contains("part 10    10 reads"),
        "{printed}"
    );
}
