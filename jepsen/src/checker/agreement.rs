//! Checks that meta nodes, and the members of a segment, have the same state after applying the same entries.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use super::{CheckVerdict, Claim, Undecided, Violation};
use crate::history::{ContentOf, Event, Op, StateOf, noted};

/// Checks the states of meta nodes, at each index of their log.
pub fn agreed(events: &[Event]) -> CheckVerdict {
    let states = noted(events, Op::State, StateOf::read);
    same(states, |of| (of.index, of.node.clone(), of.hash.clone()), Claim::StatesDiffer)
}

/// Checks that the members of each segment hold identical data after writes have stopped.
pub fn alike(events: &[Event]) -> CheckVerdict {
    let contents = noted(events, Op::Content, ContentOf::read);
    same(contents, |of| (of.segment.clone(), of.server, of.sum), Claim::CopiesDiffer)
}

/// Checks that observations agree. `parts` returns an observation's subject, holder and state. Subjects with
/// fewer than two holders are ignored.
fn same<N: Display, O: Ord, W: Ord, S: Ord>(
    notes: impl Iterator<Item = N>,
    parts: impl Fn(&N) -> (O, W, S),
    claim: Claim,
) -> CheckVerdict {
    let mut all: BTreeMap<O, (BTreeSet<W>, BTreeMap<S, N>)> = BTreeMap::new();
    for note in notes {
        let (of, who, state) = parts(&note);
        let (whose, found) = all.entry(of).or_default();
        whose.insert(who);
        found.insert(state, note);
    }
    all.retain(|_, (whose, _)| whose.len() > 1);
    if all.is_empty() {
        return CheckVerdict::Unknown(Undecided::Nothing);
    }
    let found = all.values().map(|(_, found)| found).filter(|found| found.len() > 1);
    CheckVerdict::of(found.map(|found| Violation::noted(claim, found.values())).collect())
}
