//! Builds the Debian package around the test binary, unpacks it outside the checkout and uses its contents.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use tidewater_cli::harness::{ScratchDir, binary};

use crate::{
    shell::Shell,
    tool::{have, run},
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[test]
fn the_alert_rules_fire_for_faults_and_use_documented_metrics() {
    if !have(&["promtool"]) {
        return;
    }
    let rules = format!("{ROOT}/packaging/prometheus/alerts.yml");
    run("promtool", &["check", "rules", &rules]);
    run("promtool", &["test", "rules", &rules.replace(".yml", "-test.yml")]);
    let reference = crate::markdown::page("docs/reference/metrics.md");
    let rules = fs::read_to_string(rules).expect("readable");
    let words = rules.split(|c: char| c != '_' && !c.is_ascii_alphanumeric());
    let metrics: Vec<_> = words.filter(|word| word.starts_with("tidewater_")).collect();
    assert!(metrics.len() > 10, "{metrics:?}");
    for metric in metrics {
        assert!(reference.contains(&format!("`{metric}`")), "{metric} is not exported");
    }
}

#[test]
fn the_package_runs_a_tls_cluster_from_its_own_units_and_configuration() {
    if !have(&["dpkg-deb", "patchelf", "strip", "nbdinfo"]) {
        return;
    }
    let directory = ScratchDir::create(None).expect("a directory");
    let here = directory.path().to_str().expect("UTF-8");
    let built = binary().expect("built");
    let script = format!("{ROOT}/scripts/deb.sh");
    let package = run("bash", &[&script, built.to_str().expect("UTF-8"), here, "-Znone"]);
    run("dpkg-deb", &["--raw-extract", package.trim(), &format!("{here}/root")]);
    let root = directory.path().join("root");
    let read = |path: &str| fs::read_to_string(root.join(path)).expect(path);
    for path in [
        "usr/share/man/man1/tidewater-volume-create.1.gz",
        "usr/share/bash-completion/completions/tidewater",
        "usr/share/tidewater/alerts.yml",
        "usr/share/tidewater/grafana-dashboard.json",
        "etc/libvirt/hooks/qemu.d/tidewater",
        "usr/bin/tidewater-qemu",
        "usr/lib/libtidewater.so",
        "usr/include/tidewater.h",
        "usr/share/pkgconfig/tidewater.pc",
        "usr/lib/udev/rules.d/59-tidewater.rules",
        "usr/sbin/mount.tidewater",
        "usr/sbin/umount.tidewater",
        "lib/systemd/system/tidewater-backup@.service",
        "lib/systemd/system/tidewater-backup@.timer",
        "lib/systemd/system/tidewater-backup-schedule.service",
        "lib/systemd/system/tidewater-iscsi.service",
        "etc/tidewater/iscsi.env",
        "usr/share/doc/tidewater/docs/reference/configuration.md",
    ] {
        assert!(root.join(path).is_file(), "{path}");
    }
    assert!(read("DEBIAN/conffiles").contains("/etc/tidewater/meta.toml\n"));
    for name in ["backup.env", "backup-schedule.env"] {
        let secrets = fs::metadata(root.join("etc/tidewater").join(name)).expect("packaged");
        assert_eq!(secrets.permissions().mode() & 0o777, 0o600);
    }
    let installed = format!("{here}/root/usr/bin/tidewater");
    let libraries = run("env", &["-u", "LD_LIBRARY_PATH", "ldd", &installed]);
    for path in libraries.lines().filter_map(|line| line.split(" => ").nth(1)) {
        assert!([here, "/lib", "/usr/lib"].iter().any(|&at| path.starts_with(at)), "{libraries}");
    }

    let mut shell = Shell::new(directory.path());
    // The number of shards depends on the machine, so each chooses its own port.
    let ports = ["7400", "7410", "7411", "10809", "7480"]
        .map(|port| (port, if port == "7411" { 0 } else { shell.port() }));
    let group = rustix::process::getgid().as_raw().to_string();
    let relocated = |text: &str| {
        let mut text = text.replace("tidewater-nbd", &group).replace("/run/tidewater", here);
        for top in ["/usr/bin/", "/etc/", "/var/lib/"] {
            text = text.replace(top, &format!("{here}/root{top}"));
        }
        ports
            .iter()
            .fold(text, |text, (from, to)| text.replace(&format!(":{from}"), &format!(":{to}")))
    };
    for file in ["meta.toml", "chunkserver.toml", "gateway.toml", "console.env"] {
        let path = format!("etc/tidewater/{file}");
        let small = if file == "chunkserver.toml" { "[journal]\nsize = \"64MiB\"\n" } else { "" };
        fs::write(root.join(&path), relocated(&read(&path)) + small).expect("written");
    }
    let tls = relocated("/etc/tidewater/tls");
    shell.run(&format!(
        "tidewater cert init --ca ca
         tidewater cert issue node --ca ca --role server --host 127.0.0.1 --out {tls}/server
         tidewater cert issue console --ca ca --role viewer --out {tls}/console
         tidewater cert issue root --ca ca --role admin --out admin"
    ));
    let start = |unit: &str| {
        let unit = read(&format!("lib/systemd/system/tidewater-{unit}.service"));
        assert!(unit.contains("\nUser=tidewater\n"), "{unit}");
        let setting =
            |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).map(relocated);
        let mut command = setting("ExecStart=").expect("a command");
        if let Some(file) = setting("EnvironmentFile=") {
            let text = fs::read_to_string(Path::new(&file)).expect("readable");
            for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
                command =
                    format!("env '{name}={value}' {}", command.replace(&format!("${name}"), value));
            }
        }
        shell.start(&command)
    };
    let admin = relocated("/usr/bin/tidewater --tls-dir admin --endpoint 127.0.0.1:7400");
    let _meta = start("meta");
    shell.await_code(&format!("{admin} cluster init --node 1=127.0.0.1:{}", ports[0].1), 0);
    let _servers = ["chunkserver", "gateway", "console"].map(start);
    shell.await_code(&format!("{admin} node list | grep -w up"), 0);
    shell.run(&format!("{admin} volume create v --size 1G --replicas 1"));
    let uri = relocated("nbds://127.0.0.1:10809/v");
    shell.await_code(&format!("nbdinfo '{uri}?tls-certificates=admin' | grep 1073741824"), 0);
    shell.run(&format!("! nbdinfo {}", uri.replace("nbds", "nbd")));
    shell
        .await_code("nbdinfo 'nbd+unix:///v?socket=nbd.sock'; [ $(stat -c %a nbd.sock) = 660 ]", 0);
    let volumes = crate::console::request(ports[4].1, "GET /api/volumes", "Host: localhost");
    assert!(volumes.contains(r#""name": "v""#), "{volumes}");
}
