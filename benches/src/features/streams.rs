//! Measures the bytes that a migration sends, for an ext4 image of real files and for an identical second volume.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_launcher::{Cluster, ClusterSpec};
use tidewater_proto::rpc;

use crate::{
    features::migration::migrate,
    table::{self, RESULTS, print_row},
};

const MIB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_mins(10);
const REPLICAS: u32 = 3;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use an image of 128 MiB instead of 1 GiB
    #[arg(long)]
    quick: bool,
    /// Directory whose files fill 60 % of the image
    #[arg(long, default_value = "/usr")]
    files: PathBuf,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let size = if args.quick { 128 * MIB } else { 1024 * MIB };
    let spec = ClusterSpec {
        metas: 1,
        chunkservers: 6,
        shards: 2,
        journal_bytes: 64 * MIB,
        ..Default::default()
    };
    let mut cluster = Cluster::start(spec)?;
    let image = ext4_image(cluster.directory(), &args.files, size)?;
    let zstd_bytes = zstd::bulk::compress(&image, 1)?.len() as f64;
    let first = transfer(&mut cluster, "first", &image)?.sent_bytes as f64;
    let second = transfer(&mut cluster, "second", &image)?.sent_bytes as f64;
    let per_replica = first / f64::from(REPLICAS);
    let mib = MIB as f64;
    println!("{}", table::header(&RESULTS));
    print_row![
        "ext4 image, and its size with `zstd -1`",
        format!("{} and {:.1} MiB", size / MIB, zstd_bytes / mib),
        ""
    ];
    print_row![
        "sent per replica",
        format!("{:.1} MiB, {:.3} times `zstd -1`", per_replica / mib, per_replica / zstd_bytes),
        "at most 1.15"
    ];
    print_row![
        "sent for an identical second volume",
        format!("{:.2} % of the first", 100.0 * second / first),
        "at most 2 %"
    ];

    let mut random = vec![0; size as usize];
    StdRng::seed_from_u64(1).fill(&mut random[..]);
    let id = create(&mut cluster, "random", &random.into())?;
    let began = Instant::now();
    let request = rpc::SetReplicasRequest { volume: "random".to_owned(), replicas: REPLICAS + 1 };
    cluster.block_on(cluster.control().set_replicas(request))?;
    cluster.await_full_redundancy(id, LIMIT)?;
    let rate = size as f64 / mib / began.elapsed().as_secs_f64();
    print_row!["rebuild of incompressible data", format!("{rate:.0} MiB/s"), ""];
    Ok(())
}

/// Copies files in name order while they fit in `room`. No file takes more than 8 MiB, to keep the mix varied.
fn gather(from: &Path, to: &Path, room: &mut u64) -> anyhow::Result<()> {
    fs::create_dir(to)?;
    let mut entries: Vec<_> = fs::read_dir(from).into_iter().flatten().flatten().collect();
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let metadata = entry.metadata()?;
        let target = to.join(entry.file_name());
        let cost = metadata.len().next_multiple_of(4096).max(4096);
        if *room < MIB || cost > (*room).min(8 * MIB) {
            continue;
        }
        if metadata.is_dir() {
            *room -= cost;
            gather(&entry.path(), &target, room)?;
        } else if metadata.is_file() && fs::copy(entry.path(), target).is_ok() {
            *room -= cost;
        }
    }
    Ok(())
}

fn ext4_image(directory: &Path, files: &Path, size: u64) -> anyhow::Result<Bytes> {
    let tree = directory.join("tree");
    let image = directory.join("ext4.img");
    gather(files, &tree, &mut (size * 6 / 10))?;
    fs::File::create(&image)?.set_len(size)?;
    let mut mkfs = Command::new("mkfs.ext4");
    mkfs.env("PATH", format!("{}:/usr/sbin:/sbin", std::env::var("PATH")?));
    mkfs.args(["-q", "-b", "4096", "-i", "4096", "-d"]).args([&tree, &image]);
    ensure!(mkfs.status().context("run mkfs.ext4")?.success(), "mkfs.ext4 failed");
    Ok(fs::read(image)?.into())
}

/// Writes all of `image`, including its zeroes, to a new volume on the first side.
fn create(cluster: &mut Cluster, name: &str, image: &Bytes) -> anyhow::Result<u64> {
    let id = cluster.create_volume(name, image.len() as u64, REPLICAS, rpc::Durability::Sync)?.id;
    migrate(cluster, name, 0)?;
    cluster.block_on(async {
        let volume = cluster.control().volume(name).open(Open::exclusive()).await?;
        for (offset, chunk) in (0..).step_by(MIB as usize).zip(image.chunks(MIB as usize)) {
            volume.write_at(offset, image.slice_ref(chunk)).await?;
        }
        anyhow::Ok(volume.close().await?)
    })?;
    cluster.await_full_redundancy(id, LIMIT)?;
    Ok(id)
}

fn transfer(cluster: &mut Cluster, name: &str, image: &Bytes) -> anyhow::Result<rpc::StreamTotals> {
    create(cluster, name, image)?;
    let totals = migrate(cluster, name, 1)?.traffic.context("no traffic was reported")?;
    let saved = totals.zero_bytes + totals.deduplicated_bytes + totals.compressed_bytes;
    let expected = image.len() as u64 * u64::from(REPLICAS);
    ensure!(totals.sent_bytes + saved >= expected, "some traffic was not counted: {totals:?}");
    Ok(totals)
}
