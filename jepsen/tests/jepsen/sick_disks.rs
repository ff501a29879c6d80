//! Devices that fail or hang while their servers keep running.

use std::{process::Command, time::Duration};

use tidewater_client::{Open, Volume, blocking, rpc};
use tidewater_jepsen::disk::{Access, Class, Effect, FaultyDisk, Rule, can_mount};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, ScratchDir, binary};
use tidewater_proto::erasure::Scheme;

const MIB: usize = 1 << 20;
const CHUNKS: usize = 8;
const EIO: Effect = Effect::Fail(5);
const ENOSPC: Effect = Effect::Fail(28);
const LIMIT: Duration = Duration::from_mins(2);
/// A repair delay that no test reaches.
const NEVER: Duration = Duration::from_hours(1);

/// One filled volume on servers whose first device is a faulty disk. The field order is the required drop order.
struct Scene {
    disk: blocking::Disk<Volume>,
    client: blocking::Cluster,
    cluster: Cluster,
    disks: Vec<FaultyDisk>,
    volume: u64,
    model: Vec<u8>,
    _directory: ScratchDir,
}

impl Drop for Scene {
    /// A process that is blocked on its disk cannot exit.
    fn drop(&mut self) {
        self.disks.iter().for_each(FaultyDisk::heal);
    }
}

impl Scene {
    fn start(servers: usize, replicas: u32, tier: rpc::Tier) -> Option<Self> {
        // The second device keeps the server running when the first fails. It is too small to attract data.
        let second = DeviceSpec { tier: rpc::Tier::Hdd, capacity_bytes: 256 << 20, ..second() };
        Self::with_devices(
            (servers, replicas),
            1,
            vec![DeviceSpec { tier, ..DeviceSpec::default() }, second],
            NEVER,
        )
    }

    fn with_devices(
        (servers, replicas): (usize, u32),
        segments: usize,
        devices: Vec<DeviceSpec>,
        repair_delay: Duration,
    ) -> Option<Self> {
        if let Err(why) = can_mount() {
            tidewater_proto::testing::skip(&why);
            return None;
        }
        let directory = ScratchDir::create(None).expect("a disk");
        let home = |server: usize| directory.path().join(format!("server-{server}"));
        let mount = |server| {
            FaultyDisk::mount(&home(server).join("d0"), &home(server).with_extension("d0"), 1)
        };
        let disks: Vec<_> = (0..servers).map(|server| mount(server).expect("mounted")).collect();
        let cluster = Cluster::start(ClusterSpec {
            metas: 1,
            chunkservers: servers,
            segment_bytes: (CHUNKS / segments * MIB) as u64,
            journal_bytes: 32 << 20,
            devices,
            repair_delay,
            // With one segment, only a sick disk marks a server. With several, so does a journal that waits for the
            // deadline of a hung device.
            slow_after: Some(Duration::from_secs(if segments == 1 { 3_600 } else { 3 })),
            slow_hold: Some(Duration::ZERO),
            parent: Some(directory.path().to_path_buf()),
            folders: (0..servers)
                .map(|server| (Daemon::Chunkserver(server), home(server)))
                .collect(),
            ..ClusterSpec::for_tests()
        })
        .expect("a cluster");
        let volume = cluster
            .create_volume("v", (CHUNKS * MIB) as u64, replicas, rpc::Durability::Sync)
            .expect("created")
            .id;
        let client = blocking::Cluster::connect(cluster.endpoints()).expect("connected");
        let disk = client.open("v", Open::exclusive().io_timeout(LIMIT)).expect("open");
        let model = vec![0; CHUNKS * MIB];
        let mut scene = Self { disk, client, cluster, disks, volume, model, _directory: directory };
        scene.write(0, MIB, 1);
        scene.await_healthy();
        scene.cluster.destage().expect("destaged");
        Some(scene)
    }

    /// Writes the same range of every chunk.
    fn write(&mut self, offset: usize, len: usize, round: u8) {
        for chunk in 0..CHUNKS {
            let at = chunk * MIB + offset;
            let byte = 16 * round + chunk as u8;
            self.disk.write_at(at as u64, vec![byte; len]).expect("written");
            self.model[at..at + len].fill(byte);
        }
    }

    fn check(&self) {
        let found = self.disk.read_at(0, self.model.len() as u32).expect("read");
        assert!(found == self.model, "the volume differs from the acknowledged writes");
    }

