//! A cluster with its own CA, run through the command line.

use std::{collections::BTreeMap, fs, net::SocketAddr, path::PathBuf};

use serde_json::Value;
use tempfile::TempDir;
use tidewater_cli::harness::wait_until;

use crate::{
    binary::{Ran, tidewater},
    shell::{Background, LIMIT, Shell},
};

/// Stands for a process without a TLS directory.
pub(super) const PLAINTEXT: &str = "plaintext";

/// Fields are dropped in order: first the processes, then the directory.
pub(super) struct Site {
    running: BTreeMap<String, Background>,
    /// Runs commands in the site's directory.
    pub(super) shell: Shell,
    pub(super) metas: Vec<SocketAddr>,
    pub(super) shards: Vec<SocketAddr>,
    directory: TempDir,
}

impl Site {
    /// Creates the CA `ca`, the admin `alice`, and the servers' certificates `m1`, `c1` and so on.
    pub(super) fn new(metas: usize, chunkservers: usize) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut shell = Shell::new(directory.path());
        let mut addresses =
            |count| (0..count).map(|_| ([127, 0, 0, 1], shell.port()).into()).collect();
        let metas = addresses(metas);
        let shards = addresses(chunkservers);
        let mut site = Self { running: BTreeMap::new(), shell, metas, shards, directory };
        site.shell.set("TIDEWATER_ENDPOINT", site.endpoints());
        site.shell.run("tidewater cert init --ca ca");
        site.issue("alice", "--role admin");
        for server in site.servers() {
            site.issue(&server, "--role server --host 127.0.0.1");
        }
        site
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn endpoints(&self) -> String {
        self.metas.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    pub(super) fn servers(&self) -> Vec<String> {
        let metas = (1..=self.metas.len()).map(|id| format!("m{id}"));
        metas.chain((1..=self.shards.len()).map(|id| format!("c{id}"))).collect()
    }

    /// Issues a certificate into the directory `name`.
    pub(super) fn issue(&self, name: &str, flags: &str) {
        self.shell.run(&format!("tidewater cert issue {name} --ca ca --out {name} {flags}"));
    }

    /// Revokes certificates, and gives the list to the servers and to the directories in `others`.
    pub(super) fn revoke(&self, which: &str, others: &[&str]) {
        self.shell.run(&format!("tidewater cert revoke --no-publish --ca ca {which}"));
        for name in self.servers().iter().map(String::as_str).chain(others.iter().copied()) {
            fs::copy(self.path("ca/ca-crl.pem"), self.path(name).join("ca-crl.pem"))
                .expect("copied");
        }
    }

    /// Starts or restarts a server in a TLS mode, or in [`PLAINTEXT`].
    pub(super) fn start(&mut self, name: &str, mode: &str) {
        self.running.remove(name);
        let id: usize = name[1..].parse().expect("a server's name");
        let (verb, keys) = if name.starts_with('m') {
            // A loaded machine must not be taken for a failure.
            let tolerant = "server-dead-after = '5s'\nslow-after = '0s'";
            ("meta", format!("id = {id}\nlisten = '{}'\n{tolerant}", self.metas[id - 1]))
        } else {
            let shard = self.shards[id - 1];
            let metas = &self.metas;
            let metas: Vec<_> = metas.iter().map(ToString::to_string).collect();
            let addresses = format!("listen = '127.0.0.1:{id}'\nshard-listen = ['{shard}']");
            let tables = format!("topology.host = '{name}'\njournal.size = '64MiB'");
            ("chunkserver", format!("meta = {metas:?}\n{addresses}\n{tables}"))
        };
        let tls = match mode {
            PLAINTEXT => String::new(),
            mode => format!("[tls]\ndir = '{name}'\nmode = '{mode}'"),
        };
        let common = format!("data-dir = '{name}.data'\nmetrics-listen = '127.0.0.1:0'");
        let file = self.path(&format!("{name}.toml"));
        fs::write(file, format!("{common}\n{keys}\n{tls}\n")).expect("writable");
        let tidewater = self.binary_of(name);
        let server = self.shell.start(&format!("{tidewater} {verb} run --config {name}.toml"));
        self.running.insert(name.to_owned(), server);
    }

    /// Shifts the wall clock of a server or of `gateway` by an offset such as `+2h`. The first call must precede its start.
    pub(super) fn set_clock(&self, name: &str, offset: &str) {
        self.shell.run(&format!("echo {offset} > clock; mv clock {name}.clock"));
    }

    fn binary_of(&self, name: &str) -> String {
        if !self.path(&format!("{name}.clock")).exists() {
            return "tidewater".to_owned();
        }
        format!(
            "env LD_PRELOAD=\"$(faketime -m -f +0 printenv LD_PRELOAD)\" FAKETIME_TIMESTAMP_FILE=$PWD/{name}.clock \
             FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_FORCE_MONOTONIC_FIX=0 tidewater"
        )
    }

    pub(super) fn pid(&self, name: &str) -> u32 {
        self.running[name].pid()
    }

    pub(super) fn kill(&mut self, name: &str) {
        self.running.remove(name).expect("running");
    }

    /// Starts all servers and initialises the cluster.
    pub(super) fn start_all(&mut self, mode: &str) {
        let servers = self.servers();
        let (metas, chunkservers) = servers.split_at(self.metas.len());
        for name in metas {
            self.start(name, mode);
        }
        let who = if mode == PLAINTEXT { PLAINTEXT } else { "alice" };
        let nodes = (1..).zip(&self.metas).map(|(id, address)| format!("--node {id}={address}"));
        let init = format!("cluster init {}", nodes.collect::<Vec<_>>().join(" "));
        self.until(who, &init, |ran| ran.code == 0 || ran.code == 4);
        for name in chunkservers {
            self.start(name, mode);
        }
        self.until(who, "node list -o jsonl", |ran| {
            ran.stdout.matches("\"alive\":true").count() == self.shards.len()
        });
    }

    /// Starts or restarts a gateway and returns its TCP port.
    pub(super) fn gateway(&mut self, flags: &str) -> u16 {
        self.running.remove("gateway");
        let port = self.shell.port();
        let addresses = format!("--listen 127.0.0.1:{port} --metrics-listen 127.0.0.1:0");
        let tidewater = self.binary_of("gateway");
        let gateway = self.shell.start(&format!("{tidewater} gateway run {addresses} {flags}"));
        self.running.insert("gateway".to_owned(), gateway);
        port
    }

    /// Runs an administrative command with the certificate in the directory `who`.
    pub(super) fn run_as(&self, who: &str, command: &str) -> Ran {
        let endpoints = self.endpoints();
        let directory = self.path(who);
        let mut args = vec!["--endpoint", &endpoints];
        if who != PLAINTEXT {
            args.extend(["--tls-dir", directory.to_str().expect("UTF-8")]);
        }
        args.extend(command.split(' '));
        tidewater(&args)
    }

    /// Repeats a command until its result is the wanted one.
    pub(super) fn until(&self, who: &str, command: &str, is_done: impl Fn(&Ran) -> bool) -> Ran {
        let done = wait_until(command, LIMIT, || {
            let ran = self.run_as(who, command);
            if is_done(&ran) { Ok(ran) } else { Err(format!("{}{}", ran.stdout, ran.stderr)) }
        });
        done.unwrap_or_else(|error| panic!("{error}\n{}", self.shell.printed()))
    }

    /// Waits until the findings of `health` are exactly these, each given as `CODE SUBJECT`.
    pub(super) fn await_findings(&self, who: &str, wanted: &[&str]) {
        self.until(who, "health -o jsonl", |ran| {
            let findings = ran.stdout.lines().map(|line| {
                let finding: Value = serde_json::from_str(line).expect("JSON");
                format!("{} {}", finding["code"], finding["subject"]).replace('"', "")
            });
            [0, 6].contains(&ran.code) && findings.eq(wanted.iter().copied())
        });
    }

    /// Waits until the CLI refuses the certificate in the directory `who` as expired.
    pub(super) fn await_expiry(&self, who: &str) {
        self.until(who, "version", |ran| ran.code == 2 && ran.stderr.contains("it has expired"));
    }

    /// Waits until some process has logged `text`.
    pub(super) fn await_log(&self, text: &str) {
        let logged = wait_until(text, LIMIT, || {
            let printed = self.shell.printed();
            if printed.contains(text) { Ok(()) } else { Err(printed) }
        });
        logged.unwrap_or_else(|error| panic!("{error}"));
    }
}
