//! A snapshot of ext4 taken under pgbench is as good as a power failure: its clone recovers. Needs root.

use std::{
    os::unix::{fs::chown, process::CommandExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use rustix::process::{Pid, Signal, kill_process};
use tidewater_cli::harness::wait_until;

use super::*;
use crate::{
    history::Server,
    mounted::{Mounted, VOLUME_BYTES},
    profile::{NOBODY, postgres_directory},
    tool::{self, can_mount, file, finish, skip},
};

const HISTORY: &str = "select count(*) from pgbench_history";
/// Each pgbench transaction adds the same amount to all four tables.
const SUMS: &str = "select count(distinct total) from (select sum(abalance) as total from pgbench_accounts \
    union all select sum(tbalance) from pgbench_tellers union all select sum(bbalance) from pgbench_branches \
    union all select sum(delta) from pgbench_history) as totals";

/// PostgreSQL's programs, for a server with its socket and mount point in `home`.
struct Postgres {
    bin: PathBuf,
    home: tempfile::TempDir,
}

impl Postgres {
    fn new(bin: &Path) -> Self {
        let home = tempfile::tempdir_in("/tmp").unwrap();
        chown(home.path(), Some(NOBODY), Some(NOBODY)).unwrap();
        Self { bin: bin.to_owned(), home }
    }

    fn command(&self, name: &str, args: &[&str]) -> Command {
        let mut command = Command::new(self.bin.join(name));
        command.args(args).current_dir(self.home.path()).env_clear().uid(NOBODY).gid(NOBODY);
        command.env("PGHOST", self.home.path()).env("PGUSER", "postgres").env("PGDATA", "mnt/data");
        command
    }

    fn run(&self, name: &str, args: &[&str]) -> Result<String, String> {
        let output = self.command(name, args).output().unwrap();
        let [out, error] =
            [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        if output.status.success() {
            Ok(out.trim().to_owned())
        } else {
            Err(format!("{out}{error}"))
        }
    }

    fn number(&self, query: &str) -> Result<u64, String> {
        self.run("psql", &["-Atc", query]).map(|text| text.parse().unwrap())
    }

    fn expose(&self, cluster: &mut Cluster, volume: &str) -> Mounted {
        let gateway = cluster.add_gateway(&[ExportSpec::exclusive(volume)]).unwrap();
        Mounted::expose(self.home.path(), &cluster.nbd_uri(gateway, volume))
    }

    fn start(&self, log: &Path) -> Server {
        let socket = self.home.path().to_str().unwrap();
        let server = Server::start(self.command("postgres", &["-h", "", "-k", socket]), log);
        wait_until("PostgreSQL", LIMIT, || self.number("select 1")).unwrap();
        server
    }
}

fn stop(mut server: Server) {
    kill_process(Pid::from_child(&server.0), Signal::QUIT).unwrap();
    finish(&mut server.0, "PostgreSQL", LIMIT);
}

#[test]
fn a_clone_of_a_snapshot_taken_under_pgbench_recovers_and_passes_amcheck() {
    let Some(bin) = postgres_directory() else { return skip("PostgreSQL is not installed") };
    if !can_mount() || !have(&["nbdfuse", "mkfs.ext4", "mount", "umount", "sync"]) {
        return;
    }
    // Small segments spread the data files and the write-ahead log over several primaries.
    let mut cluster = Cluster::start(ClusterSpec { segment_bytes: 16 << 20, ..spec(3) }).unwrap();
    cluster.create_volume("v", VOLUME_BYTES, 2, Durability::Flush).unwrap();
    let original = Postgres::new(&bin);
    let mut mounted = original.expose(&mut cluster, "v");
    let owner = format!("root_owner={NOBODY}:{NOBODY},nodiscard");
    tool::run(
        "mkfs.ext4",
        &["-q", "-F", "-b", "4096", "-E", &owner, &file(original.home.path(), "nbd")],
    );
    mounted.mount();
    original
        .run("initdb", &["-U", "postgres", "-A", "trust", "--no-sync", "--wal-segsize=1"])
        .unwrap();
    tool::run("sync", &["-f", &file(original.home.path(), "mnt")]);
    let server = original.start(&cluster.directory().join("original.log"));
    original.run("pgbench", &["-i", "-q"]).unwrap();
    let load = original.command("pgbench", &["-n", "-c", "4", "-T", "600"]);
    let load = Server::start(load, &cluster.directory().join("pgbench.log"));
    let committed = |least: u64| {
        let enough = |count: u64| if count >= least { Ok(count) } else { Err(count.to_string()) };
        wait_until("transactions", LIMIT, || original.number(HISTORY).and_then(enough)).unwrap()
    };
    let before = committed(100);
    ok(&cluster, "snapshot create v@busy");
    committed(original.number(HISTORY).unwrap() + 20);
    drop(load);
    stop(server);
    drop(mounted);

    ok(&cluster, "snapshot clone v@busy copy");
    let copy = Postgres::new(&bin);
    let mut mounted = copy.expose(&mut cluster, "copy");
    mounted.mount();
    let log = cluster.directory().join("copy.log");
    let server = copy.start(&log);
    assert!(fs::read_to_string(&log).unwrap().contains("automatic recovery in progress"));
    copy.run("pg_amcheck", &["--install-missing", "--heapallindexed", "postgres"]).unwrap();
    assert!(copy.number(HISTORY).unwrap() >= before, "a committed transaction is missing");
    assert_eq!(copy.number(SUMS), Ok(1), "the balances disagree");
    stop(server);
}
