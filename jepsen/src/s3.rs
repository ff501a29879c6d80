//! A real S3 server, `SeaweedFS`, on the loopback address, and a relay that makes it behave like a remote one.

use std::{
    env,
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::Context as _;
use tidewater_launcher::{Ports, wait_until};

use crate::{
    command::run_with_input,
    net::{Link, Passage},
};

/// An ordinary bucket.
pub const BUCKET: &str = "backups";
/// A bucket with versioning and Object Lock.
pub const LOCKED_BUCKET: &str = "locked";
/// The id of a key that may do everything.
pub const WRITER: &str = "tidewater-test";
/// The id of a key that may only read and list.
pub const READER: &str = "tidewater-reader";
const SECRET: &str = "tidewater-test-secret";

/// The latency that [`remote`] adds to each request.
pub const ROUND_TRIP: Duration = Duration::from_millis(50);
const START_TIMEOUT: Duration = Duration::from_mins(3);

/// The `weed` binary that scripts/deps.sh installs, or else one on the `PATH`.
pub fn binary() -> Option<PathBuf> {
    let path = |name| env::var_os(name).map(PathBuf::from);
    let caches = path("XDG_CACHE_HOME").or_else(|| Some(path("HOME")?.join(".cache")));
    let cache = path("TIDEWATER_CACHE").or_else(|| Some(caches?.join("tidewater")));
    let search = env::var_os("PATH").unwrap_or_default();
    let directories =
        cache.map(|c| c.join("seaweedfs/bin")).into_iter().chain(env::split_paths(&search));
    directories.map(|directory| directory.join("weed")).find(|weed| weed.is_file())
}

/// The environment in which `tidewater` reaches the server or relay on `port`, with the key `key_id`.
pub fn variables(port: u16, key_id: &str) -> [(&'static str, String); 8] {
    [
        ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}").as_str()),
        ("AWS_ENDPOINT_URL_S3", ""),
        ("AWS_CA_BUNDLE", ""),
        ("AWS_ACCESS_KEY_ID", key_id),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
        ("AWS_SESSION_TOKEN", ""),
        ("AWS_REGION", "us-east-1"),
        ("NO_PROXY", "127.0.0.1"),
    ]
    .map(|(variable, value)| (variable, value.to_owned()))
}

/// The path to a remote server: [`ROUND_TRIP`], and one rate in each direction for all connections together.
pub fn remote(bytes_per_second: u64) -> Passage {
    let total_bytes_per_second = Some(bytes_per_second);
    Passage { delay: ROUND_TRIP / 2, total_bytes_per_second, ..Passage::default() }
}

/// A server with [`BUCKET`] and [`LOCKED_BUCKET`], which hold 2 GiB together. It is killed on drop.
#[derive(Debug)]
pub struct S3Server {
    process: Child,
    port: u16,
    _ports: Ports,
}

impl S3Server {
    /// Starts `weed` with its data and `weed.log` in `directory`, and waits until it accepts uploads.
    ///
    /// # Errors
    ///
    /// Fails if the server does not start.
    pub fn start(weed: &Path, directory: &Path) -> anyhow::Result<Self> {
        let identities = serde_json::json!({ "identities": [{
            "name": "test",
            "credentials": [{ "accessKey": WRITER, "secretKey": SECRET }],
            "actions": ["Admin", "Read", "Write", "List"],
        }, {
            "name": "reader",
            "credentials": [{ "accessKey": READER, "secretKey": SECRET }],
            "actions": ["Read", "List"],
        }]});
        fs::create_dir(directory.join("weed"))?;
        fs::write(directory.join("s3.json"), identities.to_string())?;
        let log = File::create(directory.join("weed.log"))?;

        let mut command = Command::new(weed);
        command.args([
            "-logtostderr",
            "server",
            "-dir=weed",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
        ]);
        command.args(["-master.telemetry=false", "-master.peers=none"]);
        command.args(["-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.minFreeSpace=0"]);
        command.args(["-filer", "-filer.localSocket=filer.sock"]);
        command.args([
            "-s3",
            "-s3.config=s3.json",
            "-s3.localSocket=s3.sock",
            "-s3.port.iceberg=0",
        ]);
        let mut ports = Ports::claim()?;
        let mut listen = |part: &str| {
            let (http, grpc) = (ports.take()?, ports.take()?);
            command.args([format!("-{part}.port={http}"), format!("-{part}.port.grpc={grpc}")]);
            anyhow::Ok((http, format!("-{part}=127.0.0.1:{http}.{grpc}")))
        };
        let (_, master) = listen("master")?;
        let (_, filer) = listen("filer")?;
        listen("volume")?;
        let (port, _) = listen("s3")?;
        command.current_dir(directory).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let process = command.spawn().context("cannot start SeaweedFS")?;
        let server = Self { process, port, _ports: ports };

        let weed = weed.to_string_lossy();
        let shell = [&weed, "-logtostderr", "shell", &master, &filer];
        wait_until("SeaweedFS", START_TIMEOUT, || {
            TcpStream::connect(server.address()).map_err(|error| error.to_string())?;
            // Uploads fail until the volume server has registered its 32 volumes.
            let listed = run_with_input(&shell, "volume.list\n").map_err(|e| e.to_string())?;
            if listed.contains("/32") { Ok(()) } else { Err(listed) }
        })?;
        run_with_input(&shell, &format!("s3.bucket.create -name {BUCKET}\n"))?;
        run_with_input(&shell, &format!("s3.bucket.create -name {LOCKED_BUCKET} -withLock\n"))?;
        Ok(server)
    }

    /// The port on which the server is reached without a relay.
    pub fn port(&self) -> u16 {
        self.port
    }

    fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }

    /// Opens a relay to the server, with the latency and rate of [`remote`].
    ///
    /// # Errors
    ///
    /// Fails if the relay cannot listen.
    pub fn relay(&self, bytes_per_second: u64) -> std::io::Result<Link> {
        Link::open(self.address(), remote(bytes_per_second))
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("cannot kill SeaweedFS: {error}");
        }
    }
}
