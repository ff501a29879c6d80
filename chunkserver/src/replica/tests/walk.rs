//! Exhaustive exploration of a state space.

// The visited set is never iterated, so hash order cannot affect the result.
#![allow(clippy::disallowed_types)]

use std::{
    collections::HashSet,
    fmt,
    hash::{Hash, Hasher},
};

use xxhash_rust::xxh3::xxh3_64;

/// A state with its possible transitions and its invariants.
pub(super) trait Walked: Clone + Hash + fmt::Debug {
    type Step: Copy;

    fn steps(&self) -> Vec<Self::Step>;

    fn take(&mut self, step: Self::Step);

    /// Panics where an invariant does not hold.
    fn check(&self);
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
pub(super) fn hash_of(state: &impl Hash) -> u64 {
    let mut gathered = Gathered(Vec::with_capacity(2048));
    state.hash(&mut gathered);
    gathered.finish()
}

/// Visits each reachable state once, up to `limit`. Returns the count and whether the exploration was
/// complete.
pub(super) fn walk<S: Walked>(start: S, limit: usize) -> (usize, bool) {
    let mut seen = HashSet::from([hash_of(&start)]);
    let mut stack = vec![start];
    while let Some(state) = stack.pop() {
        for step in state.steps() {
            let mut next = state.clone();
            next.take(step);
            if seen.insert(hash_of(&next)) {
                next.check();
                if seen.len() >= limit {
                    return (seen.len(), false);
                }
                stack.push(next);
            }
        }
    }
    (seen.len(), true)
}
