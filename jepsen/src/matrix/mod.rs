//! Executes the standard runs in sequence and summarises them. Each run is a separate process, so a hang,
//! crash or memory exhaustion does not affect the others.

mod coverage;
mod effects;

use std::{
    fmt::Write as _,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tidewater_launcher::{PARENT_VARIABLE, wait_until};

use self::{
    coverage::{extra_run, rank, text},
    effects::{Effects, ineffective},
};
use crate::{
    checker::Rank,
    command::own_program,
    history::DecisionsOf,
    nemesis::Nemesis,
    report::{DECISIONS_FILE, Faults, TALLY_FILE, Tally, name, version},
    workload::Workload,
};

/// Time allowed beyond a run's length for start-up, healing, final reads and checking.
const OVERTIME: Duration = Duration::from_mins(10);
/// The length of a run that is added for a missed coverage minimum.
const EXTRA_RUN_LENGTH: Duration = Duration::from_secs(45);
/// File in each run's directory that captures its output.
const OUTPUT_FILE: &str = "said.txt";
/// File in the top directory that holds the overall summary.
const RESULTS_FILE: &str = "results.txt";

/// The sum of the parts in [`RUNS`].
const PARTS: u32 = 1250;
/// Each run with its part of the time.
const RUNS: [(Workload, Nemesis, u32); 31] = [
    (Workload::Registers, Nemesis::Everything, 40),
    (Workload::Shared, Nemesis::Everything, 35),
    (Workload::Sectors, Nemesis::Everything, 40),
    (Workload::Takeover, Nemesis::Everything, 40),
    (Workload::Append, Nemesis::Everything, 40),
    (Workload::Flush, Nemesis::Everything, 40),
    (Workload::Reshape, Nemesis::Everything, 35),
    (Workload::Gateway, Nemesis::Everything, 40),
    (Workload::Gateways, Nemesis::Everything, 40),
    (Workload::Handover, Nemesis::Everything, 40),
    (Workload::Database, Nemesis::Everything, 40),
    (Workload::Filesystem, Nemesis::Everything, 40),
    (Workload::Handover, Nemesis::LongPauses, 45),
    (Workload::Handover, Nemesis::DirectReads, 15),
    (Workload::Flush, Nemesis::PowerCutAll, 20),
    (Workload::Registers, Nemesis::WrongWrites, 25),
    (Workload::Registers, Nemesis::WrongRows, 25),
    (Workload::Reshape, Nemesis::Rot, 65),
    (Workload::Registers, Nemesis::Members, 55),
    (Workload::Shared, Nemesis::CutChunkserver, 20),
    (Workload::Management, Nemesis::Everything, 40),
    (Workload::Management, Nemesis::Kills, 25),
    (Workload::Gateways, Nemesis::Links, 25),
    (Workload::Reshape, Nemesis::SickDisks, 30),
    (Workload::Registers, Nemesis::Saturation, 20),
    (Workload::Gateway, Nemesis::Lasting, 55),
    (Workload::Reshape, Nemesis::LastingDisks, 45),
    (Workload::Gateway, Nemesis::TwoHosts, 20),
    (Workload::Shared, Nemesis::SickHosts, 30),
    (Workload::Takeover, Nemesis::LastingHosts, 140),
    (Workload::Gateway, Nemesis::LastingPairs, 80),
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
///
/// A slow machine covers less in the same time. While a coverage minimum is missed, or a kind of fault has had no effect
/// under its nemesis, runs are added for at most `spec.length` again. Every run counts towards the verdict.
pub fn matrix(spec: &MatrixSpec, mut print: impl FnMut(&str)) -> Rank {
    let begun = Instant::now();
    let mut sum = Tally::default();
    let mut table = HEAD.to_owned();
    let mut details = String::new();
    let mut decisions = DecisionsOf::default();
    let mut effects = Effects::default();
    print(&table);
    let extra_runs_max = spec.length.div_duration_f64(EXTRA_RUN_LENGTH) as usize;
    for number in 0..RUNS.len() + extra_runs_max {
        let (workload, nemesis, length) = match RUNS.get(number) {
            Some(&(workload, nemesis, part)) => (workload, nemesis, spec.length * part / PARTS),
            None => {
                match extra_run(&sum, decisions, number).or_else(|| repeated_run(&sum, &effects)) {
                    Some((workload, nemesis)) => (workload, nemesis, EXTRA_RUN_LENGTH),
                    None => break,
                }
            }
        };
        let run = Run {
            workload,
            nemesis,
            length,
            seed: spec.seed.wrapping_add(number as u64),
            directory: spec.folder.join(format!("{number:02}")),
        };
        let row = match run.run() {
            Ok(tally) => {
                let row = run.row(&tally);
                if tally.rank != Some(Rank::Valid) {
                    details += &run.captured();
                }
                effects.add(workload, nemesis, &tally);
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
    for fault in effects.missing() {
        sum.rank = sum.rank.max(Some(Rank::Unknown));
        writeln!(details, "no effect    {} under {}", fault.kind, name(&fault.nemesis))
            .expect("a string");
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

/// A run whose faults have yet to have an effect, or `None` if repeating it cannot change the verdict.
fn repeated_run(sum: &Tally, effects: &Effects) -> Option<(Workload, Nemesis)> {
    let fault = effects.missing().next()?;
    (sum.rank == Some(Rank::Valid)).then_some((fault.workload, fault.nemesis))
}

/// Header of the results table.
const HEAD: &str = "\
| run | operations | faults | showed | verdict |
| --- | ---: | ---: | ---: | --- |
";

impl std::fmt::Display for Run {
    /// Formats the arguments that repeat this run.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let workload = name(&self.workload);
        let nemesis = name(&self.nemesis);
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
        let out = File::create(&captured)?;
        let errors = File::options().append(true).open(&captured)?;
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
        let ineffective = ineffective(tally);
        let verdict = match tally.rank.unwrap_or(Rank::Unknown) {
            Rank::Valid if !ineffective.is_empty() => {
                format!("unknown: no effect of {}", ineffective.join(", "))
            }
            rank => rank.to_string(),
        };
        format!("| {self} | {} | {all} | {felt} | {verdict} |\n", tally.operations)
    }
}

fn read(directory: &Path) -> anyhow::Result<Tally> {
    Ok(serde_json::from_slice(&fs::read(directory.join(TALLY_FILE))?)?)
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn every_workload_runs_under_all_faults_and_time_shares_sum_to_one() {
        for workload in Workload::value_variants() {
            let meets =
                |run: &(Workload, Nemesis, u32)| (run.0, run.1) == (*workload, Nemesis::Everything);
            assert!(RUNS.iter().any(meets), "{workload:?}");
        }
        assert_eq!(RUNS.iter().map(|(_, _, part)| part).sum::<u32>(), PARTS);
    }
}
