//! The tables that a run prints: Markdown, to be copied into docs/results.md.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fmt;

use crate::{
    compare::Comparison,
    fio::Job,
    library::Figures,
    machine::Used,
    number::shown,
    table::{
        self,
        Column::{Left, Right},
        row,
    },
    targets::{Target, TargetOutcome, Unit, at_most, target},
};

/// Target for the peak memory of a chunkserver under load, in MiB.
const MEMORY_MOST_MIB: f64 = 512.0;
/// Consumers below this percentage of CPU time are omitted.
const SHOWN_PERCENT: f64 = 1.0;

/// A result other than a job's throughput.
#[derive(Clone, Debug)]
pub struct Row {
    what: String,
    measured: String,
    target: Option<(String, TargetOutcome)>,
    beside: String,
}

impl Row {
    /// A figure without a target.
    pub fn new(what: String, measured: String) -> Self {
        Self { what, measured, target: None, beside: "-".to_owned() }
    }

    /// Adds a target and its verdict.
    #[must_use]
    pub fn judged(self, target: String, verdict: TargetOutcome) -> Self {
        Self { target: Some((target, verdict)), ..self }
    }

    /// Adds the unrelated load and steal time seen during the measurement.
    #[must_use]
    pub fn beside(self, used: &Used) -> Self {
        let beside = format!("{:.2}, {:.1} %", used.others_cores, used.steal_percent);
        Self { beside, ..self }
    }
}

