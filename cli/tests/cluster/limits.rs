//! Limits of volumes, through the commands, the library, a gateway, a mount and an agent.
//!
//! The tests assert that I/O takes at least as long as a limit requires, which holds on a machine of any speed.

use std::{
    fs::File,
    io::Write as _,
    thread,
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use serde_json::{Value, json};
use tidewater_cli::harness::{
    Cluster, Daemon,
    counter::{Counter, NAME},
    wait_until,
};
use tidewater_client::{BlockDeviceExt as _, Io, MetaCode, Open, Volume};
use tidewater_proto::rpc::{self, LimitSetting};

use crate::{
    migration::run,
    mounting::{Host, is_possible},
    observe::metric,
    on_tls::{reran_on_tls, tls_directory},
    operations::section,
    scene::{Scene, three_servers},
    shell::Shell,
    telemetry::{LIMIT, await_output, number, ok, small, start},
    tool::have,
};

/// The sections of the guide that contain commands.
pub(crate) const GUIDE: [&str; 2] = ["Setting limits", "Time spent throttled"];
const MIB: u32 = 1 << 20;

fn open(cluster: &Cluster, name: &str, options: Open) -> Volume {
    cluster.block_on(cluster.control().volume(name).open(options)).expect("attached")
}

/// Reads `count` blocks at once.
async fn read_blocks(volume: &Volume, count: u64) {
    try_join_all((0..count).map(|block| volume.read_at(block * 4096, 4096))).await.expect("read");
}

fn await_throttled(volume: &Volume, time: Duration) {
    let waited = wait_until("throttled time", LIMIT, || match volume.stats().throttled() {
        throttled if throttled > time => Ok(()),
        throttled => Err(format!("{throttled:?}")),
    });
    waited.unwrap();
}

#[test]
fn settings_are_checked_kept_and_removed_singly() {
    let mut cluster = start(small());
    let settings = |volume: Value| {
        json!(
            ["iops", "bytesPerSecond", "burstSeconds", "weight"].map(|key| &volume["limits"][key])
        )
    };
    let set = ok(
        &cluster,
        "volume set v --iops-limit 5k --bandwidth-limit 100MB/s --burst 2s --weight 300",
    );
    assert_eq!(settings(set), json!([5_000, 100_000_000, 2.0, 300]));
    for (flags, reason) in [
        ("--iops-limit 0", "would stop all I/O"),
        ("--iops-limit -5", "whole number"),
        ("--bandwidth-limit 100", "means bytes"),
        ("--iops-limit 9 --burst 5000", "duration"),
        ("--weight 10001", "from 1 to 10,000"),
    ] {
        for verb in ["set v", "create new --size 1MiB"] {
            let refused = run(&cluster, &format!("volume {verb} {flags}")).expect_code(2);
            assert!(refused.stderr.contains(reason), "{}", refused.stderr);
        }
    }
    let changes = vec![LimitSetting::Weight.change(Some(1)), LimitSetting::Iops.change(Some(0))];
    let request = rpc::SetVolumeLimitsRequest { volume: "v".to_owned(), changes };
    let refused = cluster.block_on(cluster.control().set_volume_limits(request)).unwrap_err();
    assert_eq!(refused.code, MetaCode::Invalid);
    run(&cluster, "volume set missing --weight 5").expect_code(3);
    run(&cluster, "volume show new").expect_code(3);

    ok(&cluster, "volume set v --bandwidth-limit none --burst default");
    ok(&cluster, "snapshot create v@s");
    ok(&cluster, "snapshot clone v@s clone");
    ok(&cluster, "volume rename v w");
    cluster.restart(Daemon::Meta(0)).expect("restarted");
    assert_eq!(settings(ok(&cluster, "volume show w")), json!([5_000, null, 0.1, 300]));
    assert_eq!(ok(&cluster, "volume show clone")["limits"], Value::Null);
    assert_eq!(
        ok(&cluster, "volume set w --iops-limit off --weight default")["limits"],
        Value::Null
    );
    let created = ok(&cluster, "volume create new --size 1MiB --replicas 1 --iops-limit 7");
    assert_eq!(settings(created), json!([7, null, 0.1, 100]));
    assert!(ok(&cluster, "event list").to_string().contains("limits-changed"));
}

#[test]
fn an_open_session_follows_its_limits_and_reports_throttled_time_instead_of_timing_out() {
    let cluster = start(small());
    ok(&cluster, "predict set --interval 1s");
    let writer = open(&cluster, "v", Open::exclusive().io_timeout(LIMIT));
    cluster.block_on(writer.write_at(0, vec![7; 4096])).expect("written");
    cluster.block_on(writer.close()).expect("closed");
    let timeout = Duration::from_secs(6);
    let volume = open(
        &cluster,
        "v",
        Open::exclusive().program("db", "1").queue_depth(2).io_timeout(timeout),
    );

    ok(&cluster, "volume set v --bandwidth-limit 64KiB/s");
    thread::scope(|scope| {
        // Whenever the limit arrives, one of the large reads leaves a debt of four minutes.
        let reader = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            runtime.block_on(async {
                while volume.stats().throttled() < timeout {
                    let large = async { volume.read_at(0, 16 * MIB).await.expect("read") };
                    assert_eq!(futures::join!(large, read_blocks(&volume, 8)).0[0], 7);
                }
            });
        });
        await_throttled(&volume, timeout + Duration::from_secs(1));
        let is_high = |ratio: &Value| number(ratio) > 0.9;
        await_output(&cluster, "volume show v", |shown| {
            is_high(&shown["limits"]["throttledRatio"])
                && number(&shown["limits"]["throttledSeconds"]) > 1.0
        });
        await_output(&cluster, "top", |top| {
            (0..2).all(|row| is_high(&top["items"][row]["throttledRatio"]))
        });
        await_output(&cluster, "metrics query volume_throttled_ratio", |found| {
            found["items"][0].is_object()
        });
        let gauge = |name| {
            metric(&cluster, Daemon::Meta(0), &format!("tidewater_volume_{name}{{volume=\"v\"}}"))
        };
        assert_eq!(gauge("limit_bytes_per_second") as u64, 65_536);
        assert!((0.0..=1.0).contains(&gauge("throttled_ratio")));
        ok(&cluster, "volume set v --bandwidth-limit none");
        reader.join().expect("no read timed out");
    });
    cluster.block_on(volume.close()).expect("closed");
}

