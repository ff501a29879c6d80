//! Keeps the repetitions of a command out of the log while the command awaits its commit.
//!
//! A repetition waits for its turn rather than sharing the outcome, because it may be another client's request.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
};

use tokio::sync::{Mutex as Queue, OwnedMutexGuard};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{state::command::Command, sync::lock};

/// The queues of the commands that are being proposed, by hash. A collision only delays a command.
#[derive(Default)]
pub(super) struct Pending(Mutex<BTreeMap<u64, Weak<Queue<()>>>>);

impl Pending {
    /// Waits until no equal command of `term` is in progress. The caller keeps the guard until its own has an outcome.
    pub(super) async fn turn(&self, term: u64, command: &Command) -> OwnedMutexGuard<()> {
        let key = xxh3_64_with_seed(&serde_json::to_vec(command).unwrap_or_default(), term);
        let queue = {
            let mut queues = lock(&self.0);
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = queues.get(&key).and_then(Weak::upgrade).unwrap_or_default();
            queues.insert(key, Arc::downgrade(&queue));
            queue
        };
        queue.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::testing::volume;

    #[test]
    fn only_an_equal_command_of_the_same_term_waits() {
        let pending = Pending::default();
        let turn =
            |term, name| pending.turn(term, &Command::CreateVolume(volume(name, 1))).now_or_never();
        let first = turn(1, "a");
        assert!(first.is_some() && turn(1, "a").is_none());
        assert!(turn(1, "b").is_some() && turn(2, "a").is_some());
        drop(first);
        assert!(turn(1, "a").is_some());
        assert_eq!(lock(&pending.0).len(), 1);
    }
}
