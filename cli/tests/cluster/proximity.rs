//! Reads and data follow a program, on real processes.

use std::{process::Command, thread, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec};
use tidewater_client::{
    BlockDeviceExt as _, Handover, Open, Volume,
    agent::{Agent, AgentConfig},
    blocking,
};
use tidewater_proto::{ids::VolumeId, rpc};
use tokio::sync::oneshot;

use crate::{
    binary::tidewater,
    golden::pin,
    migration::run,
    observe::{figure, get},
    scene::{four_servers, move_primary},
};

const SEGMENTS: u64 = 6;
const SEGMENT: u64 = 4 << 20;
const LIMIT: Duration = Duration::from_mins(2);

fn start_with_default_interval(chunkservers: usize) -> Cluster {
    // A stated capacity keeps other tests on the same disk from making the servers look busy.
    let devices = vec![DeviceSpec { iops: Some(50_000), ..DeviceSpec::default() }];
    Cluster::start(ClusterSpec { chunkservers, devices, ..four_servers(SEGMENT).with_planner() })
        .unwrap()
}

fn start(chunkservers: usize) -> Cluster {
    let cluster = start_with_default_interval(chunkservers);
    run(&cluster, "predict set --mode auto --interval 500ms").expect_code(0);
    cluster
}

fn on(host: &str) -> rpc::Topology {
    rpc::Topology { host: host.to_owned(), ..Default::default() }
}

fn open(cluster: &Cluster, volume: &str, host: &str) -> blocking::Disk<Volume> {
    let options = Open::exclusive().accepting_handover().program(volume, host).topology(on(host));
    blocking::Cluster::connect(cluster.endpoints()).unwrap().open(volume, options).unwrap()
}

/// The id of the server on the host `hN`. Ids follow the order of registration, which varies.
fn server_on(cluster: &Cluster, host: usize) -> u64 {
    cluster.server(Daemon::Chunkserver(host - 1)).unwrap().address.unwrap().server
}

fn table(cluster: &Cluster, command: &str) -> String {
    let flags = ["--endpoint", &cluster.endpoints()[0]];
    tidewater(&command.split(' ').chain(flags).collect::<Vec<_>>()).expect_code(0).stdout
}

/// Reads every segment again and again, until `condition` holds.
fn read_until(
    cluster: &mut Cluster,
    disk: &blocking::Disk<Volume>,
    what: &str,
    condition: impl Fn(&Cluster) -> Result<(), String>,
) {
    let result = cluster.await_condition(what, LIMIT, |cluster| {
        for segment in 0..SEGMENTS {
            assert_eq!(
                disk.read_at(segment * SEGMENT, 4096).unwrap()[..],
                [segment as u8 + 1; 4096]
            );
        }
        condition(cluster)
    });
    result.unwrap_or_else(|error| panic!("{error}\n{}", run(cluster, "predict status").stdout));
}

fn leads_all(cluster: &Cluster, volume: u64, index: usize) -> Result<(), String> {
    let led = cluster.led(volume).map_err(|error| error.message)?;
    (led[&Daemon::Chunkserver(index)].len() as u64 == SEGMENTS)
        .then_some(())
        .ok_or(format!("{led:?}"))
}

fn prints(cluster: &Cluster, command: &str, wanted: impl Fn(&Value) -> bool) -> Result<(), String> {
    let ran = run(cluster, command);
    serde_json::from_str(&ran.stdout).ok().filter(wanted).map(drop).ok_or(ran.stdout + &ran.stderr)
}

