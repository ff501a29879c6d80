//! A cluster, and hosts that run a node plugin and a keeper in mount namespaces of their own, as containers do.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::{
    mount::{MountPropagationFlags, UnmountFlags},
    process::{Pid, Signal},
};
use tidewater_client::rpc;
use tidewater_csi::spec::{
    self,
    node_client::NodeClient,
    volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume, access_mode::Mode},
};
use tidewater_launcher::{Cluster, ClusterSpec, isolate_mounts, wait_until};
use tidewater_proto::testing::skip;
use tonic::{
    Code, Response, Status,
    transport::{Channel, Endpoint},
};

use crate::support::tidewater_binary;

pub(super) const MIB: u64 = 1 << 20;
pub(super) const PLUGIN: &str = env!("CARGO_BIN_EXE_tidewater-csi");
const TOOLS: [&str; 6] = ["mount", "unshare", "losetup", "mkfs.ext4", "mkfs.xfs", "resize2fs"];

pub(super) fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    wait_until(what, Duration::from_mins(2), || look().ok_or_else(String::new)).unwrap()
}

pub(super) fn tool(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env("PATH", format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default()));
    command.stdin(Stdio::null());
    command
}

pub(super) fn can_mount() -> bool {
    let has_devices =
        ["/dev/fuse", "/dev/loop-control"].iter().all(|path| Path::new(path).exists());
    let is_installed = |name: &&str| tool(name).arg("-V").output().is_ok();
    let can = rustix::process::geteuid().is_root() && has_devices && TOOLS.iter().all(is_installed);
    if !can {
        skip(&format!("mounting needs root, FUSE, loop devices and {TOOLS:?}"));
    }
    can
}

/// Starts a cluster, and moves this thread to a mount namespace of its own. Returns `None` if the test must be skipped.
pub(super) fn cluster() -> Option<Cluster> {
    cluster_like(ClusterSpec::for_tests())
}

pub(super) fn cluster_like(spec: ClusterSpec) -> Option<Cluster> {
    if !can_mount() {
        return None;
    }
    let binary = Some(tidewater_binary());
    let cluster =
        Cluster::start(ClusterSpec { binary, metas: 1, chunkservers: 1, ..spec }).unwrap();
    isolate_mounts(cluster.directory()).unwrap();
    Some(cluster)
}

pub(super) fn write_synced(path: &Path, data: &[u8]) -> std::io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(data)?;
    file.sync_all()
}

/// The row of the mount table for `path`.
pub(super) fn mount_row(path: &Path) -> Option<String> {
    let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
    table.lines().rfind(|row| row.split(' ').nth(4) == path.to_str()).map(str::to_owned)
}

pub(super) fn attachments(cluster: &Cluster, volume: &Volume) -> Vec<rpc::Attachment> {
    let request = rpc::GetVolumeRequest { name: volume.id.clone() };
    cluster.block_on(cluster.control().get_volume(request)).unwrap().attachments
}

/// Connects with the `:authority` that the kubelet sends.
pub(super) fn connect(cluster: &Cluster, socket: &Path) -> Option<Channel> {
    let path = socket.to_str().unwrap();
    let origin = format!("http://{}", path.replace('/', "%2F")).parse().unwrap();
    let endpoint = Endpoint::from_shared(format!("unix://{path}")).unwrap().origin(origin);
    cluster.block_on(endpoint.connect()).ok()
}

/// A volume, and how it is used.
#[derive(Clone)]
pub(super) struct Volume {
    pub(super) id: String,
    /// `None` for a raw block volume.
    pub(super) file_system: Option<&'static str>,
    pub(super) flags: Vec<String>,
    pub(super) mode: Mode,
    pub(super) context: BTreeMap<String, String>,
    pub(super) secrets: BTreeMap<String, String>,
}

