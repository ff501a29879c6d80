//! Linearizability search for one register.
//!
//! The algorithm is Wing and Gong's (1993) as Lowe improved it ("Testing for linearizability", 2017):
//! just-in-time linearization with all configurations kept. The events are gone through in time. A
//! configuration is the register's value with the set of open operations that have taken effect; at
//! the end of an operation, each configuration is followed through all orders of open operations in
//! which that one takes effect. Equal configurations are one. When none is left, nothing explains the
//! operation that just ended.
//!
//! Two short cuts keep the set small, both sound: an operation that changes nothing takes effect as
//! soon as the value is right; and of two configurations that differ in the number of unseen writes
//! used up (see `settle`), the one with more is dropped.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, btree_map::Entry};

use super::indeterminate::Settled;
use crate::history::{Action, Operation, RegisterValue, UNWRITTEN};

/// Configurations kept at once; beyond it the search is given up.
const CONFIGURATIONS_MAX: usize = 1 << 18;
/// Represents any value that was never observed. No write uses it.
const UNSEEN: RegisterValue = RegisterValue::MIN;

/// Result of the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// A valid linearization exists.
    Order,
    /// No linearization exists. Holds the offending operation's index in `Settled::certain`.
    Nothing(usize),
    /// The search space exceeded its limit.
    GaveUp,
}

/// Value, and the open operations that have taken effect, a bit each.
type Configuration = (RegisterValue, u128);
/// Maps each configuration to the fewest unobserved writes needed to reach it.
type Configurations = BTreeMap<Configuration, usize>;

/// An event on the search's timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    // At equal times, beginnings come first: such operations count as concurrent.
    UnseenWrite,
    UnseenCompare(RegisterValue),
    Begin(usize),
    End(usize),
}

/// Searches for a linearization.
pub(super) fn search(settled: &Settled) -> Found {
    let mut steps: Vec<(u64, Step)> = Vec::with_capacity(settled.certain.len() * 2);
    for (at, operation) in settled.certain.iter().enumerate() {
        steps.push((operation.call, Step::Begin(at)));
        steps.push((operation.end, Step::End(at)));
    }
    steps.extend(settled.unseen_writes.iter().map(|&call| (call, Step::UnseenWrite)));
    let compares = settled.unseen_compares.iter();
    steps.extend(compares.map(|&(call, from)| (call, Step::UnseenCompare(from))));
    steps.sort_unstable();

    let mut search = Search::new(&settled.certain);
    for (_, step) in steps {
        match step {
            Step::UnseenWrite => search.unseen_writes += 1,
            Step::UnseenCompare(from) => search.unseen_compares.push(from),
            Step::Begin(at) => {
                if !search.begin(at) {
                    return Found::GaveUp;
                }
            }
            Step::End(at) => {
                if !search.end(at) {
                    return Found::GaveUp;
                }
                if search.configurations.is_empty() {
                    return Found::Nothing(at);
                }
            }
        }
    }
    Found::Order
}

struct Search<'a> {
    operations: &'a [Operation],
    /// The open operation at each bit.
    open: [Option<usize>; u128::BITS as usize],
    /// Bits of open operations.
    busy: u128,
    unseen_writes: usize,
    unseen_compares: Vec<RegisterValue>,
    configurations: Configurations,
}

impl<'a> Search<'a> {
    fn new(operations: &'a [Operation]) -> Self {
        Self {
            operations,
            open: [None; u128::BITS as usize],
            busy: 0,
            unseen_writes: 0,
            unseen_compares: Vec::new(),
            configurations: BTreeMap::from([((UNWRITTEN, 0), 0)]),
        }
    }

