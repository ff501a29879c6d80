//! Records the live and desired replica counts during a run.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use tidewater_client::{Cluster, MetaError, rpc};

use crate::{history::Op, recorder::Recorder};

/// Sampling interval.
const EVERY: Duration = Duration::from_millis(500);
/// Metadata timeout. The sample is skipped if no leader answers in time.
const LIMIT: Duration = Duration::from_secs(1);

/// Records every change of the replica counts until `stop` is set.
pub(crate) fn note(
    recorder: &Recorder,
    endpoints: &[String],
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster::builder().endpoints(endpoints).timeout(LIMIT).build()?;
    let mut last = None;
    loop {
        // Sample once more after the stop, to catch the last change.
        let is_last = stop.load(Ordering::Relaxed);
        let found = runtime.block_on(copies(&cluster)).ok();
        if found.is_some() && found != last {
            let (there, wanted) = found.unwrap_or_default();
            recorder.nemesis(Op::Copies, format!("{there} of {wanted}"));
            last = found;
        }
        if is_last {
            return Ok(());
        }
        thread::sleep(EVERY);
    }
}

/// Returns the number of replicas on live servers and the desired number.
async fn copies(cluster: &Cluster) -> Result<(u64, u64), MetaError> {
    let alive: Vec<_> = cluster.list_servers(rpc::Empty {}).await?.servers;
    let is_alive = |member: &&rpc::Member| {
        let its = |server: &&rpc::Server| server.address.as_ref().map(|at| at.server);
        alive.iter().any(|server| server.alive && its(&server) == Some(member.server))
    };
    let volumes = cluster.list_volumes(rpc::ListVolumesRequest::default()).await?.volumes;
    let mut there = 0;
    let mut wanted = 0;
    for volume in volumes {
        let request = rpc::ListSegmentsRequest { volume: volume.id, ..Default::default() };
        for segment in cluster.list_segments(request).await?.segments {
            wanted += u64::from(segment.replicas);
            there += segment.members.iter().filter(is_alive).count() as u64;
        }
    }
    Ok((there, wanted))
}
