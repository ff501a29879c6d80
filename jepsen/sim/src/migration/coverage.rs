//! Records which faults and rollbacks occurred in which migration states.

use std::{collections::BTreeSet, fmt};

/// The states of a running migration. The first [`REVERSIBLE`] allow a rollback.
pub(super) const STATES: [&str; 7] =
    ["planned", "copying", "verifying", "switching", "probation", "retiring", "rolling-back"];
pub(super) const REVERSIBLE: usize = 5;

pub(super) const FAULTS: [(Harm, Victim); 8] = [
    (Harm::Kill, Victim::Leader),
    (Harm::Partition, Victim::Source),
    (Harm::Kill, Victim::Destination),
    (Harm::Partition, Victim::Client),
    (Harm::Kill, Victim::Source),
    (Harm::Partition, Victim::Leader),
    (Harm::Kill, Victim::Client),
    (Harm::Partition, Victim::Destination),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Harm {
    Kill,
    Partition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Victim {
    Leader,
    Source,
    Destination,
    Client,
}

/// The migration scenarios that one or more runs have exercised.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Migrations that completed.
    pub done: u64,
    /// Migrations that were rolled back.
    pub rolled_back: u64,
    faults: BTreeSet<(&'static str, Harm, Victim)>,
    /// The states from which a rollback began.
    rollbacks: BTreeSet<&'static str>,
}

impl Coverage {
    pub(super) fn fault(&mut self, state: &'static str, harm: Harm, victim: Victim) {
        self.faults.insert((state, harm, victim));
    }

    pub(super) fn transition(&mut self, from: &'static str, to: &str) {
        self.done += u64::from(to == "done");
        self.rolled_back += u64::from(to == "rolled-back");
        self.rollbacks.extend((to == "rolling-back").then_some(from));
    }

    /// Adds the coverage of another run.
    pub fn merge(&mut self, other: &Self) {
        self.done += other.done;
        self.rolled_back += other.rolled_back;
        self.faults.extend(&other.faults);
        self.rollbacks.extend(&other.rollbacks);
    }

    /// Describes each fault or rollback that has not occurred in some state.
    pub fn missing(&self) -> Vec<String> {
        let all = STATES.into_iter().flat_map(|state| FAULTS.map(|(harm, on)| (state, harm, on)));
        let faults = all.filter(|fault| !self.faults.contains(fault));
        let rollbacks =
            STATES[..REVERSIBLE].iter().filter(|state| !self.rollbacks.contains(*state));
        faults
            .map(|(state, harm, victim)| format!("{harm:?} {victim:?} in {state}"))
            .chain(rollbacks.map(|state| format!("rollback in {state}")))
            .collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} migrations done, {} rolled back", self.done, self.rolled_back)
    }
}
