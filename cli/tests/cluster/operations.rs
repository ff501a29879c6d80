//! Runs the commands in docs/guides, section by section. Server procedures run on a cluster that the
//! guides' own commands start; the rest run on harness clusters. All of these clusters require TLS.

use std::path::Path;

use tidewater_cli::harness::{Cluster, ClusterSpec};
use tidewater_proto::rpc;

use crate::{
    markdown::{GUIDES, Section, Shown, page, pages, sections},
    on_tls::{reran_on_tls, tls_directory, with_certificates},
    shell::{Background, Shell},
    tool::have,
};

/// The volume name used in the guides.
const VOLUME: &str = "prod/db-01";
/// Exit code of `tidewater health` when it has findings.
const UNHEALTHY: i32 = 6;
/// The directory and ports used in the guides, which tests replace with their own.
const PAGE_DIRECTORY: &str = "/var/lib/tidewater";
const PAGE_PORTS: [u16; 12] =
    [7401, 7402, 7403, 7404, 7411, 7412, 7421, 7422, 7431, 7432, 7400, 10_809];

/// The deployment guide's machines, and the local addresses that stand in for them.
const PAGE_MACHINES: [(&str, u16); 5] = [
    ("10.0.0.1:7400", 7401),
    ("10.0.0.2:7400", 7402),
    ("10.0.0.3:7400", 7403),
    ("10.0.0.1:7410", 7411),
    ("10.0.0.1:7411", 7412),
];

/// Sections of the deployment and gateway guides, in order.
const DEPLOY: [&str; 2] = ["Starting a cluster by hand", "Exporting a volume"];
const REPLACE: &str = "Replacing a meta node";
/// Run by `restore.rs`.
pub(crate) const RESTORE: &str = "Backing up and restoring metadata";
/// Run by `maintenance.rs`.
pub(crate) const MOVE_METAS: &str = "Changing the addresses of meta nodes";
const REMOVE: &str = "Removing a chunkserver";
/// Run by `debug.rs`.
pub(crate) const CHECK: &str = "Checking a data directory";
/// Run by `debug.rs`.
pub(crate) const REBUILD: &str = "Rebuilding metadata without a backup";
/// Run by `repair.rs`.
pub(crate) const FORCE: &str = "Recovering from one replica";
/// Run by `readme.rs`.
pub(crate) const NBD_CLIENTS: &str = "NBD clients";
/// Run by `backup.rs`.
pub(crate) const BACKUP_SECTIONS: [&str; 5] = [
    "Creating backups",
    "Restoring a backup",
    "Verifying and pruning backups",
    "Groups of volumes",
    "Encryption",
];
/// Run by `backup/standby.rs`.
pub(crate) const STANDBY_SECTIONS: [&str; 5] = [
    "Preparing a second site",
    "Running a drill",
    "Failing over to the second site",
    "Returning to the first site",
    "When both sites were written",
];
/// Run by `replay.rs`.
pub(crate) const REPLAY: &str = "Replaying a trace";
/// Sections of the security and gateway guides, which continue on the cluster of [`DEPLOY`].
const SECURITY: [&str; 5] = [
    "Roles",
    "NBD over TLS",
    "Renewing a certificate",
    "Revoking a certificate",
    "Using an existing CA",
];
/// Run by `snapshot.rs`.
pub(crate) const SNAPSHOTS: [&str; 4] = [
    "Taking and using snapshots",
    "Scheduling snapshots",
    "Cloning a snapshot",
    "Retiring a template",
];
const ATTACH: &str = "Attachments and take-over";
const INSPECT: &str = "Inspecting a cluster";
/// Sections that each run on a fresh, healthy cluster.
const ON_ANY: [&str; 6] = ["Managing volumes", INSPECT, ATTACH, "Programs", "Events", "Upgrading"];

/// The guides with this prefix need a Kubernetes cluster, so `make test-kubernetes` runs their commands.
const KUBERNETES_GUIDES: &str = "docs/guides/kubernetes";

/// All sections of the other guides that contain commands.
fn shown() -> Vec<Section> {
    let guides = pages()
        .into_iter()
        .filter(|name| name.starts_with(GUIDES) && !name.starts_with(KUBERNETES_GUIDES));
    let all = guides.flat_map(|name| sections(&page(&name)));
    all.filter(|section| !section.commands.is_empty()).collect()
}

