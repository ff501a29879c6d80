//! Takes the volume over whenever the gateway is paused, so that its in-flight writes are fenced on resume.

use std::{sync::atomic::Ordering, thread, time::Duration};

use super::{Gateway, RunContext, Worker, attach, takeover};

/// Interval between checks of whether the gateway is paused.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn contend(
    context: &RunContext<'_>,
    gateway: &Gateway<'_>,
    worker: impl Fn(u64) -> Worker + Sync,
) -> anyhow::Result<()> {
    while !context.is_over() {
        if !gateway.is_paused.load(Ordering::SeqCst) {
            thread::sleep(POLL_INTERVAL);
        } else if let Some((volume, session)) = attach(context) {
            // Ends when the gateway is started anew and takes the volume back.
            takeover::work(context, &volume, session, &worker)?;
        }
    }
    Ok(())
}
