//! A private Ceph cluster for RBD: a monitor and three OSDs on files, listening on loopback only.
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

/// The resources of each OSD.
#[derive(Clone, Copy)]
pub(crate) struct CephSizes {
    pub(crate) image_bytes: u64,
    /// Further space for snapshots and clones.
    pub(crate) snapshot_bytes: u64,
    pub(crate) cache_bytes: u64,
    /// Size of RocksDB's write buffers.
    pub(crate) buffer_bytes: u64,
    /// Number of operation queues.
    pub(crate) shards: usize,
}

impl CephSizes {
    /// The sizes beside a Tidewater journal of `journal_bytes`. By default, a write buffer has 256 MiB and a journal
    /// 512 MiB, and both shrink by the same factor.
    pub(crate) fn new(image_bytes: u64, shards: usize, journal_bytes: u64) -> Self {
        let cache_bytes = (image_bytes / CACHE_SHARE).max(CACHE_BYTES_MIN);
        Self {
            image_bytes,
            snapshot_bytes: 0,
            cache_bytes,
            buffer_bytes: journal_bytes / 2,
            shards,
        }
    }

    /// Size of an OSD's file. Ceph allocates new space for a large overwrite before it frees the old.
    fn file_bytes(self) -> u64 {
        let data = self.image_bytes + self.image_bytes / 2 + self.snapshot_bytes;
        let database = OSD_OVERHEAD_BYTES + LOG_BUFFERS * self.buffer_bytes;
        (data + database).next_multiple_of(ZEROES_BYTES as u64)
    }
}

/// A running cluster. Fields are dropped in order: the daemons, then their directory and ports.
pub(crate) struct Ceph {
    daemons: Vec<Child>,
    directory: ScratchDir,
    _ports: Ports,
    version: String,
    sizes: CephSizes,
}

/// The values that differ between clusters.
struct Layout<'a> {
    dir: &'a Path,
    fsid: &'a str,
    monitor_port: u16,
    osd_ports: (u16, u16),
    sizes: CephSizes,
}

impl Ceph {
    /// Creates a cluster with an empty pool under `parent`.
    pub(crate) fn start(parent: &Path, sizes: CephSizes) -> anyhow::Result<Self> {
        check_installed()?;
        let directory = ScratchDir::create(Some(parent))?;
        let mut ports = Ports::claim()?;
        let taken = (0..=OSD_PORTS).map(|_| ports.take()).collect::<Result<Vec<_>, _>>()?;
        let monitor_port = taken[0];
        let osd_ports = (taken[1], taken[OSD_PORTS]);
        let fsid = uuid()?;
        let dir = directory.path();
        let layout = Layout { dir, fsid: &fsid, monitor_port, osd_ports, sizes };
        fs::write(dir.join("ceph.conf"), layout.configuration())?;
        let (daemons, version) = Default::default();
        let mut ceph = Self { daemons, directory, _ports: ports, version, sizes };
        let version = ceph.run("ceph-osd", &["--version"])?;
        version.split(" (").next().unwrap_or_default().trim().clone_into(&mut ceph.version);
        ceph.start_monitor(&fsid, monitor_port)?;
        (0..SERVERS).try_for_each(|id| ceph.start_osd(id))?;
        ceph.await_osds()?;
        ceph.create_pool()?;
        Ok(ceph)
    }

    pub(super) fn version(&self) -> &str {
        &self.version
    }

    pub(super) fn buffer_bytes(&self) -> u64 {
        self.sizes.buffer_bytes
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.daemons.iter().map(Child::pid).collect()
    }

    pub(super) fn device(&self) -> Device {
        self.image(IMAGE, self.sizes.image_bytes)
    }

    /// The first `bytes` of an image, as fio reaches them through librbd.
    pub(crate) fn image(&self, name: &str, bytes: u64) -> Device {
        Device {
            engine: ["--ioengine=rbd", "--clientname=admin"]
                .map(str::to_owned)
                .into_iter()
                .chain([format!("--pool={POOL}"), format!("--rbdname={name}")])
                .collect(),
            variables: self.variables(),
            bytes,
            servers: self.pids(),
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
        let id = id.to_string();
        let uuid = uuid()?;
        let dir = self.directory.path().join(format!("osd.{id}"));
        fs::create_dir(&dir)?;
        write_zeroes(&dir.join("block"), self.sizes.file_bytes())?;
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

    fn create_pool(&self) -> anyhow::Result<()> {
        for flag in ["noscrub", "nodeep-scrub"] {
            self.run("ceph", &["osd", "set", flag])?;
        }
        self.run("ceph", &["osd", "pool", "create", POOL, PLACEMENT_GROUPS, PLACEMENT_GROUPS])?;
        Ok(())
    }

    /// Creates and fills the image of [`device`](Self::device).
    pub(super) fn fill_image(&self) -> anyhow::Result<()> {
        let size = format!("{}M", self.sizes.image_bytes >> 20);
        // Without the default features, writes need neither an exclusive lock nor an object map update.
        self.rbd(&["create", "--size", &size, "--image-feature", "layering", IMAGE])?;
        self.device().fill().context("filling Ceph's image")
    }

    pub(crate) fn rbd(&self, args: &[&str]) -> anyhow::Result<()> {
        self.run("rbd", args).map(drop)
    }
}

impl Layout<'_> {
    fn configuration(&self) -> String {
        let Self { dir, fsid, monitor_port, osd_ports: (low, high), sizes } = *self;
        let CephSizes { cache_bytes, buffer_bytes, shards, .. } = sizes;
        let dir = dir.display();
        let block_bytes = sizes.file_bytes();
        let log_bytes = LOG_BUFFERS * buffer_bytes;
        let messengers = shards.min(3);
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
osd_snap_trim_sleep_hdd = 0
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
rbd_default_pool = {POOL}
# A clone then needs no protected snapshot.
rbd_default_clone_format = 2

"
        );
        for subsystem in SILENCED.split_whitespace() {
            writeln!(text, "debug_{subsystem} = 0/0").expect("writing to a String cannot fail");
        }
        text + "\n[osd]\npublic_addr = 127.0.0.1\ncluster_addr = 127.0.0.1\n"
    }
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