/// Whether a section's test needs no certificates from [`reran_on_tls`].
fn needs_no_certificates(title: &str) -> bool {
    let has_own =
        DEPLOY.contains(&title) || SECURITY.contains(&title) || [REPLACE, REMOVE].contains(&title);
    let has_own = has_own || crate::setup::GUIDE.contains(&title);
    let has_own = has_own || crate::setup::TWO_HOSTS_GUIDE.contains(&title);
    let has_own = has_own || crate::setup::DISKS_GUIDE.contains(&title);
    let has_own = has_own || title == crate::setup::backups::GUIDE;
    // A replay has no cluster, and `up` has no TLS.
    has_own || [REPLAY, crate::up::SECTION].contains(&title)
}

/// The commands of the one guide section with this title. Panics if the test would run them without TLS.
pub(crate) fn section_commands(title: &str) -> Vec<Shown> {
    commands_on_tls(title)
        .unwrap_or_else(|| panic!("the test of {title:?} must start with `reran_on_tls`"))
}

fn commands_on_tls(title: &str) -> Option<Vec<Shown>> {
    let mut found: Vec<_> = shown().into_iter().filter(|section| section.title == title).collect();
    assert_eq!(found.len(), 1, "guide sections titled {title:?} that contain commands");
    let commands = found.remove(0).commands;
    if needs_no_certificates(title) {
        return Some(commands);
    }
    let moved = |shown: Shown| Some(Shown { text: with_certificates(&shown.text)?, ..shown });
    commands.into_iter().map(moved).collect()
}

/// Like [`section_commands`], but returns only the command lines.
pub(crate) fn section(title: &str) -> Vec<String> {
    section_commands(title).into_iter().map(|shown| shown.text).collect()
}

#[test]
fn every_guide_section_with_commands_is_run() {
    let kubernetes_tests = ["guide", "recovery"]
        .map(|name| page(&format!("jepsen/kubernetes/test_{name}.py")))
        .concat();
    let guides = pages().into_iter().filter(|name| name.starts_with(KUBERNETES_GUIDES));
    for Section { title, commands } in guides.flat_map(|name| sections(&page(&name))) {
        let is_run = kubernetes_tests.contains(&format!("self.run_section({title:?}"));
        assert!(is_run || commands.is_empty(), "no test runs the commands of {title:?}");
    }
    for Section { title, commands } in shown() {
        // This process has no TLS, so a test like this one must be refused the commands.
        assert_eq!(commands_on_tls(&title).is_some(), needs_no_certificates(&title), "{title:?}");
        for Shown { text, .. } in commands {
            let starts_server = ["meta run ", "chunkserver run ", "gateway run "]
                .iter()
                .any(|verb| text.contains(verb));
            let has_certificate = text.contains(" --tls-dir ") || text.contains(" --config ");
            assert!(
                has_certificate || !starts_server,
                "{title:?} starts a server without TLS: {text}"
            );
        }
        if DEPLOY.contains(&title.as_str()) || crate::setup::GUIDE.contains(&title.as_str()) {
            continue;
        }
        let by_hand = [REPLACE, RESTORE, REMOVE, CHECK, REBUILD, FORCE, NBD_CLIENTS];
        if [
            crate::migration::SECTION,
            crate::up::SECTION,
            crate::console::SECTION,
            crate::console::LOGIN_SECTION,
        ]
        .contains(&title.as_str())
        {
            continue;
        }
        if [REPLAY, crate::disk_images::SECTION].contains(&title.as_str())
            || STANDBY_SECTIONS.contains(&title.as_str())
            || BACKUP_SECTIONS.contains(&title.as_str())
            || crate::labels::GUIDE.contains(&title.as_str())
        {
            continue;
        }
        if crate::predict::GUIDE.contains(&title.as_str()) || title == crate::tiering::GUIDE {
            continue;
        }
        let is_run = by_hand.contains(&title.as_str()) || ON_ANY.contains(&title.as_str());
        let is_run = is_run || title == MOVE_METAS;
        let is_run = is_run || crate::hosts::GUIDE.contains(&title.as_str());
        let is_run = is_run || crate::virtual_machine::GUIDE.contains(&title.as_str());
        let is_run =
            is_run || title == crate::erasure::GUIDE || title == crate::time_to_full::GUIDE;
        let is_run = is_run || SECURITY.contains(&title.as_str());
        let is_run = is_run || SNAPSHOTS.contains(&title.as_str());
        let is_run = is_run || title == crate::setup::backups::GUIDE;
        let is_run = is_run || title == crate::snapshot::jobs::GUIDE;
        let is_run = is_run || crate::snapshot::groups::GUIDE.contains(&title.as_str());
        let is_run =
            is_run || crate::scheduled_backups::lost_cluster::GUIDE.contains(&title.as_str());
        let is_run = is_run || crate::snapshot::policies::GUIDE.contains(&title.as_str());
        let is_run = is_run || crate::telemetry::GUIDE.contains(&title.as_str());
        let is_run = is_run || crate::mounting::SECTIONS.contains(&title.as_str());
        let is_run = is_run || crate::limits::GUIDE.contains(&title.as_str());
        let is_run = is_run || crate::encryption::GUIDE.contains(&title.as_str());
        let is_run = is_run || crate::setup::DISKS_GUIDE.contains(&title.as_str());
        let is_run = is_run || crate::setup::TWO_HOSTS_GUIDE.contains(&title.as_str());
        let is_run = is_run || crate::disk_images::MOVING_IN.contains(&title.as_str());
        let is_run = is_run || title == crate::webhooks::GUIDE;
        let is_run = is_run || crate::libraries::GUIDE.contains(&title.as_str());
        let is_run = is_run || title == crate::quota::GUIDE;
        let is_run = is_run || crate::backup::live::GUIDE.contains(&title.as_str());
        let is_run = is_run || title == crate::boot::SECTION;
        let is_run = is_run || crate::iscsi::SECTIONS.contains(&title.as_str());
        let is_run = is_run || crate::failover::SECTIONS.contains(&title.as_str());
        assert!(is_run, "no test runs the commands of {title:?}");
    }
}

