//! Measures how long the meta nodes need to replace a dead leader, while their syncs are slow and just afterwards.

use std::time::{Duration, Instant};

use tidewater_jepsen::slow_meta::SlowMeta;
use tidewater_launcher::{Cluster, ClusterSpec};

use crate::table::{self, RESULTS, print_row};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Clusters to start for each delay
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// The delays of a sync, in milliseconds
    #[arg(long, value_delimiter = ',', default_value = "0,450,2000")]
    sync_ms: Vec<u64>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    println!("{}", table::header(&RESULTS));
    for &sync_ms in &args.sync_ms {
        let mut during = Vec::new();
        let mut afterwards = Vec::new();
        for _ in 0..args.runs {
            // Five nodes keep their majority through both elections, so no restart separates the two.
            let spec = ClusterSpec { metas: 5, chunkservers: 0, ..ClusterSpec::default() };
            let mut site = SlowMeta::start(spec)?;
            site.delay_syncs(Duration::from_millis(sync_ms));
            during.push(replace_leader(&mut site.cluster)?);
            site.heal();
            afterwards.push(replace_leader(&mut site.cluster)?);
        }
        let quick = "about 1 s";
        print_row![
            format!("a new leader, with syncs delayed by {sync_ms} ms"),
            format!("{} s", during.join(", ")),
            if sync_ms == 0 { quick } else { "at most 30 s" }
        ];
        print_row![
            "the next, once the delay has ended",
            format!("{} s", afterwards.join(", ")),
            quick
        ];
    }
    Ok(())
}

/// Kills the leader. Returns the seconds until a linearizable read succeeds, which needs a commit of the new leader.
fn replace_leader(cluster: &mut Cluster) -> anyhow::Result<String> {
    let leader = cluster.await_leader()?;
    let began = Instant::now();
    cluster.kill(leader)?;
    cluster.await_leader()?;
    Ok(format!("{:.1}", began.elapsed().as_secs_f64()))
}