impl Volume {
    pub(super) fn create(
        cluster: &Cluster,
        name: &str,
        bytes: u64,
        file_system: Option<&'static str>,
    ) -> Self {
        let id = format!("csi/{name}");
        cluster.create_volume(&id, bytes, 1, rpc::Durability::default()).unwrap();
        Self {
            id,
            file_system,
            flags: Vec::new(),
            mode: Mode::SingleNodeMultiWriter,
            context: BTreeMap::new(),
            secrets: BTreeMap::new(),
        }
    }

    pub(super) fn resize(&self, cluster: &Cluster, size_bytes: u64) {
        let size = Some(rpc::resize_volume_request::Size::TotalBytes(size_bytes));
        let request = rpc::ResizeVolumeRequest { name: self.id.clone(), size };
        cluster.block_on(cluster.control().resize_volume(request)).unwrap();
    }

    fn capability(&self) -> spec::VolumeCapability {
        let mount =
            |name: &str| MountVolume { fs_type: name.to_owned(), mount_flags: self.flags.clone() };
        let access = self
            .file_system
            .map(mount)
            .map_or(AccessType::Block(BlockVolume {}), AccessType::Mount);
        spec::VolumeCapability {
            access_type: Some(access),
            access_mode: Some(AccessMode { mode: self.mode.into() }),
        }
    }
}

pub(super) struct Host<'a> {
    cluster: &'a Cluster,
    name: String,
    pub(super) directory: PathBuf,
    pub(super) binary: String,
    /// Further arguments and variables of the plugin.
    pub(super) arguments: Vec<String>,
    pub(super) variables: Vec<(&'static str, PathBuf)>,
    pub(super) plugin: Option<Child>,
    pub(super) keeper: Option<Child>,
}

pub(super) fn kill(process: &mut Option<Child>) {
    if let Some(mut child) = process.take() {
        drop(child.kill().and_then(|()| child.wait()));
    }
}

pub(super) fn terminate(process: Option<&Child>) {
    rustix::process::kill_process(Pid::from_child(process.unwrap()), Signal::TERM).unwrap();
}

impl<'a> Host<'a> {
    /// A host on which nothing runs yet. It uses FUSE, whose mounts die with both processes.
    pub(super) fn new(cluster: &'a Cluster, name: &str) -> Self {
        let directory = cluster.directory().canonicalize().unwrap().join(name);
        let kubelet = directory.join("kubelet");
        fs::create_dir_all(&kubelet).unwrap();
        rustix::mount::mount_bind(&kubelet, &kubelet).unwrap();
        rustix::mount::mount_change(&kubelet, MountPropagationFlags::SHARED).unwrap();
        let name = name.to_owned();
        let arguments = vec!["--driver=fuse".to_owned()];
        Self {
            cluster,
            name,
            directory,
            binary: PLUGIN.to_owned(),
            arguments,
            variables: Vec::new(),
            plugin: None,
            keeper: None,
        }
    }

    pub(super) fn start(cluster: &'a Cluster, name: &str) -> Self {
        let mut host = Self::new(cluster, name);
        host.start_both();
        host
    }

    pub(super) fn start_both(&mut self) {
        self.start_keeper();
        self.start_plugin();
        self.await_keeper(1);
    }

    fn spawn(&self, command: &mut Command, role: &str) -> Child {
        let log = File::create(self.directory.join(format!("{role}.log"))).unwrap();
        command.arg("--state-dir").arg(self.directory.join("state")).env_remove("TIDEWATER_LOG");
        command.envs(self.variables.clone()).stderr(log).spawn().unwrap()
    }

    pub(super) fn start_keeper(&mut self) {
        self.keeper = Some(self.spawn(tool(&self.binary).arg("keeper"), "keeper"));
    }

