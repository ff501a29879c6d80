//! The `memory` setting bounds a chunkserver that catches up under load.

use std::{fs, path::PathBuf, time::Duration};

use tidewater_cli::harness::{ClusterSpec, Daemon};
use tidewater_proto::testing::skip_on_this_kernel;

use crate::{
    observe::metric,
    scene::{HEAL_LIMIT, Scene, three_servers},
};

const MIB: u64 = 1 << 20;
const CHUNKS: u64 = 512;
const MEMORY_BYTES: u64 = 256 * MIB;
/// The limit under which a server chooses that setting.
const LIMIT_BYTES: u64 = MEMORY_BYTES / 3 * 4;

/// A child of this process's memory cgroup. Its processes must end before it is dropped.
struct Cgroup(PathBuf);

impl Cgroup {
    fn with_limit(bytes: u64) -> Option<Self> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let versions =
            [(":memory:", "/memory", "memory.limit_in_bytes"), ("0::", "", "memory.max")];
        let (parent, limit) = versions.into_iter().find_map(|(prefix, root, limit)| {
            let (_, path) = own.lines().find_map(|line| line.split_once(prefix))?;
            Some((format!("/sys/fs/cgroup{root}{path}"), limit))
        })?;
        let this = Self(format!("{parent}/tidewater-test-{}", std::process::id()).into());
        fs::create_dir(&this.0).ok()?;
        fs::write(this.0.join(limit), bytes.to_string()).ok()?;
        Some(this)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        drop(fs::remove_dir(&self.0));
    }
}

#[test]
fn a_chunkserver_that_catches_up_under_load_stays_within_its_memory() {
    let cgroup = Cgroup::with_limit(LIMIT_BYTES);
    let spec = ClusterSpec {
        shards: 1,
        repair_delay: Duration::from_hours(1),
        // The transfer outlasts the load.
        rebuild_bytes_per_second: Some(MIB),
        ..three_servers((CHUNKS + 512) * MIB)
    };
    let mut scene = Scene::start(spec, (CHUNKS + 8) * MIB);
    let mut nbd = scene.nbd();
    let away = Daemon::Chunkserver(2);
    let data = vec![7; MIB as usize];
    nbd.write(0, &data, false).expect("placed");
    scene.await_full_redundancy();
    scene.cluster.kill(away).expect("killed");
    for chunk in 0..CHUNKS {
        nbd.write(chunk * MIB, &data[..4096], false).expect("written");
    }
    scene.cluster.destage().expect("destaged");

    let path = scene.cluster.directory().join(format!("{away}.toml"));
    let config = fs::read_to_string(&path).expect("readable");
    fs::write(path, format!("memory = \"{}MiB\"\n{config}", MEMORY_BYTES / MIB)).expect("written");
    scene.cluster.launch(away).expect("started");
    let pid = scene.cluster.pid(away).expect("runs");
    match &cgroup {
        Some(cgroup) => fs::write(cgroup.0.join("cgroup.procs"), pid.to_string()).expect("moved"),
        None => skip_on_this_kernel("cannot create a memory cgroup; only the peak is checked"),
    }
    let begun = scene.cluster.await_condition("the transfer", HEAL_LIMIT, |cluster| {
        let sent =
            |index| metric(cluster, Daemon::Chunkserver(index), "tidewater_rebuild_bytes_total");
        if sent(0) + sent(1) > 0.0 { Ok(()) } else { Err("nothing is sent".to_owned()) }
    });
    begun.expect("the transfer begins");
    for round in 0..2 * MEMORY_BYTES / MIB {
        nbd.write((CHUNKS + round % 8) * MIB, &data, false).expect("written");
    }
    scene.cluster.check_alive().expect("no server is killed");
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("runs");
    let peak = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
    let peak_kib: u64 = peak.expect("listed").parse().expect("a number");
    println!("peak: {} MiB", peak_kib >> 10);
    assert!(peak_kib << 10 <= LIMIT_BYTES);
}