    /// Starts a destage round on every server, without waiting for it.
    fn request_destage(&self) {
        for server in (0..self.disks.len()).map(Daemon::Chunkserver) {
            let pid = rustix::process::Pid::from_raw(
                self.cluster.pid(server).expect("running").cast_signed(),
            );
            rustix::process::kill_process(pid.expect("a pid"), rustix::process::Signal::USR1)
                .expect("signalled");
        }
    }

    /// Waits until `wanted` accepts the findings.
    fn await_findings(&mut self, wanted: impl Fn(&[String]) -> bool) {
        let check = |cluster: &Cluster| {
            let all = findings(cluster)?;
            if wanted(&all) { Ok(()) } else { Err(format!("{all:?}")) }
        };
        self.cluster.await_condition("findings", LIMIT, check).expect("reported");
    }

    fn await_count(&mut self, prefix: &str, count: usize) {
        self.await_findings(|all| {
            all.iter().filter(|found| found.starts_with(prefix)).count() >= count
        });
    }

    fn await_healthy(&mut self) {
        self.cluster.await_full_redundancy(self.volume, LIMIT).expect("fully replicated");
        self.await_findings(<[String]>::is_empty);
    }

    /// The devices that `device list` shows as sick.
    fn listed_as_sick(&self) -> Vec<String> {
        let output = Command::new(binary().expect("built"))
            .args(["device", "list"])
            .env("TIDEWATER_ENDPOINT", self.cluster.endpoints().join(","))
            .output()
            .expect("started");
        assert!(output.status.success(), "{output:?}");
        let table = String::from_utf8_lossy(&output.stdout);
        let rows = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
        rows.filter(|cells| cells.contains(&"sick")).map(|cells| cells[..2].join("/")).collect()
    }

    fn break_all(&self, access: Access) {
        for disk in &self.disks {
            disk.add(rule(access, EIO));
        }
    }

    fn heal_and_check(&mut self) {
        self.disks.iter().for_each(FaultyDisk::heal);
        self.await_healthy();
        self.cluster.destage().expect("destaged");
        self.check();
    }
}

/// The code and subject of each finding.
fn findings(cluster: &Cluster) -> Result<Vec<String>, String> {
    let health =
        cluster.block_on(cluster.control().get_health(rpc::Empty {})).map_err(|e| e.to_string())?;
    let groups = health.groups.iter();
    Ok(groups
        .flat_map(|g| g.findings.iter().map(|f| format!("{} {}", g.code, f.subject)))
        .collect())
}

fn second() -> DeviceSpec {
    DeviceSpec { name: "d1".to_owned(), ..DeviceSpec::default() }
}

fn rule(access: Access, effect: Effect) -> Rule {
    Rule { access, class: Some(Class::Slots), effect, one_in: 1 }
}

fn survives_errors_everywhere(replicas: usize, access: Access, finding: &str) {
    let Some(mut scene) = Scene::start(replicas, replicas as u32, rpc::Tier::Nvme) else { return };
    // Only the journals have these writes, and destaging them must first read the rest of their blocks.
    scene.write(512, 8_192, 2);
    scene.break_all(access);
    scene.request_destage();
    scene.await_count(finding, replicas);
    scene.heal_and_check();
}

#[test]
fn write_errors_on_all_servers_lose_nothing() {
    survives_errors_everywhere(3, Access::Write, "DEVICE_FAILED");
}

#[test]
fn sync_errors_under_the_only_replica_lose_nothing() {
    survives_errors_everywhere(1, Access::Sync, "DEVICE_FAILED");
}

#[test]
fn read_errors_on_all_servers_lose_nothing() {
    survives_errors_everywhere(3, Access::Read, "DEVICE_SICK");
}

#[test]
fn write_errors_under_all_fragments_lose_nothing() {
    let Some(mut scene) = Scene::start(4, 3, rpc::Tier::Hdd) else { return };
    scene.cluster.encode("v", Scheme { data: 2, parity: 2 }, LIMIT).expect("encoded");
    scene.cluster.destage().expect("destaged");
    scene.break_all(Access::Write);
    scene.disk.write_at(0, scene.model[..MIB].to_vec()).expect("written");
    scene.request_destage();
    scene.await_count("BASE_UNREADABLE", 1);
    scene.heal_and_check();
}

fn another_replica_answers(scene: Option<Scene>, effect: Effect) {
    let Some(mut scene) = scene else { return };
    let primary = scene.cluster.busiest(scene.volume).expect("answered").expect("a primary");
    let Daemon::Chunkserver(index) = primary else { panic!("{primary}") };
    let id = scene.cluster.server_run(primary).expect("up").server;
    scene.disks[index].add(rule(Access::Read, effect));
    scene.check();
    scene.await_count(&format!("DEVICE_SICK s{id}/d0"), 1);
    assert_eq!(scene.listed_as_sick(), [format!("s{id}/d0")]);
    scene.write(0, 4_096, 2);
    scene.heal_and_check();
    assert_eq!(scene.listed_as_sick(), [""; 0]);
}

