//! A private Ceph cluster with one RBD image: a monitor and three OSDs on files, listening on loopback only.
//!
//! The pool's `min_size` equals its `size`, so Ceph serves no request with fewer than three replicas. There is no
//! manager daemon, because the data path does not use it.

use std::{
    env,
    fmt::Write as _,
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, ensure};
use rustix::fs::{Mode, OFlags};
use tidewater_launcher::{ClusterError, Ports, ScratchDir, is_interrupted, wait_until};

use super::{
    SERVERS,
    child::{self, Child},
};
use crate::fio::Device;

const PROGRAMS: [&str; 5] = ["ceph", "ceph-mon", "ceph-osd", "monmaptool", "rbd"];
const POOL: &str = "bench";
const IMAGE: &str = "bench";
const PLACEMENT_GROUPS: &str = "32";
/// Size of the port range from which the OSDs choose. Each binds four.
const OSD_PORTS: usize = 32;
/// Room on each OSD for its database.
const OSD_OVERHEAD_BYTES: u64 = 512 << 20;
/// RocksDB's log holds this many write buffers, as in Ceph's default settings.
const LOG_BUFFERS: u64 = 4;
/// Each OSD caches 1/N of the image, so that a small prefill is not served from memory.
const CACHE_SHARE: u64 = 4;
const CACHE_BYTES_MIN: u64 = 128 << 20;
const ZEROES_BYTES: usize = 4 << 20;
const DIRECT_ALIGNMENT: usize = 4096;
const STEP_LIMIT: Duration = Duration::from_mins(3);
/// Subsystems on the data path. By default they format debug messages into a memory buffer.
const SILENCED: &str = "asok auth bdev bluefs bluestore crush finisher heartbeatmap mgrc mon monc ms \
    objclass objecter optracker osd paxos perfcounter rados rbd rocksdb throttle tp";

/// Checks that Ceph's programs are on the `PATH`.
///
/// # Errors
///
/// Names the first missing program.
pub fn check_installed() -> anyhow::Result<()> {
    let path = env::var_os("PATH").unwrap_or_default();
    for program in PROGRAMS {
        let is_there = env::split_paths(&path).any(|dir| dir.join(program).is_file());
        ensure!(is_there, "{program} is not installed; run scripts/deps.sh ceph");
    }
    Ok(())
}

/// The size of RocksDB's write buffers beside a Tidewater journal of `journal_bytes`. The defaults are 256 MiB and
/// 512 MiB, and both shrink by the same factor.
pub(super) fn write_buffer_bytes(journal_bytes: u64) -> u64 {
    journal_bytes / 2
}

/// A running cluster. Fields are dropped in order: the daemons, then their directory and ports.
pub(super) struct Ceph {
    daemons: Vec<Child>,
    directory: ScratchDir,
    _ports: Ports,
    version: String,
    image_bytes: u64,
    buffer_bytes: u64,
}

/// The values that differ between clusters.
struct Layout<'a> {
    dir: &'a Path,
    fsid: &'a str,
    monitor_port: u16,
    osd_ports: (u16, u16),
    image_bytes: u64,
    buffer_bytes: u64,
    shards: usize,
}

impl Ceph {
    /// Creates a cluster under `parent`, with `shards` queues per OSD and write buffers of `buffer_bytes`, and fills
    /// an image of `image_bytes`.
    pub(super) fn start(
        parent: &Path,
        image_bytes: u64,
        shards: usize,
        buffer_bytes: u64,
    ) -> anyhow::Result<Self> {
        check_installed()?;
        let (directory, mut ports) = (ScratchDir::create(Some(parent))?, Ports::claim()?);
        let taken = (0..=OSD_PORTS).map(|_| ports.take()).collect::<Result<Vec<_>, _>>()?;
        let (monitor_port, osd_ports, fsid) = (taken[0], (taken[1], taken[OSD_PORTS]), uuid()?);
        let dir = directory.path();
        let layout =
            Layout { dir, fsid: &fsid, monitor_port, osd_ports, image_bytes, buffer_bytes, shards };
        fs::write(dir.join("ceph.conf"), layout.configuration())?;
        let (daemons, version) = Default::default();
        let mut ceph =
            Self { daemons, directory, _ports: ports, version, image_bytes, buffer_bytes };
        let version = ceph.run("ceph-osd", &["--version"])?;
        version.split(" (").next().unwrap_or_default().trim().clone_into(&mut ceph.version);
        ceph.start_monitor(&fsid, monitor_port)?;
        (0..SERVERS).try_for_each(|id| ceph.start_osd(id))?;
        ceph.await_osds()?;
        ceph.create_image()?;
        ceph.device().fill().context("filling the image")?;
        Ok(ceph)
    }