#[test]
fn close_and_tidewaters_own_commands_do_not_wait_for_a_limit() {
    let cluster = start(small());
    ok(&cluster, "volume set v --bandwidth-limit 64KiB/s --iops-limit 1");
    ok(&cluster, "snapshot create v@empty");
    let volume = open(&cluster, "v", Open::exclusive().io_timeout(LIMIT));
    // Within the limit, these writes would wait for four minutes.
    let write = |byte| Io::Write { offset: 0, data: vec![byte; 4096].into(), fua: false };
    cluster
        .block_on(volume.write_at(0, vec![1; 16 * MIB as usize]))
        .expect("larger than the burst");
    let queued: Vec<_> = (0..8).map(|_| volume.try_submit(write(2)).expect("room")).collect();
    await_throttled(&volume, Duration::ZERO);
    let closed = cluster.block_on(async { tokio::time::timeout(LIMIT, volume.close()).await });
    closed.expect("in time").expect("closed");
    cluster.block_on(try_join_all(queued)).expect("written");

    ok(&cluster, "snapshot create v@full");
    ok(&cluster, "snapshot clone v@full clone");
    let clone = open(&cluster, "clone", Open::exclusive().io_timeout(LIMIT));
    for _ in 0..2 {
        let read = async { tokio::time::timeout(LIMIT, clone.read_at(0, 16 * MIB)).await };
        let data =
            cluster.block_on(read).expect("the parent's limit does not apply").expect("read");
        assert_eq!((data[0], data[4096]), (2, 1));
    }
    ok(&cluster, "snapshot rollback v@empty --confirm v");
    ok(&cluster, "snapshot rollback v@full --confirm v");
    assert_eq!(ok(&cluster, "volume show v")["limits"]["iops"], 1);
}

#[test]
fn the_sessions_of_a_volume_share_its_limit() {
    const IOPS: f64 = 40.0;
    let cluster = start(small());
    ok(&cluster, &format!("volume set v --iops-limit {IOPS}"));
    let volumes = [(); 2].map(|()| open(&cluster, "v", Open::shared().io_timeout(LIMIT)));
    // Both sessions are busy throughout, and the first begins with the whole limit.
    let divided = wait_until("the sessions to divide the limit", LIMIT, || {
        let begun = Instant::now();
        let throttled = volumes[0].stats().throttled();
        let times =
            cluster.block_on(futures::future::join_all(volumes.iter().map(|volume| async move {
                read_blocks(volume, IOPS as u64).await;
                begun.elapsed().as_secs_f64()
            })));
        let waited = volumes[0].stats().throttled().saturating_sub(throttled);
        let is_divided = waited.as_secs_f64() > 1.7 && times.iter().all(|&time| time > 1.7);
        is_divided.then_some(()).ok_or(format!("{times:?}"))
    });
    divided.unwrap();
}