#[test]
fn failing_reads_are_answered_by_another_replica() {
    another_replica_answers(Scene::start(3, 3, rpc::Tier::Nvme), EIO);
}

#[test]
fn reads_from_a_hung_hdd_are_answered_by_another_replica() {
    let hdd = DeviceSpec { tier: rpc::Tier::Hdd, ..DeviceSpec::default() };
    another_replica_answers(Scene::with_devices((2, 2), 1, vec![hdd], NEVER), Effect::Hang);
}

/// The replicas on a server that are members of their sets.
fn members_on(cluster: &Cluster, volume: u64, server: u64) -> Vec<u64> {
    let members = cluster.segments(volume).expect("listed").into_iter().flat_map(|s| s.members);
    members.filter(|member| member.server == server).map(|member| member.replica).collect()
}

/// Injects a fault into one of a server's two equal devices. `provoke` must then use that device. The device pauses, and
/// fails only if the repair delay is short.
fn stops_only_its_own_replicas(
    repair_delay: Duration,
    accesses: &[Access],
    effect: Effect,
    provoke: fn(&mut Scene),
) {
    let devices = vec![DeviceSpec::default(), second()];
    let Some(mut scene) = Scene::with_devices((3, 3), CHUNKS, devices, repair_delay) else {
        return;
    };
    let run = scene.cluster.server_run(Daemon::Chunkserver(0)).expect("up");
    let server = run.server;
    let volume = scene.volume;
    for index in 0..CHUNKS as u32 {
        let request =
            rpc::MovePrimaryRequest { volume, index, to_server: server, actor: "test".to_owned() };
        scene.cluster.block_on(scene.cluster.control().move_primary(request)).expect("moved");
    }
    let before = members_on(&scene.cluster, volume, server);
    let kept = |cluster: &Cluster| {
        members_on(cluster, volume, server).iter().filter(|id| before.contains(id)).count()
    };
    for &access in accesses {
        scene.disks[0].add(rule(access, effect));
    }
    provoke(&mut scene);
    let is_pause = repair_delay == NEVER;
    let finding = if is_pause { "DEVICE_SICK" } else { "DEVICE_FAILED" };
    scene.await_count(&format!("{finding} s{server}"), 1);
    let has_half = |cluster: &Cluster| match kept(cluster) {
        count if count == CHUNKS / 2 => Ok(()),
        count => Err(format!("{count} of {before:?} are members")),
    };
    scene.cluster.await_condition("the other device's replicas", LIMIT, has_half).expect("kept");
    // The destager and the journal work although the device has not answered.
    scene.write(0, MIB, 3);
    scene.cluster.destage().expect("destaged");
    scene.check();
    assert_eq!(scene.listed_as_sick(), is_pause.then(|| format!("s{server}/d0")).as_slice());
    assert_eq!(crate::slow::reported(&scene.cluster), [""; 0]);
    if !is_pause {
        scene.cluster.await_full_redundancy(volume, LIMIT).expect("rebuilt on the other device");
    }
    scene.heal_and_check();
    assert_eq!(kept(&scene.cluster), if is_pause { CHUNKS } else { CHUNKS / 2 });
    assert_eq!(scene.cluster.server_run(Daemon::Chunkserver(0)).expect("up").run, run.run);
}

#[test]
fn a_pause_that_outlasts_the_repair_delay_has_its_replicas_rebuilt() {
    stops_only_its_own_replicas(Duration::from_secs(2), &[Access::Read], Effect::Hang, |scene| {
        scene.check();
    });
}

/// Pauses one device of every server under a read, which must wait and then succeed.
fn waits_for_paused_devices(mut scene: Scene, effect: Effect, paused: usize) {
    for disk in &scene.disks {
        disk.add(rule(Access::Read, effect));
    }
    let Scene { disk, cluster, disks, model, .. } = &mut scene;
    let found = std::thread::scope(|scope| {
        let reader = scope.spawn(|| disk.read_at(0, model.len() as u32));
        let reported = cluster.await_condition("paused devices", LIMIT, |cluster| {
            let all = findings(cluster)?;
            let sick = all.iter().filter(|found| found.starts_with("DEVICE_SICK")).count();
            if sick >= paused || reader.is_finished() { Ok(()) } else { Err(format!("{all:?}")) }
        });
        disks.iter().for_each(FaultyDisk::heal);
        reported.expect("reported");
        reader.join().expect("no panic")
    });
    assert!(found.expect("the read waits") == scene.model);
    scene.heal_and_check();
}