    /// Opens an operation. Returns false if 128 are open already.
    fn begin(&mut self, at: usize) -> bool {
        let bit = (!self.busy).trailing_zeros() as usize;
        if bit >= self.open.len() {
            return false;
        }
        self.open[bit] = Some(at);
        self.busy |= 1 << bit;
        let action = self.operations[at].action;
        if matches!(action, Action::Read(_) | Action::Differs { .. }) {
            let before = std::mem::take(&mut self.configurations);
            for ((value, taken), used) in before {
                let taken = if holds(action, value) { taken | 1 << bit } else { taken };
                keep_least(&mut self.configurations, (value, taken), used);
            }
        }
        true
    }

    /// Leaves the configurations in which the operation has taken effect. False if there are too many.
    fn end(&mut self, at: usize) -> bool {
        let slot = self.open.iter().position(|open| *open == Some(at)).expect("it began");
        let bit = 1_u128 << slot;
        let before = std::mem::take(&mut self.configurations);
        let mut visited = before.clone();
        let mut waiting: Vec<_> = before.into_iter().collect();
        while let Some(((value, taken), used)) = waiting.pop() {
            if visited.get(&(value, taken)).is_some_and(|least| *least < used) {
                continue;
            }
            if taken & bit != 0 {
                keep_least(&mut self.configurations, (value, taken & !bit), used);
                continue;
            }
            self.follow((value, taken), used, |next, used| {
                if keep_least(&mut visited, next, used) {
                    waiting.push((next, used));
                }
            });
            if visited.len() > CONFIGURATIONS_MAX {
                return false;
            }
        }
        self.open[slot] = None;
        self.busy &= !bit;
        true
    }

    /// Calls `reach` for each configuration reachable by applying one more operation.
    fn follow(
        &self,
        (value, taken): Configuration,
        used: usize,
        mut reach: impl FnMut(Configuration, usize),
    ) {
        let mut wanted = false;
        for bit in bits(self.busy & !taken) {
            match self.action(bit) {
                Action::Write(to) => reach(self.at_value(to, taken | 1 << bit), used),
                Action::Cas { from, to } if from == value => {
                    reach(self.at_value(to, taken | 1 << bit), used);
                }
                // An unobserved write matters only to a failed compare that expected the current value.
                Action::Differs { from } => wanted |= from == value,
                Action::Cas { .. } | Action::Read(_) => {}
            }
        }
        if !wanted {
            return;
        }
        // Values are unique, so a compare of unknown outcome can succeed at most once.
        if self.unseen_compares.contains(&value) {
            reach(self.at_value(UNSEEN, taken), used);
        } else if used < self.unseen_writes {
            reach(self.at_value(UNSEEN, taken), used + 1);
        }
    }

    /// The configuration at `value`, after applying every open read-only operation that matches it.
    fn at_value(&self, value: RegisterValue, taken: u128) -> Configuration {
        let fits = |&bit: &u32| holds(self.action(bit), value);
        let fitting = bits(self.busy & !taken).filter(fits);
        (value, fitting.fold(taken, |taken, bit| taken | 1 << bit))
    }

    fn action(&self, bit: u32) -> Action {
        self.operations[self.open[bit as usize].expect("a busy bit")].action
    }
}

/// Whether an operation that changes nothing can take effect at this value.
fn holds(action: Action, value: RegisterValue) -> bool {
    match action {
        Action::Read(seen) => seen == value,
        Action::Differs { from } => from != value,
        Action::Write(_) | Action::Cas { .. } => false,
    }
}

fn bits(mut set: u128) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let bit = set.trailing_zeros();
        (set != 0).then(|| {
            set &= set - 1;
            bit
        })
    })
}

/// Keeps the lower `used` count for `key`. Returns true if the entry is new or improved.
fn keep_least(configurations: &mut Configurations, key: Configuration, used: usize) -> bool {
    match configurations.entry(key) {
        Entry::Vacant(entry) => {
            entry.insert(used);
            true
        }
        Entry::Occupied(mut entry) => {
            let better = used < *entry.get();
            if better {
                entry.insert(used);
            }
            better
        }
    }
}
