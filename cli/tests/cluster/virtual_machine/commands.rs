//! Tests `vm disk` and the installed hook without libvirt.

use std::fs;

use tidewater_cli::harness::{Cluster, ClusterSpec, ExportSpec};
use tidewater_proto::rpc::Durability;

use crate::{
    binary::tidewater,
    golden,
    markdown::{page, root},
    on_tls::reran_on_tls,
    operations::section,
    scene::four_servers,
    shell::Shell,
    tool::have,
};

pub(super) fn cluster_with(volumes: &[&str]) -> (Cluster, Shell) {
    let spec = ClusterSpec { chunkservers: 1, ..four_servers(1 << 20) };
    let cluster = Cluster::start(spec).expect("the cluster starts");
    for volume in volumes {
        cluster.create_volume(volume, 1 << 20, 1, Durability::Sync).expect("created");
    }
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    shell.set("REPOSITORY", root().display().to_string());
    (cluster, shell)
}

#[test]
fn disk_definitions_match_the_guide_and_open_in_qemu() {
    const ODD: &str = "a,b='c'&<$d>";
    if reran_on_tls() || !have(&["qemu-io"]) {
        return;
    }
    let (cluster, mut shell) = cluster_with(&["web", "web-data", ODD]);
    let guide = page("docs/guides/virtual-machines.md");
    shell.run(
        "tidewater vm disk web web-data --libvirt 9.0 | sed '1s|>/.*/tidewater|>/usr/bin/tidewater|' >xml",
    );
    shell.run(&format!("{} >options", section(super::WITHOUT_LIBVIRT)[0]));
    for file in ["xml", "options"] {
        let printed = fs::read_to_string(cluster.directory().join(file)).expect("written");
        assert!(printed.contains("unmap") && guide.contains(&printed), "{printed}");
    }
    shell.run("tidewater vm disk web --libvirt 11.3.0 >xml; grep 'reconnect delay' xml; ! grep emulator xml");
    let endpoint = &cluster.endpoints()[0];
    let args = ["vm", "disk", "web", "--libvirt", "9", "-o", "json", "--endpoint", endpoint];
    golden::pin("vm", "vm disk", &tidewater(&args).expect_code(0).json());
    for (args, code) in [
        ("none", 3),
        ("web@none", 3),
        ("web web", 2),
        ("web web-data --target vdz", 2),
        ("web --gateway nbd.sock", 2),
    ] {
        assert_eq!(shell.code_of(&format!("tidewater vm disk {args}")), Some(code), "{args}");
    }

    shell.set("ODD", ODD);
    shell.run("tidewater snapshot create web@s; tidewater vm disk web@s | grep '<readonly/>'");
    let _gateway = shell.start("tidewater gateway run --export-all --unix n,bd.sock");
    shell.await_code("test -S n,bd.sock", 0);
    for (volume, io) in [("$ODD", "-c 'write 0 4k'"), ("web@s", "-r -c 'read 0 4k'")] {
        shell.run(&format!(
            r#"eval "set -- $(tidewater vm disk "{volume}" --format qemu --gateway "$PWD/n,bd.sock")"
               qemu-io --image-opts "$2" {io}"#
        ));
    }
}

#[test]
fn the_hook_acts_only_on_disks_of_the_local_gateway() {
    let (mut cluster, shell) = cluster_with(&["web"]);
    cluster.add_gateway(&[ExportSpec::exclusive("web")]).expect("a gateway");
    shell.run(
        r#"mkdir bin; ln -s "$(command -v tidewater)" bin/
           "$REPOSITORY/scripts/install-hook.sh" "$PWD" .
           sed 's|/etc/tidewater/||; s|--config|--timeout 3s &|' etc/libvirt/hooks/qemu.d/tidewater >hook
           echo "listen = '127.0.0.1:5000'" >gateway.toml"#,
    );
    let hook = |operation: &str, source: &str| {
        let xml = format!(
            "<domain><devices><disk/><disk><source file='/a'/><backingStore>{source}<backingStore/></backingStore></disk>\
             <serial/></devices></domain>"
        );
        let code = shell.code_of(&format!("sh hook guest {operation} - - >out <<<\"{xml}\""));
        shell.run("test ! -s out");
        code == Some(0)
    };
    let nbd = |host| format!("<source protocol='nbd' name='web'><host {host}/></source>");
    let [socket, port] = ["socket='/run/tidewater/nbd.sock'", "name='::1' port='5000'"].map(nbd);
    let foreign = ["socket='/run/other'", "name='nas' port='5000'", "name='localhost'"].map(nbd);
    let is_announced =
        || shell.code_of("tidewater attach list -o json | grep announced") == Some(0);
    for source in foreign.iter().chain([&String::new(), &socket.replace("web", "web@s")]) {
        assert!(hook("migrate", source) && !is_announced(), "{source}\n{}", shell.printed());
    }
    for source in [&socket, &port] {
        assert!(hook("start", source) && !is_announced());
        assert!(hook("migrate", source) && is_announced(), "{}", shell.printed());
        assert!(hook("release", source) && !is_announced());
    }

    let leader = cluster.await_leader().expect("a leader");
    cluster.pause(leader).expect("paused");
    assert!(!hook("migrate", &socket) && hook("migrate", &foreign[0]));
    assert!(shell.printed().contains("cannot announce the handover of volume \"web\""));
    shell.run("echo nonsense >gateway.toml");
    assert!(!hook("migrate", &socket) && hook("release", &socket) && hook("migrate", &port));
    shell.run("rm bin/tidewater");
    assert!(hook("migrate", &socket));
}
