//! The background budget, forecast troughs and scrub deadlines between real processes.

use std::{
    fs,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, DeviceSpec, wait_until};
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_proto::rpc::Durability;

use crate::{
    observe::metric,
    telemetry::{LIMIT, await_output, ok, small, start},
};

const MIB: u64 = 1 << 20;
/// Chunks that `fill` stores, of the 16 that the volume has.
const CHUNKS: u64 = 15;
const SERVER: Daemon = Daemon::Chunkserver(0);

fn fill(cluster: &Cluster) -> Volume {
    let filled = cluster.block_on(async {
        let volume =
            cluster.control().volume("v").open(Open::exclusive().io_timeout(LIMIT)).await?;
        for chunk in 0..CHUNKS {
            volume.write_at(chunk * MIB, vec![chunk as u8 + 1; MIB as usize]).await?;
        }
        anyhow::Ok(volume)
    });
    let volume = filled.expect("filled");
    cluster.destage().expect("destaged");
    volume
}

/// Runs `test` while a client reads. `pause` gives the time between two reads from the time since the first.
fn beside_reads(volume: &Volume, pause: fn(Duration) -> Duration, test: impl FnOnce()) {
    let (stop, stopped) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("a runtime");
            let begun = Instant::now();
            for chunk in (0..CHUNKS).cycle() {
                // The read is too long for the block cache.
                let data = runtime.block_on(volume.read_at(chunk * MIB, 64 << 10)).expect("read");
                assert_eq!(data[0], chunk as u8 + 1);
                if stopped.recv_timeout(pause(begun.elapsed())) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
        });
        let _stop = stop;
        test();
    });
}

fn charged_mib(cluster: &Cluster, server: Daemon, class: &str) -> u64 {
    let device = &cluster.spec().devices[0].name;
    let series =
        format!("tidewater_background_bytes_total{{device=\"{device}\",class=\"{class}\"}}");
    metric(cluster, server, &series) as u64 / MIB
}

fn await_metric(cluster: &Cluster, name: &str, wanted: impl Fn(f64) -> bool) {
    let probe =
        || Some(metric(cluster, SERVER, name)).filter(|v| wanted(*v)).ok_or_else(String::new);
    wait_until(name, LIMIT, probe).expect("the metric has the value");
}

#[test]
fn migration_verification_and_repair_charge_both_ends_beside_a_client() {
    let mut cluster =
        Cluster::start(ClusterSpec { chunkservers: 2, ..small().with_scrub() }).expect("starts");
    let id = cluster.create_volume("v", 16 * MIB, 1, Durability::Sync).expect("created").id;
    let servers = [0, 1].map(Daemon::Chunkserver);
    let migrate = |to: Daemon| {
        let id = cluster.server(to).expect("listed").address.expect("registered").server;
        ok(&cluster, &format!("volume migrate v --to s{id} --probation 0s --wait"));
    };
    migrate(servers[0]);
    let volume = fill(&cluster);
    beside_reads(
        &volume,
        |_| Duration::from_millis(5),
        || {
            await_metric(&cluster, "tidewater_scrub_bytes_total", |bytes| bytes > 0.0);
            migrate(servers[1]);
        },
    );
    for server in servers {
        // Each end has copied every chunk, and has read it for the verification.
        let migrated = charged_mib(&cluster, server, "migration");
        assert!(migrated >= 2 * CHUNKS, "{server}: {migrated} MiB");
    }
    ok(&cluster, "volume set v --replicas 2");
    cluster.await_full_redundancy(id, LIMIT).expect("replicated");
    for server in servers {
        let repaired = charged_mib(&cluster, server, "repair");
        assert!(repaired >= CHUNKS, "{server}: {repaired} MiB");
    }
}

