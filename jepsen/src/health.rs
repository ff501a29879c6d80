//! Records the stuck requests that the leader reports during a run.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use tidewater_client::{Cluster, rpc};

use crate::{history::Op, recorder::Recorder, workload::VOLUME};

/// Sampling interval.
const EVERY: Duration = Duration::from_millis(500);
/// The sample is skipped if no leader answers in this time.
const LIMIT: Duration = Duration::from_secs(1);

/// Until `stop` is set, records the time of each question and the `REQUEST_STUCK` messages about the volume.
pub(crate) fn note(
    recorder: &Recorder,
    endpoints: &[String],
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster::builder().endpoints(endpoints).timeout(LIMIT).build()?;
    while !stop.load(Ordering::Relaxed) {
        let asked = recorder.now();
        if let Ok(report) = runtime.block_on(cluster.get_health(rpc::Empty {})) {
            let stuck = report.groups.into_iter().filter(|group| group.code == "REQUEST_STUCK");
            let own =
                stuck.flat_map(|group| group.findings).filter(|found| found.subject == VOLUME);
            let messages: Vec<_> = own.map(|found| found.message).collect();
            recorder.nemesis(Op::Health, format!("{asked}: {}", messages.join("; ")));
        }
        thread::sleep(EVERY);
    }
    Ok(())
}
