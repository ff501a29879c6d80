//! Clients in another network namespace, which a gateway knows only by their address.

use std::net::Ipv4Addr;

use super::Site;
use crate::{golden, migration::run, shell::Background, tool::have};

/// A site whose gateway listens on a link to a second host. The link disappears with that host.
struct Remote {
    site: Site,
    client: Ipv4Addr,
    host: Background,
}

impl Remote {
    fn start() -> Option<Self> {
        (rustix::process::geteuid().is_root()
            && have(&["unshare", "nsenter", "ip", "qemu-io", "nbdcopy"]))
        .then_some(())?;
        let mut site = Site::start();
        // The reserved port selects four addresses of 198.19.0.0/16, which is set aside for tests.
        let port = site.address.port();
        let subnet = Ipv4Addr::new(198, 19, 0, 0).to_bits() + u32::from(port % 16_384) * 4;
        let [gateway, client] = [1, 2].map(|host| Ipv4Addr::from_bits(subnet + host));
        let host = site.shell.start("unshare --net sleep 600");
        let pid = host.pid();
        site.shell.await_code(&format!("grep -qx sleep /proc/{pid}/comm"), 0);
        site.shell.run(&format!(
            "ip link add twr{port} up type veth peer name far netns {pid}
             ip address add {gateway}/30 dev twr{port}
             nsenter -n -t {pid} sh -ec 'ip link set far up; ip address add {client}/30 dev far'"
        ));
        site.address.set_ip(gateway.into());
        site.shell.set("URI", format!("nbd://{}/v", site.address));
        site.shell.set("TIDEWATER_ALLOW_PLAINTEXT", "1");
        Some(Self { site, client, host })
    }

    fn gateway(&self, flags: &str) -> Background {
        let gateway = self.site.gateway(flags);
        let address = self.site.address;
        self.site.shell.await_code(&format!(": </dev/tcp/{}/{}", address.ip(), address.port()), 0);
        gateway
    }

    fn on_host(&self, command: &str) -> String {
        format!("nsenter -n -t {} {command}", self.host.pid())
    }

    fn tool(&self, request: &str) -> String {
        self.on_host(&format!("qemu-io -f raw -c '{request}' \"$URI\""))
    }

    /// Starts a guest that writes twos and stops. When it is continued, it reads them back into `guest.log`.
    fn guest(&self) -> Background {
        let shell = &self.site.shell;
        shell.run(&self.tool("write -P 1 0 4k"));
        run(&self.site.cluster, "snapshot create v@old").expect_code(0);
        let address = self.site.address;
        let guest = shell.start(&self.on_host(&format!(
            "qemu-io -c 'write -P 2 0 4k' -c 'sigraise {}' -c 'read -P 2 0 4k' --image-opts \
             driver=nbd,host={},port={},export=v,reconnect-delay=600 >guest.log 2>&1",
            rustix::process::Signal::STOP.as_raw(),
            address.ip(),
            address.port()
        )));
        shell.await_code(&format!("grep -q '^State:.T' /proc/{}/status", guest.pid()), 0);
        self.site.await_marks(1);
        guest
    }

    fn resume(&self, guest: &Background, expected: &str) {
        let shell = &self.site.shell;
        shell.run(&format!("kill -CONT {}", guest.pid()));
        shell.await_code("grep -q '^read ' guest.log", 0);
        shell.run(&format!("cat guest.log; grep '{expected}' guest.log"));
    }
}

const FAILED: &str = "read failed: Input/output error";

#[test]
fn a_remote_guest_stays_stale_at_every_gateway_until_an_operator_forgets_it() {
    let Some(remote) = Remote::start() else { return };
    let Remote { site, client, .. } = &remote;
    let gateway = remote.gateway("--export-all");
    let guest = remote.guest();
    drop(gateway);
    site.force_a_rollback();

    let read = remote.tool("read -P 1 0 4k");
    let forget = format!("attach forget v {client}");
    let assert_locked_out = || {
        site.shell.run(&format!("({read} 2>&1 || :) | grep 'tidewater {forget}'"));
        site.shell.run(&format!("({read} 2>&1 || :) | grep '{FAILED}'"));
    };
    let restarted = remote.gateway("--export-all");
    assert_locked_out();
    assert!(restarted.stop().success());
    let replacement = remote.gateway("--export-all --state-dir replacement");
    assert_locked_out();
    remote.resume(&guest, FAILED);
    site.shell.await_code("qemu-io -f raw -c 'read -P 1 0 4k' \"$URI\"", 0);

    golden::pin("clients", "attach clients", &run(&site.cluster, "attach clients v").json());
    golden::pin("clients", "attach forget", &run(&site.cluster, &forget).json());
    site.shell.run(&read);
    assert!(replacement.stop().success());
    let _first = remote.gateway("--export-all");
    site.shell.run(&read);
    site.await_marks(0);
}

#[test]
fn a_remote_guest_continues_after_a_reader_from_its_address() {
    let Some(remote) = Remote::start() else { return };
    let gateway = remote.gateway("--export-all");
    let guest = remote.guest();
    drop(gateway);
    let _gateway = remote.gateway("--export-all");
    remote.site.shell.run(&remote.tool("read -P 2 0 4k"));
    remote.resume(&guest, "read 4096/4096");
}

#[test]
fn a_remote_guest_fails_after_a_writer_from_its_address() {
    let Some(remote) = Remote::start() else { return };
    let gateway = remote.gateway("--export v");
    let guest = remote.guest();
    drop(gateway);
    let _gateway = remote.gateway("--export v");
    remote.site.shell.await_code(&remote.tool("write -P 3 0 4k"), 0);
    remote.site.shell.await_code("tidewater attach clients v | grep -w yes", 0);
    remote.resume(&guest, FAILED);
}

#[test]
fn a_remote_nbdcopy_is_one_client_but_a_second_guest_is_not() {
    let Some(remote) = Remote::start() else { return };
    let shell = &remote.site.shell;
    let _gateway = remote.gateway("--export-all");
    shell.run("head -c 8M /dev/urandom >image");
    for ends in ["image \"$URI\"", "\"$URI\" copy"] {
        shell.run(&remote.on_host(&format!("nbdcopy --connections=4 --threads=4 --flush {ends}")));
    }
    shell.run("cmp image copy");
    // This client sends no request, so nothing but its connection shows that it may write later.
    let _idle = shell.start(
        &remote.on_host("stdbuf -oL qemu-io -f raw -c length -c 'sleep 600000' \"$URI\" >idle.log"),
    );
    shell.await_code("grep -q iB idle.log", 0);
    let second = remote.tool("write 0 4k");
    shell.run(&format!("({second} 2>&1 || :) | grep 'limited to one client'"));
}
