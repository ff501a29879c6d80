//! Runs PostgreSQL on a volume that a gateway exports. Needs root.

use std::{
    os::unix::{fs::chown, process::CommandExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use rustix::process::{Pid, Signal, kill_process};
use tidewater_cli::harness::{Cluster, ExportSpec, wait_until};

use crate::{
    history::Server,
    mounted::Mounted,
    profile::NOBODY,
    shell::LIMIT,
    tool::{self, file, finish},
};

pub(crate) const HISTORY: &str = "select count(*) from pgbench_history";
/// Each pgbench transaction adds the same amount to all four tables.
pub(crate) const SUMS: &str = "select count(distinct total) from (select sum(abalance) as total from pgbench_accounts \
    union all select sum(tbalance) from pgbench_tellers union all select sum(bbalance) from pgbench_branches \
    union all select sum(delta) from pgbench_history) as totals";

/// PostgreSQL's programs, for a server with its socket and mount point in `home`.
pub(crate) struct Postgres {
    bin: PathBuf,
    home: tempfile::TempDir,
}

impl Postgres {
    pub(crate) fn new(bin: &Path) -> Self {
        let home = tempfile::tempdir_in("/tmp").unwrap();
        chown(home.path(), Some(NOBODY), Some(NOBODY)).unwrap();
        Self { bin: bin.to_owned(), home }
    }

    pub(crate) fn command(&self, name: &str, args: &[&str]) -> Command {
        let mut command = Command::new(self.bin.join(name));
        command.args(args).current_dir(self.home.path()).env_clear().uid(NOBODY).gid(NOBODY);
        command.env("PGHOST", self.home.path()).env("PGUSER", "postgres").env("PGDATA", "mnt/data");
        command
    }

    pub(crate) fn run(&self, name: &str, args: &[&str]) -> Result<String, String> {
        let output = self.command(name, args).output().unwrap();
        let [out, error] =
            [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        if output.status.success() {
            Ok(out.trim().to_owned())
        } else {
            Err(format!("{out}{error}"))
        }
    }

    pub(crate) fn number(&self, query: &str) -> Result<u64, String> {
        self.run("psql", &["-Atc", query]).map(|text| text.parse().unwrap())
    }

    pub(crate) fn expose(&self, cluster: &mut Cluster, volume: &str) -> Mounted {
        let gateway = cluster.add_gateway(&[ExportSpec::exclusive(volume)]).unwrap();
        Mounted::expose(self.home.path(), &cluster.nbd_uri(gateway, volume))
    }

    /// The directory of the socket, and of the mount point `mnt`.
    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }

    /// Formats and mounts `volume`, and creates a database on it.
    pub(crate) fn create(&self, cluster: &mut Cluster, volume: &str) -> Mounted {
        let mut mounted = self.expose(cluster, volume);
        let owner = format!("root_owner={NOBODY}:{NOBODY},nodiscard");
        tool::run(
            "mkfs.ext4",
            &["-q", "-F", "-b", "4096", "-E", &owner, &file(self.home(), "nbd")],
        );
        mounted.mount();
        self.run("initdb", &["-U", "postgres", "-A", "trust", "--no-sync", "--wal-segsize=1"])
            .unwrap();
        tool::run("sync", &["-f", &file(self.home(), "mnt")]);
        mounted
    }

    pub(crate) fn start(&self, log: &Path) -> Server {
        let socket = self.home.path().to_str().unwrap();
        let server = Server::start(self.command("postgres", &["-h", "", "-k", socket]), log);
        wait_until("PostgreSQL", LIMIT, || self.number("select 1")).unwrap();
        server
    }
}

pub(crate) fn stop(mut server: Server) {
    kill_process(Pid::from_child(&server.0), Signal::QUIT).unwrap();
    finish(&mut server.0, "PostgreSQL", LIMIT);
}