#[test]
fn a_gateway_obeys_a_limit_and_answers_its_backlog_when_it_stops() {
    let mut scene = Scene::start(three_servers(16 << 20), 16 << 20);
    let mut nbd = scene.nbd();
    let series = "tidewater_volume_throttled_seconds_total{volume=\"v\",program=\"nbd\"}";
    let throttled = |scene: &Scene| metric(&scene.cluster, scene.gateway, series);
    ok(&scene.cluster, "volume set v --iops-limit 2");
    let arrived = wait_until("the limit to arrive", LIMIT, || {
        nbd.read(0, &mut [0; 4096]).expect("read");
        (throttled(&scene) > 0.0).then_some(()).ok_or(String::new())
    });
    arrived.unwrap();
    let begun = Instant::now();
    for block in 0..4 {
        nbd.write(block * 4096, &[1; 4096], false).expect("written");
    }
    assert!(begun.elapsed() >= Duration::from_millis(1_400), "{:?}", begun.elapsed());

    // Once the gateway has this limit, a large read leaves a debt of four minutes.
    ok(&scene.cluster, "volume set v --iops-limit none --bandwidth-limit 64KiB/s");
    let reader = thread::spawn(move || {
        let mut data = vec![0; 16 << 20];
        std::iter::repeat_with(|| nbd.read(0, &mut data)).take_while(Result::is_ok).count()
    });
    let before = throttled(&scene);
    let waits = || (throttled(&scene) > before + 2.0).then_some(()).ok_or(String::new());
    wait_until("a read to wait", LIMIT, waits).unwrap();
    scene.cluster.stop(scene.gateway).expect("stopped");
    assert!(reader.join().expect("ended") >= 2, "the waiting read was answered");
    assert_eq!(ok(&scene.cluster, "attach list")["items"], json!([]));
}

#[test]
fn a_mount_obeys_a_limit() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.ok("volume create v --size 64MiB --durability flush");
    host.ok("volume mount v ./point --format");
    host.ok("volume unmount ./point");
    host.ok("volume set v --bandwidth-limit 1MiB/s");
    host.ok("volume mount v ./point");
    let mut file = File::create(host.path("point/file")).expect("created");
    let begun = Instant::now();
    for _ in 0..12 {
        file.write_all(&vec![1; 256 << 10]).and_then(|()| file.sync_all()).expect("written");
    }
    // The burst and the last request need not be paid for yet.
    assert!(begun.elapsed() >= Duration::from_millis(2_500), "{:?}", begun.elapsed());
    drop(file);
    host.ok("volume unmount ./point");
    host.assert_released();
}

#[test]
fn a_throttled_worker_is_not_taken_for_a_hung_one() {
    let cluster = Cluster::start(three_servers(16 << 20)).expect("starts");
    let counter = Counter::start(&cluster).expect("starts");
    let generation = cluster.await_serving(NAME, 0, 1).expect("serves").generation;
    ok(&cluster, &format!("volume set {NAME} --iops-limit 1"));
    let mut sessions: Vec<_> = (0..3).map(|_| counter.connect().expect("connects")).collect();
    // The last of three requests waits for 2 s or more, and a worker hangs after 1 s.
    let throttled = wait_until("throttled requests", LIMIT, || {
        thread::scope(|scope| {
            for session in &mut sessions {
                scope.spawn(move || session.ask("add").expect("the connection is not reset"));
            }
        });
        let limits = ok(&cluster, &format!("volume show {NAME}"))["limits"].take();
        (number(&limits["throttledSeconds"]) > 3.0).then_some(()).ok_or(limits.to_string())
    });
    throttled.unwrap();
    assert_eq!(cluster.await_serving(NAME, 0, 1).expect("serves").generation, generation);
}

#[test]
fn the_commands_of_the_guide_run_and_a_program_cannot_raise_its_limit() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let cluster = start(small());
    ok(&cluster, "volume create prod/db-01 --size 16MiB --replicas 1");
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    for text in GUIDE.into_iter().flat_map(section) {
        shell.run(&text);
    }
    let as_program =
        |command| run(&cluster, &format!("{command} --tls-dir {}", tls_directory("db")));
    let denied = as_program("volume set prod/db-01 --iops-limit none");
    assert!(denied.stderr.contains("admin"), "{}", denied.stderr);
    assert_eq!(denied.error()["reason"], "denied");
    assert_eq!(as_program("volume show prod/db-01").expect_code(0).json()["limits"]["iops"], 5_000);
}