/// A cluster started by the guides' commands.
struct ByHand {
    shell: Shell,
    directory: String,
    ports: Vec<(u16, u16)>,
    /// Servers and the commands that started them.
    running: Vec<(String, Background)>,
    chunkservers: usize,
    /// The first machine, and those that have joined.
    machines: usize,
}

impl ByHand {
    fn new(directory: &Path) -> Self {
        let mut shell = Shell::new(directory);
        Self {
            ports: PAGE_PORTS.map(|port| (port, shell.port())).into(),
            shell,
            directory: directory.to_str().expect("UTF-8").to_owned(),
            running: Vec::new(),
            chunkservers: 0,
            machines: 1,
        }
    }

    /// Substitutes the test's directory and ports into a command.
    fn ours(&self, text: &str) -> String {
        let local = |text: String, (machine, port): (&str, u16)| {
            text.replace(machine, &format!("127.0.0.1:{port}"))
        };
        let moved =
            PAGE_MACHINES.into_iter().fold(text.replace(PAGE_DIRECTORY, &self.directory), local);
        let place = |text: String, (theirs, ours): &(u16, u16)| {
            text.replace(&format!("127.0.0.1:{theirs}"), &format!("127.0.0.1:{ours}"))
                .replace(&format!("port={theirs}"), &format!("port={ours}"))
        };
        self.ports.iter().fold(moved, place)
    }

    fn run(&mut self, title: &str) {
        for text in section(title) {
            self.one(&text);
        }
    }

    fn one(&mut self, text: &str) {
        let ours = self.ours(text);
        if let Some(value) = ours.strip_prefix("export TIDEWATER_ENDPOINT=") {
            self.shell.set("TIDEWATER_ENDPOINT", value);
        } else if let Some(value) = ours.strip_prefix("export TIDEWATER_TLS_DIR=") {
            self.shell.set("TIDEWATER_TLS_DIR", value);
        } else if ours.contains(" join-token create ") {
            self.shell.run(&format!("{ours} --timeout 1m > token"));
        } else if ours == "tidewater join" {
            self.join("tidewater join <token");
        } else if ours.contains(" gateway run ") {
            self.running.push((ours.clone(), self.shell.start(&ours)));
            // The first write places a segment.
            let tls = format!("tls-certificates={PAGE_DIRECTORY}/tls/db");
            self.one(&format!(
                "head -c 4096 /dev/urandom | nbdcopy - nbds://127.0.0.1:10809/{VOLUME}?{tls}"
            ));
        } else if ours.contains(" run ") {
            let server = self.shell.start(&ours);
            self.running.push((ours, server));
            self.await_new_server(text);
        } else if ours == "tidewater health" {
            // Another finding, such as a server that is slow for a moment, may come first.
            self.shell.await_code(&format!("{{ {ours} || true; }} | grep -w NODE_DOWN"), 0);
            self.shell.await_code(&ours, UNHEALTHY);
        } else if ours.contains(" remove-member ") {
            // An earlier attempt that timed out may already have removed the member.
            self.shell.await_code(&format!("{ours} || test $? = 3"), 0);
        } else {
            // Retry, because the servers may still be starting.
            self.shell.await_code(&ours, 0);
        }
    }

