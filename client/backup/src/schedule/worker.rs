//! The service's loop: searches every source for tasks, runs them through one [`Queue`], and abandons those that stall.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::pending,
    rc::Rc,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tidewater_proto::units::Span;
use tokio::{
    sync::Notify,
    time::{MissedTickBehavior, interval, sleep},
};

use super::{
    NOMINAL_INTERVAL, Schedule,
    chores::{self, Chore},
    policies, prefixes,
    queue::{Pace, Queue, Source},
    standbys,
};
use crate::{Error, ErrorKind, Watcher, standby::Update};

const TICK: Duration = Duration::from_millis(250);
/// Longer than the retries of one S3 request.
const STALL_TIMEOUT: Duration = Duration::from_mins(15);

pub(super) enum Task {
    Policy(Rc<policies::Cut>),
    Prefix(prefixes::Volumes),
    Standby(Update, standbys::Refusals),
    Chore(Chore),
}

/// Tasks by their action, such as `back up volume "v"`, which identifies them in the queue and the log.
pub(super) type Tasks = BTreeMap<String, Task>;

impl Task {
    /// Returns the time from the task's start until it is due again.
    async fn run(self, schedule: &Schedule<'_>) -> Result<Duration, Error> {
        match self {
            Self::Policy(cut) => Box::pin(policies::run(schedule, &cut)).await,
            Self::Prefix(volumes) => Box::pin(prefixes::run(schedule, &volumes)).await,
            Self::Standby(update, refusals) => {
                Box::pin(standbys::run(schedule, update, &refusals)).await
            }
            Self::Chore(chore) => Box::pin(chore.run(schedule)).await,
        }
    }
}

struct Worker<'a> {
    schedule: &'a Schedule<'a>,
    queue: RefCell<Queue<Task>>,
    offered: Notify,
}

pub(super) async fn serve(schedule: &Schedule<'_>) {
    let Schedule { settings, pace, .. } = schedule;
    let every = if settings.policies { pace.every.min(NOMINAL_INTERVAL) } else { pace.every };
    let queue = RefCell::new(Queue::new(Pace { every, ..*pace }));
    let worker = Worker { schedule, queue, offered: Notify::new() };
    // The searches are concurrent, because one may wait for the repository while another needs only the cluster.
    let searching = async {
        tokio::join!(
            Box::pin(worker.search(
                Source::Policy,
                policies::SEARCH_INTERVAL,
                policies::search(schedule)
            )),
            Box::pin(worker.search(Source::Prefix, pace.period(), prefixes::search(schedule))),
            Box::pin(worker.search(Source::Standby, pace.period(), standbys::search(schedule))),
            Box::pin(worker.search(
                Source::Chore,
                chores::SEARCH_INTERVAL,
                chores::search(schedule)
            )),
            Box::pin(schedule.pruner.defend_claim(schedule)),
        );
        pending::<()>().await;
    };
    tokio::select! {
        () = worker.work() => {}
        () = searching => {}
    }
}

impl Worker<'_> {
    /// Offers the results of `search` to the queue for ever.
    async fn search(
        &self,
        source: Source,
        period: Duration,
        mut search: impl AsyncFnMut() -> Result<Tasks, Error>,
    ) {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            match search().await {
                Ok(tasks) => {
                    self.queue.borrow_mut().offer(source, tasks, Instant::now());
                    self.offered.notify_one();
                }
                Err(mut error) => {
                    if error.kind == ErrorKind::Cluster {
                        let endpoints = self.schedule.cluster.endpoints().join(",");
                        error.message = format!("{error} (cluster at {endpoints})");
                    }
                    let action = if source == Source::Standby { "update" } else { "back up" };
                    self.schedule.warn(&format!("find the volumes to {action}"), &error);
                }
            }
        }
    }

    /// Runs tasks until the process is asked to stop, and the running ones have ended.
    async fn work(&self) {
        let Self { schedule, queue, offered } = self;
        let mut running = FuturesUnordered::new();
        while !schedule.is_stopping() {
            let started = std::iter::from_fn(|| queue.borrow_mut().start(Instant::now()));
            running.extend(
                started.map(|(action, task)| async move { (action, task.run(schedule).await) }),
            );
            tokio::select! {
                Some((action, result)) = running.next() => {
                    let result = result.map_err(|error| schedule.warn(&action, &error));
                    queue.borrow_mut().finish(&action, result.ok(), Instant::now());
                }
                () = offered.notified() => {}
                () = sleep(TICK) => {}
            }
        }
        running.count().await;
    }
}

/// Drops `work` when it no longer reports progress.
pub(super) async fn watched<T>(
    work: impl AsyncFnOnce(Watcher<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let progressed = Cell::new(tokio::time::Instant::now());
    let watch = |_| {
        progressed.set(tokio::time::Instant::now());
        Ok(())
    };
    let stalled = async {
        while progressed.get().elapsed() < STALL_TIMEOUT {
            tokio::time::sleep_until(progressed.get() + STALL_TIMEOUT).await;
        }
        Error::new(ErrorKind::Stalled, format!("no progress for {}", Span(STALL_TIMEOUT)))
    };
    tokio::select! {
        result = Box::pin(work(&watch)) => result,
        failure = stalled => Err(failure),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_is_abandoned_only_when_its_progress_stalls() {
        for (step_minutes, expected) in [(14, None), (16, Some(ErrorKind::Stalled))] {
            let work = async |watch: Watcher<'_>| {
                for _ in 0..2 {
                    sleep(Duration::from_mins(step_minutes)).await;
                    watch(0.5)?;
                }
                Ok(())
            };
            assert_eq!(watched(work).await.err().map(|failure| failure.kind), expected);
        }
    }
}
