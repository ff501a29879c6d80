//! A cluster with two hosts for agents, on a network that can be partitioned.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::{IpAddr, SocketAddr},
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use rustix::process::{Pid, Signal};
use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, Open};
use tidewater_jepsen::net::{Net, can_cut};
use tidewater_launcher::{Cluster, ClusterSpec, Companion, Daemon, Ports, binary, wait_until};
use tidewater_proto::rpc;

pub(crate) const LIMIT: Duration = Duration::from_mins(3);
pub(crate) const PROGRAM: &str = "app";
pub(crate) const META: Daemon = Daemon::Meta(0);
pub(crate) const STORAGE: [Daemon; 3] =
    [Daemon::Chunkserver(0), Daemon::Chunkserver(1), Daemon::Chunkserver(2)];
const INSTANCES: [&str; 2] = ["a", "b"];

/// Fields are dropped in order: the processes first, and the network last.
pub(crate) struct Stage {
    pub(crate) agents: BTreeMap<String, Companion>,
    pub(crate) redirectors: Vec<Companion>,
    pub(crate) cluster: Cluster,
    /// The replication factor of the volumes that [`Self::deploy`] creates.
    pub(crate) replicas: u32,
    net: Net,
    ports: Ports,
    agent_args: Vec<String>,
}

/// The host of an instance. The network has no other use for gateways' places.
fn host(instance: &str) -> Daemon {
    Daemon::Gateway(usize::from(instance == "b"))
}

pub(crate) fn other(instance: &str) -> &'static str {
    INSTANCES[usize::from(instance == "a")]
}

pub(crate) fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait_until(what, LIMIT, look).unwrap_or_else(|error| panic!("{error}"))
}

/// Runs a program to its end, and returns its output.
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {}\n{text}", output.status);
    text
}

impl Stage {
    /// Returns `None` if the test must be skipped because this machine lacks a privilege or one of `files`.
    pub(crate) fn start(files: &[&str]) -> Option<Self> {
        let mut needed = files.iter().chain(&["/dev/fuse", "/dev/loop-control", "/sbin/mkfs.ext4"]);
        let missing =
            needed.find(|file| !Path::new(file).exists()).map(|file| format!("no {file}"));
        if let Some(why) = missing.or_else(|| can_cut().err()) {
            tidewater_proto::testing::skip(&why);
            return None;
        }
        let net = Net::new([META].into_iter().chain(STORAGE).chain(INSTANCES.map(host)))
            .expect("a network");
        let spec = ClusterSpec {
            metas: 1,
            chunkservers: 3,
            hosts: net.hosts(),
            ..ClusterSpec::for_tests()
        };
        let cluster = Cluster::start(spec).expect("the cluster starts");
        // Programs that drop their privileges must reach their mount points.
        fs::set_permissions(cluster.directory(), fs::Permissions::from_mode(0o755))
            .expect("changed");
        let ports = Ports::claim().expect("ports");
        Some(Self {
            agents: BTreeMap::new(),
            redirectors: Vec::new(),
            cluster,
            replicas: 3,
            net,
            ports,
            agent_args: Vec::new(),
        })
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.cluster.directory().join(name).display().to_string()
    }

    pub(crate) fn tidewater(&self, args: &[&str]) -> String {
        let mut command = Command::new(binary().expect("built"));
        run(command.args(args).env("TIDEWATER_ENDPOINT", self.cluster.endpoints().join(",")))
    }

    /// Defines the program and starts both agents. Each volume is formatted and mounted at `self.path(volume)`.
    pub(crate) fn deploy(
        &mut self,
        volumes: &[&str],
        definition: &str,
        flags: &str,
        script: &str,
    ) -> rpc::SupervisedProgram {
        for volume in volumes {
            self.cluster
                .create_volume(volume, 256 << 20, self.replicas, rpc::Durability::Sync)
                .expect("created");
            self.agent_args.push(format!("--mount={volume}={}", self.path(volume)));
        }
        let file = self.path("program.toml");
        fs::write(&file, format!("name = {PROGRAM:?}\nvolumes = {volumes:?}\n{definition}"))
            .expect("written");
        self.tidewater(&["program", "apply", &file]);
        let flags = flags.split('|').filter(|flag| !flag.is_empty());
        self.agent_args
            .extend(flags.chain(["--format", "--", "sh", "-ec", script]).map(str::to_owned));
        for instance in INSTANCES {
            self.start_agent(instance);
        }
        self.serving(0, 1)
    }

