//! Exhaustive exploration of a state space.

// The visited set is never iterated, so hash order cannot affect the result.
#![allow(clippy::disallowed_types)]

use std::{
    collections::HashSet,
    fmt,
    hash::{Hash, Hasher},
    panic::{AssertUnwindSafe, catch_unwind},
};

use xxhash_rust::xxh3::xxh3_64;

/// A search fails above this many states, to catch state-space explosion.
const STATES_MAX: usize = 6_000_000;

/// A state with its possible transitions.
pub(super) trait Walked: Clone + Hash {
    type Step: Copy + fmt::Debug;

    fn steps(&self) -> Vec<Self::Step>;

    fn take(&mut self, step: Self::Step);
}

/// A failed assertion, and the steps that lead to it from the initial state.
#[derive(Debug)]
pub(super) struct Violation<Step> {
    pub(super) message: String,
    steps: Vec<Step>,
}

impl<Step: fmt::Debug> fmt::Display for Violation<Step> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\nafter the steps {:?}", self.message, self.steps)
    }
}

/// Buffers hash input, because hashing once is faster than hashing many small pieces.
struct Gathered(Vec<u8>);

impl Hasher for Gathered {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        xxh3_64(&self.0)
    }
}

/// A fast state hash. Hashing dominates the cost of exploration.
pub(crate) fn hash_of(state: &impl Hash) -> u64 {
    let mut gathered = Gathered(Vec::with_capacity(2048));
    state.hash(&mut gathered);
    gathered.finish()
}

/// Runs `check` once on each reachable state, and returns the number of states. A panic of `check` or of a step is a
/// violation, so the replica's own assertions also get a counterexample.
pub(super) fn walk<S: Walked>(
    start: S,
    check: impl FnMut(&S),
) -> Result<usize, Violation<S::Step>> {
    let mut steps = Vec::new();
    let outcome = catch_unwind(AssertUnwindSafe(|| depth_first(start, check, &mut steps)));
    outcome.map_err(|panic| {
        let formatted = panic.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or_else(|| panic.downcast_ref::<&str>().copied());
        Violation { message: message.unwrap_or("no message").to_owned(), steps }
    })
}

/// Keeps the steps to the current state in `path`, where the caller finds them after a panic.
fn depth_first<S: Walked>(start: S, mut check: impl FnMut(&S), path: &mut Vec<S::Step>) -> usize {
    check(&start);
    let mut seen = HashSet::from([hash_of(&start)]);
    let mut stack = vec![(start.steps(), start)];
    while let Some((untried, state)) = stack.last_mut() {
        let Some(step) = untried.pop() else {
            stack.pop();
            path.pop();
            continue;
        };
        path.push(step);
        let mut next = state.clone();
        next.take(step);
        if seen.insert(hash_of(&next)) {
            assert!(seen.len() < STATES_MAX, "the search has reached {STATES_MAX} states");
            check(&next);
            stack.push((next.steps(), next));
        } else {
            path.pop();
        }
    }
    seen.len()
}

mod tests {
    use super::{Walked, walk};

    /// Two counters from 0 to 3. A step increments one of them.
    #[derive(Clone, Hash)]
    struct Counters([u8; 2]);

    impl Walked for Counters {
        type Step = usize;

        fn steps(&self) -> Vec<usize> {
            (0..2).filter(|&index| self.0[index] < 3).collect()
        }

        fn take(&mut self, index: usize) {
            self.0[index] += 1;
        }
    }

    #[test]
    fn each_state_is_checked_once() {
        let mut checks = 0;
        let states = walk(Counters([0, 0]), |_| checks += 1).expect("no violation");
        assert_eq!(states, 16);
        assert_eq!(checks, 16);
    }

    #[test]
    fn a_counterexample_replays_to_the_failing_state() {
        let mut state = Counters([0, 0]);
        let outcome = walk(state.clone(), |state| assert_ne!(state.0, [2, 1]));
        for step in outcome.expect_err("the state is reachable").steps {
            state.take(step);
        }
        assert_eq!(state.0, [2, 1]);
    }
}
