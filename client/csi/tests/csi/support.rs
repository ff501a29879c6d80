//! A local cluster, the driver's processes, and common requests.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::{Duration, Instant},
};

use hyper_util::rt::TokioIo;
use tidewater_client::Cluster;
use tidewater_csi::spec::{
    self,
    volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume, access_mode::Mode},
};
use tidewater_launcher::ClusterSpec;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

const LIMIT: Duration = Duration::from_mins(2);
const POLL: Duration = Duration::from_millis(50);

/// Polls until `check` returns a value.
pub(crate) async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(value) = check().await {
            return value;
        }
        assert!(began.elapsed() < LIMIT, "timed out waiting for {what}");
        tokio::time::sleep(POLL).await;
    }
}

pub(crate) fn tidewater_binary() -> PathBuf {
    tidewater_launcher::binary().expect("the tidewater binary is built")
}

/// One meta node and three chunkservers, without TLS.
pub(crate) struct Tidewater(Option<tidewater_launcher::Cluster>);

impl Tidewater {
    pub(crate) async fn start() -> Self {
        let binary = Some(tidewater_binary());
        let spec = ClusterSpec { binary, metas: 1, chunkservers: 3, ..ClusterSpec::for_tests() };
        let started =
            tokio::task::spawn_blocking(|| tidewater_launcher::Cluster::start(spec)).await;
        Self(Some(started.unwrap().expect("a cluster")))
    }

    fn cluster(&self) -> &tidewater_launcher::Cluster {
        self.0.as_ref().expect("only a drop takes the cluster")
    }

    pub(crate) fn endpoint(&self) -> String {
        self.cluster().endpoints().join(",")
    }

    pub(crate) fn client(&self) -> Cluster {
        Cluster::builder().endpoints(self.cluster().endpoints()).timeout(LIMIT).build().unwrap()
    }

    pub(crate) fn dir(&self) -> &Path {
        self.cluster().directory()
    }

    /// Acts on the cluster's processes. The harness has its own runtime, so it needs a thread outside the test's.
    pub(crate) fn control<T: Send>(
        &mut self,
        action: impl FnOnce(&mut tidewater_launcher::Cluster) -> T + Send,
    ) -> T {
        let cluster = self.0.as_mut().expect("only a drop takes the cluster");
        thread::scope(|scope| scope.spawn(|| action(cluster)).join()).unwrap()
    }
}

impl Drop for Tidewater {
    fn drop(&mut self) {
        let cluster = self.0.take();
        drop(thread::spawn(|| drop(cluster)).join());
    }
}

/// A `tidewater-csi` process with a socket. Its log is printed if the test fails.
pub(crate) struct Plugin {
    command: Command,
    child: Option<Child>,
    socket: PathBuf,
    log: PathBuf,
}

impl Plugin {
    pub(crate) async fn start(tidewater: &Tidewater, subcommand: &str, args: &[&str]) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let socket = tidewater.dir().join(format!("{subcommand}@{number}.sock"));
        let log = socket.with_extension("log");
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidewater-csi"));
        command.arg(subcommand).arg("--socket").arg(&socket);
        command.args(["--endpoint", &tidewater.endpoint()]).args(args);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log).unwrap());
        let mut plugin = Self { command, child: None, socket, log };
        plugin.restart().await;
        plugin
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// A channel that connects on first use. Take a new one after a restart.
    pub(crate) fn channel(&self) -> Channel {
        let socket = self.socket().to_owned();
        let connect = tower::service_fn(move |_| {
            let socket = socket.clone();
            async move { UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        Endpoint::from_static("http://localhost").connect_with_connector_lazy(connect)
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.kill().and_then(|()| child.wait()));
        }
    }

    /// Kills the process if it runs, starts it again, and waits until it listens.
    pub(crate) async fn restart(&mut self) {
        self.kill();
        let child = self.child.insert(self.command.spawn().unwrap());
        let socket = &self.socket;
        eventually("the plugin to listen", async || {
            assert_eq!(child.try_wait().unwrap(), None, "the plugin has exited");
            UnixStream::connect(socket).await.ok()
        })
        .await;
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            eprintln!(
                "{}:\n{}",
                self.log.display(),
                fs::read_to_string(&self.log).unwrap_or_default()
            );
        }
    }
}

fn capability(access_type: AccessType) -> spec::VolumeCapability {
    let access_mode = Some(AccessMode { mode: Mode::SingleNodeWriter.into() });
    spec::VolumeCapability { access_type: Some(access_type), access_mode }
}

pub(crate) fn mount_capability(file_system: &str) -> spec::VolumeCapability {
    let fs_type = file_system.to_owned();
    capability(AccessType::Mount(MountVolume { fs_type, mount_flags: Vec::new() }))
}

pub(crate) fn block_capability() -> spec::VolumeCapability {
    capability(AccessType::Block(BlockVolume {}))
}

pub(crate) fn create_request(name: &str, required_bytes: i64) -> spec::CreateVolumeRequest {
    spec::CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(spec::CapacityRange { required_bytes, limit_bytes: 0 }),
        volume_capabilities: vec![mount_capability("")],
        ..spec::CreateVolumeRequest::default()
    }
}
