//! Executes the standard runs in sequence and summarises them. Each run is a separate process, so a hang,
//! crash or memory exhaustion does not affect the others.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tidewater_cli::cluster::{PARENT_VARIABLE, wait_until};

use crate::{
    checker::{CHECKERS, Rank},
    command::own_program,
    history::DecisionsOf,
    nemesis::{Nemesis, Reach},
    report::{DECISIONS_FILE, Faults, TALLY_FILE, Tally, name, version},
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
/// Time allowed beyond a run's length for start-up, healing, final reads and checking.
const OVERTIME: Duration = Duration::from_mins(10);
/// File in each run's directory that captures its output.
const OUTPUT_FILE: &str = "said.txt";
/// File in the top directory that holds the overall summary.
const RESULTS_FILE: &str = "results.txt";

/// Each run with its part of the time, per mille.
const RUNS: [(Workload, Nemesis, u32); 21] = [
    (Workload::Registers, Nemesis::Everything, 55),
    (Workload::Shared, Nemesis::Everything, 55),
    (Workload::Sectors, Nemesis::Everything, 50),
    (Workload::Takeover, Nemesis::Everything, 50),
    (Workload::Append, Nemesis::Everything, 50),
    (Workload::Flush, Nemesis::Everything, 50),
    (Workload::Reshape, Nemesis::Everything, 55),
    (Workload::Gateway, Nemesis::Everything, 55),
    (Workload::Gateways, Nemesis::Everything, 55),
    (Workload::Handover, Nemesis::Everything, 50),
    (Workload::Database, Nemesis::Everything, 50),
    (Workload::Filesystem, Nemesis::Everything, 50),
    (Workload::Handover, Nemesis::LongPauses, 50),
    (Workload::Flush, Nemesis::PowerCutAll, 20),
    (Workload::Registers, Nemesis::WrongWrites, 25),
    (Workload::Registers, Nemesis::WrongRows, 25),
    (Workload::Reshape, Nemesis::Rot, 95),
    (Workload::Registers, Nemesis::Members, 75),
    (Workload::Shared, Nemesis::CutChunkserver, 20),
    (Workload::Management, Nemesis::Everything, 40),
    (Workload::Management, Nemesis::Kills, 25),
];

/// The standard runs.
#[derive(Clone, Debug)]
pub struct MatrixSpec {
    /// Approximate total duration.
    pub length: Duration,
    /// Seed of the first run, incremented for each later run.
    pub seed: u64,
    /// Output directory, with one subdirectory per run.
    pub folder: PathBuf,
}

/// One run of the matrix.
struct Run {
    workload: Workload,
    nemesis: Nemesis,
    length: Duration,
    seed: u64,
    directory: PathBuf,
}

/// Executes all runs, passes progress text to `print`, and returns the overall verdict.
pub fn matrix(spec: &MatrixSpec, mut print: impl FnMut(&str)) -> Rank {
    let begun = Instant::now();
    let (mut sum, mut table, mut details) = (Tally::default(), HEAD.to_owned(), String::new());
    let mut decisions = DecisionsOf::default();
    print(&table);
    for ((workload, nemesis, part), number) in RUNS.into_iter().zip(0..) {
        let run = Run {
            workload,
            nemesis,
            length: spec.length * part / 1000,
            seed: spec.seed.wrapping_add(number),
            directory: spec.folder.join(format!("{number:02}")),
        };
        let row = match run.run() {
            Ok(tally) => {
                let row = run.row(&tally);
                if tally.rank != Some(Rank::Valid) {
                    details += &run.captured();
                }
                sum.add(tally);
                let DecisionsOf { handovers, copies } = run.decisions();
                decisions.handovers += handovers;
                decisions.copies += copies;
                row
            }
            Err(error) => {
                sum.rank = sum.rank.max(Some(Rank::Unknown));
                details += &[format!("\n{run}: {error:#}\n"), run.captured()].concat();
                format!("| {run} | | | | unknown |\n")
            }
        };
        print(&row);
        table += &row;
    }
    let mut results = details + &text(&sum, decisions);
    let took = begun.elapsed().as_secs();
    writeln!(results, "took         {took} s, version {}", version()).expect("a string");
    print(&results);
    if let Err(error) = fs::write(spec.folder.join(RESULTS_FILE), table + &results) {
        print(&format!("{RESULTS_FILE}: {error}\n"));
    }
    rank(&sum, decisions)
}

/// Header of the results table.
const HEAD: &str = "\
| run | operations | faults | showed | verdict |
| --- | ---: | ---: | ---: | --- |
";

impl std::fmt::Display for Run {
    /// Formats the arguments that repeat this run.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (workload, nemesis) = (name(&self.workload), name(&self.nemesis));
        let seconds = self.length.as_secs();
        write!(
            f,
            "`--workload {workload} --nemesis {nemesis} --seconds {seconds} --seed {}`",
            self.seed
        )
    }
}