#[test]
fn reads_follow_the_lock_unless_the_volume_opts_out() {
    let mut cluster = start(3);
    let volume =
        cluster.create_volume("shop", SEGMENTS * SEGMENT, 3, rpc::Durability::Sync).unwrap().id;
    pin(
        "predict",
        "predict unfollow",
        &run(&cluster, "predict unfollow shop").expect_code(0).json(),
    );
    assert!(run(&cluster, "predict unfollow missing").stderr.contains("missing"));
    let shows_opt_out = |cluster: &Cluster| {
        ["volume show shop", "predict status"]
            .map(|c| table(cluster, c).contains("does not follow"))
    };
    assert_eq!(shows_opt_out(&cluster), [true; 2]);
    prints(&cluster, "volume show shop", |shop| shop["limits"]["followProgram"] == false).unwrap();
    for (value, opts_out) in [("on", false), ("off", true)] {
        run(&cluster, &format!("volume set shop --follow-program {value}")).expect_code(0);
        assert_eq!(shows_opt_out(&cluster), [opts_out; 2]);
    }
    let source = open(&cluster, "shop", "h1");
    for segment in 0..SEGMENTS {
        source.write_at(segment * SEGMENT, vec![segment as u8 + 1; 4096]).unwrap();
    }
    read_until(&mut cluster, &source, "the planner to see the reads", |cluster| {
        prints(cluster, "predict status", |status| {
            let hold = status["volumes"][0]["hold"].as_str().unwrap_or_default();
            status["steps"].as_u64() > Some(6) && hold.contains("does not follow")
        })
    });
    prints(&cluster, "decision list", |list| !list.to_string().contains("proximity")).unwrap();

    pin("predict", "predict follow", &run(&cluster, "predict follow shop").expect_code(0).json());
    assert_eq!(shows_opt_out(&cluster), [false; 2]);
    read_until(&mut cluster, &source, "h1 to serve the reads", |c| leads_all(c, volume, 0));
    for command in ["top volumes", "metrics query volume_local_read_ratio"] {
        read_until(&mut cluster, &source, command, |cluster| {
            prints(cluster, command, |found| {
                let row = &found["items"][0];
                row["localReadRatio"] == 1.0
                    || row["points"].as_array().is_some_and(|p| p.iter().any(|p| p["value"] == 1.0))
            })
        });
    }

    assert!(
        cluster.block_on(cluster.control().announce_handover("shop", &Handover::to("h2"))).unwrap()
    );
    let destination = open(&cluster, "shop", "h2");
    destination.write_at(4096, vec![9; 4096]).unwrap();
    read_until(&mut cluster, &destination, "h2 to serve the reads", |c| leads_all(c, volume, 1));

    let decisions =
        cluster.block_on(cluster.control().list_decisions(rpc::Empty {})).unwrap().decisions;
    let last = decisions.iter().rfind(|decision| decision.reason == "proximity").unwrap();
    assert_eq!(
        (last.action.as_str(), last.proximity.as_ref().unwrap().host.as_str()),
        ("handover", "h2")
    );
    let explain = format!("explain decision {}", last.id);
    read_until(&mut cluster, &destination, "a measured gain", |cluster| {
        prints(cluster, &explain, |decision| decision["realisedGainSeconds"].as_f64() > Some(0.0))
    });
    let text = table(&cluster, &explain);
    assert!(
        text.contains("round trip from host h2") && text.contains("-> 0.05 ms (assumed)"),
        "{text}"
    );
    prints(&cluster, &explain, |shown| shown["state"] == "done").unwrap();
}

#[test]
fn primaries_start_on_a_writers_host_and_follow_an_attach_without_any_reads() {
    // In a short interval, one slow sync could make h1 look too busy for new primaries.
    let mut cluster = start_with_default_interval(3);
    let volume =
        cluster.create_volume("shop", SEGMENTS * SEGMENT, 3, rpc::Durability::Sync).unwrap().id;
    let first = open(&cluster, "shop", "h1");
    for segment in 0..SEGMENTS {
        first.write_at(segment * SEGMENT, vec![segment as u8 + 1; 4096]).unwrap();
    }
    leads_all(&cluster, volume, 0).unwrap();
    first.close().unwrap();

    run(&cluster, "predict set --interval 500ms").expect_code(0);
    let second = open(&cluster, "shop", "h2");
    prints(&cluster, "volume show shop", |shop| shop["locality"]["host"] == "h2").unwrap();
    let followed = cluster.await_condition("h2 to lead", LIMIT, |cluster| {
        // The other segments stay idle.
        second.write_at(4096, vec![9; 4096]).unwrap();
        leads_all(cluster, volume, 1)
    });
    followed.unwrap();
    read_until(&mut cluster, &second, "the data", |_| Ok(()));
    let decisions =
        cluster.block_on(cluster.control().list_decisions(rpc::Empty {})).unwrap().decisions;
    let last = decisions.iter().rfind(|decision| decision.reason == "proximity").unwrap();
    let text = table(&cluster, &format!("explain decision {}", last.id));
    assert!(text.contains("round trip from host h2"), "{text}");
}

