//! Measures what storage adds to a live migration's pause. It sends QEMU's requests to two gateways: the source's last
//! flush, and the destination's first read and first write.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::ensure;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::{BlockDeviceExt as _, Handover, Open};
use tidewater_launcher::{
    Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec, nbd_client::NbdClient,
};
use tidewater_proto::{geometry::SEGMENT_BYTES, rpc::Durability};

use crate::table::{
    self,
    Column::{Left, Right},
    print_row,
};

const LIMIT: Duration = Duration::from_mins(2);
/// Stands for the time in which the guest's memory is copied. A source yields only after a second without requests.
const COPY_TIME: Duration = Duration::from_secs(1);
const BLOCK_BYTES: usize = 4096;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Disk sizes in GiB. Every segment is placed
    #[arg(long, value_delimiter = ',', default_value = "1,1024")]
    gib: Vec<u64>,
    /// Migrate 4 times instead of 20
    #[arg(long)]
    quick: bool,
}

fn place(cluster: &Cluster, segments: u64) -> anyhow::Result<()> {
    let id = cluster.create_volume("v", segments * SEGMENT_BYTES, 3, Durability::Sync)?.id;
    let volume = cluster.block_on(cluster.control().volume("v").open(Open::exclusive()))?;
    let write = |segment| volume.write_at(segment * SEGMENT_BYTES, vec![1; BLOCK_BYTES]);
    cluster
        .block_on(stream::iter(0..segments).map(write).buffer_unordered(32).try_collect::<()>())?;
    ensure!(cluster.segments(id)?.len() as u64 == segments, "some segments are not placed");
    Ok(cluster.block_on(volume.close())?)
}

/// Returns the pause of each migration. In the last one, the source's gateway is killed after the flush.
fn pauses(segments: u64, rounds: u8) -> anyhow::Result<Vec<Duration>> {
    let devices = vec![DeviceSpec { capacity_bytes: 128 << 30, ..DeviceSpec::default() }];
    let spec = ClusterSpec {
        chunkservers: 3,
        segment_bytes: SEGMENT_BYTES,
        devices,
        ..ClusterSpec::default()
    };
    let mut cluster = Cluster::start(spec)?;
    place(&cluster, segments)?;
    let connect =
        |cluster: &Cluster, gateway| NbdClient::connect(cluster.address(gateway), "v", LIMIT);
    let mut from = cluster.add_gateway(&[ExportSpec::exclusive("v")])?;
    let mut source = connect(&cluster, from)?;
    let mut to = Daemon::Gateway(1);
    let mut pauses = Vec::new();
    for round in 0..=rounds {
        cluster.block_on(cluster.control().announce_handover("v", &Handover::to_this_host()))?;
        if round == 0 {
            cluster.add_gateway(&[ExportSpec {
                instance: "2".to_owned(),
                ..ExportSpec::exclusive("v")
            }])?;
        }
        let mut destination = connect(&cluster, to)?;
        let mut block = [0; BLOCK_BYTES];
        destination.read(0, &mut block)?;
        let [last, first] = [(); 2].map(|()| rand::random_range(0..segments) * SEGMENT_BYTES);
        source.write(last, &[round; BLOCK_BYTES], false)?;
        sleep(COPY_TIME);

        let began = Instant::now();
        source.flush()?;
        if round == rounds {
            cluster.begin_kill(&[from])?;
        }
        destination.read(last, &mut block)?;
        destination.write(first, &[!round; BLOCK_BYTES], true)?;
        pauses.push(began.elapsed());

        ensure!(block == [round; BLOCK_BYTES], "the destination read old data");
        ensure!(source.write(last, &block, true).is_err(), "the source can still write");
        (source, from, to) = (destination, to, from);
    }
    Ok(pauses)
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let columns = [
        Left("disk"),
        Right("median pause"),
        Right("longest"),
        Right("target"),
        Right("source killed"),
    ];
    println!("{}", table::header(&columns));
    let rounds = if args.quick { 4 } else { 20 };
    for &gib in &args.gib {
        let mut pauses = pauses(gib, rounds)?;
        let killed = usize::from(rounds);
        pauses[..killed].sort_unstable();
        let ms = |at: usize| format!("{:.1} ms", pauses[at].as_secs_f64() * 1e3);
        print_row![format!("{gib} GiB"), ms(killed / 2), ms(killed - 1), "100 ms", ms(killed)];
    }
    Ok(())
}
