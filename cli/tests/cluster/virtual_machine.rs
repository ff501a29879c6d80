//! Boots a guest with the QEMU command of the volumes guide.

use std::fs;

use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, binary};
use tidewater_proto::rpc::Durability;

use crate::{
    markdown::root,
    on_tls::{reran_on_tls, tls_directory},
    operations::{NBD_CLIENTS, section},
    scene::four_servers,
    shell::Shell,
    tool::have,
};

const VOLUME: &str = "prod/db-01";

/// Writes and checks new data in each round, until a line arrives on the console.
const GUEST: &str = r#"
set +x
(read -r _ </dev/ttyS0; touch /tmp/stop) &
round=0
while [ ! -e /tmp/stop ]; do
  round=$((round + 1))
  head -c 4194304 /dev/urandom >/tmp/data
  dd if=/tmp/data of=/dev/vda bs=64k oflag=direct conv=fsync 2>/dev/null
  dd if=/dev/vda bs=64k count=64 iflag=direct 2>/dev/null | cmp - /tmp/data
  echo "round $round"
done
if dmesg | grep 'I/O error'; then false; fi
echo "wrote $(md5sum </tmp/data)"
"#;

#[test]
#[ignore = "downloads QEMU and a kernel; `make jepsen` runs it"]
fn a_guest_writes_without_error_while_its_gateway_restarts_and_a_chunkserver_dies() {
    if reran_on_tls() || !have(&["apt-get", "nbdcopy"]) {
        return;
    }
    let spec = ClusterSpec { metas: 1, ..four_servers(1 << 20) };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    cluster.create_volume(VOLUME, 4 << 20, 3, Durability::Sync).expect("created");
    let mut shell = Shell::new(cluster.directory());
    let (port, tls) = (shell.port(), tls_directory("db"));
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    shell.set("URI", format!("nbds://127.0.0.1:{port}/{VOLUME}?tls-certificates={tls}"));
    let serve = format!(
        "tidewater gateway run --export {VOLUME} --program db --tls-dir {tls} --listen 127.0.0.1:{port} --take-over=own"
    );
    let gateway = shell.start(&serve);
    shell.await_code("nbdinfo \"$URI\"", 0);

    let commands = section(NBD_CLIENTS);
    let flags = commands.iter().find_map(|text| text.strip_prefix("qemu-system-x86_64 "));
    let flags = flags.expect("a command").replace("=10809", &format!("={port}"));
    fs::write(cluster.directory().join("guest.sh"), GUEST).expect("written");
    let (script, built) = (root().join("scripts/nbd-guest.sh"), binary().expect("built"));
    shell.run("mkfifo keyboard");
    let _guest = shell.start(&format!(
        "{} {} guest.sh {flags} <>keyboard >console",
        script.display(),
        built.display()
    ));
    let await_rounds = |shell: &Shell| {
        shell.run("grep -c ^round console >before || true");
        // Downloading and booting can outlast one wait.
        let more = "timeout 50 sh -c 'until [ $(grep -c ^round console) -gt $(($(cat before) + 1)) ]; do sleep 0.1; done'";
        assert!((0..10).any(|_| shell.code_of(more) == Some(0)), "{}", shell.printed());
    };
    await_rounds(&shell);
    assert!(gateway.stop().success());
    let gateway = shell.start(&serve);
    await_rounds(&shell);
    cluster.kill(Daemon::Chunkserver(0)).expect("killed");
    shell.run(&format!("kill -9 {}", gateway.pid()));
    drop(gateway);
    let _gateway = shell.start(&serve);
    await_rounds(&shell);
    shell.run("echo >keyboard");
    shell.await_code("grep ^wrote console", 0);
    shell.run("grep \"^wrote $(nbdcopy \"$URI\" - | md5sum)\" console");
}