    pub(crate) fn start_agent(&mut self, instance: &str) {
        let fixed = ["agent", "run", PROGRAM, "--instance", instance].map(str::to_owned);
        let args = [&fixed[..], &self.agent_args].concat();
        let agent = Companion::start(&self.cluster, instance, &args, Some(&self.place(instance).1));
        self.agents.insert(instance.to_owned(), agent.expect("starts"));
    }

    fn place(&self, instance: &str) -> (IpAddr, PathBuf) {
        let host = self.net.hosts().remove(&host(instance)).expect("a host");
        (host.address, host.namespace.expect("a namespace"))
    }

    /// Starts a redirector for `port`, such as `--tcp=sql`, on an instance's host or else on the test's own.
    pub(crate) fn redirect(&mut self, port: &str, beside: Option<&str>) -> SocketAddr {
        let (ip, network) = beside.map(|instance| self.place(instance)).unzip();
        let address = SocketAddr::new(
            ip.unwrap_or([127, 0, 0, 1].into()),
            self.ports.take().expect("a port"),
        );
        let state = self.path(&format!("redirector-{}.state", beside.unwrap_or("client")));
        let args = [
            "redirector",
            "run",
            PROGRAM,
            &format!("{port}={address}"),
            "--wait=3m",
            "--state-file",
            &state,
        ];
        let name = format!("redirector-{}", self.redirectors.len());
        let redirector =
            Companion::start(&self.cluster, &name, &args, network.as_deref()).expect("starts");
        until("the redirector", || {
            Some(redirector.log()).filter(|log| log.contains("following")).ok_or(redirector.log())
        });
        self.redirectors.push(redirector);
        address
    }

    pub(crate) fn serving(&self, after: u64, standbys: usize) -> rpc::SupervisedProgram {
        self.cluster
            .await_serving(PROGRAM, after, standbys)
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Cuts an instance's host off from `daemons`. The test's own host still reaches it.
    pub(crate) fn isolate(&self, instance: &str, daemons: &[Daemon]) {
        self.net.block(host(instance), daemons.iter().copied()).expect("blocked");
    }

    pub(crate) fn isolate_fully(&self, instance: &str) {
        self.isolate(instance, &[&STORAGE[..], &[META, host(other(instance))]].concat());
    }

    pub(crate) fn heal(&self) {
        self.net.heal().expect("healed");
    }

    /// The descendants of an instance's agent, parents first, with their command lines.
    pub(crate) fn processes(&self, instance: &str) -> Vec<(u32, String)> {
        let mut found = vec![(self.agents[instance].pid(), String::new())];
        let mut next = 0;
        let entries = fs::read_dir("/proc").expect("readable").flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let parents: Vec<_> = pids.filter_map(|pid| Some((pid, status(pid)?.1))).collect();
        while let Some(&(parent, _)) = found.get(next) {
            for &(pid, _) in parents.iter().filter(|(_, of)| *of == parent) {
                let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                found.push((pid, line.replace('\0', " ")));
            }
            next += 1;
        }
        found.split_off(1)
    }

    /// Signals the first of an instance's processes whose command line `wanted` accepts.
    pub(crate) fn signal(&self, instance: &str, signal: Signal, wanted: impl Fn(&str) -> bool) {
        let processes = self.processes(instance);
        let (pid, _) = processes
            .iter()
            .find(|(_, line)| wanted(line))
            .unwrap_or_else(|| panic!("{processes:?}"));
        rustix::process::kill_process(Pid::from_raw(pid.cast_signed()).expect("a pid"), signal)
            .expect("sent");
    }

    /// Copies a volume to a file, checks its file system, and returns the file.
    pub(crate) fn check_file_system(&self, volume: &str) -> String {
        let path = self.path(&format!("{volume}.img"));
        let image = File::create(&path).expect("created");
        self.cluster.block_on(async {
            let volume =
                self.cluster.control().volume(volume).open(Open::read_only()).await.expect("opens");
            image.set_len(volume.info().size_bytes).expect("sized");
            for offset in (0..volume.info().size_bytes).step_by(1 << 20) {
                let chunk = volume.read_at(offset, 1 << 20).await.expect("reads");
                if chunk != vec![0; chunk.len()] {
                    image.write_all_at(&chunk, offset).expect("written");
                }
            }
            volume.close().await.expect("closes");
        });
        run(Command::new("/sbin/e2fsck").args(["-fn", &path]));
        path
    }
}

/// A process's state letter and parent.
pub(crate) fn status(pid: u32) -> Option<(char, u32)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    Some((fields.next()?.chars().next()?, fields.next()?.parse().ok()?))
}
