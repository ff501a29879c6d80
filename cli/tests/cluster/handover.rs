//! Moves a volume between the gateways of hosts `a` and `b`, and takes it over from a silent host. Each guest is a
//! `qemu-io` process, which reconnects as QEMU does.

mod copies;

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::SocketAddr,
    process::{Child, ChildStdout, Stdio},
    time::Duration,
};

use futures::future::join_all;
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, DeviceSpec, wait_until},
    nbd_client::NbdClient,
};
use tidewater_client::{BlockDeviceExt as _, Handover, Kind, Open};
use tidewater_proto::rpc::{self, Durability, HandoverStage as Stage};

use crate::{
    golden,
    migration::run,
    shell::{Background, LIMIT, Shell},
    tool::{command, have},
};

const A: usize = 0;
const B: usize = 1;
const HOSTS: [&str; 2] = ["a", "b"];
const SEGMENT_BYTES: u64 = 1 << 20;
const SEGMENTS: u64 = 8;

struct Guest {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Guest {
    /// The output up to the next prompt, or `None` if the process has exited.
    fn answer(&mut self) -> Option<String> {
        let mut text = Vec::new();
        self.output.read_until(b'>', &mut text).expect("readable");
        text.ends_with(b">").then(|| String::from_utf8_lossy(&text).into_owned())
    }

    fn ask(&mut self, line: &str) -> String {
        let input = self.process.stdin.as_mut().expect("piped");
        input.write_all(format!("{line}\n").as_bytes()).expect("running");
        self.answer().expect("running")
    }

    #[track_caller]
    fn run(&mut self, line: &str) {
        let answer = self.ask(line);
        assert!(answer.contains("4096/4096") && !answer.contains("failed"), "{line}: {answer}");
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        drop((self.process.kill(), self.process.wait()));
    }
}

struct Site {
    shell: Shell,
    addresses: [SocketAddr; 2],
    cluster: Cluster,
}

impl Site {
    fn start(metas: usize) -> Option<Self> {
        have(&["qemu-io"]).then_some(())?;
        let spec = ClusterSpec {
            metas,
            chunkservers: 1,
            segment_bytes: SEGMENT_BYTES,
            ..ClusterSpec::for_tests()
        };
        let cluster = Cluster::start(spec).expect("starts");
        cluster
            .create_volume("v", SEGMENTS * SEGMENT_BYTES, 1, Durability::Flush)
            .expect("created");
        let mut shell = Shell::new(cluster.directory());
        let addresses = HOSTS.map(|_| SocketAddr::from(([127, 0, 0, 1], shell.port())));
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        shell.set("TIDEWATER_LOG", "info");
        Some(Self { shell, addresses, cluster })
    }

    fn gateway(&self, host: usize, flags: &str) -> Background {
        let address = self.addresses[host];
        let name = HOSTS[host];
        let gateway = self.shell.start(&format!(
            "tidewater gateway run --listen {address} --host {name} --instance {name} {flags}"
        ));
        wait_until("the gateway", LIMIT, || {
            std::net::TcpStream::connect(address).map_err(|e| e.to_string())
        })
        .unwrap();
        gateway
    }

    /// Starts a guest, unless the gateway refuses it.
    fn boot(&self, host: usize) -> Option<Guest> {
        let port = self.addresses[host].port();
        let disk = format!("driver=nbd,host=127.0.0.1,port={port},export=v,reconnect-delay=60");
        let mut qemu = command("qemu-io", &["-t", "writeback", "--image-opts", &disk]);
        let mut process =
            qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
        let output = BufReader::new(process.stdout.take().expect("piped"));
        let mut guest = Guest { process, output };
        guest.answer().map(|_| guest)
    }

    #[track_caller]
    fn migrate_to(&self, host: usize) -> Guest {
        self.shell.run(&format!("tidewater attach announce v --to {}", HOSTS[host]));
        self.boot(host).expect("the announced destination is admitted")
    }

