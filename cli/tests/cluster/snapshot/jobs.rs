//! Every long operation is listed, reserves its space, and can be ended with a usable volume.

use std::pin::Pin;

use tidewater_client::SnapshotError;
use tokio::sync::Notify;

use super::*;
use crate::{corruption::slots, erasure_scene, on_tls::reran_on_tls};

/// The section of the guide whose commands run here.
pub(crate) const GUIDE: &str = "Listing and cancelling jobs";
/// Several times the chunks that a rollback has in flight, so that it can stop midway.
const LARGE: usize = 48 * MIB;

pub(super) type Running<'a> = Pin<Box<dyn Future<Output = Result<(), SnapshotError>> + 'a>>;

pub(super) fn one_server(capacity_mib: u64) -> Cluster {
    let devices = vec![DeviceSpec { capacity_bytes: capacity_mib << 20, ..DeviceSpec::default() }];
    Cluster::start(ClusterSpec { devices, segment_bytes: 8 * MIB as u64, ..spec(1) }).unwrap()
}

pub(super) fn filled(cluster: &Cluster, name: &str, size: usize, replicas: u32) -> Writer {
    cluster.create_volume(name, size as u64, replicas, Durability::Sync).unwrap();
    let mut writer = Writer::open(cluster, name, vec![0; size]);
    // Whole chunks get their slots at once, and so count as used.
    (0..size).step_by(MIB).for_each(|at| writer.write(cluster, at, MIB));
    writer
}

/// Creates the volume "v" and its snapshot "s", which differ in every block. Returns the contents of "s" and "v".
fn diverged(cluster: &Cluster) -> (Vec<u8>, Vec<u8>) {
    let mut v = filled(cluster, "v", LARGE, 1);
    ok(cluster, "snapshot create v@s");
    let old = v.data.clone();
    (0..LARGE).step_by(MIB).for_each(|at| v.write(cluster, at, MIB));
    v.discard(cluster, MIB, MIB);
    (old, v.close(cluster))
}

/// Runs a job until its first progress report. It stands still from then on, until it is polled again.
pub(super) fn halfway<'a>(
    cluster: &Cluster,
    advanced: &Notify,
    mut job: Running<'a>,
) -> Running<'a> {
    cluster.block_on(async {
        tokio::select! {
            result = &mut job => panic!("the job ended early: {result:?}"),
            () = advanced.notified() => {}
        }
    });
    job
}

fn jobs(cluster: &Cluster) -> Vec<Value> {
    ok(cluster, "job list")["items"].as_array().unwrap().clone()
}

fn await_no_jobs(cluster: &mut Cluster) {
    await_output(cluster, "job list", |list| list["items"] == json!([]));
}

fn await_finding(cluster: &mut Cluster, code: &str, is_wanted: bool) {
    await_output(cluster, "health", |health| {
        let findings = health["items"].as_array();
        findings.is_some_and(|all| all.iter().any(|f| f["code"] == code) == is_wanted)
    });
}

fn await_used(cluster: &mut Cluster, mib: usize) {
    await_output(cluster, "device list", |list| {
        let devices = list["items"].as_array().into_iter().flatten();
        devices.map(|device| mibs(&device["usedBytes"])).sum::<u64>() >= mib as u64
    });
}

fn snapshot_names(cluster: &Cluster) -> Vec<Value> {
    let listed = ok(cluster, "snapshot list v");
    listed["items"].as_array().unwrap().iter().map(|item| item["name"].clone()).collect()
}

/// Rolls "v" back to "s", and notifies `advanced` of its progress.
fn roll_back<'a>(
    control: &'a tidewater_client::Cluster,
    has_undo: bool,
    advanced: &'a Notify,
) -> Running<'a> {
    Box::pin(async move {
        let request = rpc::SnapshotRequest { volume: "v".into(), name: "s".into() };
        let target = control.get_snapshot(request).await?;
        control.roll_back_together(&[target], has_undo, |_, _| advanced.notify_one()).await
    })
}

