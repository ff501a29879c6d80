//! Checks that data directories are intact and that servers start on them, unless a fault damaged them.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{Claim, Undecided, Verdict, Violation};
use crate::history::{Event, Op, StoreOf, noted};

/// Checks the verification result of each data directory.
pub fn stored(events: &[Event]) -> Verdict {
    let stores = noted(events, Op::Store, StoreOf::read);
    let stores: Vec<_> = stores.filter(|store| !store.damaged).collect();
    if stores.is_empty() {
        return Verdict::Unknown(Undecided::Nothing);
    }
    let found = stores.iter().filter(|store| store.findings > 0);
    Verdict::of(found.map(|store| Violation::noted(Claim::BadStore, [store])).collect())
}
