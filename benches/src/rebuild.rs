//! Measures a rebuild after losing a chunkserver: its rate against a plain file copy, its effect on client
//! latency, and its rate under client load.

use std::{path::PathBuf, time::Instant};

use anyhow::bail;

use crate::{
    fio::Job,
    loss::{SEGMENT_BYTES, Scene, Victim},
    machine::{Probe, Used},
    number::{median, shown},
    plain::Plain,
    report::Row,
    targets::{at_least, at_most},
    windows::{Pair, Sample, rate_option, ratio, ratio_in_words, taken, under_load},
};

/// Default rebuild rate limit per shard, in bytes/s. See `docs/reference/configuration.md`.
const DEFAULT_LIMIT: u64 = 400 << 20;
/// A rate limit well above the disk's throughput.
const RAISED_LIMIT: u64 = 4 << 30;
/// A server that sent this share of its limit was held back by it.
const BINDS: f64 = 0.9;
/// Queue depths for the baseline file copy.
const DEPTHS: [usize; 2] = [1, 4];

const COPY_LEAST: f64 = 0.60;
const P99_MOST: f64 = 1.5;
const SHARE_LEAST: f64 = 0.20;

/// Client load during a window, as a fraction of its unthrottled rate.
const LOAD_SHARE: f64 = 0.4;
const FULL_SECONDS: u64 = 4;
/// Excludes fio's first operations, which would include the failover itself.
const RAMP: &str = "--ramp_time=500ms";
/// Index of p99 in a job's latency array.
const P99: usize = 1;
/// Extra attempts allowed, because a rebuild may finish before a window does.
const SPARE_LOSSES: usize = 4;

/// A job that is held to a part of its rate, and the share of reads in it.
const LOADS: [(&str, f64); 2] = [("randwrite-4k-qd32", 0.0), ("mixed7030-4k-qd32", 0.7)];

/// Number and length of the measurement windows.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    /// Pairs of windows of each load.
    pub pairs: usize,
    /// Duration of each window.
    pub window_seconds: u64,
}

/// Runs all rebuild benchmarks under `directory`, passing each part's rows to `report`.
///
/// # Errors
///
/// Fails if a process fails or a rebuild does not end.
pub fn measure(
    directory: Option<&PathBuf>,
    extent: Extent,
    mut report: impl FnMut(Vec<Row>),
) -> anyhow::Result<()> {
    let mut scene = Scene::start(directory.cloned(), None)?;
    let idle = without_clients(&mut scene, DEFAULT_LIMIT)?;
    report(idle.rows());
    let (loads, rows) = with_clients(&mut scene, extent, idle.rate())?;
    report(rows);
    drop(scene);
    let mut scene = Scene::start(directory.cloned(), Some(RAISED_LIMIT))?;
    report(without_clients(&mut scene, RAISED_LIMIT)?.rows());
    let few = loads.iter().find(|load| load.rates.len() < extent.pairs);
    few.map_or(Ok(()), |load| {
        bail!("the rebuild outlasted only {} windows of {}", load.rates.len(), load.name)
    })
}

/// A rebuild without client load, with baseline file copies of equal size before and after.
#[derive(Debug)]
struct Idle {
    limit: u64,
    victim: Victim,
    from: Sample,
    to: Sample,
    /// Number of replicas that each server received.
    taken: Vec<usize>,
    /// Bytes per second of the plain copies of each of [`DEPTHS`], before and after.
    plain: [[f64; 2]; 2],
    used: Used,
}

fn without_clients(scene: &mut Scene, limit: u64) -> anyhow::Result<Idle> {
    let victim = scene.victim()?;
    let plain = Plain::lay(scene.cluster().directory(), victim.copies as u64 * SEGMENT_BYTES)?;
    let copies = || anyhow::Ok([plain.copy(DEPTHS[0])?, plain.copy(DEPTHS[1])?]);
    let before = copies()?;
    let placed = scene.segments()?;
    let from = scene.lose(victim)?;
    let probe = Probe::now(&scene.cluster().pids())?;
    let to = scene.await_whole()?;
    let used = probe.used()?;
    let taken = taken(&placed, &scene.segments()?).into_values().collect();
    let after = copies()?;
    scene.bring_back(victim)?;
    Ok(Idle { limit, victim, from, to, taken, plain: [before, after], used })
}

impl Idle {
    /// Rebuild rate in bytes/s.
    fn rate(&self) -> f64 {
        self.to.rate_since(&self.from)
    }