/// Leaves a rollback of "v" to "s" half done, without its client.
fn interrupt_rollback(cluster: &mut Cluster, has_undo: bool) {
    let control = cluster.control().clone();
    let advanced = Notify::new();
    let job = roll_back(&control, has_undo, &advanced);
    let job = halfway(cluster, &advanced, job);
    cluster.block_on(async { drop(job) });
    await_output(cluster, "job list", |list| list["items"][0]["state"] == "interrupted");
}

#[test]
fn running_or_interrupted_rollback_is_undone_or_resumed() {
    let mut cluster = one_server(1_024);
    let (old, new) = diverged(&cluster);
    let c = &cluster;
    let advanced = Notify::new();
    let job = halfway(c, &advanced, roll_back(c.control(), true, &advanced));
    let listed = &pinned(c, "job list", "v")["items"][0];
    assert_eq!([&listed["id"], &listed["state"]], ["rollback-v1", "running"]);
    assert_eq!(listed["total"], LARGE);
    pinned(c, "job cancel", "rollback-v1");
    let result = c.block_on(job);
    assert!(matches!(result, Err(SnapshotError::Cancelled)), "{result:?}");
    assert_contents(c, "v", &new);
    refused(c, "job cancel rollback-v1", 3, "no job");
    refused(c, "job cancel v", 2, "not a job id");

    interrupt_rollback(&mut cluster, true);
    await_finding(&mut cluster, "ROLLBACK_UNFINISHED", true);
    cluster.restart(Daemon::Meta(0)).unwrap();
    ok(&cluster, "job cancel rollback-v1");
    assert_contents(&cluster, "v", &new);
    await_finding(&mut cluster, "ROLLBACK_UNFINISHED", false);

    interrupt_rollback(&mut cluster, true);
    ok(&cluster, "snapshot rollback v@s --confirm v");
    assert_contents(&cluster, "v", &old);
    assert_eq!((snapshot_names(&cluster), jobs(&cluster)), (vec![json!("s")], Vec::new()));
}

#[test]
fn metadata_restore_reports_a_half_finished_rollback_until_it_is_cancelled_or_repeated() {
    let mut cluster = one_server(1_024);
    let (old, new) = diverged(&cluster);
    interrupt_rollback(&mut cluster, true);
    ok(&cluster, &format!("cluster backup {}/backup", cluster.directory().display()));
    cluster.kill(Daemon::Meta(0)).unwrap();
    let shell = Shell::new(cluster.directory());
    let restore = |cluster: &mut Cluster, id: u64| {
        let node = format!("--id {id} --data-dir m{id} --listen {}", cluster.endpoints()[0]);
        shell.run(&format!("tidewater meta restore --backup backup --servers 1 {node}"));
        let meta = shell.start(&format!("tidewater meta run {node} --metrics-listen 127.0.0.1:0"));
        await_finding(cluster, "ROLLBACK_UNFINISHED", true);
        meta
    };

    let meta = restore(&mut cluster, 11);
    let mixed = contents(&cluster, "v");
    assert!(mixed != old && mixed != new);
    let mut writer = Writer::open(&cluster, "v", mixed);
    writer.write(&cluster, 0, BLOCK);
    let later = writer.close(&cluster);
    ok(&cluster, "job cancel rollback-v1");
    await_finding(&mut cluster, "ROLLBACK_UNFINISHED", false);
    assert_contents(&cluster, "v", &later);
    drop(meta);

    let _meta = restore(&mut cluster, 12);
    ok(&cluster, "snapshot rollback v@s --confirm v");
    await_finding(&mut cluster, "ROLLBACK_UNFINISHED", false);
    assert_contents(&cluster, "v", &old);
}

