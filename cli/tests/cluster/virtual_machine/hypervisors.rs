//! Two hypervisors on a TLS cluster. Each has a libvirt daemon, the hook, and a gateway with the packaged settings.

use std::fs;

use tidewater_cli::harness::{Cluster, ClusterSpec, binary};

use crate::{
    markdown::{page, root},
    on_tls::{reran_on_tls, tls_directory},
    scene::four_servers,
    shell::{Background, Shell},
    tool::{have, run, skip},
};

pub(super) const HOSTS: [&str; 2] = ["host1", "host2"];

pub(super) struct Hypervisors {
    /// Dropping one kills all processes of its host.
    pub(super) hosts: Vec<Background>,
    gateways: Vec<Background>,
    migration_port: u16,
    pub(super) shell: Shell,
    pub(super) cluster: Cluster,
}

impl Hypervisors {
    /// Returns `None` if the test is skipped, or has run in another process.
    pub(super) fn start(metas: usize) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            skip("hypervisors need root");
            return None;
        }
        if reran_on_tls() || !have(&["apt-get", "qemu-img"]) {
            return None;
        }
        let spec = ClusterSpec { metas, chunkservers: 3, ..four_servers(64 << 20) };
        let cluster = Cluster::start(spec).expect("the cluster starts");
        let mut shell = Shell::new(cluster.directory());
        let repository = root().display().to_string();
        let built = binary().expect("built");
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        shell.set("FILES", format!("{repository}/{}", super::FILES));
        let hosts = HOSTS.map(|host| {
            shell.start(&format!("{repository}/scripts/libvirt-host.sh {} {host}", built.display()))
        });
        // The download may outlast the time limit of a shell command.
        let output = format!("GUEST_OUTPUT={}/images", cluster.directory().display());
        let guest = format!("{repository}/{}/guest.sh", super::FILES);
        run("env", &[&output, &format!("{repository}/scripts/nbd-guest.sh"), "-", &guest]);
        shell.run("install -m 0666 /dev/null images/console");

        let mut config: toml::Table = page("packaging/config/gateway.toml").parse().expect("TOML");
        config.remove("listen");
        config["meta"] = cluster.endpoints().to_vec().into();
        config["tls"]["dir"] = tls_directory("node1").into();
        config.insert("metrics-listen".to_owned(), "127.0.0.1:0".into());
        config.insert("take-over-after".to_owned(), "15s".into());
        fs::write(cluster.directory().join("gateway.toml"), config.to_string()).expect("written");
        let hosts = hosts.into();
        let migration_port = shell.port();
        let mut this = Self { hosts, gateways: Vec::new(), migration_port, shell, cluster };
        for host in HOSTS {
            this.wait(&format!("test -S {host}/libvirt-sock"));
            this.on(host, "cp gateway.toml /etc/tidewater/");
            // Both libvirt and `tidewater-qemu` search this directory before /usr/bin.
            this.on(host, "install \"$FILES/emulator.sh\" /usr/sbin/qemu-system-x86_64");
            this.start_gateway(host);
        }
        Some(this)
    }

    /// Also runs the guest `web` with two disks on the first host.
    pub(super) fn with_guest(metas: usize) -> Option<Self> {
        let this = Self::start(metas)?;
        this.shell.run("for v in web web-data; do tidewater volume create $v --size 64M; done");
        this.write_domain("tidewater vm disk web web-data");
        for host in HOSTS {
            this.on(host, "usermod -aG tidewater-nbd libvirt-qemu");
            this.on(host, "virsh define --validate web.xml");
        }
        this.on(HOSTS[0], "virsh start web");
        this.assert_runs_on(HOSTS[0]);
        Some(this)
    }

    pub(super) fn on(&self, host: &str, command: &str) {
        self.shell.run(&format!("{host}/enter {command}"));
    }

    /// Repeats a command until it succeeds.
    pub(super) fn wait(&self, command: &str) {
        self.shell.await_code(&format!("{command} || {{ sleep 0.3; false; }}"), 0);
    }

    /// Writes `web.xml` with the devices that `command` prints.
    pub(super) fn write_domain(&self, command: &str) {
        self.on(HOSTS[0], &format!("{command} | tee disks.xml"));
        self.shell.run("sed '/<devices>/r disks.xml' \"$FILES/domain.xml\" >web.xml");
    }

    pub(super) fn start_gateway(&mut self, host: &str) {
        // The environment is cleared because it has the test's process id, which means nothing on the host.
        self.on(host, "rm -f /run/tidewater/nbd.sock");
        self.gateways.push(self.shell.start(&format!(
            "{host}/enter env -i STATE_DIRECTORY=/run/state sh -c 'echo $$ >/run/gateway.pid; \
             exec tidewater gateway run --config /etc/tidewater/gateway.toml --take-over=own' &>>{host}/gateway.log"
        )));
        self.wait(&format!("{host}/enter test -S /run/tidewater/nbd.sock"));
    }

    pub(super) fn kill_gateway(&self, host: &str, signal: &str) {
        self.kill(host, "/run/gateway.pid", signal);
    }

    pub(super) fn kill_qemu(&self, host: &str) {
        self.kill(host, "/run/libvirt/qemu/web.pid", "KILL");
    }

    fn kill(&self, host: &str, pid_file: &str, signal: &str) {
        let script = "while [ -e /proc/$pid ]; do sleep 0.1; done";
        self.on(host, &format!("sh -ec 'pid=$(cat {pid_file}); kill -{signal} $pid; {script}'"));
    }

    /// The arguments of `virsh migrate` that name `host`.
    pub(super) fn destination(&self, host: &str) -> String {
        format!(
            "\"qemu+unix:///system?socket=$PWD/{host}/libvirt-sock\" \
             --migrateuri tcp://127.0.0.1:{} --listen-address 127.0.0.1",
            self.migration_port
        )
    }

    /// Migrates the guest, and runs `fault` while its memory is being copied. Returns whether `virsh` succeeded.
    /// The shell variable `MIGRATE_OPTIONS` adds options.
    pub(super) fn migrate(&mut self, from: &str, to: &str, fault: impl FnOnce(&mut Self)) -> bool {
        self.shell.run("rm -f migrated");
        let _virsh = self.shell.start(&format!(
            "{from}/enter sh -c 'virsh migrate --live --bandwidth 1 ${{MIGRATE_OPTIONS:-}} web {}; echo $? >migrated'",
            self.destination(to)
        ));
        self.wait(&format!("{from}/enter virsh domjobinfo web | grep 'Memory processed.*MiB'"));
        self.shell.run("test $(tidewater attach list | grep -c incoming) = 2");
        fault(self);
        // This fails if the fault has ended the guest.
        self.on(from, "virsh migrate-setspeed web 10000 || true");
        self.wait("test -s migrated");
        self.shell.code_of("grep -qx 0 migrated") == Some(0)
    }

    /// Waits until the guest has verified its disks a few more times.
    pub(super) fn assert_progress(&self) {
        self.shell.run("wc -l <images/console >seen");
        self.wait("awk -v seen=$(cat seen) 'NR > seen + 4 && /^round/ || /exited/' images/console | grep -c . >/dev/null");
        self.shell.run("! grep -B5 -E 'exited|I/O error' images/console");
    }

    /// Asserts that the guest works, and that `host` alone holds its volumes, with no handover left.
    pub(super) fn assert_runs_on(&self, host: &str) {
        self.assert_progress();
        self.on(host, "virsh domstate web | grep -x running");
        self.wait(&format!(
            "tidewater attach list -o jsonl >held && test $(wc -l <held) = 2 && ! grep -v '\"host\":\"{host}\"' held"
        ));
        self.shell.run("! grep -v '\"handover\":\"none\"' held");
    }

    pub(super) fn assert_start_is_refused(&self, host: &str) {
        self.shell.run(&format!("! {host}/enter virsh start web 2>refusal"));
        self.shell.run("cat refusal; grep -q 'server reported' refusal");
    }

    /// Boots the dead guest on `host`, where it must find the data that it had flushed.
    pub(super) fn assert_restarts_on(&self, host: &str) {
        self.wait(&format!("{host}/enter virsh domstate web | grep 'shut off'"));
        self.on(host, "virsh start --paused web");
        self.shell.run("cp images/console previous; : >images/console");
        self.on(host, "virsh resume web");
        self.assert_runs_on(host);
        self.shell.run("grep ^writing previous | tail -n 2 | grep \"writing $(awk '/^found/ { print $2 }' images/console) \"");
    }
}
