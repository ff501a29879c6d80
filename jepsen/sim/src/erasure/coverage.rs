//! Counts the erasure-coding scenarios that runs have exercised.

use std::{collections::BTreeMap, fmt};

/// Something that a run with erasure coding should exercise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scenario {
    Built,
    /// A base became ready while chunks referred to an older one.
    Recoded,
    Abandoned,
    Retired,
    FragmentRebuilt,
    FragmentsCorrupted,
    FragmentsLost,
    /// A fragment was harmed while another one of its base was not yet repaired.
    SecondLoss,
    /// A client operation began on a coded chunk. So do the next four.
    Read,
    /// The chunk's own fragment was lost, corrupt or on a stopped server.
    DegradedRead,
    Write,
    Compare,
    Discard,
    FaultWhileBuilding,
    FaultWhileReady,
    FaultWhileDraining,
    FaultWhileRebuilding,
    /// A replica joined a set that had coded chunks.
    Joined,
    Purged,
}

const ALL: [Scenario; 19] = [
    Scenario::Built,
    Scenario::Recoded,
    Scenario::Abandoned,
    Scenario::Retired,
    Scenario::FragmentRebuilt,
    Scenario::FragmentsCorrupted,
    Scenario::FragmentsLost,
    Scenario::SecondLoss,
    Scenario::Read,
    Scenario::DegradedRead,
    Scenario::Write,
    Scenario::Compare,
    Scenario::Discard,
    Scenario::FaultWhileBuilding,
    Scenario::FaultWhileReady,
    Scenario::FaultWhileDraining,
    Scenario::FaultWhileRebuilding,
    Scenario::Joined,
    Scenario::Purged,
];

/// How often each erasure-coding scenario has occurred.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CodingCoverage(BTreeMap<Scenario, u64>);

impl CodingCoverage {
    pub(crate) fn count(&mut self, scenario: Scenario) {
        *self.0.entry(scenario).or_default() += 1;
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        for (&scenario, count) in &other.0 {
            *self.0.entry(scenario).or_default() += count;
        }
    }

    /// Number of bases that became ready.
    pub fn bases_built(&self) -> u64 {
        self.0.get(&Scenario::Built).copied().unwrap_or_default()
    }

    /// Names the scenarios that never occurred.
    pub fn missing(&self) -> Vec<String> {
        let missing = ALL.iter().filter(|scenario| !self.0.contains_key(scenario));
        missing.map(|scenario| format!("{scenario:?}")).collect()
    }
}

impl fmt::Display for CodingCoverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "erasure coding: {:?}", self.0)
    }
}