    #[track_caller]
    fn assert_refused(&self, host: usize) {
        assert!(self.boot(host).is_none(), "INV-HANDOVER: a second guest runs on {}", HOSTS[host]);
    }

    /// Waits until exactly these hosts are attached, in these stages.
    #[track_caller]
    fn await_holders(&self, expected: &[(usize, Stage)]) {
        let expected: Vec<_> = expected.iter().map(|&(host, stage)| (HOSTS[host], stage)).collect();
        let check = || {
            let get =
                self.cluster.control().get_volume(rpc::GetVolumeRequest { name: "v".to_owned() });
            let all = self.cluster.block_on(get).map_err(|e| e.to_string())?.attachments;
            let mut found: Vec<_> =
                all.iter().map(|a| (a.instance.as_str(), a.handover())).collect();
            found.sort_unstable();
            if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
        };
        wait_until("the holders", LIMIT, check).unwrap();
    }

    fn signal(&self, gateway: &Background, name: &str) {
        self.shell.run(&format!("kill -{name} {}", gateway.pid()));
    }
}

const MOVING: [(usize, Stage); 2] = [(A, Stage::Outgoing), (B, Stage::Incoming)];

#[test]
fn a_guest_migrates_back_and_forth_and_never_runs_twice() {
    let Some(site) = Site::start(1) else { return };
    site.shell.run("tidewater volume create other --size 1MiB --replicas 1");
    for [a, b] in
        [["--export-all", "--export v --on-demand"], ["--export v", "--export v --export other"]]
    {
        let first = site.gateway(A, a);
        let mut source = site.boot(A).expect("the volume is free");
        let second = site.gateway(B, b);
        site.assert_refused(B);

        let mut busy = site.migrate_to(B);
        source.run("write -P 1 1M 4k");
        busy.run("read -P 1 1M 4k");
        site.assert_refused(B);
        site.shell.run("tidewater attach list >list; grep 'to b$' list; grep incoming list");
        busy.run("write -P 2 1M 4k");
        site.await_holders(&[(B, Stage::None)]);
        drop(source);

        let mut idle = site.migrate_to(A);
        drop(busy);
        site.assert_refused(B);
        site.await_holders(&[(A, Stage::None)]);
        idle.run("read -P 2 1M 4k");
        idle.run("write -P 3 1M 4k");
        drop(idle);
        site.await_holders(&[]);
        assert!(first.stop().success() && second.stop().success());
    }
    site.shell.run("[ $(tidewater event list | grep handover-changed | grep -c completed) = 4 ]");
}

#[test]
fn the_last_write_of_the_source_survives_a_destination_that_erases_the_volume() {
    let Some(site) = Site::start(1) else { return };
    let _gateways = [A, B].map(|host| site.gateway(host, "--export-all"));
    let mut source = site.boot(A).expect("the volume is free");
    let mut mirror = site.migrate_to(B);
    for segment in 0..SEGMENTS {
        source.run(&format!("write -P 1 {segment}M 4k"));
    }
    // In this order, the requests do not look like the start of a copy.
    mirror.ask("write -q -z -u 7M 1M");
    for segment in 0..SEGMENTS {
        mirror.ask(&format!("aio_write -q -z -u {segment}M 1M"));
    }
    mirror.ask("aio_flush");
    mirror.run("read -P 0 7M 4k");
    drop((source, mirror));
    // The gateway has not released the volume yet.
    site.shell.run("tidewater snapshot rollback $(tidewater snapshot list v -o name | grep @before-handover-) --confirm v");
    let mut guest = site.boot(A).expect("the volume is free");
    for segment in 0..SEGMENTS {
        guest.run(&format!("read -P 1 {segment}M 4k"));
    }
    drop(guest);
    site.shell.run("tidewater volume delete v --yes");
}

#[test]
fn a_handover_snapshot_is_deleted_before_it_fills_a_server() {
    let devices = vec![DeviceSpec { capacity_bytes: 128 << 20, ..DeviceSpec::default() }];
    let spec = ClusterSpec { metas: 1, chunkservers: 1, devices, ..ClusterSpec::for_tests() };
    let cluster = Cluster::start(spec).expect("starts");
    cluster.create_volume("v", 72 << 20, 1, Durability::Sync).expect("created");
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    shell.run("tidewater attach announce v 2>&1 | grep 'nothing was announced'");
    shell.run("tidewater attach withdraw v 2>&1 | grep 'no open handover'");
    let control = cluster.control();
    let open = || control.volume("v").open(Open::exclusive().accepting_handover());
    let fill = async |volume: &tidewater_client::Volume, byte: u8| {
        for chunk in 0..72 {
            volume.write_at(chunk << 20, vec![byte; 1 << 20]).await.expect("written");
        }
    };
    let destination = cluster.block_on(Box::pin(async {
        let source = open().await.expect("opened");
        fill(&source, 1).await;
        control.announce_handover("v", &Handover::to_this_host()).await.expect("announced");
        let destination = open().await.expect("admitted");
        destination.write_at(0, vec![2; 4096]).await.expect("written");
        destination
    }));
    shell.await_code("tidewater event list | grep before-handover | grep low-space", 0);
    cluster.block_on(fill(&destination, 2));
}

#[test]
fn sighup_makes_a_gateway_without_a_file_attach_its_fenced_export_again() {
    let Some(site) = Site::start(1) else { return };
    let gateway = site.gateway(A, "--export v");
    site.await_holders(&[(A, Stage::None)]);
    site.shell.run("tidewater attach detach $(tidewater attach list v -o name) --yes");
    site.shell.await_code("grep -q 'export closed' log", 0);
    site.signal(&gateway, "HUP");
    site.await_holders(&[(A, Stage::None)]);
    assert!(gateway.stop().success());
}

#[test]
fn a_cancelled_withdrawn_or_expired_handover_leaves_the_source_running() {
    let Some(site) = Site::start(1) else { return };
    let _gateways = [A, B].map(|host| site.gateway(host, "--export-all"));
    let mut source = site.boot(A).expect("the volume is free");
    let mut assert_over = || {
        site.await_holders(&[(A, Stage::None)]);
        site.assert_refused(B);
        source.run("write -P 1 0 4k");
    };
    drop(site.migrate_to(B));
    site.assert_refused(B);
    assert_over();

    let cli =
        |command: &str, code| run(&site.cluster, &format!("attach {command}")).expect_code(code);
    golden::pin("handover", "attach announce", &cli("announce v --to B", 0).json());
    let mut destination = NbdClient::connect(site.addresses[B], "v", LIMIT).expect("admitted");
    destination.flush().expect("flushed");
    cli("withdraw v --to a", 0);
    cli("announce v --to c", 4);
    site.await_holders(&MOVING);
    golden::pin("handover", "attach withdraw", &cli("withdraw v --to b", 0).json());
    destination.write(0, &[9; 4096], true).expect_err("INV-HANDOVER");
    drop(destination);
    assert_over();

    cli("announce v --to c", 0);
    site.assert_refused(B);
    site.shell.run("grep -q 'a handover is announced for one client on host' log");
    cli("announce v --to b --expires-in 1s", 0);
    assert_over();
    cli("announce v missing --to b", 3);
    cli("announce v --to b --expires-in 25h", 2);
    cli("announce v --to=", 2);
    assert_over();
}

#[test]
fn a_handover_survives_restarts_of_both_gateways_and_the_death_of_the_leader() {
    let Some(mut site) = Site::start(3) else { return };
    let flags = ["--export v", "--export-all"];
    let mut gateways = [A, B].map(|host| site.gateway(host, flags[host]));
    let mut source = site.boot(A).expect("the volume is free");
    let mut destination = site.migrate_to(B);
    for (pattern, is_killed) in [(1, false), (2, true)] {
        for gateway in gateways {
            assert!(is_killed || gateway.stop().success());
        }
        gateways = [A, B].map(|host| site.gateway(host, flags[host]));
        site.assert_refused(A);
        site.assert_refused(B);
        source.run(&format!("write -P {pattern} 0 4k"));
        destination.run(&format!("read -P {pattern} 0 4k"));
        site.await_holders(&MOVING);
    }
    let leader = site.cluster.await_leader().expect("elected");
    site.cluster.kill(leader).expect("killed");
    destination.run("write -P 3 0 4k");
    site.await_holders(&[(B, Stage::None)]);
    drop(gateways);
    let _gateway = site.gateway(B, flags[B]);
    destination.run("read -P 3 0 4k");
}

#[test]
fn a_restarted_gateway_keeps_an_idle_guests_lock_and_releases_an_exited_guests() {
    let Some(site) = Site::start(1) else { return };
    let start = |host| site.gateway(host, "--export-all --take-over-after 6s");
    let [first, second] = [A, B].map(start);
    let mut source = site.boot(A).expect("the volume is free");
    drop(first);
    let first = start(A);
    site.shell.await_code("[ $(grep -c ' exported ' log) = 2 ]", 0);
    site.assert_refused(B);
    source.run("write -P 1 0 4k");

    let cancelled = site.migrate_to(B);
    drop((second, cancelled));
    let second = start(B);
    site.await_holders(&[(A, Stage::None)]);

    let mut destination = site.migrate_to(B);
    drop((first, source));
    let _first = start(A);
    site.await_holders(&[(B, Stage::None)]);
    destination.run("read -P 1 0 4k");

    drop((second, destination));
    let _second = start(B);
    site.await_holders(&[]);
}

#[test]
fn a_source_that_has_missed_the_handover_admits_no_guest_without_the_leader() {
    let Some(site) = Site::start(1) else { return };
    let gateways = [site.gateway(A, "--export v --one-client"), site.gateway(B, "--export-all")];
    let source = site.boot(A).expect("the volume is free");
    site.signal(&gateways[A], "STOP");
    let mut destination = site.migrate_to(B);
    drop(source);
    site.cluster.pause(Daemon::Meta(0)).expect("paused");
    site.signal(&gateways[A], "CONT");
    let waiting = NbdClient::connect(site.addresses[A], "v", Duration::from_secs(3));
    assert!(waiting.is_err(), "INV-HANDOVER: a second guest is admitted");
    site.cluster.resume(Daemon::Meta(0)).expect("resumed");
    site.assert_refused(A);
    site.await_holders(&[(B, Stage::None)]);
    destination.run("write -P 1 0 4k");
}

#[test]
fn a_guest_that_has_lost_its_volume_gets_errors_instead_of_refusals() {
    let Some(site) = Site::start(1) else { return };
    let [_first, second] = [A, B].map(|host| site.gateway(host, "--export-all"));
    let assert_stale = |guest: &mut Guest| {
        for request in ["read 7M 4k", "write -P 9 0 4k"] {
            assert!(guest.ask(request).contains("failed"), "INV-HANDOVER: {request}");
        }
        // QEMU also fails its requests when it has been refused for long enough.
        site.shell
            .run(&format!("grep -v refused log | grep 'client=process {}'", guest.process.id()));
    };
    let mut source = site.boot(A).expect("the volume is free");
    let mut destination = site.migrate_to(B);
    destination.run("write -P 1 0 4k");
    site.shell.await_code("grep -q 'export closed' log", 0);
    assert_stale(&mut source);

    let mut last = site.migrate_to(A);
    drop(second);
    last.run("write -P 2 0 4k");
    let _second = site.gateway(B, "--export-all");
    assert_stale(&mut destination);
    last.run("read -P 2 0 4k");
}

#[test]
fn both_disks_of_a_guest_move_although_it_writes_only_to_one() {
    let Some(site) = Site::start(1) else { return };
    site.shell.run("tidewater volume create w --size 1MiB --replicas 1");
    let _gateways = [A, B].map(|host| site.gateway(host, "--export-all --one-client"));
    let connect = |host: usize| {
        ["v", "w"].map(|disk| NbdClient::connect(site.addresses[host], disk, LIMIT).expect(disk))
    };
    let mut source = connect(A);
    for (pattern, from, to) in [(1, A, B), (2, B, A)] {
        site.shell.run(&format!("tidewater attach announce v w --to {}", HOSTS[to]));
        let mut destination = connect(to);
        source[0].write(0, &[pattern; 4096], false).expect("written");
        destination[1].write(0, &[pattern; 4096], true).expect("written");
        source[1].write(0, &[9; 4096], true).expect_err("INV-HANDOVER");
        source = destination;
        site.assert_refused(from);
        site.await_holders(&[(to, Stage::None)]);
        for disk in &mut source {
            let mut block = [0; 4096];
            disk.read(0, &mut block).expect("read");
            assert_eq!(block, [pattern; 4096]);
        }
    }
}

#[test]
fn a_source_that_does_not_yield_is_fenced_and_its_client_never_writes_again() {
    let Some(site) = Site::start(1) else { return };
    let gateways = [A, B].map(|host| site.gateway(host, "--export-all"));
    let connect = || NbdClient::connect(site.addresses[A], "v", LIMIT);
    let mut source = connect().expect("the volume is free");
    source.write(SEGMENT_BYTES, &[1; 4096], true).expect("written");
    let mut destination = site.migrate_to(B);
    site.signal(&gateways[A], "STOP");
    destination.run("write -P 2 0 4k");
    site.signal(&gateways[A], "CONT");
    source.write(SEGMENT_BYTES, &[9; 4096], true).expect_err("INV-HANDOVER");
    connect().expect_err("the volume has moved");

    site.shell.run("tidewater attach announce v --to a");
    let mut stale = connect().expect("connected");
    stale.write(SEGMENT_BYTES, &[9; 4096], true).expect_err("INV-CONTINUITY");
    destination.run("write -P 3 0 4k");
    site.boot(A).expect("the announcement is still good").run("read -P 1 1M 4k");
}

#[test]
fn a_busy_clone_is_handed_over_with_exactly_its_acknowledged_writes() {
    let Some(site) = Site::start(1) else { return };
    site.shell.run("tidewater snapshot create v@s && tidewater snapshot clone v@s clone");
    let control = site.cluster.control();
    let open = || control.volume("clone").open(Open::exclusive().accepting_handover());
    let announce =
        async || control.announce_handover("clone", &Handover::to_this_host()).await.unwrap();
    site.cluster.block_on(Box::pin(async {
        assert!(!announce().await, "the volume has no holder");
        let mut source = open().await.expect("opened");
        for round in 1..=5_u8 {
            assert!(announce().await);
            assert!(
                control.volume("clone").open(Open::exclusive()).await.is_err(),
                "it did not accept"
            );
            let destination = open().await.expect("admitted");
            let old = &source;
            let new = &destination;
            let offsets = || (1..SEGMENTS).map(|segment| segment * SEGMENT_BYTES);
            for offset in offsets() {
                new.read_at(offset, 4096).await.expect("read");
                old.write_at(offset, vec![round; 4096]).await.expect("written");
                assert_eq!(new.read_at(offset, 4096).await.expect("read")[0], round, "INV-LIN");
            }
            let has_moved = &std::cell::Cell::new(false);
            let writers = offsets().map(|offset| async move {
                let mut last = round;
                loop {
                    let is_late = has_moved.get();
                    let next = last.wrapping_add(1);
                    if let Err(error) = old.write_at(offset, vec![next; 4096]).await {
                        assert_eq!(error.kind, Kind::Fenced);
                        let found = new.read_at(offset, 4096).await.expect("read")[0];
                        let is_open = error.outcome == tidewater_client::Outcome::Unknown;
                        return assert!(
                            found == last || is_open && found == next,
                            "{found} after {last}"
                        );
                    }
                    assert!(!is_late, "INV-HANDOVER: the source wrote after the destination");
                    last = next;
                }
            });
            let switch = async {
                new.write_at(0, vec![round; 4096]).await.expect("written");
                has_moved.set(true);
            };
            futures::join!(join_all(writers), switch);
            source = destination;
        }
    }));
    site.shell.run("tidewater event list | grep yielded");
}

#[test]
fn a_silent_host_is_taken_over_but_not_after_an_outage_or_by_a_stopped_gateway() {
    let Some(mut site) = Site::start(1) else { return };
    let first = site.gateway(A, "--export-all");
    let mut old = NbdClient::connect(site.addresses[A], "v", LIMIT).expect("the volume is free");
    old.write(0, &[1; 4096], true).expect("written");
    assert_eq!(
        site.shell.code_of("tidewater gateway run --export v --take-over-after 5s"),
        Some(2)
    );

    // The last heartbeat becomes older than the limit, but the leader could not have heard another.
    site.signal(&first, "STOP");
    site.cluster.pause(Daemon::Meta(0)).expect("paused");
    std::thread::sleep(Duration::from_secs(7));
    site.cluster.resume(Daemon::Meta(0)).expect("resumed");
    site.cluster.await_leader().expect("elected");
    let second = site.gateway(B, "--export v --take-over-after 6s");
    site.shell.await_code("grep -q 'waiting for the holder' log", 0);
    assert!(second.stop().success());
    site.signal(&first, "CONT");
    let _second = site.gateway(B, "--export-all --take-over-after 6s");
    site.assert_refused(B);
    old.write(0, &[2; 4096], true).expect("the holder was not fenced");

    site.signal(&first, "STOP");
    let mut new = site.boot(B).expect("taken over");
    site.signal(&first, "CONT");
    old.write(0, &[9; 4096], true).expect_err("INV-FENCE");
    new.run("read -P 2 0 4k");
}

#[test]
fn by_default_a_dead_host_is_taken_over_but_not_a_stopped_gateway_with_a_guest() {
    let Some(site) = Site::start(1) else { return };
    let shell = &site.shell;
    shell.run("tidewater volume create w --size 1MiB --replicas 1");
    let start = |name: &str, flags: &str| {
        let gateway = shell.start(&format!(
            "tidewater gateway run --export-all --unix {name} --instance {name} {flags} 2>{name}.log"
        ));
        let socket = site.cluster.directory().join(name);
        let connect =
            || std::os::unix::net::UnixStream::connect(&socket).map_err(|e| e.to_string());
        wait_until("the gateway", LIMIT, connect).unwrap();
        gateway
    };
    let mut upgraded = start("c", "");
    let _waiting = shell.start(
        "stdbuf -oL qemu-io -f raw -c 'write 0 4k' -c 'sleep 600000' 'nbd+unix:///w?socket=c' >out",
    );
    shell.await_code("grep -q ^wrote out", 0);
    // A gateway that stops waits only briefly for the leader.
    while !upgraded.stop().success() || shell.code_of("grep -q reserved c.log") != Some(0) {
        upgraded = start("c", "");
    }

    let dead = site.gateway(A, "--export-all");
    let mut old = site.boot(A).expect("the volume is free");
    old.run("write -f -P 1 0 4k");
    drop(dead);
    let _gateways = [site.gateway(B, "--export-all"), start("d", "--take-over-after never")];
    shell.await_code("sleep 1; (tidewater health || true) | grep 'holds volume \"v\"'", 0);
    shell.run("sleep 3");
    assert_eq!(shell.code_of("qemu-io -f raw -c flush 'nbd+unix:///v?socket=d'"), Some(1));

    let new =
        wait_until("the take-over", LIMIT, || site.boot(B).ok_or_else(|| "refused".to_owned()));
    let mut new = new.unwrap();
    NbdClient::connect(site.addresses[B], "w", LIMIT).expect_err("its guest is waiting");
    let _returned = site.gateway(A, "--export-all");
    assert!(old.ask("write -P 9 0 4k").contains("failed"), "INV-CONTINUITY");
    new.run("read -P 1 0 4k");
}
