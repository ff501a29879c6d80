//! Measures the time to create a large volume. Segments are placed lazily, on first write.

use std::time::{Duration, Instant};

use tidewater_launcher::Cluster;
use tidewater_proto::rpc::Durability;

use crate::{report::Row, targets::at_most};

const VOLUMES: u32 = 20;
const VOLUME_BYTES: u64 = 64 << 40;
const REPLICAS: u32 = 3;
const MOST: Duration = Duration::from_secs(1);

/// Creates several volumes in sequence and reports the slowest.
///
/// # Errors
///
/// Fails if a volume cannot be created.
pub fn measure(cluster: &Cluster) -> anyhow::Result<Row> {
    let mut longest = Duration::ZERO;
    for number in 0..VOLUMES {
        let begun = Instant::now();
        let name = format!("large-{number}");
        cluster.create_volume(&name, VOLUME_BYTES, REPLICAS, Durability::Sync)?;
        longest = longest.max(begun.elapsed());
    }
    let row = Row::new(
        format!("a volume of 64 TiB is created, the slowest of {VOLUMES}"),
        format!("{} ms", longest.as_millis()),
    );
    let verdict = at_most(longest.as_secs_f64(), MOST.as_secs_f64());
    Ok(row.judged(format!("{} ms", MOST.as_millis()), verdict))
}
