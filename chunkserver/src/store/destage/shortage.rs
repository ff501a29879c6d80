//! Decides how long a job that has found no free slot waits for other shards to release some.
//!
//! Admission control counts mixed slots as free, and only their own shard can empty them. The job's entries stay in
//! the journal meanwhile, so waiting risks nothing, and the full overlay holds back further writes.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

/// Attempts without progress, five per second, while other shards have mixed slots to empty. A long round on a slow
/// device can delay that.
const ATTEMPTS_WITH_SURPLUS: u32 = 1_500;
/// The same while they have none. Their claims may be out of date.
const ATTEMPTS_WITHOUT_SURPLUS: u32 = 50;

/// The state of the destager's next job. The default is a job that has not run out of slots.
#[derive(Debug, Default)]
pub(super) struct Shortage {
    is_waiting: bool,
    /// The other shards' surplus of mixed slots at the last attempt.
    surplus: u64,
    attempts: u32,
}

impl Shortage {
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Records a failed attempt, and returns whether the job waits for another.
    pub(super) fn wait(&mut self, surplus: u64) -> bool {
        let has_progressed = surplus < std::mem::replace(&mut self.surplus, surplus);
        self.attempts = if has_progressed { 0 } else { self.attempts + 1 };
        let most = if surplus > 0 { ATTEMPTS_WITH_SURPLUS } else { ATTEMPTS_WITHOUT_SURPLUS };
        self.is_waiting = self.attempts <= most;
        self.is_waiting
    }

    /// Waits for another attempt without a limit, because only an operator can free space on the file system.
    pub(super) fn wait_for_host(&mut self) {
        *self = Self { is_waiting: true, ..Self::default() };
    }

    pub(super) fn resume(&mut self) {
        self.is_waiting = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_ends_unless_other_shards_keep_releasing_slots() {
        let attempts = |surplus: fn(u64) -> u64| {
            let mut shortage = Shortage::default();
            (0..10_000).take_while(|&attempt| shortage.wait(surplus(attempt))).count() as u32
        };
        assert_eq!(attempts(|_| 0), ATTEMPTS_WITHOUT_SURPLUS);
        assert_eq!(attempts(|_| 7), ATTEMPTS_WITH_SURPLUS);
        assert_eq!(attempts(|attempt| 10_000 - attempt), 10_000);
    }
}
