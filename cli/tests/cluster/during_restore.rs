//! Uses volumes while a live restore fetches them from a remote S3 server.

mod hints;
mod kills;
mod programs;

use std::fs;

use tidewater_cli::harness::{Cluster, ClusterSpec, wait_until};
use tidewater_client::{Open, Volume, rpc};
use tidewater_jepsen::{
    net::Link,
    s3::{S3Server, remote},
};

use crate::{
    s3,
    shell::{Background, LIMIT, Shell},
};

const MIB: u64 = 1 << 20;
/// A rate that does not limit a test.
const FAST: u64 = 1 << 30;

struct Site {
    shell: Shell,
    relay: Link,
    _server: S3Server,
    cluster: Cluster,
}

impl Site {
    /// Returns `None` if the S3 server is not installed.
    fn start(spec: ClusterSpec) -> Option<Self> {
        let weed = s3::binary()?;
        let cluster = Cluster::start(spec).unwrap();
        let mut shell = Shell::new(cluster.directory());
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        // A command may start during an election.
        shell.set("REPO", format!("--timeout=2m --repo=s3://{}/live", s3::BUCKET));
        let (server, relay) = s3::start_remote(&weed, &mut shell, cluster.directory(), FAST);
        Some(Self { shell, relay, _server: server, cluster })
    }

    fn limit_rate(&self, bytes_per_second: u64) {
        self.relay.set(remote(bytes_per_second));
    }

    /// Starts a live restore of the latest backup of `original`, and returns its job once `volume` is usable.
    fn restore(&self, original: &str, volume: &str) -> Background {
        let result = format!("{volume}.out");
        let job = self
            .shell
            .start(&format!("tidewater backup restore --live {original} {volume} $REPO >{result}"));
        let is_usable = || {
            let printed = fs::read(self.cluster.directory().join(&result)).unwrap_or_default();
            if printed.is_empty() { Err(self.shell.printed()) } else { Ok(()) }
        };
        wait_until("the volume to be usable", LIMIT, is_usable).unwrap();
        job
    }

    fn is_restoring(&self, volume: &str) -> bool {
        let get = || {
            let request = rpc::GetVolumeRequest { name: volume.to_owned() };
            let found = self.cluster.block_on(self.cluster.control().get_volume(request));
            found.map_err(|error| error.to_string())
        };
        wait_until("a meta leader", LIMIT, get).unwrap().restore.is_some()
    }

    /// Lifts the limit of the rate, waits until the job exits, and checks that the restore has finished.
    fn finish(&self, volume: &str, mut job: Background) {
        self.limit_rate(FAST);
        let exited = || job.status().ok_or_else(|| self.shell.printed());
        let status = wait_until("the job to exit", 3 * LIMIT, exited).unwrap();
        assert!(
            status.success() && !self.is_restoring(volume),
            "{status}: {}",
            self.shell.printed()
        );
    }

    fn open(&self, volume: &str, options: Open) -> Volume {
        let volume = self.cluster.control().volume(volume);
        self.cluster.block_on(volume.open(options.io_timeout(3 * LIMIT))).unwrap()
    }
}