/// Benchmark results. Sections without measurements are not printed.
#[derive(Debug, Default)]
pub struct Report {
    /// Rows about the machine.
    pub machine: Vec<(&'static str, String)>,
    /// The disk's limits before the jobs.
    pub before: Vec<Job>,
    /// The disk's limits after them.
    pub after: Vec<Job>,
    /// Ratios to Ceph, to another build and to a normal run.
    pub comparisons: Vec<Comparison>,
    /// Jobs over NBD.
    pub nbd: Vec<Job>,
    /// Mixes through the library.
    pub library: Vec<Figures>,
    /// The other results: idle CPU use, memory, faults and rebuild.
    pub rows: Vec<Row>,
}

impl Report {
    /// The raw disk limit for a job: the mean of before and after, in the job's unit.
    fn limit(&self, target: &Target) -> Option<f64> {
        let found = [&self.before, &self.after].into_iter();
        let values: Vec<_> = found
            .filter_map(|jobs| jobs.iter().find(|job| job.name == target.limit))
            .map(|job| speed(job, target.unit))
            .collect();
        (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
    }

    /// The memory of the largest chunkserver, over all jobs.
    fn memory(&self) -> Option<Row> {
        let largest = self.nbd.iter().max_by(|a, b| a.peak_mib.total_cmp(&b.peak_mib))?;
        let measured = format!("{} MiB under {}", shown(largest.peak_mib), largest.name);
        let row = Row::new("memory of a chunkserver under load, the peak".to_owned(), measured);
        let verdict = at_most(largest.peak_mib, MEMORY_MOST_MIB);
        Some(row.judged(format!("{MEMORY_MOST_MIB:.0} MiB"), verdict))
    }

    fn rows(&self) -> Vec<Row> {
        self.memory().into_iter().chain(self.rows.iter().cloned()).collect()
    }

    /// Each missed target as name, measurement, target and ratio.
    fn missed(&self) -> Vec<[String; 4]> {
        let mut missed: Vec<_> = self.comparisons.iter().flat_map(Comparison::missed).collect();
        for row in self.rows() {
            if let Some((target, TargetOutcome::Missed(share))) = row.target {
                missed.push([row.what, row.measured, target, format!("{share:.2}")]);
            }
        }
        missed
    }

    fn print_limits(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let jobs = if self.before.is_empty() { &self.after } else { &self.before };
        if jobs.is_empty() {
            return Ok(());
        }
        writeln!(f, "\n## Limits of the disk, before and after\n")?;
        writeln!(
            f,
            "{}",
            table::header(&[
                Left("limit"),
                Right("IOPS before"),
                Right("IOPS after"),
                Right("MB/s before"),
                Right("MB/s after")
            ])
        )?;
        for job in jobs {
            let cell = |jobs: &[Job], value: fn(&Job) -> f64| {
                let found = jobs.iter().find(|other| other.name == job.name);
                found.map_or_else(|| "-".to_owned(), |job| shown(value(job)))
            };
            writeln!(
                f,
                "{}",
                row![
                    job.name,
                    cell(&self.before, |job| job.iops),
                    cell(&self.after, |job| job.iops),
                    cell(&self.before, |job| job.mbps),
                    cell(&self.after, |job| job.mbps)
                ]
            )?;
        }
        Ok(())
    }

    fn print_nbd(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nbd.is_empty() {
            return Ok(());
        }
        writeln!(f, "\n## NBD\n")?;
        writeln!(
            f,
            "{}",
            table::header(&[
                Left("job"),
                Right("IOPS"),
                Right("min-max"),
                Right("MB/s"),
                Right("p50 us"),
                Right("p99 us"),
                Right("p99.9 us"),
                Right("CPU s / 1,000 operations (servers + fio)"),
                Right("busy cores (of it others)"),
                Right("steal %"),
                Right("memory of all servers, peak of a chunkserver MiB"),
                Right("disk KiB per write"),
                Right("ratio to limit"),
                Left("limit")
            ])
        )?;
        for job in &self.nbd {
            self.print_job(f, job)?;
        }
        Ok(())
    }

    fn print_job(&self, f: &mut fmt::Formatter<'_>, job: &Job) -> fmt::Result {
        let latency = |which: usize| {
            job.latency_us.iter().map(|side| shown(side[which])).collect::<Vec<_>>().join(" / ")
        };
        let target = target(&job.name);
        let ratio = target.and_then(|target| Some(speed(job, target.unit) / self.limit(target)?));
        writeln!(
            f,
            "{}",
            row![
                job.name,
                shown(job.iops),
                format!("{}-{}", shown(job.iops_range.0), shown(job.iops_range.1)),
                shown(job.mbps),
                latency(0),
                latency(1),
                latency(2),
                format!("{:.3} ({:.3} + {:.3})", job.cpu(), job.cpu_servers, job.cpu_fio),
                format!("{:.2} ({:.2})", job.busy_cores, job.others_cores),
                format!("{:.1}", job.steal_percent),
                format!("{}, {}", shown(job.memory_mib), shown(job.peak_mib)),
                job.disk_kib_per_write.map_or_else(|| "-".to_owned(), shown),
                ratio.map_or_else(|| "-".to_owned(), shown),
                target.map_or("-", |target| target.limit)
            ]
        )
    }

    /// Prints the CPU consumers of each NBD job, largest first.
    fn print_time(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nbd.iter().all(|job| job.time.is_empty()) {
            return Ok(());
        }
        writeln!(f, "\n## Where the time goes\n")?;
        writeln!(
            f,
            "{}",
            table::header(&[Left("job"), Left("parts of the time of all cores, %")])
        )?;
        self.nbd.iter().try_for_each(|job| {
            let mut parts: Vec<_> =
                job.time.iter().filter(|(_, part)| *part >= SHOWN_PERCENT).collect();
            parts.sort_by(|a, b| b.1.total_cmp(&a.1));
            let parts: Vec<_> =
                parts.iter().map(|(who, part)| format!("{who} {part:.0}")).collect();
            writeln!(f, "{}", row![job.name, parts.join(", ")])
        })
    }

    fn print_library(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.library.is_empty() {
            return Ok(());
        }
        writeln!(f, "\n## Client library\n")?;
        writeln!(
            f,
            "{}",
            table::header(&[
                Left("job"),
                Right("IOPS"),
                Right("min-max"),
                Right("MB/s"),
                Right("p50 us"),
                Right("p99 us"),
                Right("p99.9 us"),
                Right("CPU s / 1,000 operations"),
                Right("others, steal"),
                Right("memory of all servers MiB"),
                Right("ratio to limit")
            ])
        )?;
        self.library.iter().try_for_each(|figures| {
            let limit = target(figures.name()).and_then(|target| self.limit(target));
            writeln!(f, "{}", figures.row(limit))
        })
    }

    fn print_rows(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.rows();
        if rows.is_empty() {
            return Ok(());
        }
        writeln!(f, "\n## Idle, memory, failover, rebuild\n")?;
        writeln!(
            f,
            "{}",
            table::header(&[
                Left("figure"),
                Left("measured"),
                Right("target"),
                Left("verdict"),
                Right("others (cores), steal")
            ])
        )?;
        for row in rows {
            let (target, verdict) = match &row.target {
                Some((target, verdict)) => (target.as_str(), verdict.to_string()),
                None => ("-", "-".to_owned()),
            };
            let Row { what, measured, beside, .. } = &row;
            writeln!(f, "{}", row![what, measured, target, verdict, beside])?;
        }
        Ok(())
    }
}

fn speed(job: &Job, unit: Unit) -> f64 {
    match unit {
        Unit::Iops => job.iops,
        Unit::MegabytesPerSecond => job.mbps,
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "## Machine\n\n{}", table::header(&[Left(""), Left("")]))?;
        for (what, value) in &self.machine {
            writeln!(f, "{}", row![what, value])?;
        }
        self.comparisons.iter().try_for_each(|table| write!(f, "{table}"))?;
        self.print_limits(f)?;
        self.print_nbd(f)?;
        self.print_time(f)?;
        self.print_library(f)?;
        self.print_rows(f)?;
        let missed = self.missed();
        if missed.is_empty() {
            return Ok(());
        }
        writeln!(f, "\n## Where a target is missed\n")?;
        writeln!(
            f,
            "{}",
            table::header(&[
                Left("figure"),
                Left("measured"),
                Left("target"),
                Right("share of it")
            ])
        )?;
        missed.iter().try_for_each(|cells| writeln!(f, "{}", table::line(cells)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(name: &str, iops: f64, mbps: f64) -> Job {
        Job { name: name.to_owned(), iops, iops_range: (iops, iops), mbps, ..Job::default() }
    }

    fn report() -> Report {
        Report {
            before: vec![
                job("io_uring-4k-randwrite-qd32", 30_000.0, 120.0),
                job("libaio-1m-seqread-qd8", 1_000.0, 1_000.0),
            ],
            after: vec![job("io_uring-4k-randwrite-qd32", 50_000.0, 200.0)],
            nbd: vec![
                Job {
                    peak_mib: 300.0,
                    cpu_servers: 0.1,
                    ..job("randwrite-4k-qd32", 12_000.0, 48.0)
                },
                Job { peak_mib: 700.0, ..job("seqread-1m-qd8", 500.0, 500.0) },
            ],
            rows: vec![
                Row::new("gap".to_owned(), "p99 200 ms".to_owned())
                    .judged("100 ms".to_owned(), TargetOutcome::Missed(2.0)),
            ],
            ..Report::default()
        }
    }

    #[test]
    fn a_result_is_shown_with_the_mean_of_the_limits_measured_before_and_after() {
        let text = report().to_string();
        let row = text.lines().find(|l| l.starts_with("| randwrite-4k-qd32 ")).expect("there");
        let end = "| 0.30 | io_uring-4k-randwrite-qd32 |";
        assert!(row.ends_with(end), "{row}");
        assert!(
            text.contains("| io_uring-4k-randwrite-qd32 | 30,000 | 50,000 | 120 | 200 |"),
            "{text}"
        );
        assert!(text.contains("| libaio-1m-seqread-qd8 | 1,000 | - | 1,000 | - |"), "{text}");
    }

    #[test]
    fn cpu_users_are_listed_busiest_first() {
        let time = [("fio", 7.4), ("idle", 38.0), ("meta", 0.2), ("chunkserver shard", 31.0)];
        let time = time.map(|(who, part)| (who.to_owned(), part)).to_vec();
        let nbd = vec![Job { time, ..job("randwrite-4k-qd32", 12_000.0, 48.0) }];
        let text = Report { nbd, ..Report::default() }.to_string();
        let row = "| randwrite-4k-qd32 | idle 38, chunkserver shard 31, fio 7 |\n";
        assert!(text.contains(row), "{text}");
    }

    #[test]
    fn every_row_has_as_many_cells_as_its_heading() {
        let text = report().to_string();
        let mut cells = None;
        for line in text.lines() {
            let here = line.starts_with('|').then(|| line.matches('|').count());
            if let (Some(heading), Some(here)) = (cells, here) {
                assert_eq!(here, heading, "{line}");
            }
            cells = here;
        }
    }

    #[test]
    fn missed_targets_are_listed_with_the_fraction_achieved() {
        let text = report().to_string();
        let (_, missed) = text.split_once("## Where a target is missed").expect("there");
        for row in [
            "| memory of a chunkserver under load, the peak | 700 MiB under seqread-1m-qd8 | 512 MiB | 1.37 |",
            "| gap | p99 200 ms | 100 ms | 2.00 |",
        ] {
            assert!(missed.contains(row), "{row} is not in\n{missed}");
        }
        assert_eq!(missed.lines().filter(|l| l.starts_with("| ")).count(), 4, "{missed}");
    }

    #[test]
    fn the_report_omits_unmeasured_results() {
        let text = Report::default().to_string();
        assert!(!text.contains("NBD") && !text.contains("Limits") && !text.contains("missed"));
    }
}