#[test]
fn rollback_that_does_not_fit_is_refused_and_cancelling_one_without_undo_needs_force() {
    let mut cluster = one_server(140);
    let (old, new) = diverged(&cluster);
    await_used(&mut cluster, 95);
    refused(&cluster, "snapshot rollback v@s --confirm v", 4, "--no-undo");
    assert_contents(&cluster, "v", &new);

    interrupt_rollback(&mut cluster, false);
    refused(&cluster, "job cancel rollback-v1", 4, "no undo snapshot");
    refused(&cluster, "job cancel rollback-v1 --force", 1, "not confirmed");
    ok(&cluster, "job cancel rollback-v1 --force --confirm v");
    let mixed = contents(&cluster, "v");
    assert!(mixed != old && mixed != new);
    ok(&cluster, "snapshot rollback v@s --no-undo --confirm v");
    assert_contents(&cluster, "v", &old);
}

/// INV-JOB.
#[test]
fn rollback_to_a_corrupt_snapshot_leaves_the_volume_unchanged() {
    let mut cluster = one_server(1_024);
    let mut v = filled(&cluster, "v", LARGE, 1);
    v.write(&cluster, 40 * MIB, BLOCK);
    let block = v.data[40 * MIB..][..BLOCK].to_vec();
    ok(&cluster, "snapshot create v@s");
    v.write(&cluster, 40 * MIB, BLOCK);
    v.scribble(&cluster);
    let new = v.close(&cluster);
    // Later writes push the preserved block out of the journal.
    let mut filler = filled(&cluster, "filler", 8 * MIB, 1);
    (0..12).for_each(|_| filler.write(&cluster, 0, 8 * MIB));
    filler.close(&cluster);
    let server = Daemon::Chunkserver(0);
    cluster.stop(server).unwrap();
    for path in slots(&cluster.directory().join(server.to_string())).unwrap() {
        let stored = fs::read(&path).unwrap();
        let file = fs::File::options().write(true).open(path);
        let found = (0..).step_by(BLOCK).zip(stored.chunks(BLOCK)).filter(|(_, b)| **b == block);
        found.for_each(|(at, _)| file.as_ref().unwrap().write_all_at(&[!block[0]], at).unwrap());
    }
    cluster.restart(server).unwrap();
    for flag in ["", " --no-undo"] {
        let command = format!("snapshot rollback v@s --confirm v{flag}");
        refused(&cluster, &command, 1, "the volume is unchanged");
        assert_contents(&cluster, "v", &new);
    }
    await_no_jobs(&mut cluster);
    assert_eq!(snapshot_names(&cluster), ["s"]);
}

#[test]
fn flatten_and_restore_reserve_space_and_leave_nothing_when_cancelled() {
    let mut cluster = one_server(140);
    let data = filled(&cluster, "v", LARGE, 1).close(&cluster);
    ok(&cluster, "snapshot create v@s");
    ok(&cluster, "snapshot clone v@s clone");
    let repo = format!("--repo {}/repo", cluster.directory().display());
    ok(&cluster, &format!("backup create v@s {repo}"));
    await_used(&mut cluster, 48);
    let control = cluster.control().clone();
    let advanced = Notify::new();

    let request = rpc::CreateVolumeRequest {
        name: "new".to_owned(),
        size_bytes: LARGE as u64,
        replicas: 1,
        ..Default::default()
    };
    let import =
        control.import_volume(request, LARGE as u64, async |_: &Volume, report: &dyn Fn(u64)| {
            report(MIB as u64);
            advanced.notify_one();
            std::future::pending().await
        });
    let job = halfway(&cluster, &advanced, Box::pin(async { import.await.map(drop) }));
    refused(&cluster, "volume flatten clone", 4, "other jobs have reserved 4");
    refused(&cluster, &format!("backup restore v copy {repo}"), 4, "not enough space");
    ok(&cluster, "job cancel restore-v3");
    let result = cluster.block_on(job);
    assert!(matches!(result, Err(SnapshotError::Cancelled)), "{result:?}");
    assert_eq!(ok(&cluster, "volume list")["items"].as_array().unwrap().len(), 2);
    assert_eq!(ok(&cluster, "volume trash list")["items"], json!([]));

    let job = control.flatten_volume("clone", |_, _| advanced.notify_one());
    let job = halfway(&cluster, &advanced, Box::pin(job));
    assert_eq!(jobs(&cluster)[0]["total"], LARGE);
    ok(&cluster, "job cancel flatten-v2");
    let result = cluster.block_on(job);
    assert!(matches!(result, Err(SnapshotError::Cancelled)), "{result:?}");
    assert_eq!(ok(&cluster, "volume show clone")["parent"], "v@s");
    assert_contents(&cluster, "clone", &data);
    assert!(ok(&cluster, "volume flatten clone")["parent"].is_null());
    assert_contents(&cluster, "clone", &data);
}

