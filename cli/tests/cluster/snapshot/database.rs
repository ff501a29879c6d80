//! A snapshot of ext4 taken under pgbench is as good as a power failure: its clone recovers. Needs root.

use tidewater_cli::harness::wait_until;

use super::*;
use crate::{
    history::Server,
    mounted::VOLUME_BYTES,
    postgres::{HISTORY, Postgres, SUMS, stop},
    profile::postgres_directory,
    tool::{can_mount, skip},
};

#[test]
fn a_clone_of_a_snapshot_taken_under_pgbench_recovers_and_passes_amcheck() {
    let Some(bin) = postgres_directory() else { return skip("PostgreSQL is not installed") };
    if !can_mount() || !have(&["nbdfuse", "mkfs.ext4", "mount", "umount", "sync"]) {
        return;
    }
    // Small segments spread the data files and the write-ahead log over several primaries.
    let mut cluster = Cluster::start(ClusterSpec { segment_bytes: 16 << 20, ..spec(3) }).unwrap();
    cluster.create_volume("v", VOLUME_BYTES, 2, Durability::Flush).unwrap();
    let original = Postgres::new(&bin);
    let mounted = original.create(&mut cluster, "v");
    let server = original.start(&cluster.directory().join("original.log"));
    original.run("pgbench", &["-i", "-q"]).unwrap();
    let load = original.command("pgbench", &["-n", "-c", "4", "-T", "600"]);
    let load = Server::start(load, &cluster.directory().join("pgbench.log"));
    let committed = |least: u64| {
        let enough = |count: u64| if count >= least { Ok(count) } else { Err(count.to_string()) };
        wait_until("transactions", LIMIT, || original.number(HISTORY).and_then(enough)).unwrap()
    };
    let before = committed(100);
    ok(&cluster, "snapshot create v@busy");
    committed(original.number(HISTORY).unwrap() + 20);
    drop(load);
    stop(server);
    drop(mounted);

    ok(&cluster, "snapshot clone v@busy copy");
    let copy = Postgres::new(&bin);
    let mut mounted = copy.expose(&mut cluster, "copy");
    mounted.mount();
    let log = cluster.directory().join("copy.log");
    let server = copy.start(&log);
    assert!(fs::read_to_string(&log).unwrap().contains("automatic recovery in progress"));
    copy.run("pg_amcheck", &["--install-missing", "--heapallindexed", "postgres"]).unwrap();
    assert!(copy.number(HISTORY).unwrap() >= before, "a committed transaction is missing");
    assert_eq!(copy.number(SUMS), Ok(1), "the balances disagree");
    stop(server);
}