    /// Runs a `join` command as the next machine, which has no certificate and knows no endpoint.
    fn join(&mut self, text: &str) {
        self.machines += 1;
        let at = self.machines;
        let flags = format!("--config-dir etc{at} --data-dir data{at} --timeout 1m");
        let mut command = format!("env -u TIDEWATER_ENDPOINT -u TIDEWATER_TLS_DIR {text} {flags}");
        if at > 3 {
            return self.shell.run(&command);
        }
        command += &self.ours(&format!(
            " --meta-listen 127.0.0.1:740{at} --shard-listen 127.0.0.1:74{at}2 --host node{at} > joined{at}"
        ));
        let servers = self.shell.start(&command);
        self.running.push((command, servers));
        self.shell.await_code(&format!("grep -w joined joined{at}"), 0);
        self.chunkservers += 1;
    }

    /// Waits for a new chunkserver to register, because ids are assigned in registration order.
    fn await_new_server(&mut self, text: &str) {
        if text.contains(" chunkserver run ") {
            self.chunkservers += 1;
            self.await_servers(self.chunkservers);
        }
    }

    /// Kills the servers whose command line contains `part`.
    fn stop(&mut self, part: &str) {
        let before = self.running.len();
        self.running.retain(|(text, _)| !text.contains(part));
        assert!(self.running.len() < before, "{part} runs");
    }

    /// Waits until exactly `count` chunkservers are alive.
    fn await_servers(&self, count: usize) {
        let list = "tidewater node list -o jsonl | grep -c '\"alive\":true'";
        self.shell.await_code(&format!("test $({list}) = {count}"), 0);
    }
}

#[test]
fn the_commands_for_servers_start_a_cluster_and_replace_its_parts() {
    if !have(&["bash", "grep", "nbdcopy", "nbdinfo", "qemu-img", "openssl"]) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let mut cluster = ByHand::new(directory.path());
    for title in DEPLOY {
        cluster.run(title);
    }
    cluster.await_servers(3);
    cluster.shell.run("test $(tidewater cluster members -o jsonl | grep -c '\"voter\":true') = 3");
    cluster.shell.run("{ TIDEWATER_TLS_DIR= tidewater node list 2>&1 || true; } | grep 'requires a TLS certificate'");
    for title in SECURITY {
        cluster.run(title);
    }
    let joined = std::fs::read_to_string(directory.path().join("joined2")).expect("written");
    let token = std::fs::read_to_string(directory.path().join("token")).expect("written");
    crate::transcript::assert_current(
        &[&DEPLOY[..], &SECURITY[..]].concat(),
        &(joined + &token + &cluster.shell.printed()),
    );
    cluster.run(REPLACE);
    // The server that is going to be removed.
    let meta = "--meta 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403";
    let control = cluster.shell.port();
    let shard = cluster.shell.port();
    cluster.one(&format!(
        "tidewater chunkserver run --data-dir {PAGE_DIRECTORY}/c4 {meta} \
         --listen 127.0.0.1:{control} --shard-listen 127.0.0.1:{shard} --host d \
         --tls-dir {PAGE_DIRECTORY}/tls/node1"
    ));
    for text in section(REMOVE) {
        if text == "tidewater health" {
            cluster.stop("/c4 ");
        }
        cluster.one(&text);
    }
    cluster.await_servers(3);
    assert!(cluster.shell.printed().contains("NODE_DOWN"), "health names the server that stopped");
}

#[test]
fn the_commands_for_a_working_cluster_run() {
    if reran_on_tls() || !have(&["bash", "nbdcopy"]) {
        return;
    }
    for title in ON_ANY {
        let spec = ClusterSpec { metas: 1, chunkservers: 3, ..ClusterSpec::for_tests() };
        let cluster = Cluster::start(spec).expect("the cluster starts");
        let mut shell = Shell::new(cluster.directory());
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        let mut running = Vec::new();
        if [ATTACH, INSPECT].contains(&title) {
            cluster.create_volume(VOLUME, 1 << 30, 3, rpc::Durability::Sync).expect("created");
            let gateway = format!(
                "tidewater gateway run --export {VOLUME} --tls-dir {}",
                tls_directory("node1")
            );
            running.push(shell.serve(&gateway, VOLUME));
        }
        for text in section(title) {
            if text.contains(" gateway run ") {
                running.push(shell.serve(&text, VOLUME));
            } else if text.contains(" --watch") {
                shell.watch(&text);
            } else if text == "tidewater health" {
                shell.await_code(&text, 0);
            } else {
                shell.run(&text);
            }
        }
        crate::transcript::assert_current(&[title], &shell.printed());
    }
}
