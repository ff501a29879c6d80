//! Checks that data directories are intact and that servers start on them, unless a fault damaged them.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{CheckVerdict, Claim, Undecided, Violation};
use crate::history::{Event, Op, StoreOf, noted};

/// Checks the verification result of each data directory.
pub fn stored(events: &[Event]) -> CheckVerdict {
    let stores = noted(events, Op::Store, StoreOf::read);
    let stores: Vec<_> = stores.filter(|store| !store.damaged).collect();
    if stores.is_empty() {
        return CheckVerdict::Unknown(Undecided::Nothing);
    }
    let found = stores.iter().filter(|store| store.findings > 0);
    CheckVerdict::of(found.map(|store| Violation::noted(Claim::BadStore, [store])).collect())
}
