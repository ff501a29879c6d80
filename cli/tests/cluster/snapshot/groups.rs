//! The snapshots of one cut are cloned and rolled back together.

use std::os::unix::fs::PermissionsExt as _;

use tidewater_cli::harness::isolate_mounts;

use super::{
    jobs::{filled, halfway, one_server},
    *,
};
use crate::tool::{can_mount, command};

/// The sections of the guide whose commands run here.
pub(crate) const GUIDE: [&str; 3] =
    ["Opening the earlier database", "Copying the table", "Removing the copies"];
/// The second volume has more chunks than a rollback has in flight, so that it can stop midway.
const VOLUMES: [(&str, usize); 2] = [("db/wal", MIB), ("db/data", 24 * MIB)];

fn assert_all(cluster: &Cluster, prefix: &str, expected: &[Vec<u8>]) {
    for ((name, _), expected) in VOLUMES.iter().zip(expected) {
        assert_contents(cluster, &format!("{prefix}{name}"), expected);
    }
}

/// Leaves the group's rollback half done, without its client.
fn interrupt_rollback(cluster: &mut Cluster) {
    let control = cluster.control().clone();
    let request = rpc::SnapshotRequest { volume: "db/data".into(), name: "s".into() };
    let group = cluster.block_on(control.list_snapshot_group(request)).unwrap().snapshots;
    let advanced = tokio::sync::Notify::new();
    let job = control.roll_back_together(&group, true, |_, _| advanced.notify_one());
    let job = halfway(cluster, &advanced, Box::pin(job));
    cluster.block_on(async { drop(job) });
    await_output(cluster, "job list", |list| {
        [0, 1].iter().all(|&index| list["items"][index]["state"] == "interrupted")
    });
}

#[test]
fn group_is_cloned_rolled_back_and_undone_entirely_or_not_at_all() {
    let mut cluster = one_server(1_024);
    let c = &cluster;
    let mut writers = VOLUMES.map(|(name, size)| filled(c, name, size, 1));
    ok(c, "snapshot create db/data@s db/wal@s");
    let old = writers.each_ref().map(|writer| writer.data.clone());
    for (writer, (_, size)) in writers.iter_mut().zip(VOLUMES) {
        (0..size).step_by(MIB).for_each(|at| writer.write(c, at, BLOCK));
    }
    let [wal, data] = writers;
    let data = data.close(c);
    refused(c, "snapshot rollback --group db/data@s --confirm db/data", 4, "db/wal");
    let new = [wal.close(c), data];
    assert_all(c, "", &new);

    // Either clone alone would fit into the quota.
    ok(c, "quota set scratch/ --size 24MiB");
    refused(c, "snapshot clone --group db/wal@s", 1, "quota");
    refused(c, "snapshot clone --group db/wal@s copy", 2, "must contain {}");
    assert_eq!(ok(c, "volume list")["items"].as_array().map(Vec::len), Some(2));
    ok(c, "quota set scratch/ --size 25MiB");
    ok(c, "policy create db --group db/ --every 300d");
    ok(c, "snapshot clone --group db/wal@s");
    ok(c, "snapshot clone --group db/data@s");
    assert_all(c, "scratch/", &old);
    assert_eq!(ok(c, "snapshot list scratch/db/data")["items"], json!([]));

    interrupt_rollback(&mut cluster);
    cluster.restart(Daemon::Meta(0)).unwrap();
    refused(&cluster, "snapshot rollback db/wal@s --confirm db/wal", 4, "--group");
    refused(&cluster, "snapshot create db/wal@t", 4, "rollback --group");
    ok(&cluster, "job cancel rollback-v1");
    assert_all(&cluster, "", &new);

    interrupt_rollback(&mut cluster);
    let c = &cluster;
    ok(c, "snapshot rollback --group db/wal@s --confirm db/wal");
    assert_all(c, "", &old);
    assert_eq!(ok(c, "job list")["items"], json!([]));
    assert!(!ok(c, "snapshot list").to_string().contains("before-rollback"));

    ok(c, "snapshot create db/data@t db/wal@t");
    ok(c, "snapshot delete db/wal@t --confirm db/wal");
    refused(c, "snapshot rollback --group db/data@t --confirm db/data", 4, "only 1 of its 2");
    refused(c, "snapshot clone --group db/data@t x/{}", 4, "only 1 of its 2");
}