#[test]
fn the_only_replica_resumes_after_a_pause_with_the_writes_in_its_log() {
    let devices = vec![DeviceSpec::default(), second()];
    let Some(mut scene) = Scene::with_devices((1, 1), CHUNKS, devices, NEVER) else { return };
    scene.write(512, 8_192, 2);
    waits_for_paused_devices(scene, Effect::Hang, 1);
}

#[test]
fn reads_of_coded_data_wait_while_too_many_fragments_are_unreadable() {
    let Some(mut scene) = Scene::start(4, 3, rpc::Tier::Hdd) else { return };
    scene.cluster.encode("v", Scheme { data: 2, parity: 2 }, LIMIT).expect("encoded");
    scene.cluster.destage().expect("destaged");
    waits_for_paused_devices(scene, EIO, 3);
}

#[test]
fn a_disk_whose_reads_hang_stops_only_its_own_replicas() {
    stops_only_its_own_replicas(NEVER, &[Access::Read], Effect::Hang, |scene| scene.check());
}

#[test]
fn an_unreadable_disk_stops_only_its_own_replicas() {
    stops_only_its_own_replicas(NEVER, &[Access::Read], EIO, |scene| scene.check());
}

#[test]
fn a_disk_whose_writes_hang_stops_only_its_own_replicas() {
    stops_only_its_own_replicas(NEVER, &[Access::Write, Access::Sync], Effect::Hang, |scene| {
        scene.write(0, 4_096, 2);
        scene.request_destage();
    });
}

#[test]
fn a_disk_that_hangs_under_large_writes_stops_only_its_own_replicas() {
    stops_only_its_own_replicas(NEVER, &[Access::Write, Access::Sync], Effect::Hang, |scene| {
        scene.write(0, MIB, 2);
    });
}

#[test]
fn the_only_flash_is_given_up_when_it_hangs() {
    let hdd = DeviceSpec { tier: rpc::Tier::Hdd, ..second() };
    let devices = vec![DeviceSpec::default(), hdd];
    let Some(mut scene) = Scene::with_devices((3, 3), 1, devices, Duration::from_secs(2)) else {
        return;
    };
    let primary = scene.cluster.busiest(scene.volume).expect("answered").expect("a primary");
    let Daemon::Chunkserver(index) = primary else { panic!("{primary}") };
    let id = scene.cluster.server_run(primary).expect("up").server;
    for access in [Access::Read, Access::Write, Access::Sync] {
        scene.disks[index].add(rule(access, Effect::Hang));
    }
    scene.check();
    scene.write(0, 4_096, 2);
    scene.request_destage();
    scene.await_count(&format!("DEVICE_FAILED s{id}/d0"), 1);
    scene.cluster.await_full_redundancy(scene.volume, LIMIT).expect("rebuilt on the hard disk");
    scene.check();
}

#[test]
fn a_last_replica_on_a_failed_device_does_not_block_its_server() {
    let Some(mut scene) = Scene::start(1, 1, rpc::Tier::Nvme) else { return };
    // This log is too large for the journal to re-append.
    scene.write(0, MIB, 2);
    scene.write(512, 8_192, 3);
    scene.break_all(Access::Write);
    scene.request_destage();
    scene.await_count("DEVICE_FAILED", 1);
    scene.cluster.create_volume("other", MIB as u64, 1, rpc::Durability::Sync).expect("created");
    let other = scene.client.open("other", Open::exclusive().io_timeout(LIMIT)).expect("open");
    // Writes to a hard disk go through the journal, and these exceed its size.
    for byte in 0..48 {
        other.write_at(0, vec![byte; MIB]).expect("written");
    }
    drop(other);
    scene.cluster.kill(Daemon::Chunkserver(0)).expect("killed");
    scene.disks[0].heal();
    scene.cluster.restart(Daemon::Chunkserver(0)).expect("restarted");
    scene.check();
}

#[test]
fn a_device_without_space_for_overwrites_serves_reads_and_resumes() {
    let Some(mut scene) = Scene::with_devices((1, 1), 1, vec![DeviceSpec::default()], NEVER) else {
        return;
    };
    scene.disks[0].add(rule(Access::Write, ENOSPC));
    scene.write(0, MIB / 2, 2);
    scene.request_destage();
    scene.await_count("FILE_SYSTEM_FULL", 1);
    scene.check();
    scene.heal_and_check();
}
