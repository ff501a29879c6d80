//! Times the first read of a large volume during its live restore, and a whole live restore against a plain one.
//!
//! The repository is on a real S3 server, behind a relay that adds 50 ms and limits the rate. The large volume has data
//! in every GiB, so its manifest and its list of segments are as long as those of a full volume.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
    time::Instant,
};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::{RngCore as _, SeedableRng as _, rngs::SmallRng};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_jepsen::s3::{self, S3Server};
use tidewater_launcher::{Cluster, ClusterSpec, binary};
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BYTES, SEGMENT_BYTES},
    rpc::Durability,
};

use crate::{
    number::median,
    table::{self, RESULTS, print_row},
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Size of the volume whose first read is timed, in GiB
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=4096))]
    gib: u64,
    /// Random data in the volume whose whole restore is timed, in MiB
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..=1536))]
    mib: u64,
    /// The rate of the link to the S3 server, in MiB/s
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    rate: u64,
    /// Measurements of each whole restore
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
}

struct Site {
    cluster: Cluster,
    server_port: u16,
    relay_port: u16,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let weed =
        s3::binary().context("SeaweedFS is not installed; `make deps-system` installs it")?;
    let spec = ClusterSpec {
        metas: 1,
        chunkservers: 3,
        segment_bytes: SEGMENT_BYTES,
        ..Default::default()
    };
    let cluster = Cluster::start(spec)?;
    let server = S3Server::start(&weed, cluster.directory())?;
    let relay = server.relay(args.rate << 20)?;
    let site = Site { cluster, server_port: server.port(), relay_port: relay.port() };
    println!("{}", table::header(&RESULTS));

    site.back_up("full", args.mib, CHUNK_BYTES, CHUNK_BYTES)?;
    let mut samples = [Vec::new(), Vec::new()];
    for round in 0..usize::from(args.rounds) {
        for side in [round % 2, 1 - round % 2] {
            let name = format!("full-{round}-{side}");
            let began = Instant::now();
            let mut job = site.restore("full", &name, side == 1)?;
            ensure!(job.0.wait()?.success(), "the restore of {name} failed");
            samples[side].push(began.elapsed().as_secs_f64());
            site.check(&name, (args.mib - 1) * CHUNK_BYTES)?;
            site.cluster.purge_volume(&name)?;
        }
    }
    let [plain, live] = samples.map(median);
    print_row![format!("plain restore of {} MiB", args.mib), format!("{plain:.2} s"), ""];
    print_row![format!("live restore of {} MiB", args.mib), format!("{live:.2} s"), ""];
    print_row!["live against plain", format!("{:.2} times", live / plain), "at most 1.15 times"];

    site.back_up("large", args.gib, SEGMENT_BYTES, BLOCK_BYTES)?;
    let began = Instant::now();
    let mut job = site.restore("large", "large-live", true)?;
    let mut result = BufReader::new(job.0.stdout.as_mut().context("a pipe")?);
    ensure!(result.read_line(&mut String::new())? > 0, "the live restore failed");
    // The background copy reaches the last segment last.
    let read = site.check("large-live", (args.gib - 1) * SEGMENT_BYTES)?;
    let seconds = read.duration_since(began).as_secs_f64();
    print_row![format!("first read of {} GiB", args.gib), format!("{seconds:.2} s"), "at most 5 s"];
    Ok(())
}

/// Incompressible data that depends only on its offset. Shorter data is a prefix of longer data.
fn data(offset: u64, bytes: u64) -> Bytes {
    let mut data = vec![0; bytes as usize];
    SmallRng::seed_from_u64(offset).fill_bytes(&mut data);
    data.into()
}

/// A restore's process, which is killed on drop.
struct Job(Child);

impl Drop for Job {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

impl Site {
    fn backup_command(&self, args: &[&str], port: u16) -> anyhow::Result<Command> {
        let mut command = Command::new(binary()?);
        command.arg("backup").args(args).arg(format!("--repo=s3://{}/bench", s3::BUCKET));
        command.args(["--endpoint", &self.cluster.endpoints()[0]]);
        command.envs(s3::variables(port, s3::WRITER)).stdout(Stdio::piped());
        Ok(command)
    }

    /// Backs up a volume that has `count` pieces of data, `stride` apart, and then deletes the volume.
    fn back_up(&self, name: &str, count: u64, stride: u64, piece_bytes: u64) -> anyhow::Result<()> {
        let cluster = &self.cluster;
        cluster.create_volume(name, count * stride, 1, Durability::Sync)?;
        cluster.block_on(async {
            let volume = cluster.control().volume(name).open(Open::exclusive()).await?;
            let write =
                |piece: u64| volume.write_at(piece * stride, data(piece * stride, piece_bytes));
            stream::iter(0..count).map(write).buffer_unordered(16).try_collect::<()>().await?;
            anyhow::Ok(volume.close().await?)
        })?;
        let output = self.backup_command(&["create", name], self.server_port)?.output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(cluster.purge_volume(name)?)
    }

    fn restore(&self, original: &str, name: &str, is_live: bool) -> anyhow::Result<Job> {
        let args = ["restore", original, name, "--replicas", "3"];
        let mut command = self.backup_command(&args, self.relay_port)?;
        Ok(Job(command.args(is_live.then_some("--live")).spawn()?))
    }

    /// Attaches a volume for writing, and checks one block. Returns the time at which the block arrived.
    fn check(&self, name: &str, offset: u64) -> anyhow::Result<Instant> {
        self.cluster.block_on(async {
            let volume = self.cluster.control().volume(name).open(Open::exclusive()).await?;
            let found = volume.read_at(offset, BLOCK_BYTES as u32).await?;
            let arrived = Instant::now();
            ensure!(found == data(offset, BLOCK_BYTES), "volume {name} has wrong data");
            volume.close().await?;
            Ok(arrived)
        })
    }
}
