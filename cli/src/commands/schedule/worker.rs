//! Runs the tasks of a [`Queue`], and abandons those that stall.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    convert::Infallible,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tidewater_backup::Watcher;
use tidewater_client::Cluster;
use tokio::{
    sync::Notify,
    time::{MissedTickBehavior, interval, sleep},
};

use super::queue::{Pace, Queue};
use crate::{
    failure::{Code, Failure},
    interrupt, target,
    units::Span,
};

const TICK: Duration = Duration::from_millis(250);
/// Longer than the retries of one S3 request.
const STALL_TIMEOUT: Duration = Duration::from_mins(15);

/// Runs the tasks that `search` finds, until a signal has arrived and the running ones have ended. A task returns the
/// time from its start until it is due again.
pub(super) async fn serve<T>(
    cluster: &Cluster,
    pace: Pace,
    search_interval: Duration,
    action: &str,
    mut search: impl AsyncFnMut() -> Result<BTreeMap<String, T>, Failure>,
    run: impl AsyncFn(T) -> Result<Duration, Failure>,
) {
    let queue = RefCell::new(Queue::new(pace));
    let offered = Notify::new();
    let run = &run;
    let mut searching = async || -> Infallible {
        let mut ticks = interval(search_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            match search().await {
                Ok(tasks) => {
                    queue.borrow_mut().offer(tasks, Instant::now());
                    offered.notify_one();
                }
                Err(failure) => {
                    let failure = target::explain(failure, cluster.endpoints()).await;
                    warn(&format!("find the volumes to {action}"), &failure);
                }
            }
        }
    };
    let working = async {
        let mut running = FuturesUnordered::new();
        while !interrupt::is_requested() {
            let started = std::iter::from_fn(|| queue.borrow_mut().start(Instant::now()));
            running.extend(started.map(|(key, task)| async move { (key, run(task).await) }));
            tokio::select! {
                Some((key, result)) = running.next() => {
                    let result = result.map_err(|failure| warn(&format!("{action} {key}"), &failure));
                    queue.borrow_mut().finish(&key, result.ok(), Instant::now());
                }
                () = offered.notified() => {}
                () = sleep(TICK) => {}
            }
        }
        running.count().await;
    };
    tokio::select! {
        () = working => {}
        never = searching() => match never {},
    }
}

/// Drops `work` at a signal, or when it no longer reports progress.
pub(super) async fn watched<T>(
    work: impl AsyncFnOnce(Watcher<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let progressed = Cell::new(tokio::time::Instant::now());
    let watch = |_| {
        progressed.set(tokio::time::Instant::now());
        Ok(())
    };
    let stalled = async {
        while progressed.get().elapsed() < STALL_TIMEOUT {
            tokio::time::sleep_until(progressed.get() + STALL_TIMEOUT).await;
        }
        Failure::new(Code::TimedOut, format!("no progress for {}", Span(STALL_TIMEOUT)))
    };
    tokio::select! {
        result = interrupt::or_interrupted(Box::pin(work(&watch))) => result,
        failure = stalled => Err(failure),
    }
}

/// Logs a failure, unless a signal has caused it.
pub(super) fn warn(action: &str, failure: &Failure) {
    if !interrupt::is_requested() {
        tracing::warn!(hint = failure.hint, "cannot {action}: {failure}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_is_abandoned_only_when_its_progress_stalls() {
        for (step_minutes, expected) in [(14, None), (16, Some(Code::TimedOut))] {
            let work = async |watch: Watcher<'_>| {
                for _ in 0..2 {
                    sleep(Duration::from_mins(step_minutes)).await;
                    watch(0.5)?;
                }
                Ok(())
            };
            assert_eq!(watched(work).await.err().map(|failure| failure.code), expected);
        }
    }
}