    /// Baseline copy rate: the mean of before and after, at the faster queue depth.
    fn plain(&self) -> f64 {
        let [before, after] = self.plain;
        let of = |depth: usize| f64::midpoint(before[depth], after[depth]);
        of(0).max(of(1))
    }

    fn name(&self) -> String {
        let which = if self.limit == DEFAULT_LIMIT { ", the default" } else { "" };
        format!("rebuild, clients idle, {} MiB/s a shard{which}", self.limit >> 20)
    }

    fn rows(&self) -> Vec<Row> {
        let rate = self.rate();
        let plain = self.plain();
        let seconds = self.to.at_seconds - self.from.at_seconds;
        let ratio = rate / plain;
        let measured = format!(
            "{} MB/s ({} copies, {} MB in {} s), {} of a plain copy of {} MB/s",
            shown(rate / 1e6),
            self.victim.copies,
            shown(rate * seconds / 1e6),
            shown(seconds),
            shown(ratio),
            shown(plain / 1e6)
        );
        let judged = Row::new(format!("{}: rate", self.name()), measured)
            .judged(format!("{COPY_LEAST:.2} of a plain copy"), at_least(ratio, COPY_LEAST))
            .beside(&self.used);
        vec![
            judged,
            Row::new(format!("{}: plain copy", self.name()), self.plain_in_words()),
            Row::new(format!("{}: sources and targets", self.name()), self.servers_in_words()),
            Row::new(format!("{}: CPU", self.name()), self.cpu_in_words()),
        ]
    }

    fn plain_in_words(&self) -> String {
        let [before, after] = self.plain;
        let of = |(i, depth): (usize, &usize)| {
            let [before, after] = [before[i], after[i]].map(|rate| shown(rate / 1e6));
            format!("{before} MB/s before and {after} after with {depth} in flight")
        };
        DEPTHS.iter().enumerate().map(of).collect::<Vec<_>>().join(", ")
    }

    fn servers_in_words(&self) -> String {
        let sent = self.to.sent_since(&self.from);
        let sources: Vec<f64> = sent.into_values().filter(|bytes| *bytes > 0.0).collect();
        let most = sources.iter().copied().fold(0.0, f64::max);
        let share = most / (self.to.at_seconds - self.from.at_seconds) / self.limit as f64;
        let binds = if share >= BINDS { "binds" } else { "does not bind" };
        let list = |values: Vec<String>| values.join(" + ");
        format!(
            "{} servers sent {} MB, {} took {} copies; the busiest sent {} of its limit, which {binds}",
            sources.len(),
            list(sources.iter().map(|bytes| shown(bytes / 1e6)).collect()),
            self.taken.len(),
            list(self.taken.iter().map(usize::to_string).collect()),
            shown(share)
        )
    }

    fn cpu_in_words(&self) -> String {
        let gib = self.to.sent_since(&self.from).values().sum::<f64>() / f64::from(1 << 30);
        let cpu: f64 = self.used.servers.values().sum();
        let busy = self.used.busy_cores;
        format!("{} s a GiB, all processes; {} cores busy", shown(cpu / gib), shown(busy))
    }
}

// ---------- with clients ----------

/// A client load and its measurements.
#[derive(Debug)]
struct Load {
    name: &'static str,
    /// Operations per second without a limit.
    full_iops: f64,
    option: String,
    /// A series for each kind of operation: reads, then writes, of those that there are.
    pairs: Vec<Vec<Pair>>,
    /// Bytes per second of the rebuild in each window with one.
    rates: Vec<f64>,
    /// Operations per second in these windows.
    iops: Vec<f64>,
    /// Number of windows discarded because the rebuild finished first.
    short: usize,
}

impl Load {
    fn so_far(&self) -> String {
        let ratios: Vec<_> = self.pairs.iter().map(|pairs| shown(ratio(pairs))).collect();
        let rate = shown(median(self.rates.iter().copied()) / 1e6);
        format!("{} p99 ratio {}, rebuild {rate} MB/s", self.name, ratios.join(" and "))
    }

