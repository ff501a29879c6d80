//! The cluster that is measured: three meta nodes, three chunkservers, one gateway, and a volume of
//! which the first part is written in full, so that no read meets a hole.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::Context;
use tidewater_base::config::{self, GatewayFile};
use tidewater_chunkserver::store::JOURNAL_BYTES;
use tidewater_client::gateway::VhostUserDirectory;
use tidewater_launcher::{
    Cluster, ClusterSpec, Daemon, DeviceSpec, ExportMode, ExportSpec, nbd_client::NbdClient,
};
use tidewater_proto::geometry::SEGMENT_BYTES;

use crate::{
    features::tidewater,
    fio::{Call, Device, Job},
    frontend::Frontend,
    library::Place,
    scrape,
};

const VOLUME: &str = "bench";
/// The filled volume, if [`VOLUME`] is a clone.
const PARENT: &str = "parent";
/// Default size of the volume's filled part. It is written before the first job, and jobs access only this part.
pub const FILLED_BYTES: u64 = 4 << 30;
/// The filled part has at least this many segments, so that every server can be a primary.
const SEGMENTS_MIN: u64 = 4;
const REPLICAS: u32 = 3;
/// A device's size as a multiple of the filled part. The excess covers the space that overwrites use temporarily.
const DEVICE_TIMES: u64 = 4;
/// Minimum device size, so that the store may use its usual number of mixed slots even with a small volume.
const DEVICE_BYTES_MIN: u64 = 16 << 30;
/// A run begins once the machine is quiet, or after this time.
const QUIET_WAIT_SECONDS: u32 = 10;
const IO_LIMIT: Duration = Duration::from_mins(1);

/// The settings in which the measured clusters differ.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent settings")]
pub(crate) struct Setup {
    /// Defaults to the harness's binary.
    pub(crate) binary: Option<PathBuf>,
    pub(crate) metas: usize,
    pub(crate) shards: usize,
    pub(crate) filled_bytes: u64,
    pub(crate) device_bytes: u64,
    /// Overrides each chunkserver's `cache-size`.
    pub(crate) cache_bytes: Option<u64>,
    /// Per shard.
    pub(crate) journal_bytes: u64,
    /// Whether the chunkservers scrub their data.
    pub(crate) scrub: bool,
    /// Whether the library may open the volume while the gateway has it.
    pub(crate) is_shared: bool,
    /// Whether the volume is a clone that inherits all its data.
    pub(crate) is_clone: bool,
    /// Whether the gateway sends every read to the primary, as it does when the primary is on another host.
    pub(crate) is_indirect: bool,
}

impl Setup {
    /// The normal cluster for a volume with `filled_bytes` of data.
    pub(crate) fn of(filled_bytes: u64) -> Self {
        let device_bytes = (DEVICE_TIMES * filled_bytes).max(DEVICE_BYTES_MIN);
        Self {
            binary: None,
            metas: 3,
            shards: 1,
            filled_bytes,
            device_bytes,
            cache_bytes: None,
            journal_bytes: JOURNAL_BYTES,
            scrub: true,
            is_shared: false,
            is_clone: false,
            is_indirect: false,
        }
    }
}

/// A running cluster with a filled volume.
pub struct Scene {
    /// The processes.
    pub cluster: Cluster,
    pub(crate) gateway: Daemon,
    filled_bytes: u64,
}

impl Scene {
    /// Starts the cluster below `directory` and fills the volume.
    ///
    /// # Errors
    ///
    /// Fails if a process or the volume fails.
    pub fn start(directory: Option<PathBuf>) -> anyhow::Result<Self> {
        Self::start_with(directory, &Setup::of(FILLED_BYTES))
    }

    pub(crate) fn start_with(directory: Option<PathBuf>, setup: &Setup) -> anyhow::Result<Self> {
        let filled_bytes = setup.filled_bytes;
        let mut spec = ClusterSpec {
            binary: setup.binary.clone(),
            metas: setup.metas,
            chunkservers: 3,
            shards: setup.shards,
            segment_bytes: SEGMENT_BYTES.min(filled_bytes / SEGMENTS_MIN),
            journal_bytes: setup.journal_bytes,
            scrub_bytes_per_second: (!setup.scrub).then_some(0),
            cache_bytes: setup.cache_bytes,
            devices: vec![DeviceSpec {
                capacity_bytes: setup.device_bytes,
                ..DeviceSpec::default()
            }],
            parent: directory,
            log_filter: "warn,openraft=error".to_owned(),
            // Some jobs run a second fio beside the one that is measured.
            one_client: Some(false),
            ..ClusterSpec::default()
        };
        if setup.is_indirect {
            // A clone is served by the second gateway, because the first gateway only fills the parent.
            let gateway = Daemon::Gateway(usize::from(setup.is_clone));
            let variable = ("TIDEWATER_DIRECT_READS".to_owned(), "0".to_owned());
            spec.variables.insert(gateway, vec![variable]);
        }
        let mut cluster = Cluster::start(spec)?;
        let filled = if setup.is_clone { PARENT } else { VOLUME };
        let size = (2 * filled_bytes).to_string();
        let replicas = REPLICAS.to_string();
        tidewater(
            &cluster,
            &["volume", "create", filled, "--size", &size, "--replicas", &replicas],
        )?;
        let mode = if setup.is_shared { ExportMode::Shared } else { ExportMode::Exclusive };
        let export = |volume| ExportSpec {
            mode,
            take_over: !setup.is_shared,
            ..ExportSpec::exclusive(volume)
        };
        let gateway = cluster.add_gateway(&[export(filled)])?;
        let mut scene = Self { cluster, gateway, filled_bytes };
        scene.device_of(filled)?.fill().context("filling the volume")?;
        if setup.is_clone {
            let snapshot = format!("{PARENT}@filled");
            scene.cluster.stop(gateway)?;
            tidewater(&scene.cluster, &["snapshot", "create", &snapshot])?;
            tidewater(&scene.cluster, &["snapshot", "clone", &snapshot, VOLUME])?;
            scene.gateway = scene.cluster.add_gateway(&[export(VOLUME)])?;
        }
        Ok(scene)
    }