#[test]
fn volume_show_explains_distant_data_and_an_operator_moves_it_now() {
    let mut cluster = start(4);
    run(&cluster, "predict set --mode shadow --budget 1MiB").expect_code(0);
    let volume =
        cluster.create_volume("shop", SEGMENTS * SEGMENT, 3, rpc::Durability::Sync).unwrap().id;
    let follow = "predict follow shop --now";
    assert!(run(&cluster, follow).stderr.contains("no single host reads"));
    run(&cluster, "predict follow missing --now").expect_code(3);
    let disk = open(&cluster, "shop", "h4");
    for segment in 0..SEGMENTS {
        disk.write_at(segment * SEGMENT, vec![segment as u8 + 1; 4096]).unwrap();
    }
    read_until(&mut cluster, &disk, "distant reads", |cluster| {
        prints(cluster, "volume show shop", |shop| {
            shop["locality"]["localReadRatio"].as_f64().is_some_and(|ratio| ratio < 0.9)
        })
    });
    // A busy machine can make the server look overloaded, or fail the probation.
    read_until(&mut cluster, &disk, "the reason and the command", |cluster| {
        let text = table(cluster, "volume show shop");
        (text.contains("shadow mode") && text.contains(follow)).then_some(()).ok_or(text)
    });
    read_until(&mut cluster, &disk, "all segments to move", |cluster| {
        prints(cluster, follow, |moved| {
            if !moved["migration"].is_null() {
                pin("locality", "predict follow", moved);
            }
            moved["segments"] == 0
        })
    });
    leads_all(&cluster, volume, 3).unwrap();
    read_until(&mut cluster, &disk, "local reads without a pin", |cluster| {
        prints(cluster, "volume show shop", |shop| {
            shop["locality"]["localReadRatio"] == 1.0 && shop["pin"].is_null()
        })
    });
}

#[test]
fn a_gateway_measures_its_round_trips() {
    let mut cluster = start(1);
    cluster.create_volume("shop", SEGMENT, 1, rpc::Durability::Sync).unwrap();
    cluster.add_gateway(&[ExportSpec::exclusive("shop")]).unwrap();
    let measured = cluster.await_condition("a round trip", LIMIT, |cluster| {
        prints(cluster, "top round-trips", |top| top["items"][0]["seconds"].is_number())
    });
    measured.unwrap();
}

/// Runs the active instance of the program `db` on h1, which keeps reading, and a standby on h4.
async fn run_supervised(endpoints: Vec<String>) {
    let client = tidewater_client::Cluster::builder().endpoints(endpoints).build().unwrap();
    let join = async |host: &str| {
        let mut config = AgentConfig::new("db", host, ([127, 0, 0, 1], 0).into());
        config.topology = on(host);
        Agent::join(&client, config).await.unwrap()
    };
    let mut first = join("h1").await;
    let active = first.promoted().await;
    assert!(active.ready().await.is_ok());
    let mut standby = join("h4").await;
    let read = async {
        loop {
            let found = active.volume("shop").unwrap().read_at(0, 4096).await.unwrap();
            assert_eq!(found[..], [7; 4096]);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    // An agent is a standby only while it awaits its promotion.
    tokio::select! {
        _ = standby.promoted() => panic!("the standby was promoted"),
        () = read => {}
    }
}

#[test]
fn a_secondary_is_copied_to_the_host_of_a_supervised_programs_standby() {
    let mut cluster = start(4);
    run(&cluster, "predict set --probation 500ms").expect_code(0);
    let [active, standby] = [1, 4].map(|host| server_on(&cluster, host));
    run(&cluster, &format!("node cordon s{standby}")).expect_code(0);
    let volume = cluster.create_volume("shop", SEGMENT, 3, rpc::Durability::Sync).unwrap().id;
    let disk = open(&cluster, "shop", "h1");
    disk.write_at(0, vec![7; 4096]).unwrap();
    disk.close().unwrap();
    run(&cluster, &format!("node uncordon s{standby}")).expect_code(0);
    let spec = rpc::ProgramSpec {
        name: "db".to_owned(),
        volumes: vec!["shop".to_owned()],
        ..Default::default()
    };
    cluster.block_on(cluster.control().apply_program(spec)).unwrap();

    let (stop, stopped) = oneshot::channel::<()>();
    let endpoints = cluster.endpoints().to_vec();
    let program = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            tokio::select! { () = Box::pin(run_supervised(endpoints)) => {}, _ = stopped => {} }
        });
    });
    let copied = cluster.await_condition("a secondary on h4", LIMIT, |cluster| {
        assert!(!program.is_finished(), "the program failed");
        let segment = cluster.segments(volume).map_err(|error| error.message)?.remove(0);
        let role = |server| {
            segment
                .members
                .iter()
                .find(|m| m.server == server)
                .map(|m| m.replica == segment.primary)
        };
        (segment.members.len() == 3 && [active, standby].map(role) == [Some(true), Some(false)])
            .then_some(())
            .ok_or(format!("{segment:?}"))
    });
    copied.unwrap_or_else(|error| panic!("{error}\n{}", table(&cluster, "predict status")));
    let decisions =
        cluster.block_on(cluster.control().list_decisions(rpc::Empty {})).unwrap().decisions;
    let copy = decisions.into_iter().find(|decision| decision.action == "copy").unwrap();
    let proximity = copy.proximity.unwrap();
    assert_eq!([proximity.host, proximity.arrival], ["h4", "standby"]);
    drop(stop);
    program.join().unwrap();
}