impl Run {
    /// Executes the run in a child process, which is killed on timeout.
    fn run(&self) -> anyhow::Result<Tally> {
        fs::create_dir_all(&self.directory)?;
        // Truncate any stale tally, so that it cannot count for a failed run.
        File::create(self.directory.join(TALLY_FILE))?;
        let captured = self.directory.join(OUTPUT_FILE);
        let (out, errors) =
            (File::create(&captured)?, File::options().append(true).open(&captured)?);
        let mut child = Command::new(own_program()?)
            .arg("run")
            .args(["--workload", &name(&self.workload), "--nemesis", &name(&self.nemesis)])
            .args(["--seconds", &self.length.as_secs().to_string()])
            .args(["--seed", &self.seed.to_string()])
            .arg("--dir")
            .arg(&self.directory)
            .env(PARENT_VARIABLE, std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(errors)
            .spawn()?;
        let ended = wait_until("a run to end", self.length + OVERTIME, || match child.try_wait() {
            Ok(None) => Err("still running".to_owned()),
            ended => Ok(ended),
        });
        if ended.is_err() {
            child.kill()?;
            child.wait()?;
        }
        ended??;
        read(&self.directory).context("the run did not finish")
    }

    fn decisions(&self) -> DecisionsOf {
        let text = fs::read_to_string(self.directory.join(DECISIONS_FILE)).unwrap_or_default();
        DecisionsOf::read(&text).unwrap_or_default()
    }

    /// The run's captured output.
    fn captured(&self) -> String {
        let captured = fs::read(self.directory.join(OUTPUT_FILE)).unwrap_or_default();
        format!("\n{}", String::from_utf8_lossy(&captured))
    }

    fn row(&self, tally: &Tally) -> String {
        let Faults { all, felt, .. } = tally.all_faults();
        let rank = tally.rank.unwrap_or(Rank::Unknown);
        format!("| {self} | {} | {all} | {felt} | {rank} |\n", tally.operations)
    }
}

fn read(directory: &Path) -> anyhow::Result<Tally> {
    Ok(serde_json::from_slice(&fs::read(directory.join(TALLY_FILE))?)?)
}

/// The worst verdict, and at best unknown if a coverage minimum was missed.
fn rank(sum: &Tally, decisions: DecisionsOf) -> Rank {
    let worst = sum.rank.unwrap_or(Rank::Unknown);
    if totals(sum, decisions).iter().all(Total::is_reached) {
        worst
    } else {
        worst.max(Rank::Unknown)
    }
}

/// Every fault kind that the runs can inject, whether or not they got to it.
fn kinds() -> BTreeSet<&'static str> {
    RUNS.iter().flat_map(|(_, nemesis, _)| nemesis.kinds(Reach::ALL)).collect()
}

fn totals(sum: &Tally, decisions: DecisionsOf) -> Vec<Total> {
    let changes = 100 * sum.changes / sum.operations.max(1);
    let total = |name: &str, found, wanted| Total { name: name.to_owned(), found, wanted };
    let mut totals = vec![
        total("operations checked", sum.operations, OPERATIONS_MIN),
        total("writes and compares, %", changes, CHANGES_MIN_PERCENT),
        total("blocks", sum.blocks, BLOCKS_MIN),
        total("MiB erasure-coded", sum.coded_mib, CODED_MIB_MIN),
        total("planner handovers", decisions.handovers, DECISIONS_MIN),
        total("planner copies", decisions.copies, DECISIONS_MIN),
        total("faults that showed", sum.all_faults().felt, FAULTS_MIN),
    ];
    let of_kind = |kind| total(&format!("  {kind}"), sum.of_kind(kind).felt, OF_A_KIND_MIN);
    totals.extend(kinds().into_iter().map(of_kind));
    let power_cuts = |upon| {
        let of_it = sum.faults.get("power cut").and_then(|by_component| by_component.get(upon));
        of_it.map_or(0, |faults| faults.felt)
    };
    totals.push(total("power cuts of everything", power_cuts("everything"), TOTAL_POWER_CUTS_MIN));
    totals.push(total("power cuts of a rack", power_cuts("several"), RACK_POWER_CUTS_MIN));
    let judged = |checker: &str| sum.judged.get(checker).copied().unwrap_or(0);
    let by_checker = |name: &str| total(&format!("runs judged: {name}"), judged(name), JUDGED_MIN);
    totals.extend(CHECKERS.map(by_checker));
    totals
}

fn text(sum: &Tally, decisions: DecisionsOf) -> String {
    let mut out = String::new();
    write_text(&mut out, sum, decisions).expect("writing to a string does not fail");
    out
}

fn write_text(out: &mut String, sum: &Tally, decisions: DecisionsOf) -> std::fmt::Result {
    writeln!(out, "\n{sum}")?;
    for total in totals(sum, decisions) {
        let missed = if total.is_reached() { "" } else { "  MISSED" };
        let Total { name, found, wanted } = &total;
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
}

impl Total {
    fn is_reached(&self) -> bool {
        self.found >= self.wanted
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::ValueEnum as _;

    use super::*;

    /// Counts for one fault kind, of which `felt` had an observable effect.
    fn felt(felt: usize) -> BTreeMap<String, Faults> {
        let half =
            |upon: &str, felt| (upon.to_owned(), Faults { all: 40, felt, ..Faults::default() });
        [half("everything", felt - felt / 2), half("several", felt / 2)].into()
    }

    #[test]
    fn runs_that_show_too_little_are_not_found_valid() {
        let mut sum = Tally {
            operations: OPERATIONS_MIN,
            changes: OPERATIONS_MIN / 2,
            blocks: BLOCKS_MIN,
            coded_mib: CODED_MIB_MIN,
            faults: kinds().into_iter().map(|kind| (kind.to_owned(), felt(35))).collect(),
            judged: CHECKERS.map(|checker| (checker.to_owned(), JUDGED_MIN)).into(),
            rank: Some(Rank::Valid),
            ..Tally::default()
        };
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
    fn every_workload_meets_everything_and_the_parts_make_a_whole() {
        for workload in Workload::value_variants() {
            let meets =
                |run: &(Workload, Nemesis, u32)| (run.0, run.1) == (*workload, Nemesis::Everything);
            assert!(RUNS.iter().any(meets), "{workload:?}");
        }
        assert_eq!(RUNS.iter().map(|(_, _, part)| part).sum::<u32>(), 1000);
    }
}