#[test]
fn thaw_encode_migration_and_drain_are_listed_and_cancelled() {
    let mut coded = erasure_scene::Coded::filled(erasure_scene::spec());
    coded.encode();
    // Without three of their six fragments, the bases can be neither thawed nor recoded.
    let segments = coded.ok("segment list v");
    let holds_replica = |server: u64| {
        let members = segments["items"][0]["members"].as_array().unwrap();
        members.iter().any(|member| member["server"] == server)
    };
    let holders = coded.bases().remove(0).fragments.into_iter().map(|f| f.server.0);
    let absent: Vec<_> = holders.filter(|&s| !holds_replica(s)).take(3).collect();
    let daemons: Vec<_> = absent.iter().map(|&server| coded.daemon_of(server)).collect();
    coded.scene.cluster.kill_together(&daemons).unwrap();
    coded.ok("volume set v --erasure off");
    assert_eq!(coded.ok("job list")["items"][0]["id"], "thaw-v1");
    coded.await_finding("JOB_STUCK", true);
    assert_eq!(coded.ok("job list")["items"][0]["state"], "stuck");
    coded.ok("job cancel thaw-v1");
    for &daemon in &daemons {
        coded.scene.cluster.restart(daemon).unwrap();
    }
    coded.await_output("health", |health| health["items"] == json!([]));
    assert!(coded.scene.cluster.coding_status("v").unwrap().coded_bytes > 0);
    coded.check();

    // The scheme needs all seven servers, so the order waits while one is down.
    coded.scene.cluster.kill(daemons[0]).unwrap();
    coded.ok("volume encode v --erasure 5+2");
    assert_eq!(coded.ok("job list v")["items"][0]["id"], "encode-v1");
    coded.ok("job cancel encode-v1");
    assert_eq!(coded.ok("job list v")["items"], json!([]));
    coded.scene.cluster.restart(daemons[0]).unwrap();
    coded.ok("volume set v --erasure off");
    coded.await_output("job list", |list| list["items"] == json!([]));
    coded.await_output("health", |health| health["items"] == json!([]));

    let to = format!("{},{},{}", absent[0], absent[1], absent[2]);
    let id = coded.ok(&format!("volume migrate v --to {to} --probation 1h"))["id"].clone();
    assert_eq!(coded.ok("job list v")["items"][0]["id"], format!("migration-{id}"));
    coded.ok(&format!("job cancel migration-{id}"));
    coded.await_output(&format!("migration show {id}"), |shown| shown["state"] == "rolled-back");
    coded.check();
}

#[test]
fn drain_is_refused_without_room_and_the_guide_cancels_one() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let mut cluster = Cluster::start(spec(3)).unwrap();
    filled(&cluster, "v", SIZE, 3).close(&cluster);
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    for text in section(GUIDE) {
        shell.run(&text);
    }
    crate::transcript::assert_current(&[GUIDE], &shell.printed());
    assert!(shell.printed().contains("drain-s3  s3"), "{}", shell.printed());
    assert_eq!(ok(&cluster, "node show s3")["cordoned"], false);

    await_used(&mut cluster, 18);
    ok(&cluster, "node cordon s1");
    ok(&cluster, "node cordon s2");
    refused(&cluster, "node drain s3", 4, "not enough space");
    assert_eq!(ok(&cluster, "node show s3")["cordoned"], false);
    ok(&cluster, "node cordon s3");
    refused(&cluster, "volume set v --replicas 4", 4, "not enough space");
}
