//! The rounds of each job and of each snapshot's life, and their tables.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, fmt};

use super::cost::Cost;
use crate::{
    features::store::TIDEWATER,
    fio::Job,
    number::{median_with_range, ratio_with_range},
    table::{
        self,
        Column::{Left, Right},
        row,
    },
};

/// The state with which the others are compared.
pub(super) const PLAIN: &str = "plain";
const MIB: f64 = (1 << 20) as f64;

/// The name of a job, state, step or store.
type Name = &'static str;
type StepCost = fn(&Life) -> Cost;

const STEPS: [(Name, StepCost); 4] = [
    ("take", |life| life.taking),
    ("write", |life| life.writing),
    ("delete", |life| life.deleting),
    ("total", |life| life.taking + life.writing + life.deleting),
];

/// One round of a job.
#[derive(Clone)]
pub(super) struct Run {
    pub(super) job: Job,
    /// Includes deferred work. Absent if the store's processes are unknown.
    pub(super) cost: Option<Cost>,
}

impl Run {
    fn p99_ms(&self) -> Option<f64> {
        Some(self.job.latency_us.first()?[1] / 1e3)
    }

    fn cpu_us_per_request(&self) -> Option<f64> {
        Some(self.cost?.cpu_seconds * 1e6 / self.job.requests)
    }

    fn disk_kib_per_write(&self) -> Option<f64> {
        let kib = self.cost?.disk_bytes / 1024.0;
        (self.job.writes > 0.0).then(|| kib / self.job.writes)
    }
}

/// One snapshot, from its creation to its deletion.
pub(super) struct Life {
    /// Bytes that the client wrote while the snapshot existed.
    pub(super) client_bytes: f64,
    pub(super) taking: Cost,
    pub(super) writing: Cost,
    pub(super) deleting: Cost,
}

#[derive(Default)]
pub(super) struct Results {
    /// By job, state and store.
    runs: BTreeMap<[Name; 3], Vec<Run>>,
    /// The costs of a snapshot in each round, keyed by job and store.
    lives: BTreeMap<[Name; 2], Vec<Life>>,
}

impl Results {
    pub(super) fn add_run(&mut self, job: Name, state: Name, store: Name, run: Run) {
        self.runs.entry([job, state, store]).or_default().push(run);
    }

    pub(super) fn add_life(&mut self, job: Name, store: Name, life: Life) {
        self.lives.entry([job, store]).or_default().push(life);
    }

    fn rounds(&self, key: [Name; 3]) -> &[Run] {
        self.runs.get(&key).map_or(&[], Vec::as_slice)
    }

    fn write_runs(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let header = table::header(&[
            Left("job"),
            Left("state"),
            Left("store"),
            Right("IOPS"),
            Right("of plain"),
            Right("Tidewater / store"),
            Right("p99 ms"),
            Right("CPU with client (us per request)"),
            Right("disk (KiB per write)"),
            Right("disk, of plain"),
        ]);
        writeln!(f, "{header}")?;
        for (&[job, state, store], runs) in &self.runs {
            // A row is not compared with itself.
            let plain = if state == PLAIN { &[] } else { self.rounds([job, PLAIN, store]) };
            let ours = if store == TIDEWATER { &[] } else { self.rounds([job, state, TIDEWATER]) };
            let line = row![
                job,
                state,
                marked(store, runs.iter().filter_map(|run| run.cost)),
                median_with_range(runs.iter().map(|run| run.job.iops)),
                ratio_with_range(runs, plain, |run| Some(run.job.iops)),
                ratio_with_range(ours, runs, |run| Some(run.job.iops)),
                median_with_range(runs.iter().filter_map(Run::p99_ms)),
                median_with_range(runs.iter().filter_map(Run::cpu_us_per_request)),
                median_with_range(runs.iter().filter_map(Run::disk_kib_per_write)),
                ratio_with_range(runs, plain, Run::disk_kib_per_write),
            ];
            writeln!(f, "{line}")?;
        }
        Ok(())
    }

    fn write_lives(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let header = table::header(&[
            Left("job"),
            Left("store"),
            Left("step of a snapshot's life"),
            Right("until idle (s)"),
            Right("CPU with client (s)"),
            Right("disk (MiB)"),
            Right("written by the job (MiB)"),
            Right("disk / written"),
        ]);
        writeln!(f, "\n{header}")?;
        for (&[job, store], lives) in &self.lives {
            for (step, cost) in STEPS {
                let amplification = |life| cost(life).disk_bytes / life.client_bytes;
                let line = row![
                    job,
                    marked(store, lives.iter().map(cost)),
                    step,
                    median_with_range(lives.iter().map(|life| cost(life).seconds)),
                    median_with_range(lives.iter().map(|life| cost(life).cpu_seconds)),
                    median_with_range(lives.iter().map(|life| cost(life).disk_bytes / MIB)),
                    median_with_range(lives.iter().map(|life| life.client_bytes / MIB)),
                    median_with_range(lives.iter().map(amplification)),
                ];
                writeln!(f, "{line}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.runs.is_empty() {
            self.write_runs(f)?;
        }
        if !self.lives.is_empty() {
            self.write_lives(f)?;
        }
        Ok(())
    }
}

/// The store's name, with a warning if one of the costs is incomplete.
fn marked(store: &str, mut costs: impl Iterator<Item = Cost>) -> String {
    if costs.any(|cost| cost.is_unfinished) {
        format!("{store}, **deferred work unfinished**")
    } else {
        store.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(disk_mib: f64) -> Cost {
        Cost { seconds: 2.0, cpu_seconds: 0.5, disk_bytes: disk_mib * MIB, is_unfinished: false }
    }

    fn run(iops: f64, cost: Option<Cost>) -> Run {
        let latency_us = vec![[1e3, 7e3, 9e3]];
        let job = Job { iops, requests: 100.0, writes: 100.0, latency_us, ..Job::default() };
        Run { job, cost }
    }

    #[track_caller]
    fn assert_row(results: &Results, row: &str) {
        assert!(results.to_string().lines().any(|line| line == row), "{results}");
    }

    #[test]
    fn rate_and_disk_bytes_are_relative_to_the_plain_state() {
        let mut results = Results::default();
        results.add_run("job", PLAIN, TIDEWATER, run(400.0, Some(cost(300.0))));
        results.add_run("job", "after", TIDEWATER, run(100.0, Some(cost(600.0))));
        assert_row(
            &results,
            "| job | after | Tidewater | 100 | 0.25 | | 7.00 | 5,000 | 6,144 | 2.00 |",
        );
    }

    #[test]
    fn peer_without_process_ids_has_rates_but_no_costs() {
        let mut results = Results::default();
        results.add_run("job", PLAIN, TIDEWATER, run(400.0, Some(cost(300.0))));
        results.add_run("job", PLAIN, "peer", run(200.0, None));
        assert_row(&results, "| job | plain | peer | 200 | | 2.00 | 7.00 | | | |");
    }

    #[test]
    fn life_adds_up_its_steps_and_marks_unfinished_work() {
        let life = Life {
            client_bytes: 8.0 * MIB,
            taking: cost(1.0),
            writing: cost(24.0),
            deleting: Cost { is_unfinished: true, ..cost(375.0) },
        };
        let mut results = Results::default();
        results.add_life("job", "peer", life);
        assert_row(&results, "| job | peer | write | 2.00 | 0.50 | 24.0 | 8.00 | 3.00 |");
        assert_row(
            &results,
            "| job | peer, **deferred work unfinished** | total | 6.00 | 1.50 | 400 | 8.00 | 50.0 |",
        );
    }
}
