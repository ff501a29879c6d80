//! Run statistics that can be summed to check the coverage of the standard runs.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use super::{blocks, changes, operations};
use crate::{checker::Rank, history::CodedOf, run::Outcome};

/// Name of the statistics file in a run's directory.
pub(crate) const TALLY_FILE: &str = "tally.json";
/// Name of the file that counts the planner's decisions.
pub(crate) const DECISIONS_FILE: &str = "decisions.txt";

/// Numbers of one run, or of several.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Tally {
    /// Operations that were judged.
    pub operations: usize,
    /// Checked operations that modified data.
    pub changes: usize,
    /// Registers that were used.
    pub blocks: usize,
    /// Data that was erasure-coded, in MiB.
    #[serde(default)]
    pub coded_mib: usize,
    /// Faults by kind and target component.
    pub faults: BTreeMap<String, BTreeMap<String, Faults>>,
    /// Kinds of faults that the machine did not allow, and why.
    pub left_out: BTreeMap<String, String>,
    /// Runs in which each checker had something to judge.
    #[serde(default)]
    pub judged: BTreeMap<String, usize>,
    /// The worst verdict on what clients saw.
    pub rank: Option<Rank>,
}

/// Faults of one kind upon one kind of process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Faults {
    /// Number of faults injected.
    pub all: usize,
    /// Number of faults with an observable effect.
    pub felt: usize,
    /// Longest interval without a successful operation during a fault, in nanoseconds.
    pub gap: u64,
    /// Longest recovery time after a fault, in nanoseconds.
    #[serde(default)]
    pub back: u64,
}

impl Tally {
    /// Computes the statistics of one run.
    pub fn of(outcome: &Outcome) -> Self {
        let mut faults: BTreeMap<String, BTreeMap<String, Faults>> = BTreeMap::new();
        for bite in &outcome.bites {
            let of_kind = faults.entry(bite.kind().to_owned()).or_default();
            let felt = usize::from(bite.bit());
            let one = Faults { all: 1, felt, gap: bite.gap, back: bite.back };
            of_kind.entry(bite.component().to_owned()).or_default().add(one);
        }
        let judged = outcome.verdicts.iter().filter(|(_, verdict)| verdict.rank() != Rank::Unknown);
        let left_out = outcome.left_out.iter();
        let left_out = left_out
            .flat_map(|out| out.kinds.iter().map(|kind| ((*kind).to_owned(), out.why.clone())));
        Self {
            operations: operations(outcome),
            changes: changes(outcome),
            blocks: blocks(outcome),
            coded_mib: CodedOf::last(&outcome.events).coded_mib as usize,
            faults,
            left_out: left_out.collect(),
            judged: judged.map(|(checker, _)| ((*checker).to_owned(), 1)).collect(),
            // The matrix checks the effects of the faults itself, because another run can make up for them.
            rank: Some(outcome.judged()),
        }
    }

    /// Adds another run.
    pub fn add(&mut self, other: Self) {
        self.operations += other.operations;
        self.changes += other.changes;
        self.blocks += other.blocks;
        self.coded_mib += other.coded_mib;
        for (kind, by_component) in other.faults {
            let of_kind = self.faults.entry(kind).or_default();
            for (component, faults) in by_component {
                of_kind.entry(component).or_default().add(faults);
            }
        }
        self.left_out.extend(other.left_out);
        for (checker, runs) in other.judged {
            *self.judged.entry(checker).or_default() += runs;
        }
        self.rank = self.rank.max(other.rank);
    }

    /// Totals for one fault kind over all components.
    pub fn of_kind(&self, kind: &str) -> Faults {
        let mut sum = Faults::default();
        self.faults.get(kind).into_iter().flat_map(BTreeMap::values).for_each(|one| sum.add(*one));
        sum
    }

    /// All faults.
    pub fn all_faults(&self) -> Faults {
        let mut sum = Faults::default();
        self.faults.keys().for_each(|kind| sum.add(self.of_kind(kind)));
        sum
    }
}

impl Faults {
    fn add(&mut self, other: Self) {
        self.all += other.all;
        self.felt += other.felt;
        self.gap = self.gap.max(other.gap);
        self.back = self.back.max(other.back);
    }
}

/// The faults as a table of Markdown.
impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| fault | upon | done | showed | longest without an operation | after its end |"
        )?;
        writeln!(f, "| --- | --- | ---: | ---: | ---: | ---: |")?;
        for (kind, by_component) in &self.faults {
            for (component, Faults { all, felt, gap, back }) in by_component {
                let [gap, back] = [gap, back].map(|ns| *ns as f64 / 1e9);
                writeln!(
                    f,
                    "| {kind} | {component} | {all} | {felt} | {gap:.1} s | {back:.1} s |"
                )?;
            }
        }
        Ok(())
    }
}