    pub(super) fn version(&self) -> &str {
        &self.version
    }

    pub(super) fn buffer_bytes(&self) -> u64 {
        self.buffer_bytes
    }

    /// The image, as fio reaches it through librbd.
    pub(super) fn device(&self) -> Device {
        Device {
            engine: ["--ioengine=rbd", "--clientname=admin"]
                .map(str::to_owned)
                .into_iter()
                .chain([format!("--pool={POOL}"), format!("--rbdname={IMAGE}")])
                .collect(),
            variables: self.variables(),
            bytes: self.image_bytes,
            servers: self.daemons.iter().map(Child::pid).collect(),
            scratch: self.directory.path().to_path_buf(),
        }
    }

    /// Keeps every client and daemon away from a cluster that the machine or the user has configured.
    fn variables(&self) -> Vec<(&'static str, PathBuf)> {
        vec![("CEPH_CONF", self.directory.path().join("ceph.conf")), ("CEPH_ARGS", PathBuf::new())]
    }

    fn command(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(args).envs(self.variables()).current_dir(self.directory.path());
        command
    }

    fn run(&self, program: &str, args: &[&str]) -> anyhow::Result<String> {
        child::output(&mut self.command(program, args), self.directory.path(), STEP_LIMIT)
            .with_context(|| format!("{program} {}", args.join(" ")))
    }

    fn start_daemon(&mut self, program: &str, id: &str) -> anyhow::Result<()> {
        let mut command = self.command(program, &["--foreground", "--id", id]);
        // Ceph's own packages link tcmalloc, which makes small writes faster. Debian's may not.
        let tcmalloc = format!("/usr/lib/{}-linux-gnu/libtcmalloc.so.4", env::consts::ARCH);
        if Path::new(&tcmalloc).exists() {
            command.env("LD_PRELOAD", tcmalloc);
            command.env("TCMALLOC_MAX_TOTAL_THREAD_CACHE_BYTES", (128 << 20).to_string());
        }
        let log = self.directory.path().join(format!("{program}-{id}.out"));
        self.daemons.push(Child::start(&mut command, &log)?);
        Ok(())
    }

    fn start_monitor(&mut self, fsid: &str, port: u16) -> anyhow::Result<()> {
        let address = format!("[v2:127.0.0.1:{port}]");
        self.run("monmaptool", &["--create", "--fsid", fsid, "--addv", "a", &address, "monmap"])?;
        self.run("ceph-mon", &["--mkfs", "--id", "a", "--monmap", "monmap"])?;
        self.start_daemon("ceph-mon", "a")
    }

    fn start_osd(&mut self, id: usize) -> anyhow::Result<()> {
        let (id, uuid) = (id.to_string(), uuid()?);
        let dir = self.directory.path().join(format!("osd.{id}"));
        fs::create_dir(&dir)?;
        write_zeroes(&dir.join("block"), osd_bytes(self.image_bytes, self.buffer_bytes))?;
        self.check_daemons()?;
        self.run("ceph", &["osd", "new", &uuid, &id])?;
        self.run("ceph-osd", &["--mkfs", "--id", &id, "--osd-uuid", &uuid])?;
        self.start_daemon("ceph-osd", &id)
    }

    fn check_daemons(&mut self) -> anyhow::Result<()> {
        self.daemons.iter_mut().try_for_each(Child::check_running)
    }

    fn await_osds(&mut self) -> anyhow::Result<()> {
        let mut count = || {
            self.check_daemons()?;
            let status = self.run("ceph", &["osd", "stat", "--format", "json"])?;
            let status: serde_json::Value = serde_json::from_str(&status)?;
            status["num_up_osds"].as_u64().context("`ceph osd stat` has no num_up_osds")
        };
        wait_until("the OSDs to be up", STEP_LIMIT, || match count() {
            Ok(up) if up < SERVERS as u64 => Err(format!("{up} are up")),
            result => Ok(result.map(drop)),
        })?
    }

