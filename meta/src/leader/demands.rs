//! Passes clients' demands for missing chunks to the jobs of live restores, and notes when each job last reported.
//!
//! None of this is replicated. A client repeats its demand until it is answered, so a new leader starts empty.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tidewater_proto::ids::{SessionId, VolumeId};
use tokio::sync::{Notify, watch};

use crate::{diagnosis::checks::jobs::Stall, fleet::Millis, sync::lock};

/// The most chunks that wait for one volume's job.
const WANTED_MAX: usize = 1024;
/// The share of one attachment, so that a client cannot keep the others from being served.
const WANTED_PER_SESSION_MAX: usize = 256;
/// A demand is passed on again after this time, because the reply may have been lost, or the job replaced.
const REPEAT: Millis = 1_000;
/// A job reports once per second.
const SILENCE_MAX: Millis = 10_000;

/// A job's answer to a demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Copied,
    Damaged,
}

struct Wanted {
    /// The attachment that asked first.
    session: SessionId,
    answer: watch::Sender<Option<Answer>>,
    taken: Option<Millis>,
}

#[derive(Default)]
struct Queue {
    wanted: BTreeMap<u64, Wanted>,
    arrived: Arc<Notify>,
    /// The job's last report, or else the first check for one.
    heard: Option<Millis>,
    problem: String,
}

impl Queue {
    fn forget_abandoned(&mut self) {
        self.wanted.retain(|_, wanted| !wanted.answer.is_closed());
    }
}

#[derive(Default)]
pub(crate) struct Demands(Mutex<BTreeMap<VolumeId, Queue>>);

impl Demands {
    fn with<T>(&self, volume: VolumeId, change: impl FnOnce(&mut Queue) -> T) -> T {
        change(lock(&self.0).entry(volume).or_default())
    }

    /// Queues a demand for as long as the returned receiver exists. Returns `None` if the queue is full.
    pub(crate) fn want(
        &self,
        volume: VolumeId,
        session: SessionId,
        chunk: u64,
    ) -> Option<watch::Receiver<Option<Answer>>> {
        self.with(volume, |queue| {
            queue.forget_abandoned();
            if let Some(wanted) = queue.wanted.get(&chunk) {
                return Some(wanted.answer.subscribe());
            }
            let own = queue.wanted.values().filter(|wanted| wanted.session == session).count();
            if queue.wanted.len() >= WANTED_MAX || own >= WANTED_PER_SESSION_MAX {
                return None;
            }
            let (answer, answered) = watch::channel(None);
            queue.wanted.insert(chunk, Wanted { session, answer, taken: None });
            queue.arrived.notify_waiters();
            Some(answered)
        })
    }

    /// Wakes its waiters whenever a demand is queued.
    pub(crate) fn arrivals(&self, volume: VolumeId) -> Arc<Notify> {
        self.with(volume, |queue| Arc::clone(&queue.arrived))
    }

    /// The demands that the job has not received recently.
    pub(crate) fn take(&self, volume: VolumeId, now: Millis) -> Vec<u64> {
        self.with(volume, |queue| {
            queue.forget_abandoned();
            let mut chunks = Vec::new();
            for (&chunk, wanted) in &mut queue.wanted {
                if wanted.taken.is_none_or(|taken| now >= taken + REPEAT) {
                    wanted.taken = Some(now);
                    chunks.push(chunk);
                }
            }
            chunks
        })
    }

    pub(crate) fn answer(&self, volume: VolumeId, chunk: u64, answer: Answer) {
        if let Some(wanted) = self.with(volume, |queue| queue.wanted.remove(&chunk)) {
            wanted.answer.send_replace(Some(answer));
        }
    }

    /// Records a job's report. `problem` is empty unless something keeps the job from copying.
    pub(crate) fn hear(&self, volume: VolumeId, problem: String, now: Millis) {
        self.with(volume, |queue| {
            queue.heard = Some(now);
            queue.problem = problem;
        });
    }

    /// Returns why the restore of `volume` is stalled, if it is.
    pub(crate) fn stall(&self, volume: VolumeId, now: Millis) -> Option<Stall> {
        self.with(volume, |queue| {
            if now >= *queue.heard.get_or_insert(now) + SILENCE_MAX {
                Some(Stall::NoJob)
            } else {
                (!queue.problem.is_empty()).then(|| Stall::Reported(queue.problem.clone()))
            }
        })
    }

    pub(crate) fn retain(&self, is_restoring: impl Fn(VolumeId) -> bool) {
        lock(&self.0).retain(|&volume, _| is_restoring(volume));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId(1);

    #[test]
    fn a_flooding_client_leaves_room_for_others_and_the_queue_is_bounded() {
        let demands = Demands::default();
        let flood = |session: u64| -> Vec<_> {
            let chunks = session * 10_000..(session + 1) * 10_000;
            chunks
                .take(2_000)
                .filter_map(|at| demands.want(VOLUME, SessionId(session), at))
                .collect()
        };
        let held: Vec<_> = (0..5).map(flood).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [256, 256, 256, 256, 0]);
        assert_eq!(demands.take(VOLUME, 0).len(), WANTED_MAX);
        drop(held);
        assert_eq!(flood(4).len(), WANTED_PER_SESSION_MAX, "abandoned demands free their places");
    }

    #[test]
    fn a_demand_is_shared_and_repeated_until_it_is_answered() {
        let demands = Demands::default();
        let waiters = [1, 2].map(|session| demands.want(VOLUME, SessionId(session), 7).unwrap());
        assert_eq!(demands.take(VOLUME, 0), [7]);
        assert!(demands.take(VOLUME, REPEAT - 1).is_empty());
        assert_eq!(demands.take(VOLUME, REPEAT), [7]);
        demands.answer(VOLUME, 7, Answer::Copied);
        assert!(waiters.iter().all(|waiter| *waiter.borrow() == Some(Answer::Copied)));
        assert!(demands.take(VOLUME, 9 * REPEAT).is_empty());
    }

    #[test]
    fn a_restore_stalls_when_its_job_is_silent_or_reports_a_problem() {
        let demands = Demands::default();
        assert_eq!(demands.stall(VOLUME, 50_000), None, "a new leader waits for a report");
        assert_eq!(demands.stall(VOLUME, 60_000), Some(Stall::NoJob));
        demands.hear(VOLUME, "timeout".to_owned(), 61_000);
        assert_eq!(demands.stall(VOLUME, 62_000), Some(Stall::Reported("timeout".to_owned())));
        demands.hear(VOLUME, String::new(), 62_000);
        assert_eq!(demands.stall(VOLUME, 71_999), None);
    }
}