/// A volume of one segment that a program reads on the host of its primary.
struct WorkingSet {
    id: u64,
    chunks: u64,
    disk: blocking::Disk<Volume>,
}

impl WorkingSet {
    fn create(cluster: &Cluster, name: &str, chunks: u64, host: usize) -> Self {
        let id = cluster.create_volume(name, chunks << 20, 3, rpc::Durability::Sync).unwrap().id;
        let disk = open(cluster, name, &format!("h{host}"));
        for chunk in 0..chunks {
            disk.write_at(chunk << 20, vec![7; 1 << 20]).unwrap();
        }
        move_primary(cluster, id, 0, server_on(cluster, host));
        Self { id, chunks, disk }
    }

    fn read(&self, random: &mut StdRng) {
        for _ in 0..4 * self.chunks {
            let block = random.random_range(0..self.chunks * 256);
            assert_eq!(self.disk.read_at(block * 4096, 4096).unwrap()[..], [7; 4096]);
        }
    }

    /// Succeeds if the server with this index has all chunks on `tier`.
    fn is_on(&self, cluster: &Cluster, index: usize, tier: &str) -> Result<(), String> {
        let name = format!(
            "tidewater_tier_volume_bytes{{volume=\"{}\",tier=\"{tier}\"}}",
            VolumeId(self.id)
        );
        let found =
            figure(&get(cluster.metrics_address(Daemon::Chunkserver(index)), "/metrics"), &name);
        (found >= Some((self.chunks << 20) as f64))
            .then_some(())
            .ok_or(format!("{name} is {found:?}"))
    }
}

#[test]
fn flash_goes_to_the_serving_replica_first_and_is_warmed_for_an_announced_move() {
    // After the reserve, the flash has room for 17 chunks.
    let nvme = DeviceSpec { name: "nvme".into(), capacity_bytes: 24 << 20, ..Default::default() };
    let hdd = DeviceSpec { name: "hdd".into(), tier: rpc::Tier::Hdd, ..DeviceSpec::default() };
    let spec = ClusterSpec { chunkservers: 3, devices: vec![nvme, hdd], ..four_servers(16 << 20) };
    let mut cluster = Cluster::start(spec).unwrap();
    let mut random = StdRng::seed_from_u64(1);
    run(&cluster, "predict set --mode auto").expect_code(0);
    run(&cluster, "tier policy set --cluster --pin hdd").expect_code(0);
    let shop = WorkingSet::create(&cluster, "shop", 6, 1);
    let other = WorkingSet::create(&cluster, "other", 15, 2);
    let demoted = cluster.await_condition("empty flash on h2", LIMIT, |cluster| {
        shop.is_on(cluster, 1, "hdd").and(other.is_on(cluster, 1, "hdd"))
    });
    demoted.unwrap();

    run(&cluster, "tier policy set --cluster --auto").expect_code(0);
    let served = cluster.await_condition("both primaries on flash", LIMIT, |cluster| {
        // The secondary of `shop` on h2 is the hotter of the two, and must still yield.
        for set in [&shop, &shop, &other] {
            set.read(&mut random);
        }
        shop.is_on(cluster, 0, "nvme").and(other.is_on(cluster, 1, "nvme"))
    });
    served.unwrap();
    assert!(shop.is_on(&cluster, 1, "nvme").is_err(), "the flash has room for both volumes");

    assert!(
        cluster.block_on(cluster.control().announce_handover("shop", &Handover::to("h2"))).unwrap()
    );
    let warmed = cluster.await_condition("warm flash on h2", LIMIT, |cluster| {
        shop.read(&mut random);
        shop.is_on(cluster, 1, "nvme")
    });
    warmed.unwrap();
    assert_eq!(cluster.led(shop.id).unwrap()[&Daemon::Chunkserver(0)], [0], "h1 still serves");
}

#[test]
fn the_zones_demo_hands_over_and_copies_until_all_reads_are_local() {
    let mut demo = Command::new(env!("CARGO_BIN_EXE_tidewater"));
    let output = demo.args(["demo", "--scenario", "zones"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    for (action, host) in [("copy", "h4"), ("handover", "h1"), ("handover", "h2")] {
        let end = format!("towards {host}");
        let is_shown = text.lines().any(|line| line.contains(action) && line.ends_with(&end));
        assert!(is_shown, "no {action} {end} in\n{text}");
    }
    for (scenario, delay) in [("zones", "0s"), ("zones", "1s"), ("faults", "1ms")] {
        let ran = tidewater(&["demo", "--scenario", scenario, "--link-delay", delay]);
        assert!(ran.expect_code(2).stderr.contains("--link-delay"));
    }
}