    fn create_image(&self) -> anyhow::Result<()> {
        for flag in ["noscrub", "nodeep-scrub"] {
            self.run("ceph", &["osd", "set", flag])?;
        }
        self.run("ceph", &["osd", "pool", "create", POOL, PLACEMENT_GROUPS, PLACEMENT_GROUPS])?;
        let (size, image) = (format!("{}M", self.image_bytes >> 20), format!("{POOL}/{IMAGE}"));
        // Without the default features, writes need neither an exclusive lock nor an object map update.
        self.run("rbd", &["create", "--size", &size, "--image-feature", "layering", &image])?;
        Ok(())
    }
}

impl Layout<'_> {
    fn configuration(&self) -> String {
        let Self {
            dir,
            fsid,
            monitor_port,
            osd_ports: (low, high),
            image_bytes,
            buffer_bytes,
            shards,
        } = *self;
        let (dir, block_bytes) = (dir.display(), osd_bytes(image_bytes, buffer_bytes));
        let log_bytes = LOG_BUFFERS * buffer_bytes;
        let (cache_bytes, messengers) =
            ((image_bytes / CACHE_SHARE).max(CACHE_BYTES_MIN), shards.min(3));
        let mut text = format!(
            "[global]
fsid = {fsid}

mon_host = [v2:127.0.0.1:{monitor_port}]
ms_bind_msgr1 = false
ms_bind_port_min = {low}
ms_bind_port_max = {high}
auth_client_required = none
auth_cluster_required = none
auth_service_required = none

run_dir = {dir}
crash_dir = {dir}/crash
keyring = {dir}/keyring
mon_data = {dir}/$name
osd_data = {dir}/$name
admin_socket = \"\"
log_file = {dir}/$name.log
mon_cluster_log_file = {dir}/cluster.log
mon_data_avail_crit = 1

# Three replicas on one host.
osd_pool_default_size = {SERVERS}
osd_pool_default_min_size = {SERVERS}
osd_pool_default_pg_autoscale_mode = off
osd_crush_chooseleaf_type = 0

# Virtual disks often claim to be rotational.
bluestore_debug_enforce_settings = ssd
bluestore_block_size = {block_bytes}
bluestore_cache_autotune = false
bluestore_cache_size = {cache_bytes}
bluestore_rocksdb_options_annex = \"write_buffer_size={buffer_bytes},max_total_wal_size={log_bytes}\"
# A small overwrite then needs one flush, of the write-ahead log.
bluestore_prefer_deferred_size_ssd = 32768
osd_op_num_shards = {shards}
osd_op_num_threads_per_shard = 2
ms_async_op_threads = {messengers}
osd_enable_op_tracker = false
# Every acknowledged write must be durable.
rbd_cache = false

"
        );
        for subsystem in SILENCED.split_whitespace() {
            writeln!(text, "debug_{subsystem} = 0/0").expect("writing to a String cannot fail");
        }
        text + "\n[osd]\npublic_addr = 127.0.0.1\ncluster_addr = 127.0.0.1\n"
    }
}

/// Size of an OSD's file. Ceph allocates new space for a large overwrite before it frees the old.
fn osd_bytes(image_bytes: u64, buffer_bytes: u64) -> u64 {
    let bytes = image_bytes + image_bytes / 2 + OSD_OVERHEAD_BYTES + LOG_BUFFERS * buffer_bytes;
    bytes.next_multiple_of(ZEROES_BYTES as u64)
}

/// Writes a file in full. Like the raw device that Ceph normally uses, it then needs no extent updates.
fn write_zeroes(path: &Path, bytes: u64) -> anyhow::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::DIRECT | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?);
    let room = vec![0_u8; ZEROES_BYTES + DIRECT_ALIGNMENT];
    let zeroes = &room[room.as_ptr().align_offset(DIRECT_ALIGNMENT)..][..ZEROES_BYTES];
    for _ in (0..bytes).step_by(ZEROES_BYTES) {
        ensure!(!is_interrupted(), ClusterError::Interrupted);
        file.write_all(zeroes).with_context(|| path.display().to_string())?;
    }
    Ok(file.sync_all()?)
}

fn uuid() -> anyhow::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned())
}
