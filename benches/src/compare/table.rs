//! Ratios between the runs of two stores, their verdicts, and the Markdown table that shows them.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fmt;

use crate::{
    fio::Job,
    number::{median, shown},
    table::{
        self,
        Column::{Left, Right},
        row,
    },
    targets::{Verdict, at_least, at_most},
};

/// Bounds on the ratios of a job. Throughput has a lower bound, and the others have upper bounds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Goals {
    pub(super) throughput: Option<f64>,
    pub(super) p99: Option<f64>,
    /// Applies to server CPU and to bytes on disk.
    pub(super) costs: Option<f64>,
}

impl Goals {
    pub(super) fn throughput(least: f64) -> Self {
        Self { throughput: Some(least), ..Self::default() }
    }

    /// Throughput may fall to `share`, and every other figure may rise by the same percentage.
    pub(super) fn keeping(share: f64) -> Self {
        let most = Some(2.0 - share);
        Self { throughput: Some(share), p99: most, costs: most }
    }
}

/// One figure of the measured store and of its reference.
#[derive(Clone, Copy, Debug)]
struct Ratio(f64, f64);

impl Ratio {
    /// The ratio of medians, or `None` if a run lacks the figure.
    fn of(ours: &[Job], theirs: &[Job], figure: impl Fn(&Job) -> Option<f64>) -> Option<Self> {
        let middle =
            |runs: &[Job]| runs.iter().map(&figure).collect::<Option<Vec<_>>>().map(median);
        Some(Self(middle(ours)?, middle(theirs)?))
    }

    fn value(self) -> f64 {
        self.0 / self.1
    }
}

fn cell(ratio: Option<Ratio>) -> String {
    let text =
        |ratio: Ratio| format!("{:.2} ({} / {})", ratio.value(), shown(ratio.0), shown(ratio.1));
    ratio.map_or_else(|| "-".to_owned(), text)
}

/// One job on two stores.
#[derive(Clone, Debug)]
pub(super) struct Pair {
    name: String,
    goals: Goals,
    iops: Option<Ratio>,
    /// Lowest and highest throughput ratio within one round.
    range: (f64, f64),
    /// For a mixed job, that of reads or writes, whichever is worse.
    p99_us: Option<Ratio>,
    cpu_us: Option<Ratio>,
    disk_kib: Option<Ratio>,
}

impl Pair {
    /// Compares runs that are listed by round.
    pub(super) fn new(name: &str, ours: &[Job], theirs: &[Job], goals: Goals) -> Self {
        let p99 = |side: usize| Ratio::of(ours, theirs, |job| Some(job.latency_us.get(side)?[1]));
        let rounds = || ours.iter().zip(theirs).map(|(a, b)| a.iops / b.iops);
        Self {
            name: name.to_owned(),
            goals,
            iops: Ratio::of(ours, theirs, |job| Some(job.iops)),
            range: (rounds().fold(f64::INFINITY, f64::min), rounds().fold(0.0, f64::max)),
            p99_us: (0..2).filter_map(p99).max_by(|a, b| a.value().total_cmp(&b.value())),
            cpu_us: Ratio::of(ours, theirs, |job| Some(job.cpu_servers * 1e3)),
            disk_kib: Ratio::of(ours, theirs, |job| job.disk_kib_per_write),
        }
    }

    /// Drops CPU and disk figures, for a job that shared the servers with another.
    pub(super) fn without_costs(self) -> Self {
        Self { cpu_us: None, disk_kib: None, ..self }
    }

    /// Each figure that has a goal, with its ratio, bound and verdict.
    fn verdicts(&self) -> impl Iterator<Item = (&'static str, f64, f64, Verdict)> {
        type Judge = fn(f64, f64) -> Verdict;
        let figures: [(_, _, _, Judge); 4] = [
            ("throughput", self.iops, self.goals.throughput, at_least),
            ("p99", self.p99_us, self.goals.p99, at_most),
            ("CPU", self.cpu_us, self.goals.costs, at_most),
            ("disk", self.disk_kib, self.goals.costs, at_most),
        ];
        figures.into_iter().filter_map(|(figure, ratio, bound, judge)| {
            let (ratio, bound) = (ratio?.value(), bound?);
            Some((figure, ratio, bound, judge(ratio, bound)))
        })
    }

    fn verdict(&self) -> String {
        let missed = self.verdicts().filter(|(.., verdict)| *verdict != Verdict::Met);
        let missed: Vec<_> = missed.map(|(figure, ..)| figure).collect();
        match (self.verdicts().next(), missed.is_empty()) {
            (None, _) => "-".to_owned(),
            (Some(_), true) => "met".to_owned(),
            (Some(_), false) => format!("missed: {}", missed.join(", ")),
        }
    }
}

