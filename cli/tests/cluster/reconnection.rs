//! NBD clients that outlive their gateway, and gateways that admit one client. This process is the old client, and
//! each `qemu-io` a new one.

mod remote;

use std::net::SocketAddr;

use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, wait_until},
    nbd_client::{NbdClient, NbdError},
};
use tidewater_proto::rpc::Durability;

use crate::{
    migration::run,
    shell::{Background, LIMIT, Shell},
    tool::have,
};

const EIO: u32 = 5;

struct Site {
    shell: Shell,
    address: SocketAddr,
    cluster: Cluster,
}

impl Site {
    fn start() -> Self {
        let spec = ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() };
        let cluster = Cluster::start(spec).expect("starts");
        cluster.create_volume("v", 8 << 20, 1, Durability::Sync).expect("created");
        let mut shell = Shell::new(cluster.directory());
        let address = SocketAddr::from(([127, 0, 0, 1], shell.port()));
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        shell.set("URI", format!("nbd://{address}/v"));
        Self { shell, address, cluster }
    }

    fn gateway(&self, flags: &str) -> Background {
        self.shell.start(&format!("tidewater gateway run --listen {} {flags}", self.address))
    }

    fn connect(&self) -> NbdClient {
        let connect = || NbdClient::connect(self.address, "v", LIMIT).map_err(|e| e.to_string());
        wait_until("the export", LIMIT, connect).unwrap()
    }

    fn sessions(&self) -> Vec<u64> {
        let listed = run(&self.cluster, "attach list v").json();
        let items = listed["items"].as_array().expect("a list");
        items.iter().filter_map(|item| item["session"].as_u64()).collect()
    }

    fn force_a_rollback(&self) {
        for session in self.sessions() {
            run(&self.cluster, &format!("attach detach {session} --yes")).expect_code(0);
        }
        run(&self.cluster, "snapshot rollback v@old --confirm v").expect_code(0);
    }

    /// Reconnects the old client, whose requests must fail, while a new client is served.
    fn assert_stale(&self) {
        let mut old = self.connect();
        for result in [old.read(0, &mut [0; 4096]), old.write(0, &[9; 4096], true), old.flush()] {
            assert!(
                matches!(result, Err(NbdError::Failed { errno: EIO })),
                "INV-CONTINUITY: {result:?}"
            );
        }
        self.shell.run("qemu-io -f raw -c 'read -P 1 0 4k' \"$URI\"");
    }

    /// Waits until `count` clients have marks in the replicated state.
    fn await_marks(&self, count: usize) {
        wait_until("the marks", LIMIT, || {
            let listed = run(&self.cluster, "attach clients v").json();
            let is_reached = listed["items"].as_array().expect("a list").len() == count;
            is_reached.then_some(()).ok_or_else(|| listed.to_string())
        })
        .unwrap();
    }

    /// Writes ones, takes the snapshot `old`, and writes twos. The client stays connected.
    fn use_volume(&self) -> NbdClient {
        let mut client = self.connect();
        client.write(0, &[1; 4096], true).expect("written");
        run(&self.cluster, "snapshot create v@old").expect_code(0);
        client.write(0, &[2; 4096], true).expect("written");
        client
    }
}

fn first_byte(client: &mut NbdClient) -> u8 {
    let mut data = [0; 4096];
    client.read(0, &mut data).expect("read");
    data[0]
}

#[test]
fn a_handshake_waits_for_a_meta_leader_instead_of_denying_that_the_export_exists() {
    let mut site = Site::start();
    site.cluster.create_volume("w", 8 << 20, 1, Durability::Sync).expect("created");
    let _gateway = site.gateway("--export-all 2>gateway.log");
    let _first = site.connect();
    site.cluster.kill(Daemon::Meta(0)).expect("killed");
    let address = site.address;
    let waiting = std::thread::spawn(move || NbdClient::connect(address, "w", 3 * LIMIT));
    site.shell.await_code("grep -qE 'a client is waiting|refused a client' gateway.log", 0);
    site.shell.await_code("grep -qE 'handshake is waiting|refused a client' gateway.log", 0);
    site.cluster.restart(Daemon::Meta(0)).expect("restarted");
    let mut client = waiting.join().expect("no panic").expect("the handshake has waited");
    assert_eq!(first_byte(&mut client), 0);
    assert!(NbdClient::connect(address, "missing", LIMIT).is_err());
}

#[test]
fn an_idle_clients_disk_stays_protected_through_restarts_and_a_forced_change_fails_it() {
    if !have(&["qemu-io"]) {
        return;
    }
    let site = Site::start();
    let gateway = site.gateway("--export-all");
    let _idle = site.use_volume();
    assert!(gateway.stop().success());
    let gateway = site.gateway("--export-all --one-client=false");
    // Another client comes and goes.
    site.shell.await_code("qemu-io -f raw -c 'read -P 2 0 4k' \"$URI\"", 0);
    assert!(gateway.stop().success());
    let gateway = site.gateway("--export-all");
    run(&site.cluster, "snapshot rollback v@old --confirm v").expect_code(4);
    run(&site.cluster, "volume delete v --yes").expect_code(4);
    let mut idle = site.connect();
    assert_eq!(first_byte(&mut idle), 2);

    drop(gateway);
    let gateway = site.gateway("--export-all");
    let mut idle = site.connect();
    assert_eq!(first_byte(&mut idle), 2, "a killed gateway takes its volume back");

    assert!(gateway.stop().success());
    site.force_a_rollback();
    let _gateway = site.gateway("--export-all");
    site.assert_stale();
    let released = || site.sessions().is_empty().then_some(()).ok_or_else(String::new);
    wait_until("the volume to be released", LIMIT, released).unwrap();
    assert_eq!(
        first_byte(&mut site.connect()),
        1,
        "the client has seen the error, and started anew"
    );
}

