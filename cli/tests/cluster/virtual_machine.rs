//! Runs the guide to virtual machines, with real guests.

mod commands;
mod encryption;
mod hypervisors;
mod libvirt;
mod outages;
mod vhost_user;

use tidewater_cli::harness::{Cluster, Daemon, binary};
use tidewater_proto::rpc::Durability;

use crate::{
    markdown::root,
    on_tls::{reran_on_tls, tls_directory},
    operations::section,
    scene::four_servers,
    shell::Shell,
    tool::have,
};

const VOLUME: &str = "prod/db-01";

/// The directory of the guest's script and domain.
const FILES: &str = "cli/tests/cluster/virtual_machine";
const WITHOUT_LIBVIRT: &str = "QEMU without libvirt";
pub(crate) const REMOTE: &str = "QEMU with a remote gateway";
pub(crate) const GUIDE: [&str; 9] = [
    "Preparing a hypervisor",
    "From an image to a guest's disks",
    "Defining a guest",
    "Growing a guest's disk",
    "Migrating a guest",
    WITHOUT_LIBVIRT,
    REMOTE,
    encryption::GUIDE,
    vhost_user::GUIDE,
];

#[test]
#[ignore = "downloads QEMU and a kernel; `make test-vm` runs it"]
fn a_guest_writes_without_error_while_its_gateway_restarts_and_a_chunkserver_dies() {
    if reran_on_tls() || !have(&["apt-get", "nbdcopy"]) {
        return;
    }
    let spec = four_servers(1 << 20);
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    cluster.create_volume(VOLUME, 4 << 20, 3, Durability::Sync).expect("created");
    let mut shell = Shell::new(cluster.directory());
    let port = shell.port();
    let tls = tls_directory("db");
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    shell.set("URI", format!("nbds://127.0.0.1:{port}/{VOLUME}?tls-certificates={tls}"));
    let serve = format!(
        "tidewater gateway run --export {VOLUME} --program db --tls-dir {tls} --listen 127.0.0.1:{port} --take-over=own"
    );
    let gateway = shell.start(&serve);
    shell.await_code("nbdinfo \"$URI\"", 0);

    let commands = section(REMOTE);
    let flags = commands.iter().find_map(|text| text.strip_prefix("qemu-system-x86_64 "));
    let flags = flags.expect("a command").replace("=10809", &format!("={port}"));
    shell.run(&format!("cp {}/guest.sh .", root().join(FILES).display()));
    let script = root().join("scripts/nbd-guest.sh");
    let built = binary().expect("built");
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
    shell.run("nbdcopy \"$URI\" disk");
    shell.run("grep \"^wrote $(head -c 256K disk | md5sum)\" console");
}