    /// Empties the write buffers, so that all reads reach the disk. Skips a release that cannot destage on request.
    pub(crate) fn destage(&self) -> anyhow::Result<()> {
        let metrics = scrape::metrics(self.cluster.metrics_address(Daemon::Chunkserver(0)))?;
        if scrape::total(&metrics, "tidewater_requested_destages_total").is_some() {
            self.cluster.destage()?;
        }
        Ok(())
    }

    fn uri(&self, volume: &str) -> anyhow::Result<String> {
        let uri = self.cluster.nbd_unix_uri(self.gateway, volume);
        uri.context("the path of --dir is too long for a socket")
    }

    /// The gateway's Unix socket for NBD.
    pub(crate) fn nbd(&self) -> anyhow::Result<Frontend> {
        let file = config::read::<GatewayFile>(&gateway_file(&self.cluster, self.gateway))?;
        let socket = file.unix.context("the path of --dir is too long for a socket")?;
        Ok(Frontend::Nbd { socket, export: VOLUME })
    }

    /// Restarts the gateway with vhost-user, which a released binary lacks, and returns the volume's socket.
    pub(crate) fn serve_vhost_user(&mut self) -> anyhow::Result<PathBuf> {
        self.cluster.stop(self.gateway)?;
        let directory = configure_vhost_user(&self.cluster, self.gateway)?;
        self.cluster.restart(self.gateway)?;
        Ok(directory.request(VOLUME, IO_LIMIT)?)
    }

    /// The filled part of the volume, as fio reaches it over NBD.
    pub(crate) fn device(&self) -> anyhow::Result<Device> {
        self.device_of(VOLUME)
    }

    fn device_of(&self, volume: &str) -> anyhow::Result<Device> {
        Ok(Device {
            engine: vec!["--ioengine=nbd".to_owned(), format!("--uri={}", self.uri(volume)?)],
            variables: Vec::new(),
            bytes: self.filled_bytes,
            servers: self.cluster.pids(),
            scratch: self.cluster.directory().to_path_buf(),
        })
    }

    pub(crate) fn connect(&self) -> anyhow::Result<NbdClient> {
        Ok(NbdClient::connect(self.cluster.address(self.gateway), VOLUME, IO_LIMIT)?)
    }

    /// The offset of each filled segment.
    pub(crate) fn segment_offsets(&self) -> Vec<u64> {
        (0..self.filled_bytes).step_by(self.cluster.spec().segment_bytes as usize).collect()
    }

    /// The number of client writes that the chunkservers have completed.
    pub(crate) fn writes(&self) -> anyhow::Result<f64> {
        let of = |index| {
            let text = scrape::metrics(self.cluster.metrics_address(Daemon::Chunkserver(index)))?;
            scrape::total(&text, r#"tidewater_shard_ops_total{op="write"}"#)
                .context("a chunkserver reports no write counter")
        };
        (0..self.cluster.spec().chunkservers).map(of).sum()
    }

    /// Runs jobs of fio over NBD.
    ///
    /// # Errors
    ///
    /// Fails if fio or a server fails.
    pub fn fio(
        &self,
        jobs: &str,
        only: &[&str],
        repeat: u32,
        seconds: Option<u64>,
    ) -> anyhow::Result<Vec<Job>> {
        let chunkservers =
            (0..self.cluster.spec().chunkservers).map(|i| self.cluster.pid(Daemon::Chunkserver(i)));
        let uri = self.uri(VOLUME)?;
        let call = Call {
            label: "nbd",
            jobs,
            only: only.to_vec(),
            engine: format!("--ioengine=nbd --uri={uri}"),
            repeat,
            seconds,
            quiet_wait_seconds: QUIET_WAIT_SECONDS,
            servers: self.cluster.pids(),
            watched: chunkservers.collect::<Result<_, _>>()?,
        };
        call.run(&self.cluster.directory().join("fio.json"))
    }

    /// Stops the gateway to release the volume, and returns the target for library jobs.
    ///
    /// # Errors
    ///
    /// Fails if the gateway does not end cleanly.
    pub fn library(&mut self) -> anyhow::Result<Place> {
        self.cluster.stop(self.gateway)?;
        Ok(self.place())
    }

    pub(crate) fn place(&self) -> Place {
        Place {
            endpoints: self.cluster.endpoints().to_vec(),
            volume: VOLUME,
            span_bytes: self.filled_bytes,
            servers: self.cluster.pids(),
        }
    }
}

/// Makes a gateway serve vhost-user-blk from its next start. Only one gateway of a cluster may do so at a time.
pub(crate) fn configure_vhost_user(
    cluster: &Cluster,
    gateway: Daemon,
) -> anyhow::Result<VhostUserDirectory> {
    let directory = cluster.directory().join("vhost");
    let file = gateway_file(cluster, gateway);
    let setting = format!("vhost-user-dir = {}\n", serde_json::to_string(&directory)?);
    fs::write(&file, setting + &fs::read_to_string(&file)?)?;
    Ok(VhostUserDirectory::new(directory))
}

fn gateway_file(cluster: &Cluster, gateway: Daemon) -> PathBuf {
    cluster.directory().join(format!("{gateway}.toml"))
}
