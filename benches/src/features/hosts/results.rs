//! Collects the runs of one case, and prints their medians and ratios as a table.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, fmt};

use super::plan::Interface;
use crate::{
    features::store::TIDEWATER,
    number::{median_with_range, ratio_with_range, shown},
    table::{
        self,
        Column::{Left, Right},
    },
};

pub(super) const BASELINE: &str = "baseline";
pub(super) const PEER: &str = "peer";

/// The name of a store or a job.
type Name = &'static str;
type Figure = fn(&Run) -> f64;

/// The titles of each figure and of its ratios.
const FIGURES: [(&str, &str, Figure); 3] = [
    ("requests/s", "rate", |run| run.rate),
    ("CPU with client (us per request)", "CPU", |run| run.cpu_us),
    ("p99 (us)", "p99", |run| run.p99_us),
];

/// One round of a job.
#[derive(Clone, Copy)]
pub(super) struct Run {
    /// Requests per second.
    pub(super) rate: f64,
    pub(super) cpu_us: f64,
    pub(super) p99_us: f64,
    /// The share of the primaries that were on the client's host after the run. Unknown for a peer.
    pub(super) local_percent: Option<f64>,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [rate, cpu, p99] = FIGURES.map(|(.., figure)| shown(figure(self)));
        write!(f, "{rate} requests/s, {cpu} us of CPU time each, p99 {p99} us")
    }
}

/// The rounds of each job, in the order of the jobs' first runs.
type Rows = Vec<(Name, Vec<Run>)>;

/// The rows by interface and store.
#[derive(Default)]
pub(super) struct Results(BTreeMap<(Interface, Name), Rows>);

impl Results {
    pub(super) fn add(&mut self, store: Name, interface: Interface, job: Name, run: Run) {
        let rows = self.0.entry((interface, store)).or_default();
        match rows.iter_mut().find(|(name, _)| *name == job) {
            Some((_, rounds)) => rounds.push(run),
            None => rows.push((job, vec![run])),
        }
    }

    /// A client's jobs, followed by their mean if there are several. Empty if the client has not run.
    fn rows(&self, interface: Interface, store: Name) -> Rows {
        let mut rows = self.0.get(&(interface, store)).cloned().unwrap_or_default();
        if rows.len() > 1 {
            let means = (0..rows[0].1.len()).map(|round| geometric_mean(&rows, round)).collect();
            rows.push(("**geometric mean**", means));
        }
        rows
    }
}

fn geometric_mean(rows: &Rows, round: usize) -> Run {
    let [rate, cpu_us, p99_us] = FIGURES.map(|(.., figure)| {
        let logarithms = rows.iter().map(|(_, rounds)| figure(&rounds[round]).ln());
        (logarithms.sum::<f64>() / rows.len() as f64).exp()
    });
    Run { rate, cpu_us, p99_us, local_percent: None }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_run = |name: &Name| self.0.keys().any(|(_, store)| store == name);
        let references: Vec<_> = [PEER, BASELINE].into_iter().filter(has_run).collect();
        let ratio_titles: Vec<_> = references
            .iter()
            .flat_map(|store| FIGURES.map(|(_, title, _)| format!("{title} / {store}")))
            .collect();
        let mut columns = vec![Left("store"), Left("interface"), Left("job")];
        columns.extend(FIGURES.map(|(title, ..)| Right(title)));
        columns.push(Right("local primaries (%)"));
        columns.extend(ratio_titles.iter().map(|title| Right(title)));
        write!(f, "{}", table::header(&columns))?;

        for &(interface, store) in self.0.keys() {
            let reference_rows = |&reference: &Name| match (store, reference) {
                (TIDEWATER | BASELINE, PEER) => self.rows(Interface::Native, PEER),
                (TIDEWATER, BASELINE) => self.rows(interface, BASELINE),
                _ => Rows::new(),
            };
            let compared: Vec<_> = references.iter().map(reference_rows).collect();
            for (index, (job, rounds)) in self.rows(interface, store).iter().enumerate() {
                let mut cells = [store, interface.name(), job].map(str::to_owned).to_vec();
                cells.extend(
                    FIGURES.map(|(.., figure)| median_with_range(rounds.iter().map(figure))),
                );
                cells.push(median_with_range(rounds.iter().filter_map(|run| run.local_percent)));
                for rows in &compared {
                    let theirs = rows.get(index).map_or(&[][..], |(_, rounds)| rounds);
                    cells.extend(FIGURES.map(|(.., figure)| {
                        ratio_with_range(rounds, theirs, |run| Some(figure(run)))
                    }));
                }
                write!(f, "\n{}", table::line(&cells))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_and_their_geometric_mean_are_compared_round_by_round() {
        let mut results = Results::default();
        for (store, interface, rates) in [
            (TIDEWATER, Interface::Mount, [2.0, 8.0, 4.0, 16.0]),
            (BASELINE, Interface::Mount, [1.0, 4.0, 2.0, 8.0]),
            (PEER, Interface::Native, [8.0, 2.0, 2.0, 2.0]),
        ] {
            for (job, rate) in ["b", "a", "b", "a"].into_iter().zip(rates) {
                let run = Run { rate, cpu_us: 1.0, p99_us: 1.0, local_percent: None };
                results.add(store, interface, job, run);
            }
        }
        let table = results.to_string();
        // The store, the job, the rate, and its ratios to the peer and to the baseline.
        let rows = table.lines().map(|line| {
            let cells: Vec<_> = line.split('|').map(str::trim).collect();
            [1, 3, 4, 8, 11].map(|column| cells[column]).join(";")
        });
        let rows: Vec<_> = rows.collect();
        for expected in [
            "store;job;requests/s;rate / peer;rate / baseline",
            "Tidewater;b;3.00 (2.00 to 4.00);1.12 (0.25 to 2.00);2.00 (2.00 to 2.00)",
            "Tidewater;**geometric mean**;6.00 (4.00 to 8.00);2.50 (1.00 to 4.00);2.00 (2.00 to 2.00)",
            "baseline;a;6.00 (4.00 to 8.00);3.00 (2.00 to 4.00);",
            "peer;a;2.00 (2.00 to 2.00);;",
        ] {
            assert!(rows.iter().any(|row| row == expected), "{expected} is not in {rows:#?}");
        }
    }
}
