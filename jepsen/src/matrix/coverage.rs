//! The coverage that a valid verdict on the matrix requires, and the runs that make up for a shortfall.

use std::{collections::BTreeSet, fmt::Write as _};

use clap::ValueEnum as _;

use super::RUNS;
use crate::{
    checker::{CHECKERS, Rank},
    history::DecisionsOf,
    nemesis::{Nemesis, Reach},
    report::{Faults, Tally},
    run::targets,
    workload::Workload,
};

/// Minimum number of checked operations over all runs.
const OPERATIONS_MIN: usize = 500_000;
/// Minimum percentage of operations that modify data.
const CHANGES_MIN_PERCENT: usize = 50;
const BLOCKS_MIN: usize = 1000;
/// Minimum amount of data that is erasure-coded, in MiB.
const CODED_MIB_MIN: usize = 200;
/// Minimum number of planner decisions that hand over primaries, and of those that copy.
const DECISIONS_MIN: usize = 10;
const FAULTS_MIN: usize = 300;
const OF_A_KIND_MIN: usize = 10;
const TOTAL_POWER_CUTS_MIN: usize = 10;
const RACK_POWER_CUTS_MIN: usize = 5;
/// Minimum number of runs in which each checker must reach a verdict.
const JUDGED_MIN: usize = 2;

type Remedy = (Workload, Nemesis);

/// The worst verdict, and at best unknown if a coverage minimum was missed.
pub(super) fn rank(sum: &Tally, decisions: DecisionsOf) -> Rank {
    let worst = sum.rank.unwrap_or(Rank::Unknown);
    if totals(sum, decisions).iter().all(Total::is_reached) {
        worst
    } else {
        worst.max(Rank::Unknown)
    }
}

/// Every fault kind that the runs can inject, whether or not they got to it. The faults of `links`, `sick-disks`,
/// `sick-hosts`, `two-hosts` and the lasting nemeses take too long to have a minimum.
fn kinds() -> BTreeSet<&'static str> {
    let runs = RUNS.iter().filter(|(_, nemesis, _)| {
        !matches!(
            nemesis,
            Nemesis::Links
                | Nemesis::SickDisks
                | Nemesis::Lasting
                | Nemesis::LastingDisks
                | Nemesis::SickHosts
                | Nemesis::LastingHosts
                | Nemesis::LastingPairs
                | Nemesis::TwoHosts
        )
    });
    runs.flat_map(|(_, nemesis, _)| nemesis.kinds(Reach::ALL)).collect()
}

/// A run that aims at a missed minimum, or `None` if more runs cannot change the verdict. The minimums take turns by
/// `number`, so that one that is out of reach does not starve the others.
pub(super) fn extra_run(sum: &Tally, decisions: DecisionsOf, number: usize) -> Option<Remedy> {
    let missed = totals(sum, decisions).into_iter().filter(|total| !total.is_reached());
    let remedies: Vec<_> = missed.map(|total| total.remedy).collect::<Option<_>>()?;
    let is_open = sum.rank == Some(Rank::Valid) && sum.left_out.is_empty() && !remedies.is_empty();
    is_open.then(|| remedies[number % remedies.len()])
}

/// The run with the highest share of faults of this kind.
fn densest(kind: &str) -> Option<Remedy> {
    let profiles = Nemesis::value_variants().iter().copied();
    let usable = profiles.filter(|n| {
        !matches!(n, Nemesis::LyingDisks | Nemesis::LongPauses | Nemesis::DirectReads)
            && !n.has_lasting_host_faults()
    });
    // Only this workload's reads reliably reach the disk, and only a gateway can be cut off from half of the servers.
    let runs =
        usable.map(|n| (if n.needs_disks() { Workload::Reshape } else { Workload::Gateway }, n));
    let share = |&(workload, nemesis): &Remedy| nemesis.share_of(kind, targets(workload));
    runs.max_by(|a, b| share(a).total_cmp(&share(b)))
}

fn totals(sum: &Tally, decisions: DecisionsOf) -> Vec<Total> {
    use Nemesis::{Erasure, Migrations, PowerCut, PowerCutAll};
    let changes = 100 * sum.changes / sum.operations.max(1);
    let total =
        |name: &str, found, wanted, remedy| Total { name: name.to_owned(), found, wanted, remedy };
    let under = |nemesis| Some((Workload::Registers, nemesis));
    let writes = Some((Workload::Reshape, Nemesis::None));
    let mut totals = vec![
        total("operations checked", sum.operations, OPERATIONS_MIN, under(Nemesis::None)),
        total("writes and compares, %", changes, CHANGES_MIN_PERCENT, writes),
        total("blocks", sum.blocks, BLOCKS_MIN, under(Nemesis::None)),
        total("MiB erasure-coded", sum.coded_mib, CODED_MIB_MIN, under(Erasure)),
        total("planner handovers", decisions.handovers, DECISIONS_MIN, under(Migrations)),
        total("planner copies", decisions.copies, DECISIONS_MIN, under(Migrations)),
        total("faults that showed", sum.all_faults().felt, FAULTS_MIN, under(Nemesis::Everything)),
    ];
    let of_kind =
        |kind| total(&format!("  {kind}"), sum.of_kind(kind).felt, OF_A_KIND_MIN, densest(kind));
    totals.extend(kinds().into_iter().map(of_kind));
    let power_cuts = |name, upon, wanted, nemesis| {
        let of_it = sum.faults.get("power cut").and_then(|by_component| by_component.get(upon));
        total(name, of_it.map_or(0, |faults| faults.felt), wanted, under(nemesis))
    };
    totals.push(power_cuts(
        "power cuts of everything",
        "everything",
        TOTAL_POWER_CUTS_MIN,
        PowerCutAll,
    ));
    totals.push(power_cuts("power cuts of a rack", "several", RACK_POWER_CUTS_MIN, PowerCut));
    // The standard runs use every checker, so one is missing only if a run has failed.
    let judged = |checker: &str| sum.judged.get(checker).copied().unwrap_or(0);
    let by_checker =
        |name: &str| total(&format!("runs judged: {name}"), judged(name), JUDGED_MIN, None);
    totals.extend(CHECKERS.map(by_checker));
    totals
}