/// A table of ratios.
#[derive(Clone, Debug)]
pub struct Comparison {
    title: &'static str,
    note: String,
    pairs: Vec<Pair>,
}

impl Comparison {
    pub(super) fn new(title: &'static str, note: String) -> Self {
        Self { title, note, pairs: Vec::new() }
    }

    pub(super) fn push(&mut self, pair: Pair) {
        self.pairs.push(pair);
    }

    /// Each missed target as name, ratio, target and share of the target.
    pub(crate) fn missed(&self) -> Vec<[String; 4]> {
        let mut missed = Vec::new();
        for pair in &self.pairs {
            for (figure, ratio, bound, verdict) in pair.verdicts() {
                if let Verdict::Missed(share) = verdict {
                    let name = format!("{}, {}: {figure}", self.title, pair.name);
                    let [ratio, bound, share] = [ratio, bound, share].map(|x| format!("{x:.2}"));
                    missed.push([name, ratio, bound, share]);
                }
            }
        }
        missed
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n## {}\n\n{}\n", self.title, self.note)?;
        writeln!(
            f,
            "{}",
            table::header(&[
                Left("job"),
                Right("throughput (IOPS)"),
                Right("range"),
                Right("target"),
                Right("p99 (us)"),
                Right("server CPU (us per operation)"),
                Right("disk (KiB per write)"),
                Left("verdict")
            ])
        )?;
        self.pairs.iter().try_for_each(|pair| {
            let [iops, p99, cpu, disk] =
                [pair.iops, pair.p99_us, pair.cpu_us, pair.disk_kib].map(cell);
            let (name, (low, high), verdict) = (&pair.name, pair.range, pair.verdict());
            let target = pair.goals.throughput.map_or_else(|| "-".to_owned(), |t| t.to_string());
            writeln!(
                f,
                "{}",
                row![name, iops, format!("{low:.2} to {high:.2}"), target, p99, cpu, disk, verdict]
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(iops: f64, p99_us: &[f64], cpu_servers: f64, disk_kib_per_write: Option<f64>) -> Job {
        let latency_us = p99_us.iter().map(|&p99| [1.0, p99, 1e6]).collect();
        Job { iops, latency_us, cpu_servers, disk_kib_per_write, ..Job::default() }
    }

    fn table(ours: &[Job], theirs: &[Job], goals: Goals) -> Comparison {
        let mut table = Comparison::new("A / B", String::new());
        table.push(Pair::new("job", ours, theirs, goals));
        table
    }

    #[test]
    fn a_row_has_ratios_of_medians_and_the_worse_p99_of_a_mix() {
        let ours = [900.0, 300.0, 600.0].map(|iops| run(iops, &[100.0, 900.0], 0.1, Some(30.0)));
        let theirs = [100.0, 300.0, 200.0].map(|iops| run(iops, &[400.0, 600.0], 0.4, Some(20.0)));
        let table = table(&ours, &theirs, Goals { p99: Some(1.0), ..Goals::throughput(2.5) });
        let row = "| job | 3.00 (600 / 200) | 1.00 to 9.00 | 2.5 | 1.50 (900 / 600) | 0.25 (100 / 400) | \
                   1.50 (30.0 / 20.0) | missed: p99 |";
        assert_eq!(table.to_string().lines().last(), Some(row));
        assert_eq!(table.missed(), [["A / B, job: p99", "1.50", "1.00", "1.50"]]);
    }

    #[test]
    fn only_a_loss_of_more_than_a_tenth_is_flagged() {
        let released = [run(1_000.0, &[100.0], 1.0, Some(10.0))];
        let verdict = |ours| table(&[ours], &released, Goals::keeping(0.9)).pairs[0].verdict();
        assert_eq!(verdict(run(910.0, &[109.0], 1.09, Some(10.9))), "met");
        assert_eq!(verdict(run(890.0, &[50.0], 0.5, Some(5.0))), "missed: throughput");
        assert_eq!(verdict(run(2e3, &[111.0], 1.11, Some(11.1))), "missed: p99, CPU, disk");
    }

    #[test]
    fn a_read_job_without_a_target_has_neither_disk_bytes_nor_a_verdict() {
        let reads = [run(10.0, &[5.0], 1.0, None)];
        assert!(table(&reads, &reads, Goals::default()).to_string().ends_with("| - | - |\n"));
    }
}