    pub(super) fn start_plugin(&mut self) {
        let mut command = tool("unshare");
        command.args([
            "--mount",
            "--propagation=unchanged",
            &self.binary,
            "node",
            "--node-name",
            &self.name,
        ]);
        command.args(["--endpoint", &self.cluster.endpoints().join(",")]).args(&self.arguments);
        self.plugin = Some(self.spawn(command.arg("--socket").arg(self.socket()), "plugin"));
        drop(self.client());
    }

    pub(super) fn log(&self, role: &str) -> String {
        fs::read_to_string(self.directory.join(format!("{role}.log"))).unwrap_or_default()
    }

    /// Waits until the running plugin has connected to this many keepers, and the last one holds every mount.
    pub(super) fn await_keeper(&self, count: usize) {
        let connections = || self.log("plugin").matches("the keeper is connected").count();
        eventually("the keeper to connect", || (connections() >= count).then_some(()));
        self.await_holder("keeper", self.keeper.as_ref());
    }

    /// Waits until `process` holds every mount as its server or keeper, as `role` specifies.
    pub(super) fn await_holder(&self, role: &str, process: Option<&Child>) {
        let pid = process.unwrap().id().to_string();
        let is_held = |entry: PathBuf| {
            let line = fs::read_to_string(entry.join(role)).unwrap_or_default();
            matches!(line.split_whitespace().collect::<Vec<_>>()[..], [holder, _, "1"] if holder == pid)
        };
        eventually(&format!("the {role} to hold every mount"), || {
            self.entries().all(is_held).then_some(())
        });
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = PathBuf> + use<> {
        let entries =
            fs::read_dir(self.directory.join("state/mounts")).into_iter().flatten().flatten();
        entries.map(|entry| entry.path())
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.directory.join("t@csi.sock")
    }

    pub(super) fn client(&self) -> NodeClient<Channel> {
        NodeClient::new(eventually("the plugin's socket", || connect(self.cluster, &self.socket())))
    }

    pub(super) fn staging(&self, volume: &Volume) -> PathBuf {
        self.directory.join("kubelet/staging").join(&volume.id)
    }

    pub(super) fn target(&self, name: &str) -> PathBuf {
        self.directory.join("kubelet/pods").join(name)
    }

    pub(super) fn stage_request(&self, volume: &Volume) -> spec::NodeStageVolumeRequest {
        spec::NodeStageVolumeRequest {
            volume_id: volume.id.clone(),
            staging_target_path: self.staging(volume).display().to_string(),
            volume_capability: Some(volume.capability()),
            volume_context: BTreeMap::new(),
            secrets: volume.secrets.clone(),
        }
    }

    /// Repeats a call that fails only because the machine is slow, as the kubelet does.
    fn call<T, F>(&self, call: impl Fn(NodeClient<Channel>) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let transient = [Code::Aborted, Code::DeadlineExceeded, Code::Unavailable];
        eventually("a call to end", || match self.cluster.block_on(call(self.client())) {
            Err(status) if transient.contains(&status.code()) => {
                eprintln!("repeating after {status}");
                None
            }
            ended => Some(ended.map(Response::into_inner)),
        })
    }

    pub(super) fn stage(&self, volume: &Volume) -> Result<(), Status> {
        self.call(
            |mut node| async move { node.node_stage_volume(self.stage_request(volume)).await },
        )
        .map(drop)
    }

    pub(super) fn unstage(&self, volume: &Volume) -> Result<(), Status> {
        let spec::NodeStageVolumeRequest { volume_id, staging_target_path, .. } =
            self.stage_request(volume);
        let request = &spec::NodeUnstageVolumeRequest { volume_id, staging_target_path };
        self.call(|mut node| async move { node.node_unstage_volume(request.clone()).await })
            .map(drop)
    }

    /// Publishes the volume at the target called `name`, and returns its path.
    pub(super) fn publish(
        &self,
        volume: &Volume,
        name: &str,
        readonly: bool,
    ) -> Result<PathBuf, Status> {
        let request = &spec::NodePublishVolumeRequest {
            volume_id: volume.id.clone(),
            staging_target_path: self.staging(volume).display().to_string(),
            target_path: self.target(name).display().to_string(),
            volume_capability: Some(volume.capability()),
            readonly,
            volume_context: volume.context.clone(),
            secrets: volume.secrets.clone(),
        };
        self.call(|mut node| async move { node.node_publish_volume(request.clone()).await })
            .map(|_| self.target(name))
    }

    pub(super) fn unpublish(&self, volume: &Volume, name: &str) -> Result<(), Status> {
        let target_path = self.target(name).display().to_string();
        let request =
            spec::NodeUnpublishVolumeRequest { volume_id: volume.id.clone(), target_path };
        self.cluster.block_on(self.client().node_unpublish_volume(request)).map(drop)
    }

    /// Stages the volume, and publishes it for writing.
    pub(super) fn mount(&self, volume: &Volume, name: &str) -> PathBuf {
        self.stage(volume).unwrap();
        self.publish(volume, name, false).unwrap()
    }

    pub(super) fn unmount(&self, volume: &Volume, name: &str) {
        self.unpublish(volume, name).unwrap();
        self.unstage(volume).unwrap();
    }

    pub(super) fn statistics(
        &self,
        volume: &Volume,
        path: &Path,
    ) -> Result<spec::NodeGetVolumeStatsResponse, Status> {
        let volume_id = volume.id.clone();
        let volume_path = path.display().to_string();
        let request =
            spec::NodeGetVolumeStatsRequest { volume_id, volume_path, ..Default::default() };
        self.cluster
            .block_on(self.client().node_get_volume_stats(request))
            .map(Response::into_inner)
    }

    pub(super) fn total_bytes(&self, volume: &Volume, path: &Path) -> u64 {
        self.statistics(volume, path).unwrap().usage[0].total.cast_unsigned()
    }

    /// The message of the volume's condition, if that is abnormal.
    pub(super) fn problem(&self, volume: &Volume, path: &Path) -> Option<String> {
        let condition = self.statistics(volume, path).unwrap().volume_condition.unwrap();
        condition.abnormal.then_some(condition.message)
    }

    pub(super) fn expand(&self, volume: &Volume, path: &Path, bytes: u64) -> Result<u64, Status> {
        let request = &spec::NodeExpandVolumeRequest {
            volume_id: volume.id.clone(),
            volume_path: path.display().to_string(),
            capacity_range: Some(spec::CapacityRange {
                required_bytes: bytes.cast_signed(),
                limit_bytes: 0,
            }),
            ..Default::default()
        };
        let reply =
            self.call(|mut node| async move { node.node_expand_volume(request.clone()).await })?;
        Ok(reply.capacity_bytes.cast_unsigned())
    }

    /// Kills the keeper first, which takes its stand-ins with it.
    pub(super) fn kill_both(&mut self) {
        kill(&mut self.keeper);
        kill(&mut self.plugin);
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{} plugin:\n{}\nkeeper:\n{}",
                self.name,
                self.log("plugin"),
                self.log("keeper")
            );
        }
        self.kill_both();
        let _ = rustix::mount::unmount(self.directory.join("kubelet"), UnmountFlags::DETACH);
        // A raw volume's loop device is not freed by itself.
        let records: String = self
            .entries()
            .filter_map(|entry| fs::read_to_string(entry.join("record.json")).ok())
            .collect();
        for device in fs::read_dir("/sys/block").into_iter().flatten().flatten() {
            let file =
                fs::read_to_string(device.path().join("loop/backing_file")).unwrap_or_default();
            let name =
                file.split_whitespace().next().and_then(|path| path.strip_prefix("/tidewater-"));
            if name.is_some_and(|name| records.contains(name)) {
                drop(
                    tool("losetup")
                        .arg("--detach")
                        .arg(Path::new("/dev").join(device.file_name()))
                        .status(),
                );
            }
        }
    }
}