pub(super) fn text(sum: &Tally, decisions: DecisionsOf) -> String {
    let mut out = String::new();
    write_text(&mut out, sum, decisions).expect("writing to a string does not fail");
    out
}

fn write_text(out: &mut String, sum: &Tally, decisions: DecisionsOf) -> std::fmt::Result {
    writeln!(out, "\n{sum}")?;
    for total in totals(sum, decisions) {
        let missed = if total.is_reached() { "" } else { "  MISSED" };
        let Total { name, found, wanted, .. } = &total;
        writeln!(out, "{name:<28} {found:>9}  of at least {wanted}{missed}")?;
    }
    let Faults { all, felt, .. } = sum.all_faults();
    writeln!(out, "faults that did not show     {:>9}", all - felt)?;
    for (kind, why) in &sum.left_out {
        writeln!(out, "not covered  {kind} ({why})")?;
    }
    writeln!(out, "verdict      {}", rank(sum, decisions))
}

/// A coverage count and its required minimum.
struct Total {
    name: String,
    found: usize,
    wanted: usize,
    /// The run that raises the count fastest.
    remedy: Option<Remedy>,
}

impl Total {
    fn is_reached(&self) -> bool {
        self.found >= self.wanted
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Counts for one fault kind, of which `felt` had an observable effect.
    fn felt(felt: usize) -> BTreeMap<String, Faults> {
        let half =
            |upon: &str, felt| (upon.to_owned(), Faults { all: 40, felt, ..Faults::default() });
        [half("everything", felt - felt / 2), half("several", felt / 2)].into()
    }

    fn enough() -> Tally {
        Tally {
            operations: OPERATIONS_MIN,
            changes: OPERATIONS_MIN / 2,
            blocks: BLOCKS_MIN,
            coded_mib: CODED_MIB_MIN,
            faults: kinds().into_iter().map(|kind| (kind.to_owned(), felt(35))).collect(),
            judged: CHECKERS.map(|checker| (checker.to_owned(), JUDGED_MIN)).into(),
            rank: Some(Rank::Valid),
            ..Tally::default()
        }
    }

    #[test]
    fn runs_with_insufficient_coverage_are_not_valid() {
        let mut sum = enough();
        let decisions = DecisionsOf { handovers: DECISIONS_MIN, copies: DECISIONS_MIN };
        assert_eq!(rank(&sum, DecisionsOf { copies: 0, ..decisions }), Rank::Unknown);
        assert_eq!(rank(&sum, decisions), Rank::Valid, "{}", text(&sum, decisions));
        sum.faults.insert("pause".to_owned(), felt(OF_A_KIND_MIN - 1));
        assert_eq!(rank(&sum, decisions), Rank::Unknown);
        assert!(
            text(&sum, decisions).lines().any(|l| l.contains("pause") && l.ends_with("MISSED"))
        );
        sum.faults.insert("pause".to_owned(), felt(35));
        let led = sum.judged.remove("led");
        assert_eq!(rank(&sum, decisions), Rank::Unknown, "nobody looked who leads");
        sum.judged.extend(led.map(|runs| ("led".to_owned(), runs)));
        sum.changes -= 1 + OPERATIONS_MIN / 100;
        assert_eq!(rank(&sum, decisions), Rank::Unknown, "mostly reads");
        sum.rank = Some(Rank::Invalid);
        assert_eq!(rank(&sum, decisions), Rank::Invalid);
    }

    #[test]
    fn every_standard_and_extra_run_has_a_fault_target() {
        let standard = RUNS.map(|(workload, nemesis, _)| (workload, nemesis));
        let totals = totals(&Tally::default(), DecisionsOf::default());
        for (workload, nemesis) in totals.iter().filter_map(|total| total.remedy).chain(standard) {
            assert!(nemesis.can_harm(targets(workload)), "{nemesis:?} under {workload:?}");
        }
    }

    #[test]
    fn extra_runs_aim_at_missed_minimums_while_they_can_change_the_verdict() {
        let decisions = DecisionsOf { handovers: DECISIONS_MIN, copies: DECISIONS_MIN };
        assert_eq!(extra_run(&enough(), decisions, 0), None);
        for kind in kinds() {
            let mut sum = enough();
            sum.faults.insert(kind.to_owned(), felt(OF_A_KIND_MIN - 1));
            let (workload, nemesis) = extra_run(&sum, decisions, 0).expect(kind);
            let possible = nemesis.kinds(targets(workload));
            assert!(possible.contains(kind), "{nemesis:?} lacks {kind} under {workload:?}");
            sum.rank = Some(Rank::Invalid);
            assert_eq!(extra_run(&sum, decisions, 0), None);
        }
        let sum = Tally { coded_mib: 0, ..enough() };
        let decisions = DecisionsOf { handovers: 0, ..decisions };
        let turns = [0, 1].map(|number| extra_run(&sum, decisions, number).map(|run| run.1));
        assert_eq!(turns, [Some(Nemesis::Erasure), Some(Nemesis::Migrations)]);
    }
}
