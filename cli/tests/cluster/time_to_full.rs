//! A small server that fills faster than its peers, with the forecast's hours compressed to half a second.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, DeviceSpec},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::Durability;

use crate::{
    binary::tidewater,
    golden::pin,
    migration::run,
    on_tls::reran_on_tls,
    operations::section,
    scene::{IO_LIMIT, VOLUME, export, three_servers},
    telemetry::poll_output,
};

pub(crate) const GUIDE: &str = "Time to full";
const MIB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_mins(2);
/// The history that a forecast needs.
const EVIDENCE_MS: u64 = 15_000;
/// The small server has 256 MiB. Writing starts at half of that, and stops before the server is low on space.
const PREFILL_MIB: u64 = 128;
const WRITTEN_MIB_MAX: u64 = 208;

fn chunk(index: u64) -> Vec<u8> {
    let mut data = vec![0; MIB as usize];
    StdRng::seed_from_u64(index).fill_bytes(&mut data);
    data
}

fn await_output(cluster: &mut Cluster, command: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let found =
        cluster.await_condition(command, LIMIT, |cluster| poll_output(cluster, command, &wanted));
    found.unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn filling_server_is_forecast_reported_and_relieved() {
    if reran_on_tls() {
        return;
    }
    let small = vec![DeviceSpec { capacity_bytes: 256 * MIB, ..DeviceSpec::default() }];
    let spec = ClusterSpec {
        devices_of: [(0, small)].into(),
        repair_delay: Duration::from_secs(2),
        ..three_servers(16 * MIB)
    };
    let mut cluster = Cluster::start(spec).unwrap();
    let [small, spare] = [0, 2]
        .map(|at| format!("s{}", cluster.server_run(Daemon::Chunkserver(at)).unwrap().server));
    run(&cluster, &format!("node cordon {spare}")).expect_code(0);
    cluster.create_volume(VOLUME, 256 * MIB, 2, Durability::Sync).unwrap();
    let gateway = cluster.add_gateway(&[export()]).unwrap();
    let mut nbd = NbdClient::connect(cluster.address(gateway), VOLUME, IO_LIMIT).unwrap();
    (0..PREFILL_MIB).for_each(|index| nbd.write(index * MIB, &chunk(index), false).unwrap());
    run(&cluster, "predict set --mode off --interval 100ms").expect_code(0);

    let (stop, stopped) = mpsc::channel::<()>();
    let writer = thread::spawn(move || {
        let mut written = PREFILL_MIB;
        let pause = || stopped.recv_timeout(Duration::from_millis(600));
        while written < WRITTEN_MIB_MAX && pause() == Err(RecvTimeoutError::Timeout) {
            nbd.write(written * MIB, &chunk(written), true).expect("no write is refused");
            written += 1;
        }
        (nbd, written)
    });
    let of_small = |list: &Value| {
        let mut items = list["items"].as_array().into_iter().flatten();
        items.find(|item| item["name"] == *small).cloned().unwrap_or_default()
    };
    let is_reported = |health: &Value| health.to_string().contains("NODE_FILLING");
    await_output(&mut cluster, "health", is_reported);
    let mut list =
        await_output(&mut cluster, "predict space", |list| of_small(list)["timeToFullMs"].is_u64());
    let before = of_small(&list)["usedBytes"].as_u64().unwrap();
    let scopes: Vec<_> = list["items"].as_array().unwrap().iter().map(|i| &i["scope"]).collect();
    assert_eq!(scopes, ["server", "server", "server", "tier", "cluster"]);
    list["items"][0] = of_small(&list);
    pin("predict", "predict space", &list);
    for command in section(GUIDE) {
        let flags = ["--endpoint", &cluster.endpoints()[0]];
        let args: Vec<_> = command.split(' ').skip(1).chain(flags).collect();
        let printed = tidewater(&args).expect_code(0).stdout;
        assert!(printed.contains("FULL IN"));
        crate::transcript::assert_current(&[GUIDE], &printed);
    }

    // The first forecast after a restart already rests on the recorded history.
    cluster.restart(Daemon::Meta(0)).unwrap();
    let list = await_output(&mut cluster, "predict space", |list| !of_small(list).is_null());
    assert!(of_small(&list)["historyMs"].as_u64() >= Some(EVIDENCE_MS), "{list:#}");

    run(&cluster, &format!("node uncordon {spare}")).expect_code(0);
    await_output(&mut cluster, "event list --kind migration-changed", |events| {
        events.to_string().contains("time-to-full")
    });
    await_output(&mut cluster, "predict space", |list| {
        of_small(list)["usedBytes"].as_u64().is_some_and(|used| used < before)
    });
    await_output(&mut cluster, "health", |health| !is_reported(health));

    drop(stop);
    let (mut nbd, written) = writer.join().unwrap();
    let mut found = vec![0; MIB as usize];
    for index in 0..written {
        nbd.read(index * MIB, &mut found).unwrap();
        assert!(found == chunk(index), "wrong data in chunk {index}");
    }
}
