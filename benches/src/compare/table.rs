//! Ratios between the runs of two stores, the targets that they miss, and the Markdown table that shows them.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{cmp::Ordering, fmt};

use super::turn::Turn;
use crate::{
    fio::Job,
    number::{median, shown},
    table::{
        self,
        Column::{Left, Right},
        row,
    },
    targets::{TargetOutcome, at_least, at_most},
};

/// Bounds on the ratios of a job. Throughput has a lower bound, and the others have upper bounds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Goals {
    pub(super) throughput: Option<f64>,
    pub(super) p99: Option<f64>,
    pub(super) cpu: Option<f64>,
    pub(super) disk: Option<f64>,
}

impl Goals {
    pub(super) fn throughput(least: f64) -> Self {
        Self { throughput: Some(least), ..Self::default() }
    }

    /// Throughput may fall to `share`, and every other figure may rise by the same percentage.
    pub(super) fn keeping(share: f64) -> Self {
        let most = Some(2.0 - share);
        Self { throughput: Some(share), p99: most, cpu: most, disk: most }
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

/// The ratio and both figures. A ratio on the `losing` side of 1.00 is bold.
fn cell(ratio: Option<Ratio>, losing: Ordering) -> String {
    let Some(ratio) = ratio else { return String::new() };
    let is_loss = ((ratio.value() * 100.0).round() as u64).cmp(&100) == losing;
    let bold = if is_loss { "**" } else { "" };
    format!("{bold}{:.2}{bold} ({} / {})", ratio.value(), shown(ratio.0), shown(ratio.1))
}

/// One job on two stores.
#[derive(Clone, Debug)]
pub(super) struct Pair {
    name: String,
    goals: Goals,
    iops: Option<Ratio>,
    /// Lowest and highest throughput ratio within one round.
    range: (f64, f64),
    /// The ratio of p99 latencies. A mixed job uses the read ratio or the write ratio, whichever is worse.
    p99_us: Option<Ratio>,
    /// Includes the load generator, because other stores run their client inside fio.
    cpu_us: Option<Ratio>,
    disk_kib: Option<Ratio>,
    memory_mib: Option<Ratio>,
}

impl Pair {
    /// Compares two stores' runs, each listed in round order. The figures include the work that a store deferred.
    pub(super) fn new(name: &str, ours: &[Turn], theirs: &[Turn], goals: Goals) -> Self {
        let charged =
            [ours, theirs].map(|turns| turns.iter().map(Turn::charged).collect::<Vec<_>>());
        let [ours, theirs] = &charged;
        let p99 = |side: usize| Ratio::of(ours, theirs, |job| Some(job.latency_us.get(side)?[1]));
        let rounds = || ours.iter().zip(theirs).map(|(a, b)| a.iops / b.iops);
        Self {
            name: name.to_owned(),
            goals,
            iops: Ratio::of(ours, theirs, |job| Some(job.iops)),
            range: (rounds().fold(f64::INFINITY, f64::min), rounds().fold(0.0, f64::max)),
            p99_us: (0..2).filter_map(p99).max_by(|a, b| a.value().total_cmp(&b.value())),
            cpu_us: Ratio::of(ours, theirs, |job| Some(job.cpu() * 1e3)),
            disk_kib: Ratio::of(ours, theirs, |job| job.disk_kib_per_write),
            memory_mib: Ratio::of(ours, theirs, |job| Some(job.memory_mib)),
        }
    }

    /// Drops CPU and disk figures, for a job that shared the servers with another.
    pub(super) fn without_costs(self) -> Self {
        Self { cpu_us: None, disk_kib: None, ..self }
    }

    /// Each figure that has a goal, with its ratio, bound and verdict.
    fn verdicts(&self) -> impl Iterator<Item = (&'static str, f64, f64, TargetOutcome)> {
        type Judge = fn(f64, f64) -> TargetOutcome;
        let figures: [(_, _, _, Judge); 4] = [
            ("throughput", self.iops, self.goals.throughput, at_least),
            ("p99", self.p99_us, self.goals.p99, at_most),
            ("CPU", self.cpu_us, self.goals.cpu, at_most),
            ("disk", self.disk_kib, self.goals.disk, at_most),
        ];
        figures.into_iter().filter_map(|(figure, ratio, bound, judge)| {
            let ratio = ratio?.value();
            let bound = bound?;
            Some((figure, ratio, bound, judge(ratio, bound)))
        })
    }

    fn line(&self) -> String {
        let [p99, cpu, disk, memory] = [self.p99_us, self.cpu_us, self.disk_kib, self.memory_mib]
            .map(|cost| cell(cost, Ordering::Greater));
        let iops = cell(self.iops, Ordering::Less);
        let (low, high) = self.range;
        row![self.name, iops, format!("{low:.2} to {high:.2}"), p99, cpu, disk, memory]
    }
}

/// A table of a comparison.
#[derive(Clone, Debug)]
pub struct Comparison {
    title: String,
    note: String,
    header: String,
    lines: Vec<String>,
    /// The figures behind the lines of a table of ratios.
    pairs: Vec<Pair>,
}

impl Comparison {
    /// An empty table of ratios.
    pub(super) fn new(title: &str, note: String) -> Self {
        let header = table::header(&[
            Left("job"),
            Right("throughput (IOPS)"),
            Right("range"),
            Right("p99 (us)"),
            Right("CPU with client (us per request)"),
            Right("disk (KiB per write)"),
            Right("server memory (MiB)"),
        ]);
        Self::listing(title, note, header)
    }

    /// An empty table with other columns.
    pub(super) fn listing(title: &str, note: String, header: String) -> Self {
        Self { title: title.to_owned(), note, header, lines: Vec::new(), pairs: Vec::new() }
    }

    pub(super) fn push(&mut self, pair: Pair) {
        self.lines.push(pair.line());
        self.pairs.push(pair);
    }

    /// Adds the geometric mean of the throughput ratios, if the table has several jobs.
    pub(super) fn push_geometric_mean(&mut self) {
        let ratios: Vec<_> =
            self.pairs.iter().filter_map(|pair| pair.iops).map(Ratio::value).collect();
        let jobs = ratios.len();
        if jobs > 1 {
            let mean = ratios.iter().product::<f64>().powf(1.0 / jobs as f64);
            let name = format!("geometric mean of {jobs} jobs");
            self.lines.push(row![name, format!("{mean:.2}"), "", "", "", "", ""]);
        }
    }

    pub(super) fn push_line(&mut self, line: String) {
        self.lines.push(line);
    }

    /// The title, the header and the last `count` lines, to show progress.
    pub(super) fn latest(&self, count: usize) -> String {
        let lines = self.lines[self.lines.len().saturating_sub(count)..].join("\n");
        format!("{}\n{}\n{lines}\n", self.title, self.header)
    }

    /// Returns each missed target as four cells: name, measured ratio, target, and the ratio divided by the target.
    pub(crate) fn missed(&self) -> Vec<[String; 4]> {
        let mut missed = Vec::new();
        for pair in &self.pairs {
            for (figure, ratio, bound, verdict) in pair.verdicts() {
                if let TargetOutcome::Missed(share) = verdict {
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
        writeln!(f, "\n## {}\n\n{}\n\n{}", self.title, self.note, self.header)?;
        self.lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(iops: f64, p99_us: &[f64], cpu_servers: f64, disk_kib_per_write: Option<f64>) -> Turn {
        let latency_us = p99_us.iter().map(|&p99| [1.0, p99, 1e6]).collect();
        let job = Job {
            iops,
            latency_us,
            cpu_servers,
            disk_kib_per_write,
            memory_mib: 100.0,
            ..Job::default()
        };
        Turn { job, ..Turn::default() }
    }

    fn table(ours: &[Turn], theirs: &[Turn], goals: Goals) -> Comparison {
        let mut table = Comparison::new("A / B", String::new());
        table.push(Pair::new("job", ours, theirs, goals));
        table
    }

    #[test]
    fn a_row_has_ratios_of_medians_and_the_worse_p99_of_a_mix() {
        let ours = [900.0, 300.0, 600.0].map(|iops| run(iops, &[100.0, 900.0], 0.1, Some(30.0)));
        let theirs = [100.0, 300.0, 200.0].map(|iops| run(iops, &[400.0, 600.0], 0.4, Some(20.0)));
        let table = table(&ours, &theirs, Goals { p99: Some(1.0), ..Goals::throughput(2.5) });
        let row = "| job | 3.00 (600 / 200) | 1.00 to 9.00 | **1.50** (900 / 600) | 0.25 (100 / 400) | \
                   **1.50** (30.0 / 20.0) | 1.00 (100 / 100) |";
        assert_eq!(table.to_string().lines().last(), Some(row));
        assert_eq!(table.missed(), [["A / B, job: p99", "1.50", "1.00", "1.50"]]);
    }

    #[test]
    fn only_a_loss_of_more_than_a_tenth_is_flagged() {
        let released = [run(1_000.0, &[100.0], 1.0, Some(10.0))];
        let missed = |ours| {
            let missed = table(&[ours], &released, Goals::keeping(0.9)).missed();
            missed.iter().map(|[name, ..]| name.replace("A / B, job: ", "")).collect::<Vec<_>>()
        };
        assert!(missed(run(910.0, &[109.0], 1.09, Some(10.9))).is_empty());
        assert_eq!(missed(run(890.0, &[50.0], 0.5, Some(5.0))), ["throughput"]);
        assert_eq!(missed(run(2e3, &[111.0], 1.11, Some(11.1))), ["p99", "CPU", "disk"]);
    }

    #[test]
    fn geometric_mean_needs_several_jobs() {
        let [slow, fast, theirs] = [5.0, 80.0, 10.0].map(|iops| [run(iops, &[5.0], 1.0, None)]);
        let mut table = table(&slow, &theirs, Goals::default());
        table.push_geometric_mean();
        table.push(Pair::new("other", &fast, &theirs, Goals::default()));
        table.push_geometric_mean();
        assert_eq!(table.lines[2..], ["| geometric mean of 2 jobs | 2.00 | | | | | |"]);
    }

    #[test]
    fn cpu_time_includes_the_client() {
        let ours = run(10.0, &[5.0], 0.2, None);
        let mut theirs = run(10.0, &[5.0], 0.1, None);
        theirs.job.cpu_fio = 0.3;
        let text = table(&[ours], &[theirs], Goals::default()).to_string();
        assert!(text.contains("| 0.50 (200 / 400) |"), "{text}");
    }

    #[test]
    fn slower_read_job_is_bold_and_has_no_disk_bytes() {
        let [ours, theirs] = [10.0, 20.0].map(|iops| [run(iops, &[5.0], 1.0, None)]);
        let text = table(&ours, &theirs, Goals::default()).to_string();
        assert!(text.contains("| job | **0.50** (10.0 / 20.0) |"), "{text}");
        assert!(text.ends_with("| | 1.00 (100 / 100) |\n"), "{text}");
    }
}