/// Stops the test's databases, and unmounts their volumes.
struct Cleanup(String);

impl Drop for Cleanup {
    fn drop(&mut self) {
        let script = r#"for pid in "$0"/*/db/postmaster.pid; do kill -QUIT "$(head -1 "$pid")"; done
            umount -l "$0"/{pg,scratch}{,-wal}"#;
        drop(command("bash", &["-c", script, &self.0]).output());
    }
}

#[test]
fn the_guide_gets_one_table_back_while_the_database_runs() {
    if reran_on_tls()
        || !can_mount()
        || !have(&["mkfs.ext4", "bash", "runuser", "psql", "pg_ctlcluster"])
    {
        return;
    }
    let versions = fs::read_dir("/usr/lib/postgresql").unwrap().flatten();
    let installed = versions.map(|version| version.path()).max().expect("a version");
    let cluster = one_server(2_048);
    isolate_mounts(cluster.directory()).expect("a mount namespace");
    let directory = cluster.directory().to_str().expect("UTF-8");
    fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
    let _cleanup = Cleanup(directory.to_owned());
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    shell.set("PGCTLTIMEOUT", "120");
    let port = shell.port().to_string();
    let run = |text: &str| {
        let text = text.replace("6432", &port).replace("/srv", directory);
        shell.run(&text.replace("/usr/lib/postgresql/15", installed.to_str().expect("UTF-8")));
    };
    let postgres = "runuser -u postgres -- /usr/lib/postgresql/15/bin";
    let psql = "psql -h 127.0.0.1 -p 6432 -U postgres -At -c";
    for (volume, point) in [("pg/data", "/srv/pg"), ("pg/wal", "/srv/pg-wal")] {
        cluster.create_volume(volume, 128 << 20, 1, Durability::Flush).unwrap();
        run(&format!(
            "tidewater volume mount {volume} {point} --format --timeout 1m; chown postgres {point}"
        ));
    }
    run(&format!(
        "{postgres}/initdb -D /srv/pg/db -X /srv/pg-wal/wal --wal-segsize 1 -A trust --no-sync"
    ));
    run(
        "echo 'dynamic_shared_memory_type = sysv' >>/srv/pg/db/postgresql.conf; sync -f /srv/pg; sync -f /srv/pg-wal",
    );
    run(&format!("{postgres}/pg_ctl start -D /srv/pg/db -l /srv/pg/log -o '-p 6432 -k /srv/pg'"));
    run(&format!("{psql} 'CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id'"));
    run("tidewater snapshot create pg/data@monday pg/wal@monday --timeout 1m");
    run(&format!("{psql} 'DROP TABLE orders; CREATE TABLE later AS SELECT 7 AS id'"));

    let commands: Vec<_> = GUIDE.into_iter().flat_map(section).collect();
    let start = commands.iter().find(|text| text.contains("pg_ctl start")).expect("a command");
    for text in &commands {
        if text.starts_with("ln ") {
            // A reader who skips this command must not start the copy on the live WAL.
            let pid = "/srv/scratch/db/postmaster.pid";
            run(&format!("rm {pid}; if {start}; then false; fi; [ ! -e {pid} ]"));
        }
        run(text);
    }
    run(&format!(
        "[ $({psql} 'SELECT sum(orders.id) + max(later.id) FROM orders, later') = 500507 ]"
    ));
    run(&format!("{postgres}/pg_ctl stop -m immediate -D /srv/pg/db"));
    run("tidewater volume unmount /srv/pg; tidewater volume unmount /srv/pg-wal");
    crate::transcript::assert_current(&GUIDE, &shell.printed());
}
