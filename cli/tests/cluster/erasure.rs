//! Erasure coding on real processes: commands, space, repair, and the features that it must work with.

use std::time::Duration;

use tidewater_cli::{
    harness::{
        Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec,
        contention::{self, Load, Program},
    },
    nbd_client::NbdClient,
};
use tidewater_proto::{
    erasure::{Base, BaseState},
    rpc,
};

use crate::{
    erasure_scene::{BYTES, Coded, LIMIT, MIB, assert_holds, noise, spec},
    golden::pin,
    migration::run,
    on_tls::reran_on_tls,
    operations::section,
    scene::{IO_LIMIT, VOLUME},
    shell::{Background, Shell},
};

/// The section of the guide whose commands are run here.
pub(crate) const GUIDE: &str = "Coding a volume";
/// The range of space that a coded volume may take.
const CODED_SPACE: std::ops::RangeInclusive<usize> = BYTES * 150 / 100..=BYTES * 155 / 100;

fn assert_refused(coded: &Coded, command: &str, code: i32, reason: &str) {
    let ran = run(&coded.scene.cluster, command).expect_code(code);
    assert!(ran.stderr.contains(reason), "{command}: {}", ran.stderr);
}

fn assert_volume_holds(coded: &mut Coded, volume: &str, data: &[u8]) {
    let cluster = &mut coded.scene.cluster;
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive(volume)]).expect("a gateway");
    let nbd = NbdClient::connect(cluster.address(gateway), volume, IO_LIMIT);
    assert_holds(&mut nbd.expect("accepts"), data);
    cluster.stop(gateway).expect("stopped");
}

#[test]
fn scheme_that_outlasts_its_replicas_is_refused_or_reported() {
    let mut coded = Coded::filled(spec());
    let settings = |coded: &Coded| {
        let shown = coded.ok("volume show v");
        format!("{} {}", shown["replicas"], shown["erasure"]["scheme"].as_str().unwrap_or("off"))
    };
    assert_refused(&coded, "volume encode v --erasure 4+3", 4, "--replicas 4 --erasure 4+3");
    coded.ok("volume encode v --wait");
    assert_refused(&coded, "volume set v --replicas 1", 4, "--replicas 1 --erasure off");
    // Both fail at their second step. Recoding as 4+3 needs every server, so the pause keeps it from finishing between
    // the steps, which would make the change valid.
    coded.scene.cluster.pause(Daemon::Chunkserver(6)).unwrap();
    assert_refused(&coded, "volume set v --replicas 4 --erasure 4+3", 4, "erasure-coded as 4+2");
    coded.scene.cluster.resume(Daemon::Chunkserver(6)).unwrap();
    assert_refused(&coded, "volume set v --replicas 2 --erasure 8+1", 4, "needs 9 hosts");
    assert_eq!(settings(&coded), "3 4+2");
    coded.ok("volume thaw v");
    coded.ok("volume set v --replicas 4 --erasure 4+3");
    assert_eq!(settings(&coded), "4 4+3");
    coded.ok("volume set v --replicas 3 --erasure 4+2");

    // Only the CLI refuses this change, so a caller of the library can still leave the volume underprotected.
    let cluster = &coded.scene.cluster;
    let request = tidewater_proto::rpc::SetReplicasRequest { volume: VOLUME.into(), replicas: 2 };
    cluster.block_on(cluster.control().set_replicas(request)).expect("accepted");
    coded.await_finding("ERASURE_UNDERPROTECTED", true);
    coded.ok("volume set v --erasure 4+1");
    coded.await_finding("ERASURE_UNDERPROTECTED", false);
    coded.ok("volume set v --erasure off");
    assert_refused(&coded, "volume encode v", 4, "--replicas 2 --erasure 4+1");
    coded.check();
}

