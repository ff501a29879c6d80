//! Compares `volume import` with `qemu-img convert` to a running gateway's Unix socket.

use std::{fs::File, io::Write as _, process::Command, time::Instant};

use anyhow::{Context as _, ensure};
use rand::RngCore as _;
use tidewater_launcher::{Cluster, ClusterSpec, ExportSpec, ScratchDir, binary};
use tidewater_proto::rpc::Durability;

use crate::{
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const VOLUME: &str = "bench";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Data in the image, in MiB; a hole of the same size follows it
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    mib: u64,
    /// Measurements of each command
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let directory = ScratchDir::create(None)?;
    let size_bytes = 2 * (args.mib << 20);
    let path = |format: &str| format!("{}/image.{format}", directory.path().display());
    let mut file = File::create(path("raw"))?;
    let mut chunk = vec![0; 1 << 20];
    for _ in 0..args.mib {
        rand::rng().fill_bytes(&mut chunk);
        file.write_all(&chunk)?;
    }
    file.set_len(size_bytes)?;
    seconds(Command::new("qemu-img").args([
        "convert",
        "-O",
        "qcow2",
        &path("raw"),
        &path("qcow2"),
    ]))?;
    for format in ["raw", "qcow2"] {
        File::open(path(format))?.sync_all()?;
    }
    let columns = [Left("format"), Right("qemu-img MiB/s"), Right("import MiB/s"), Right("ratio")];
    println!("{}", table::header(&columns));
    for format in ["raw", "qcow2"] {
        let mut samples = [Vec::new(), Vec::new()];
        for round in 0..usize::from(args.rounds) {
            for side in [round % 2, 1 - round % 2] {
                samples[side].push(args.mib as f64 / copy(&path(format), size_bytes, side == 1)?);
            }
        }
        let [convert, import] = samples.map(median);
        let ratio = format!("{:.0} %", 100.0 * import / convert);
        print_row![format, format!("{convert:.0}"), format!("{import:.0}"), ratio];
    }
    Ok(())
}

/// Times one copy into a new cluster, so that no run pays for the background work of another.
fn copy(image: &str, size_bytes: u64, imports: bool) -> anyhow::Result<f64> {
    let mut cluster =
        Cluster::start(ClusterSpec { metas: 1, chunkservers: 3, ..Default::default() })?;
    if imports {
        let args = ["volume", "import", image, VOLUME, "--endpoint", &cluster.endpoints()[0]];
        return seconds(Command::new(binary()?).args(args));
    }
    cluster.create_volume(VOLUME, size_bytes, 3, Durability::Sync)?;
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive(VOLUME)])?;
    let uri = cluster.nbd_unix_uri(gateway, VOLUME).context("the socket's path is too long")?;
    seconds(Command::new("qemu-img").args(["convert", "-n", "-W", "--target-is-zero", image, &uri]))
}

fn seconds(command: &mut Command) -> anyhow::Result<f64> {
    let start = Instant::now();
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(start.elapsed().as_secs_f64())
}
