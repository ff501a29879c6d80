//! Guests and hooks whose gateway is down, starting or restarted.

use std::{env, os::unix::net::UnixDatagram};

use tidewater_cli::harness::{Daemon, binary};

use super::{FILES, commands::cluster_with};
use crate::{
    markdown::root,
    shell::LIMIT,
    tool::{command, have, run, skip},
};

const GATEWAY: &str = "tidewater gateway run --export-all --unix nbd.sock --vhost-user-dir v";

#[test]
fn the_hook_waits_for_a_gateway_that_reports_its_readiness() {
    let (cluster, shell) = cluster_with(&["web"]);
    shell.run(
        r#"echo "vhost-user-dir = 'v'" >gateway.toml; mkdir v
           disk=$(tidewater vm disk web --protocol vhost-user --vhost-user-dir "$PWD/v")
           echo "<domain><devices>$disk</devices></domain>" >domain.xml"#,
    );
    let _hook =
        shell.start("tidewater vm hook prepare --config gateway.toml --timeout 2m <domain.xml");
    shell.run("sleep 1");
    let systemd = UnixDatagram::bind(cluster.directory().join("notify")).expect("bound");
    systemd.set_read_timeout(Some(LIMIT)).expect("set");
    let _gateway = shell.start(&format!("env -u TIDEWATER_PARENT NOTIFY_SOCKET=notify {GATEWAY}"));
    let mut message = [0; 64];
    while !message.starts_with(b"READY=1\nSTATUS=ready") {
        systemd.recv(&mut message).expect("a notification");
    }
    shell.run("test -S nbd.sock; test -S v/control");
    shell.await_code("sleep 0.1; test -S v/web.sock", 0);
}

#[test]
fn the_hook_refuses_a_vhost_user_guest_whose_source_has_no_gateway() {
    if !have(&["qemu-io"]) {
        return;
    }
    let (_cluster, shell) = cluster_with(&["web"]);
    shell.run(
        r#"echo "vhost-user-dir = 'v'" >gateway.toml
           disk=$(tidewater vm disk web --protocol vhost-user --vhost-user-dir "$PWD/v")
           echo "<domain><devices>$disk</devices></domain>" >domain.xml"#,
    );
    let gateway = shell.start(GATEWAY);
    shell.await_code("test -S nbd.sock", 0);
    let _guest = shell.start(
        "stdbuf -oL qemu-io -f raw -c 'read 0 4k' -c 'sleep 600000' 'nbd+unix:///web?socket=nbd.sock' >out",
    );
    shell.await_code("grep -q ^read out", 0);
    let migrate = "tidewater vm hook migrate --config gateway.toml <domain.xml";
    let is_announced = "tidewater attach list -o json | grep announced";

    drop(gateway);
    assert_eq!(shell.code_of(migrate), Some(4));
    assert!(shell.printed().contains("start the gateway on host"), "{}", shell.printed());
    assert_eq!(shell.code_of(is_announced), Some(1));

    let _gateway = shell.start(GATEWAY);
    shell.await_code(migrate, 0);
    shell.run(is_announced);
}

#[test]
fn a_restarted_gateway_releases_a_renamed_volume_and_a_snapshot_after_their_clients() {
    if !have(&["qemu-io"]) {
        return;
    }
    let (_cluster, mut shell) = cluster_with(&["web", "db"]);
    let port = shell.port();
    let _misdirected = shell.start(&format!(
        "env STATE_DIRECTORY=\"$PWD/other\" tidewater gateway run --export-all --unix other.sock \
         --endpoint 127.0.0.1:{port} 2>other.log"
    ));
    shell.run("tidewater snapshot create db@s");
    let gateway = shell.start(GATEWAY);
    shell.await_code("test -S nbd.sock", 0);
    let clients = [("web", ""), ("db@s", "-r")].map(|(name, flag)| {
        let client = shell.start(&format!(
            "stdbuf -oL qemu-io {flag} -f raw -c 'read 0 4k' -c 'sleep 600000' \
             'nbd+unix:///{name}?socket=nbd.sock' >{name}.out"
        ));
        shell.await_code(&format!("grep -q ^read {name}.out"), 0);
        client
    });
    assert!(gateway.stop().success());
    shell.run("tidewater volume rename web renamed --force");
    let _gateway = shell.start(GATEWAY);
    shell.await_code("sleep 0.5; grep -q 'cannot reach the cluster' other.log", 0);
    let attachments = "sleep 0.3; tidewater attach list -o name >held; test $(wc -l <held)";
    shell.run(&format!("{attachments} = 2"));
    drop(clients);
    shell.await_code(&format!("{attachments} = 0"), 0);
}

#[test]
#[ignore = "downloads QEMU, and builds the last release; `make test-vm` runs it"]
fn a_guest_is_intact_or_refused_in_every_order_of_a_move_and_an_outage() {
    if !rustix::process::geteuid().is_root() {
        skip("a gateway with its own host name needs root");
        return;
    }
    if !have(&["apt-get", "python3"]) {
        return;
    }
    let script = |text: &str| {
        run("sh", &["-c", &format!("{}/scripts/{text}", root().display())]).trim().to_owned()
    };
    let qemu = script("unpack-packages.sh qemu qemu-system-x86");
    let previous =
        env::var("TIDEWATER_PREVIOUS").unwrap_or_else(|_| script("build-release.sh ad77266c"));
    let (cluster, _shell) = cluster_with(&[]);
    let built = binary().expect("built");
    let programs = built.parent().expect("in a directory").display();
    let files = root().join(FILES);
    let status = command("python3", &["-B"])
        .arg(files.join("orders.py"))
        .arg(cluster.pid(Daemon::Chunkserver(0)).expect("running").to_string())
        .args(env::var("TIDEWATER_VM_ORDERS"))
        .current_dir(cluster.directory())
        .env("PATH", format!("{programs}:{}", env::var("PATH").unwrap_or_default()))
        .env("QEMU", files.join("qemu.sh"))
        .env("QEMU_ROOT", qemu)
        .env("TIDEWATER_ENDPOINT", cluster.endpoints().join(","))
        .env("TIDEWATER_PREVIOUS", previous)
        .status();
    assert!(status.expect("runs").success());
}
