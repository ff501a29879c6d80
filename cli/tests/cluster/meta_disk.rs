//! A meta node whose disk hangs or fills up.

use std::process::{Child, Stdio};

use serde_json::json;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, wait_until};

use crate::{
    health::await_finding,
    migration::run,
    small_disk::SmallDisk,
    telemetry::{LIMIT, await_output, ok, small, start},
    tool::{command, have},
};

/// Clients try this node first.
const SICK: Daemon = Daemon::Meta(0);

/// Blocks all writes of [`SICK`] until dropped. A helper thaws the file system, even if the test is killed.
struct Frozen(Child);

impl Frozen {
    fn new(cluster: &Cluster) -> Self {
        let script = r#"fsfreeze -f "$0" && { read -r _; fsfreeze -u "$0"; }"#;
        let mut helper = command("setsid", &["sh", "-c", script]);
        helper.arg(cluster.directory().join(SICK.to_string())).stdin(Stdio::piped());
        Self(helper.spawn().expect("runs"))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // Waiting closes the helper's input.
        drop(self.0.wait());
    }
}

fn on_own_disk(metas: usize) -> Option<(Cluster, SmallDisk)> {
    if !SmallDisk::can_be_had() || !have(&["fsfreeze", "setsid"]) {
        return None;
    }
    let mut cluster = start(ClusterSpec { metas, ..small() });
    cluster.stop(SICK).unwrap();
    let disk = SmallDisk::under(cluster.directory().join(SICK.to_string()), "1G");
    cluster.restart(SICK).unwrap();
    Some((cluster, disk))
}

fn await_healthy(cluster: &Cluster) {
    await_output(cluster, "health", |health| health["items"] == json!([]));
}

#[test]
fn a_meta_leader_with_a_hung_disk_steps_down_is_named_and_returns() {
    let Some((mut cluster, _disk)) = on_own_disk(3) else { return };
    let lead = |cluster: &Cluster| {
        let led = wait_until("m1 to lead", LIMIT, || {
            let error = run(cluster, "cluster transfer-leader 1").stderr;
            (cluster.leader() == Some(SICK)).then_some(()).ok_or(error)
        });
        led.unwrap();
    };
    lead(&cluster);
    let frozen = Frozen::new(&cluster);
    // No command is proposed, so only the watchdog can end the term.
    let replaced = wait_until("m1 to name another leader", LIMIT, || {
        let leader = cluster.status_of(SICK).map_err(|error| error.to_string())?.leader;
        leader.filter(|&id| id != 1).ok_or(format!("{leader:?}"))
    });
    replaced.unwrap();
    let finding = await_finding(&cluster, "META_DISK_HUNG");
    assert!(finding.starts_with("warning m1 "), "{finding}");
    ok(&cluster, "volume resize v 32MiB");

    drop(frozen);
    cluster.await_caught_up(SICK, LIMIT).unwrap();
    await_healthy(&cluster);
    lead(&cluster);
    cluster.kill_all().unwrap();
}

#[test]
fn health_names_the_only_meta_node_when_its_disk_hangs_or_fills_up() {
    let Some((mut cluster, disk)) = on_own_disk(1) else { return };
    await_healthy(&cluster);
    let frozen = Frozen::new(&cluster);
    await_finding(&cluster, "META_DISK_HUNG");
    assert_eq!(cluster.leader(), Some(SICK), "no other node could take over");
    drop(frozen);

    let directory = cluster.directory().join(SICK.to_string());
    let space = rustix::fs::statvfs(&directory).unwrap();
    let filler = std::fs::File::create(directory.join("filler")).unwrap();
    let bytes = space.f_bavail * space.f_frsize - (200 << 20);
    rustix::fs::fallocate(filler, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    let finding = await_finding(&cluster, "FILE_SYSTEM_LOW");
    assert!(finding.starts_with("warning m1 "), "{finding}");
    disk.make_room();
    await_output(&cluster, "health", |health| !health.to_string().contains("FILE_SYSTEM_LOW"));
    cluster.kill_all().unwrap();
}