    /// Measures the load's unthrottled rate and derives its throttle.
    fn new(scene: &Scene, (name, read_share): (&'static str, f64)) -> anyhow::Result<Self> {
        let full_iops = scene.fio("jobs.fio", name, "", Some(FULL_SECONDS))?.iops;
        let option = format!("{RAMP} {}", rate_option(full_iops * LOAD_SHARE, read_share));
        let (pairs, rates, iops) = Default::default();
        Ok(Self { name, full_iops, option, pairs, rates, iops, short: 0 })
    }

    /// Keeps a pair of windows, and what the rebuild did in the second.
    fn keep(&mut self, without: &Job, with: &Job, samples: &[Sample]) {
        self.pairs.resize(without.latency_us.len(), Vec::new());
        let sides = without.latency_us.iter().zip(&with.latency_us);
        for (series, (without, with)) in self.pairs.iter_mut().zip(sides) {
            series.push(Pair { without_us: without[P99], with_us: with[P99] });
        }
        if let [first, .., last] = under_load(samples) {
            self.rates.push(last.rate_since(first));
        }
        self.iops.push(with.iops);
    }

    fn rows(&self, idle_rate: f64, used: &Used) -> Vec<Row> {
        let name = format!("rebuild with clients, {} at {LOAD_SHARE} of its rate", self.name);
        let kinds: &[&str] = if self.pairs.len() == 2 { &["reads", "writes"] } else { &["writes"] };
        let mut rows: Vec<_> = self
            .pairs
            .iter()
            .zip(kinds)
            .map(|(pairs, kind)| {
                let what = format!("{name}: p99 of {kind}, with a rebuild to without");
                Row::new(what, ratio_in_words(pairs))
                    .judged(P99_MOST.to_string(), at_most(ratio(pairs), P99_MOST))
                    .beside(used)
            })
            .collect();
        let share = share(&self.rates, idle_rate);
        let measured = format!(
            "{} MB/s, {} of that with idle clients; {} IOPS of {} at full speed; windows left out that \
             the rebuild did not outlast: {}",
            shown(median(self.rates.iter().copied()) / 1e6),
            shown(share),
            shown(median(self.iops.iter().copied())),
            shown(self.full_iops),
            self.short
        );
        let judged = Row::new(format!("{name}: rate of the rebuild"), measured);
        rows.push(
            judged
                .judged(format!("{SHARE_LEAST:.2} of the idle rate"), at_least(share, SHARE_LEAST)),
        );
        rows
    }
}

/// The median of `rates` as a share of `whole`; not a number where there is none.
fn share(rates: &[f64], whole: f64) -> f64 {
    if rates.is_empty() { f64::NAN } else { median(rates.iter().copied()) / whole }
}

/// Measures pairs of windows without and with a rebuild, killing a server in each round.
fn with_clients(
    scene: &mut Scene,
    extent: Extent,
    idle_rate: f64,
) -> anyhow::Result<(Vec<Load>, Vec<Row>)> {
    let loads = LOADS.into_iter().map(|load| Load::new(scene, load));
    let mut loads = loads.collect::<Result<Vec<_>, _>>()?;
    scene.settle()?;
    let probe = Probe::now(&scene.cluster().pids())?;
    let begun = Instant::now();
    let mut alone = Vec::new();
    for loss in 1..=extent.pairs + SPARE_LOSSES {
        if loads.iter().all(|load| load.rates.len() >= extent.pairs) {
            break;
        }
        alone.extend(lose_under_load(scene, extent.window_seconds, &mut loads)?);
        // Rotate, so that the same load does not always see the start of the rebuild.
        loads.rotate_left(1);
        let text: Vec<_> = loads.iter().map(Load::so_far).collect();
        let seconds = begun.elapsed().as_secs();
        eprintln!("rebuild: loss {loss}, {seconds} s: {}", text.join("; "));
    }
    let used = probe.used_by(&scene.cluster().pids())?;
    let mut rows: Vec<_> = loads.iter().flat_map(|load| load.rows(idle_rate, &used)).collect();
    let measured = format!("{} MB/s", shown(median(alone) / 1e6));
    rows.push(Row::new("rebuild, clients idle, the rest after these windows".to_owned(), measured));
    Ok((loads, rows))
}

/// Measures each load before and after killing a server. Returns the rate of the remaining rebuild, if any.
fn lose_under_load(
    scene: &mut Scene,
    seconds: u64,
    loads: &mut [Load],
) -> anyhow::Result<Option<f64>> {
    let mut without = Vec::new();
    for load in &*loads {
        without.push(scene.fio("jobs.fio", load.name, &load.option, Some(seconds))?);
    }
    let victim = scene.victim()?;
    scene.lose(victim)?;
    for (load, without) in loads.iter_mut().zip(&without) {
        let (with, samples) = scene.fio_sampled(load.name, &load.option, seconds)?;
        if scene.lacks_copies()? {
            load.keep(without, &with, &samples);
        } else {
            load.short += 1;
        }
    }
    let from = scene.sample()?;
    let goes_on = scene.lacks_copies()?;
    let rest = scene.await_whole()?.rate_since(&from);
    let rest = goes_on.then_some(rest);
    scene.bring_back(victim)?;
    Ok(rest)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use tidewater_launcher::Daemon;

    use super::*;

    fn used() -> Used {
        Used {
            time: Duration::from_secs(10),
            servers: BTreeMap::from([(1, 4.0)]),
            own: 0.0,
            busy_cores: 1.5,
            others_cores: 0.25,
            steal_percent: 0.0,
        }
    }

    fn sample(at_seconds: f64, sent: [f64; 3], served: f64) -> Sample {
        let daemons = (0..).map(Daemon::Chunkserver);
        Sample { at_seconds, sent: daemons.zip(sent).collect(), served }
    }

    /// Ten seconds, in which servers send 1,500, 500 and no MB.
    fn idle(limit: u64, plain: [[f64; 2]; 2]) -> Idle {
        Idle {
            limit,
            victim: Victim { seat: Daemon::Chunkserver(4), copies: 15 },
            from: sample(5.0, [1e6, 0.0, 7e6], 0.0),
            to: sample(15.0, [1_501e6, 500e6, 7e6], 0.0),
            taken: vec![8, 7],
            plain,
            used: used(),
        }
    }

    /// All rows as they are printed.
    fn printed(rows: Vec<Row>) -> String {
        crate::report::Report { rows, ..crate::report::Report::default() }.to_string()
    }

    #[test]
    fn rebuild_rate_is_compared_with_the_faster_plain_copy_and_misses_are_flagged() {
        let slow = idle(1 << 30, [[100e6, 200e6], [300e6, 400e6]]);
        let text = printed(slow.rows());
        let want = "| 200 MB/s (15 copies, 2,000 MB in 10.0 s), 0.67 of a plain copy of 300 MB/s \
                    | 0.60 of a plain copy | met | 0.25, 0.0 % |";
        assert!(text.contains(want), "{text}");
        let text = printed(idle(1 << 30, [[800e6, 200e6], [800e6, 400e6]]).rows());
        assert!(text.contains("0.60 of a plain copy | missed (0.42) |"), "{text}");
    }

    #[test]
    fn the_rebuild_limit_is_binding_when_the_busiest_server_reaches_it() {
        let plain = [[1e9; 2]; 2];
        let words = idle(160_000_000, plain).servers_in_words();
        let want = "2 servers sent 1,500 + 500 MB, 2 took 8 + 7 copies; the busiest sent 0.94 of its \
                    limit, which binds";
        assert_eq!(words, want);
        let words = idle(200_000_000, plain).servers_in_words();
        assert!(words.ends_with("0.75 of its limit, which does not bind"), "{words}");
    }

    fn job(p99s: &[f64]) -> Job {
        let latency_us = p99s.iter().map(|p99| [1.0, *p99, 9e9]).collect();
        Job { latency_us, iops: 2_000.0, ..Job::default() }
    }

    fn load() -> Load {
        let (pairs, rates, iops) = Default::default();
        let option = String::new();
        Load { name: "some", full_iops: 5_000.0, option, pairs, rates, iops, short: 1 }
    }

    #[test]
    fn read_latency_write_latency_and_rebuild_rate_get_separate_verdicts() {
        let mut load = load();
        let samples: Vec<_> = (0..5)
            .map(|i| sample(f64::from(i), [f64::from(i) * 30e6, 0.0, 0.0], f64::from(i)))
            .collect();
        for _ in 0..3 {
            load.keep(&job(&[1_000.0, 2_000.0]), &job(&[1_400.0, 4_000.0]), &samples);
        }
        let text = printed(load.rows(200e6, &used()));
        for want in [
            "p99 of reads, with a rebuild to without | median 1.40 of 3 pairs",
            "1.5 | met |",
            "p99 of writes, with a rebuild to without | median 2.00 of 3 pairs",
            "1.5 | missed (1.33) |",
            "30.0 MB/s, 0.15 of that with idle clients; 2,000 IOPS of 5,000",
            "0.20 of the idle rate | missed (0.75) |",
        ] {
            assert!(text.contains(want), "{want} is not in\n{text}");
        }
    }

    #[test]
    fn a_load_without_a_measurement_window_misses_its_target() {
        let text = printed(load().rows(200e6, &used()));
        assert!(text.contains("0.20 of the idle rate | missed (NaN) |"), "{text}");
    }
}
