#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides which volume or group runs next, so that slow and failing ones cannot take every place.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_mins(15);
/// The most tasks that run at once, as a multiple of `parallel`. The last multiple is kept for quick tasks.
const OVERCOMMIT: usize = 4;

#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) every: Duration,
    pub(super) parallel: usize,
}

impl Pace {
    /// The time between searches for work. A task that takes longer is slow.
    pub(super) fn period(self) -> Duration {
        (self.every / 6).clamp(Duration::from_secs(1), Duration::from_mins(1))
    }
}

/// Where tasks come from. Each source is searched at its own interval.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Policy,
    Prefix,
    Standby,
    Chore,
}

struct Entry<T> {
    source: Source,
    /// Each search replaces the task, so that none starts from an old search.
    task: Option<T>,
    offered: Instant,
    due: Instant,
    backoff: Duration,
    was_quick: bool,
}

pub(super) struct Queue<T> {
    pace: Pace,
    entries: BTreeMap<String, Entry<T>>,
    /// The start of each running task.
    running: BTreeMap<String, Instant>,
}

impl<T> Queue<T> {
    pub(super) fn new(pace: Pace) -> Self {
        Self { pace, entries: BTreeMap::new(), running: BTreeMap::new() }
    }

    /// Replaces the waiting tasks of `source` with the result of a search.
    pub(super) fn offer(&mut self, source: Source, tasks: BTreeMap<String, T>, now: Instant) {
        // A standby is offered only when it has a new backup, and keeps its record in between.
        self.entries.retain(|key, entry| {
            if entry.source != source {
                return true;
            }
            entry.task = None;
            tasks.contains_key(key) || now - entry.offered < 2 * self.pace.every
        });
        for (key, task) in tasks {
            let new = Entry {
                source,
                task: None,
                offered: now,
                due: now,
                backoff: RETRY_MIN,
                was_quick: false,
            };
            let entry = self.entries.entry(key).or_insert(new);
            entry.task = Some(task);
            entry.offered = now;
        }
    }

    /// Takes the task that has been due the longest, if it has a place.
    pub(super) fn start(&mut self, now: Instant) -> Option<(String, T)> {
        let Self { pace, entries, running } = self;
        let recent = running.values().filter(|&&started| now - started < pace.period()).count();
        if recent >= pace.parallel || running.len() >= OVERCOMMIT * pace.parallel {
            return None;
        }
        let admits_slow = running.len() < (OVERCOMMIT - 1) * pace.parallel;
        let ready = entries.iter_mut().filter(|(key, entry)| {
            entry.due <= now
                && entry.task.is_some()
                && (admits_slow || entry.was_quick)
                && !running.contains_key(*key)
        });
        let (key, entry) = ready.min_by_key(|(_, entry)| entry.due)?;
        running.insert(key.clone(), now);
        Some((key.clone(), entry.task.take()?))
    }

    /// `again_after` counts from the task's start, and is `None` after a failure.
    pub(super) fn finish(&mut self, key: &str, again_after: Option<Duration>, now: Instant) {
        let Some((started, entry)) = self.running.remove(key).zip(self.entries.get_mut(key)) else {
            return;
        };
        entry.was_quick = now - started < self.pace.period();
        (entry.due, entry.backoff) = match again_after {
            Some(delay) => (now.max(started + delay), RETRY_MIN),
            None => (now + entry.backoff, (2 * entry.backoff).min(self.pace.every).min(RETRY_MAX)),
        };
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    const PACE: Pace = Pace { every: Duration::from_mins(1), parallel: 4 };

    /// Simulates `seconds` of a schedule, and returns the starts of each volume. `volumes` gives their number at a
    /// time, and `run` the duration and success of a volume's task.
    fn simulate(
        seconds: u64,
        volumes: impl Fn(u64) -> usize,
        mut run: impl FnMut(usize) -> (u64, bool),
    ) -> BTreeMap<usize, Vec<u64>> {
        let origin = tokio::time::Instant::now().into_std();
        let mut queue = Queue::new(PACE);
        let mut starts = BTreeMap::<_, Vec<_>>::new();
        let mut running = BTreeMap::<String, (u64, bool)>::new();
        for second in 0..seconds {
            let now = origin + Duration::from_secs(second);
            if second.is_multiple_of(10) {
                queue.offer(
                    Source::Prefix,
                    (0..volumes(second)).map(|n| (n.to_string(), n)).collect(),
                    now,
                );
            }
            for (key, (_, succeeds)) in running.extract_if(.., |_, (end, _)| *end <= second) {
                queue.finish(&key, succeeds.then_some(PACE.every), now);
            }
            while let Some((key, volume)) = queue.start(now) {
                let (duration, succeeds) = run(volume);
                assert!(running.insert(key, (second + duration, succeeds)).is_none());
                assert!(running.len() <= 16);
                starts.entry(volume).or_default().push(second);
            }
        }
        starts
    }

    #[test]
    fn quick_volumes_keep_their_interval_beside_slow_and_failing_ones() {
        for seed in 0..20 {
            let mut rng = StdRng::seed_from_u64(seed);
            let arrival = rng.random_range(20..200);
            let total = rng.random_range(11..100);
            let volumes = |second| if second < arrival { 10 } else { total };
            let run =
                |n| if n < 10 { (1, true) } else { (rng.random_range(300..900), rng.random()) };
            for (_, starts) in simulate(1_800, volumes, run).range(..10) {
                let is_regular = starts.windows(2).all(|w| (60..100).contains(&(w[1] - w[0])));
                assert!(is_regular && starts.len() > 25, "seed {seed}: {starts:?}");
            }
        }
    }

    #[test]
    fn search_leaves_the_tasks_of_other_sources() {
        let now = tokio::time::Instant::now().into_std();
        let mut queue = Queue::new(PACE);
        queue.offer(Source::Policy, [("a".to_owned(), 1)].into(), now);
        queue.offer(Source::Prefix, [("b".to_owned(), 2)].into(), now);
        queue.offer(Source::Prefix, BTreeMap::new(), now);
        assert_eq!(queue.start(now), Some(("a".to_owned(), 1)));
        assert_eq!(queue.start(now), None);
    }

    #[test]
    fn volumes_take_turns_if_they_do_not_fit_into_the_interval() {
        let starts = simulate(500, |_| 1_000, |_| (1, true));
        assert!(starts.len() == 1_000 && starts.values().all(|starts| starts.len() == 2));
    }

    #[test]
    fn retries_back_off_to_the_interval_and_end_with_the_volume() {
        let starts = simulate(600, |second| usize::from(second < 220), |_| (1, false));
        assert_eq!(starts[&0], [0, 10, 20, 30, 47, 80, 141, 202]);
    }
}
