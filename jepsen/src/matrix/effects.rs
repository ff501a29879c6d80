//! Tracks the kinds of fault that a nemesis injected without any effect.
//!
//! The coverage minimums sum over all runs, so they cannot show that the faults of one nemesis tested nothing.

use crate::{nemesis::Nemesis, report::Tally, workload::Workload};

/// A kind of fault that one run injected.
pub(super) struct Injected {
    pub(super) workload: Workload,
    pub(super) nemesis: Nemesis,
    pub(super) kind: String,
    had_effect: bool,
}

/// The faults of all runs so far.
#[derive(Default)]
pub(super) struct Effects(Vec<Injected>);

impl Effects {
    pub(super) fn add(&mut self, workload: Workload, nemesis: Nemesis, run: &Tally) {
        self.0.extend(run.faults.keys().map(|kind| {
            let had_effect = run.of_kind(kind).felt > 0;
            Injected { workload, nemesis, kind: kind.clone(), had_effect }
        }));
    }

    /// The kinds that have had no effect in any run of their nemesis.
    pub(super) fn missing(&self) -> impl Iterator<Item = &Injected> {
        self.0.iter().filter(|fault| {
            let mut effective = self.0.iter().filter(|other| other.had_effect);
            !effective.any(|other| other.nemesis == fault.nemesis && other.kind == fault.kind)
        })
    }
}

/// The kinds that had no effect in one run.
pub(super) fn ineffective(run: &Tally) -> Vec<&str> {
    run.faults.keys().map(String::as_str).filter(|kind| run.of_kind(kind).felt == 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Faults;

    fn run(kind: &str, felt: usize) -> Tally {
        let faults = [("chunkserver".to_owned(), Faults { all: 3, felt, ..Faults::default() })];
        Tally { faults: [(kind.to_owned(), faults.into())].into(), ..Tally::default() }
    }

    #[test]
    fn a_kind_of_fault_must_have_an_effect_under_each_nemesis_that_injects_it() {
        assert_eq!(ineffective(&run("cut", 0)), ["cut"]);
        assert!(ineffective(&run("cut", 1)).is_empty());

        let mut effects = Effects::default();
        effects.add(Workload::Gateway, Nemesis::Lasting, &run("cut", 0));
        effects.add(Workload::Gateway, Nemesis::Lasting, &run("loss", 3));
        effects.add(Workload::Gateway, Nemesis::Everything, &run("cut", 3));
        let missing: Vec<_> =
            effects.missing().map(|fault| (fault.nemesis, &*fault.kind)).collect();
        assert_eq!(missing, [(Nemesis::Lasting, "cut")]);

        effects.add(Workload::Gateway, Nemesis::Lasting, &run("cut", 1));
        assert_eq!(effects.missing().count(), 0);
    }
}
