//! Measures a plain and an encrypted volume of one cluster through the library, in alternating rounds.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use tidewater_client::{
    CreateOptions, Open, Volume,
    keys::{Secret, SecretKind},
};
use tidewater_launcher::{Cluster, ClusterSpec};

use crate::{
    generator::{prefill, saturate},
    library::{MIXES, Mix},
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const SPAN_BYTES: u64 = 256 << 20;
/// Each job with its target, in percent of the plain rate. Reads come first, so that they do not compete with destaging.
const JOBS: [(&str, Option<u32>); 4] = [
    ("randread-4k-qd32", Some(85)),
    ("seqread-1m-qd8", Some(60)),
    ("randwrite-4k-qd32", Some(85)),
    ("seqwrite-1m-qd8", None),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Finish in about a minute
    #[arg(long)]
    quick: bool,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (rounds, seconds) = if args.quick { (6, 1) } else { (8, 5) };
    let cluster = Cluster::start(ClusterSpec { metas: 1, chunkservers: 3, ..Default::default() })?;
    let secret = Secret::new(SecretKind::KeyFile, &rand::random::<[u8; 64]>())?;
    cluster.block_on(async {
        let volumes = [
            filled(&cluster, "plain", None).await?,
            filled(&cluster, "encrypted", Some(secret)).await?,
        ];
        let columns = [
            Left("job"),
            Right("plain IOPS"),
            Right("encrypted IOPS"),
            Right("kept"),
            Right("target"),
        ];
        println!("{}", table::header(&columns));
        for (job, target) in JOBS {
            let mix = *MIXES.iter().find(|mix| mix.name == job).context("unknown job")?;
            let mut samples = [Vec::new(), Vec::new()];
            for round in 0..rounds {
                for side in [round % 2, 1 - round % 2] {
                    samples[side].push(iops(&volumes[side], mix, seconds, round as u64).await?);
                }
            }
            let [plain, encrypted] = samples.map(median);
            print_row![
                job,
                format!("{plain:.0}"),
                format!("{encrypted:.0}"),
                format!("{:.0} %", 100.0 * encrypted / plain),
                target.map_or_else(|| "-".to_owned(), |percent| format!("{percent} %"))
            ];
        }
        for volume in volumes {
            volume.close().await?;
        }
        Ok(())
    })
}

async fn filled(cluster: &Cluster, name: &str, secret: Option<Secret>) -> anyhow::Result<Volume> {
    let named = cluster.control().volume(name);
    let options = secret.iter().cloned().fold(CreateOptions::default(), CreateOptions::encrypted);
    named.create_with(SPAN_BYTES, options).await?;
    let volume = named.open(secret.into_iter().fold(Open::exclusive(), Open::secret)).await?;
    prefill(&volume, SPAN_BYTES).await?;
    Ok(volume)
}

async fn iops(volume: &Volume, mix: Mix, seconds: u64, seed: u64) -> anyhow::Result<f64> {
    let began = Instant::now();
    let latencies = saturate(volume, mix, SPAN_BYTES, Duration::from_secs(seconds), seed).await?;
    Ok(latencies.len() as f64 / began.elapsed().as_secs_f64())
}