#[test]
fn a_coded_volume_halves_its_space_works_without_meta_and_leaves_nothing_when_purged() {
    if reran_on_tls() {
        return;
    }
    let mut coded = Coded::filled(spec());
    assert_refused(&coded, "volume set v --erasure 6+2", 4, "needs 8 hosts");
    assert_refused(&coded, "volume set v --erasure 4+1", 2, "at least 2 parity fragments");
    assert_refused(&coded, "volume set v --erasure 4", 2, "expected K+M");
    assert_refused(&coded, "volume encode nothing", 3, "no volume");
    coded.await_used(3 * BYTES..=4 * BYTES);

    let mut encoded = coded.ok("volume encode v --wait");
    assert_eq!(encoded["scheme"], "4+2");
    // Present only while a server is late with its heartbeat.
    encoded.as_object_mut().expect("an object").remove("blocked");
    pin("erasure", "volume encode", &encoded);
    coded.await_used(CODED_SPACE);
    let used = coded.await_output("volume du v", |used| used["codedBytes"] == BYTES);
    assert_eq!(used["dataBytes"], BYTES);
    assert_eq!(used["storedBytes"], BYTES * 3 / 2);
    assert_eq!(used["savedBytes"], BYTES * 3 / 2);
    assert_eq!(coded.ok("volume show v")["erasure"]["state"], "coded");
    assert_eq!(coded.ok("tier status")["erasure"][0]["volume"], VOLUME);
    assert_refused(&coded, "volume set v --replicas 4", 4, "erasure-coded as 4+2");
    coded.check();

    coded.scene.await_full_redundancy();
    coded.scene.cluster.kill(Daemon::Meta(0)).expect("killed");
    coded.check();
    coded.write(MIB + 512, &noise(100, 512));
    coded.write(3 * MIB - 4096, &noise(101, 8192));
    coded.write(9 * MIB, &noise(102, MIB));
    coded.discard(5 * MIB, MIB);
    coded.discard(11 * MIB + 4096, 8192);
    coded.check();
    coded.scene.cluster.restart(Daemon::Meta(0)).expect("restarted");
    coded.scene.cluster.await_leader().expect("a leader");

    let mut thawed = coded.ok("volume thaw v --wait");
    assert_eq!((&thawed["bases"], &thawed["state"]), (&0.into(), &"replicated".into()));
    thawed.as_object_mut().expect("an object").remove("blocked");
    pin("erasure", "volume thaw", &thawed);
    coded.check();

    let mut shell = Shell::new(coded.scene.cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", coded.scene.cluster.endpoints().join(","));
    for command in section(GUIDE) {
        shell.run(&command.replace("prod/db-01", VOLUME));
    }
    crate::transcript::assert_current(&[GUIDE], &shell.printed());

    // The policy alone codes data that has cooled.
    coded.ok("volume set v --erasure 4+2 --cold-after 1s");
    coded.await_output("volume show v", |shown| shown["erasure"]["codedBytes"] == BYTES - MIB);
    coded.check();

    coded.scene.cluster.stop(coded.scene.gateway).expect("stopped");
    let id = coded.ok("volume delete v --yes")["id"].clone();
    coded.ok(&format!("volume trash purge {id} --confirm v"));
    coded.await_used(0..=0);
    let servers = coded.scene.cluster.servers().expect("listed");
    assert!(servers.iter().all(|server| server.fragments == 0), "{servers:?}");
}

/// Waits until no base has a fragment on `server`, or lacks one.
fn await_moved_off(coded: &mut Coded, server: u64) {
    let volume = coded.scene.volume;
    coded.until("the fragments to leave the server", |cluster| {
        let bases = cluster.bases(volume).map_err(|e| e.to_string())?;
        let mut fragments = bases.iter().flat_map(|(_, base)| &base.fragments);
        let is_done =
            fragments.all(|f| f.server.0 != server && f.replacement.is_none() && !f.damaged);
        if is_done { Ok(()) } else { Err(format!("{bases:?}")) }
    });
}

#[test]
fn fragments_leave_a_drained_server_and_are_rebuilt_after_a_loss() {
    let mut coded = Coded::filled(spec());
    coded.encode();
    let before = coded.bases();
    let drained = before[0].fragments[0].server.0;
    coded.ok(&format!("node drain s{drained}"));
    await_moved_off(&mut coded, drained);
    coded.await_output(&format!("node show s{drained}"), |node| {
        node["fragments"] == 0 && node["devices"][0]["usedBytes"] == 0
    });
    coded.check();

    // The drained server is the only spare, so the loss lasts until it is uncordoned.
    let lost = coded.bases()[0].fragments[1].server.0;
    let daemon = coded.daemon_of(lost);
    coded.scene.cluster.kill(daemon).expect("killed");
    coded.await_finding("BASE_DEGRADED", true);
    coded.check();
    coded.await_output(&format!("node show s{lost}"), |node| node["segments"] == 0);
    assert_refused(&coded, &format!("node remove s{lost} --yes"), 4, "erasure-coded fragments");
    coded.ok(&format!("node uncordon s{drained}"));
    await_moved_off(&mut coded, lost);
    coded.await_finding("BASE_DEGRADED", false);
    coded.ok(&format!("node remove s{lost} --yes"));
    let hashes = |bases: &[Base]| -> Vec<_> {
        bases.iter().flat_map(|base| base.fragments.iter().map(|f| f.hash)).collect()
    };
    assert_eq!(hashes(&coded.bases()), hashes(&before));
    coded.await_finding("ERASURE_POLICY_UNMET", false);
    coded.check();
    let events = coded.ok("event list --kind fragment-changed");
    assert!(events["items"].as_array().expect("a list").len() >= 4, "{events:#}");
}

/// Migrates the volume. A server that stalls makes a migration refuse to start or roll back, so it is repeated.
fn migrate(coded: &mut Coded, destination: &str) {
    coded.until("a migration to finish", |cluster| {
        let ran = run(cluster, &format!("volume migrate v {destination} --probation 1s --wait"));
        let printed = ran.stdout + &ran.stderr;
        assert!(!printed.contains("verification of segment"), "{printed}");
        if ran.code == 0 { Ok(()) } else { Err(printed) }
    });
}

#[test]
fn snapshots_clones_backups_and_migrations_work_on_coded_data() {
    const HDD_SERVERS: usize = 4;
    let hdd = DeviceSpec { tier: rpc::Tier::Hdd, ..DeviceSpec::default() };
    let devices_of = (0..HDD_SERVERS).map(|index| (index, vec![hdd.clone()])).collect();
    // The long delay keeps repair from moving replicas to the other tier.
    let repair_delay = Duration::from_mins(1);
    let mut coded = Coded::filled(ClusterSpec { devices_of, repair_delay, ..spec() });
    migrate(&mut coded, "--to-tier hdd");
    coded.ok("snapshot create v@before");
    let original = coded.data.clone();
    coded.encode();
    // The version table of each replica takes one more chunk.
    coded.await_used(*CODED_SPACE.start()..=CODED_SPACE.end() + 6 * MIB);

    // Change one chunk of each segment. A second would start a recode.
    coded.write(2 * MIB + 4096, &noise(200, 4096));
    coded.discard(12 * MIB, MIB);
    coded.check();
    coded.ok("snapshot clone v@before clone");
    assert_volume_holds(&mut coded, "clone", &original);
    assert_refused(&coded, "volume delete v --yes", 4, "clone");

    let repository = coded.scene.cluster.directory().join("backups");
    let repository = repository.to_str().expect("UTF-8").to_owned();
    coded.ok(&format!("backup create v --repo {repository}"));
    coded.ok(&format!("backup restore v restored --repo {repository}"));
    let current = coded.data.clone();
    assert_volume_holds(&mut coded, "restored", &current);

    // A migration within a tier moves the references and leaves the fragments in place.
    let bases = coded.bases();
    let cluster = &coded.scene.cluster;
    let left = cluster.segments(coded.scene.volume).expect("listed")[0].members[0].server;
    let servers =
        (0..HDD_SERVERS).map(|i| cluster.server_run(Daemon::Chunkserver(i)).expect("up").server);
    let to: Vec<_> = servers.filter(|&id| id != left).map(|id| format!("s{id}")).collect();
    migrate(&mut coded, &format!("--to {}", to.join(",")));
    let ids =
        |bases: &[Base]| -> Vec<_> { bases.iter().map(|base| (base.id, base.state)).collect() };
    assert_eq!(ids(&coded.bases()), ids(&bases));
    coded.check();

    migrate(&mut coded, "--to-tier nvme");
    coded.await_output("volume show v", |shown| shown["erasure"]["bases"] == 0);
    coded.check();
    assert_volume_holds(&mut coded, "clone", &original);
}

/// Starts the stopped chunkservers, and meta node `id` from `backup`. Then attaches the volume again.
fn restore_metadata(coded: &mut Coded, id: u64, backup: &str) -> Background {
    let cluster = &mut coded.scene.cluster;
    for daemon in (0..7).map(Daemon::Chunkserver) {
        cluster.launch(daemon).expect("started");
    }
    let shell = Shell::new(cluster.directory());
    let node = format!("--id {id} --data-dir m{id} --listen {}", cluster.endpoints()[0]);
    shell.run(&format!("tidewater meta restore --backup {backup} --servers 7 {node}"));
    let meta = shell.start(&format!("tidewater meta run {node} --metrics-listen 127.0.0.1:0"));
    coded.until("the restore to finish", |cluster| {
        let status = cluster.status_of(Daemon::Meta(0)).map_err(|e| e.to_string())?;
        let is_finished = status.restore.is_none() && !status.cluster.is_empty();
        if is_finished { Ok(()) } else { Err(format!("{status:?}")) }
    });
    coded.scene.await_full_redundancy();
    let name = coded.ok("volume list")["items"][0]["name"].as_str().expect("a name").to_owned();
    if name != VOLUME {
        coded.ok(&format!("volume rename {name} {VOLUME}"));
    }
    coded.scene.cluster.restart(coded.scene.gateway).expect("attached again");
    coded.nbd = coded.scene.restarted_nbd();
    coded.check();
    let is_coded = |status: &rpc::CodingStatus| {
        let pending = status.unreported_segments + status.changing_bases + status.degraded_bases;
        pending == 0 && status.coded_bytes == (BYTES - MIB) as u64
    };
    let restored =
        coded.scene.cluster.await_coding(VOLUME, "the bases to be restored", LIMIT, is_coded);
    restored.unwrap_or_else(|error| panic!("{error}"));
    meta
}

#[test]
fn restoring_a_backup_taken_during_a_build_loses_no_coded_data() {
    // The long delay keeps the paused servers from being replaced, and the low rate prolongs each build.
    let repair_delay = Duration::from_mins(1);
    let rebuild_bytes_per_second = Some(4 << 20);
    let mut coded = Coded::filled(ClusterSpec { repair_delay, rebuild_bytes_per_second, ..spec() });
    let volume = coded.scene.volume;
    let is_building = |cluster: &Cluster| {
        let bases = cluster.bases(volume).expect("listed");
        bases
            .into_iter()
            .find(|(_, base)| base.state == BaseState::Building)
            .map(|(_, base)| base.id)
    };
    // Repeat until a base was building both before and after a backup.
    let mut attempt = 0;
    let request = rpc::EncodeVolumeRequest { volume: VOLUME.to_owned() };
    let backup = loop {
        attempt += 1;
        let cluster = &coded.scene.cluster;
        cluster.block_on(cluster.control().encode_volume(request.clone())).expect("accepted");
        let building = coded.until("a build to start or finish", |cluster| {
            let status = cluster.coding_status(VOLUME).map_err(|e| e.to_string())?;
            let building = is_building(cluster);
            if building.is_some() || status.encoding_segments == 0 {
                Ok(building)
            } else {
                Err(format!("{status:?}"))
            }
        });
        let chunkservers: Vec<_> = (0..7).map(Daemon::Chunkserver).collect();
        for &daemon in &chunkservers {
            coded.scene.cluster.pause(daemon).expect("paused");
        }
        let backup = coded.scene.cluster.directory().join(format!("backup-{attempt}"));
        let backup = backup.to_str().expect("UTF-8").to_owned();
        coded.ok(&format!("cluster backup {backup}"));
        let is_caught = building.is_some() && is_building(&coded.scene.cluster) == building;
        for &daemon in &chunkservers {
            coded.scene.cluster.resume(daemon).expect("resumed");
        }
        if is_caught {
            break backup;
        }
        assert!(attempt < 20, "no backup was taken during a build");
        coded.scene.cluster.thaw(VOLUME, LIMIT).unwrap_or_else(|error| panic!("{error}"));
    };
    coded.encode();
    coded.write(MIB + 512, &noise(300, 512));

    // A restart makes the chunkservers forget their records, so that only the fragments describe the bases.
    coded.scene.cluster.kill(Daemon::Meta(0)).expect("killed");
    let chunkservers: Vec<_> = (0..7).map(Daemon::Chunkserver).collect();
    coded.scene.cluster.kill_together(&chunkservers).expect("killed");
    restore_metadata(&mut coded, 11, &backup).stop();

    // The same holds without a backup.
    coded.scene.cluster.kill_together(&chunkservers).expect("killed");
    let directories: Vec<_> = chunkservers.iter().map(ToString::to_string).collect();
    let rebuild = format!("tidewater debug rebuild-table --out rebuilt {}", directories.join(" "));
    Shell::new(coded.scene.cluster.directory()).run(&rebuild);
    let _meta = restore_metadata(&mut coded, 21, "rebuilt");
    coded.scene.cluster.thaw(VOLUME, LIMIT).unwrap_or_else(|error| panic!("{error}"));
    coded.check();
    coded.await_used(3 * BYTES..=3 * BYTES + 6 * MIB);
}

#[test]
fn the_planner_thaws_a_volume_ahead_of_its_forecast_peak() {
    const STEP: Duration = Duration::from_millis(400);
    let mut cluster = Cluster::start(ClusterSpec { chunkservers: 4, ..spec() }).expect("starts");
    let settings = rpc::SetPredictSettingsRequest {
        mode: Some("auto".to_owned()),
        interval_ms: Some(STEP.as_millis() as u64),
        ..Default::default()
    };
    cluster.block_on(cluster.control().set_predict_settings(settings)).expect("set");
    cluster
        .create_volume("shop", contention::VOLUME_BYTES, 3, rpc::Durability::Sync)
        .expect("created");
    let programs = vec![Program::daily("shop", 12, 3..6)];
    let spec = contention::Spec { metas: 1, parent: None, step: STEP, programs, seed: 1 };
    let mut load = Load::prepare(cluster.endpoints(), &spec).expect("filled");
    cluster.encode("shop", "2+2".parse().expect("a scheme"), LIMIT).unwrap();
    load.begin();

    let is_thawed = |status: &rpc::CodingStatus| status.thawed_until_ms > 0 && status.bases == 0;
    cluster
        .await_condition("the planner to thaw the volume", LIMIT, |cluster| {
            std::thread::sleep(STEP / 4);
            let status = cluster.coding_status("shop").map_err(|e| e.to_string())?;
            // On a stalled machine, a reactive migration can thaw the volume before a peak is forecast.
            if status.bases + status.encoding_segments == 0 && status.thawed_until_ms == 0 {
                run(cluster, "volume encode shop").expect_code(0);
            }
            if is_thawed(&status) { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .unwrap_or_else(|error| panic!("{error}"));
    let events = run(&cluster, "event list --kind coding-changed").expect_code(0).stdout;
    assert!(events.contains("a peak is forecast"), "{events}");
    assert_eq!(load.finish().wrong, None);
}