#[test]
fn a_gateway_that_cannot_record_its_clients_keeps_their_volume_when_it_stops() {
    let site = Site::start();
    site.shell.run("touch state");
    let gateway = site.gateway("--export-all --state-dir state/gateway");
    let _idle = site.use_volume();
    assert!(gateway.stop().success());
    assert!(site.shell.printed().contains("cannot record the clients"), "{}", site.shell.printed());
    run(&site.cluster, "snapshot rollback v@old --confirm v").expect_code(4);
}

#[test]
fn a_fenced_volume_is_served_to_a_new_client_without_a_reload() {
    if !have(&["qemu-io"]) {
        return;
    }
    let site = Site::start();
    let _gateway = site.gateway("--export-all");
    let _idle = site.use_volume();
    site.force_a_rollback();
    site.shell.await_code("grep -q 'export closed' log", 0);
    site.assert_stale();
}

#[test]
fn a_configured_export_fails_a_client_whose_disk_changed_while_the_gateway_was_stopped() {
    if !have(&["qemu-io"]) {
        return;
    }
    let site = Site::start();
    let gateway = site.gateway("--export v");
    let _idle = site.use_volume();
    assert!(gateway.stop().success());
    let gateway = site.gateway("--export v");
    let mut idle = site.connect();
    assert_eq!(first_byte(&mut idle), 2, "nothing has changed");
    assert!(gateway.stop().success());
    run(&site.cluster, "snapshot rollback v@old --confirm v").expect_code(0);
    let _gateway = site.gateway("--export v");
    site.assert_stale();
}

#[test]
fn a_gateway_without_the_old_state_serves_a_client_only_if_nothing_has_changed() {
    if !have(&["qemu-io"]) {
        return;
    }
    let mut site = Site::start();
    let gateway = site.gateway("--export-all");
    let _idle = site.use_volume();
    site.await_marks(1);
    drop(gateway);
    site.shell.run("rm -r state");
    let gateway = site.gateway("--export-all --take-over=own");
    let mut idle = site.connect();
    assert_eq!(first_byte(&mut idle), 2, "nothing has changed");

    assert!(gateway.stop().success());
    site.force_a_rollback();
    site.address.set_port(site.shell.port());
    site.shell.set("URI", format!("nbd://{}/v", site.address));
    let _gateway = site.gateway("--export-all --instance replacement");
    site.assert_stale();
    site.await_marks(0);
}

#[test]
fn a_rollback_fails_the_returning_client_of_a_shared_volume() {
    if !have(&["qemu-io"]) {
        return;
    }
    let site = Site::start();
    let gateway = site.gateway("--export v,mode=shared");
    let _idle = site.use_volume();
    assert!(gateway.stop().success());
    site.force_a_rollback();
    let _gateway = site.gateway("--export v,mode=shared");
    site.assert_stale();
}

#[test]
fn the_flag_overrides_a_file_that_limits_exports_to_one_client() {
    if !have(&["qemu-io"]) {
        return;
    }
    let site = Site::start();
    site.shell.run("echo 'one-client = true' >limited.toml");
    let _gateway = site.gateway("--export v --config limited.toml --one-client=false");
    let _first = site.use_volume();
    site.shell.run("qemu-io -f raw -c 'read -P 2 0 4k' \"$URI\"");
}

#[test]
fn a_limited_export_admits_one_process_with_several_connections() {
    if !have(&["qemu-io"]) {
        return;
    }
    let site = Site::start();
    let second = "qemu-io -f raw -c 'read 0 4k' \"$URI\"";
    for flags in ["--export v", "--export-all", "--one-client --export v"] {
        let gateway = site.gateway(flags);
        let mut first = site.connect();
        first.write(0, &[3; 4096], true).expect("written");
        let mut also_first = site.connect();
        assert_eq!(first_byte(&mut also_first), 3);
        let refused = format!("({second} 2>&1 || :) | grep 'limited to one client, and process'");
        site.shell.run(&refused);

        assert!(gateway.stop().success());
        let gateway = site.gateway(flags);
        site.shell.await_code(&refused, 0);
        for mut connection in [site.connect(), site.connect()] {
            assert_eq!(first_byte(&mut connection), 3);
            connection.disconnect().expect("closed");
        }
        site.shell.await_code(second, 0);
        assert!(gateway.stop().success());
    }
}

#[test]
fn flags_and_text_that_cannot_be_honoured_are_refused() {
    let site = Site::start();
    for command in [
        "gateway run --export-all --take-over",
        "gateway run --export v --listen 127.0.0.1:0 --instance $'a\\nb'",
        "demo --seconds 61s",
        "program register p --instance i --host $'a\\e[31m'",
        "program register p --instance i --rack $'a\\nb'",
    ] {
        assert_eq!(site.shell.code_of(&format!("tidewater {command}")), Some(2), "{command}");
    }
    site.shell.run("tidewater volume create $'a\\xe2\\x80\\xaeb' --size 1MiB --replicas 1");
    site.shell.run("tidewater volume list | grep -F 'a\\u{202e}b'");
}