#[test]
fn scrub_waits_for_forecast_troughs_and_continues_without_a_leader() {
    let devices = vec![DeviceSpec { iops: Some(400), ..DeviceSpec::default() }];
    let mut cluster = start(ClusterSpec {
        devices,
        scrub_bytes_per_second: Some(32 * MIB),
        ..small().with_planner()
    });
    let volume = fill(&cluster);
    let deferring = "tidewater_background_deferring";
    let scrubbed = "tidewater_scrub_bytes_total";
    await_metric(&cluster, scrubbed, |bytes| bytes > 0.0);
    ok(&cluster, "predict set --interval 200ms");
    // A period is 16 steps of the forecast, and half of it is a peak.
    let pause =
        |time: Duration| Duration::from_millis([200, 2][(time.as_millis() / 1_600 % 2) as usize]);
    beside_reads(&volume, pause, || {
        let mut since = (Instant::now(), 0);
        let paused = wait_until("the scrub to pause in a peak", LIMIT, || {
            let read = charged_mib(&cluster, SERVER, "scrub");
            if metric(&cluster, SERVER, deferring) < 1.0 || read != since.1 {
                since = (Instant::now(), read);
            }
            // Even at its minimum rate, the scrub would read a chunk in this time.
            (since.0.elapsed() > Duration::from_millis(800)).then_some(read).ok_or_else(String::new)
        });
        let paused_at = (paused.expect("paused") * MIB) as f64;
        await_metric(&cluster, scrubbed, |bytes| bytes > paused_at);

        cluster.kill(Daemon::Meta(0)).expect("killed");
        let mut deferred_at = Instant::now();
        let expired = wait_until("the forecast to expire", LIMIT, || {
            if metric(&cluster, SERVER, deferring) > 0.0 {
                deferred_at = Instant::now();
            }
            (deferred_at.elapsed() > Duration::from_millis(3_200))
                .then_some(())
                .ok_or_else(String::new)
        });
        expired.expect("a period passes without deferral");
        let rounds = metric(&cluster, SERVER, "tidewater_scrub_rounds_total");
        await_metric(&cluster, "tidewater_scrub_rounds_total", |now| now > rounds);
    });
}

#[test]
fn late_scrub_is_reported_across_a_restart_until_its_rate_is_raised() {
    let scrub_interval = Some(Duration::from_secs(20));
    let mut cluster =
        start(ClusterSpec { scrub_interval, scrub_bytes_per_second: Some(1_024), ..small() });
    let _volume = fill(&cluster);
    let late = |health: &Value| {
        let items = health["items"].as_array()?;
        items.iter().find(|finding| finding["code"] == "SCRUB_OVERDUE").cloned()
    };
    let finding = late(&await_output(&cluster, "health", |health| late(health).is_some()));
    let message = finding.expect("awaited")["message"].to_string();
    assert!(message.contains("1 KiB/s") && message.contains("scrub-interval"), "{message}");

    let age = "tidewater_scrub_pass_age_seconds";
    // The position is saved in the background, so a kill may lose it.
    let resumed = wait_until("a pass to outlive its process", LIMIT, || {
        await_metric(&cluster, age, |seconds| seconds > 2.0);
        let killed = Instant::now();
        cluster.restart(SERVER).expect("restarted");
        await_metric(&cluster, age, |seconds| seconds > 0.0);
        let seconds = metric(&cluster, SERVER, age);
        (seconds > killed.elapsed().as_secs_f64()).then_some(()).ok_or(format!("{seconds} s"))
    });
    resumed.expect("resumed");

    let path = cluster.directory().join(format!("{SERVER}.toml"));
    let config = fs::read_to_string(&path).expect("readable");
    let others = config.lines().filter(|line| !line.starts_with("scrub-bytes-per-second"));
    fs::write(&path, others.collect::<Vec<_>>().join("\n")).expect("written");
    cluster.restart(SERVER).expect("restarted");
    await_metric(&cluster, "tidewater_scrub_rounds_total", |rounds| rounds >= 1.0);
    await_output(&cluster, "health", |health| late(health).is_none());
}
