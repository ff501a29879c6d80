//! Tidewater at its limits. Each case has a cluster whose configuration brings one limit within reach of a small
//! volume, and takes turns with a normal cluster of the same size.

use anyhow::Context;
use tidewater_chunkserver::store::{CACHE_BYTES_PER_ROW, spared_from_mixing};
use tidewater_proto::{geometry::CHUNK_BYTES, units::ByteSize};

use super::{
    LARGE_WRITES, Options, SMALL_WRITES,
    contender::{Contender, Load, take_turns},
    table::{Comparison, Goals, Pair},
};
use crate::{
    fio::Writes,
    scene::{Scene, Setup},
    targets::KEPT_AT_LIMITS,
};

/// Four clusters run at once, and the limits scale with the volume, so a larger one would only cost disk space.
const PREFILL_MAX: u64 = 1 << 30;
/// Ratio of the working set to the row cache.
const ROW_CACHE_TIMES: u64 = 10;
/// The mixed-slot limit is 1/N of the volume.
const MIXED_SHARE: u64 = 8;

const SMALL_READS: &str = "randread-4k-qd32";
const SINGLE_READS: &str = "randread-4k-qd1";

/// A condition that the normal jobs do not reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// The working set is ten times the row cache.
    RowCache,
    /// The devices are 80 % full.
    FullDevice,
    /// Random writes continue past the mixed-slot limit.
    MixedLimit,
    /// A reader at depth 1 runs beside a heavy writer.
    BusyReader,
}

impl Case {
    /// Every case, in the order of the table.
    pub const ALL: [Self; 4] =
        [Self::RowCache, Self::FullDevice, Self::MixedLimit, Self::BusyReader];

    /// The name for `--only`.
    pub fn name(self) -> &'static str {
        match self {
            Self::RowCache => "row-cache",
            Self::FullDevice => "full-device",
            Self::MixedLimit => "mixed-limit",
            Self::BusyReader => "busy-reader",
        }
    }

    /// The case's own cluster, or `None` if it uses the normal one.
    fn setup(self, normal: &Setup) -> Option<Setup> {
        let filled = normal.filled_bytes;
        let normal = normal.clone();
        Some(match self {
            Self::RowCache => {
                let rows = filled / CHUNK_BYTES / ROW_CACHE_TIMES;
                Setup { cache_bytes: Some(rows * CACHE_BYTES_PER_ROW), ..normal }
            }
            Self::FullDevice => Setup { device_bytes: filled / 4 * 5, ..normal },
            Self::MixedLimit => {
                let used = (filled + filled / MIXED_SHARE).div_ceil(CHUNK_BYTES);
                let slots =
                    (used..2 * used).find(|&slots| slots - spared_from_mixing(slots) >= used);
                Setup { device_bytes: slots.unwrap_or(2 * used) * CHUNK_BYTES, ..normal }
            }
            Self::BusyReader => return None,
        })
    }

    /// The measured jobs, each with the writer that runs beside it.
    fn jobs(self) -> &'static [(&'static str, Option<Writes>)] {
        match self {
            Self::RowCache => &[(SMALL_WRITES, None), (SMALL_READS, None)],
            Self::FullDevice => &[(SMALL_WRITES, None), (LARGE_WRITES, None)],
            Self::MixedLimit => &[(SMALL_WRITES, None)],
            Self::BusyReader => {
                &[(SINGLE_READS, Some(Writes::SMALL)), (SINGLE_READS, Some(Writes::LARGE))]
            }
        }
    }
}

/// Measures `cases` and adds their table to `tables`. Finished jobs are in it even after a failure.
///
/// # Errors
///
/// Fails if a cluster does not start, or a job fails.
pub fn measure(
    options: &Options,
    cases: &[Case],
    tables: &mut Vec<Comparison>,
) -> anyhow::Result<()> {
    let filled = options.prefill_bytes.min(PREFILL_MAX);
    let normal = Setup { metas: 1, ..Setup::of(filled) };
    let start = |name: &'static str, setup: &Setup| {
        let scene = Scene::start_with(Some(options.parent.clone()), setup);
        let scene = scene.with_context(|| format!("starting the {name} cluster"))?;
        Contender::tidewater(name, scene, setup.journal_bytes)
    };
    let mut contenders = vec![start("normal", &normal)?];
    let mut placed = Vec::new();
    for &case in cases.iter().filter(|case| case.jobs().iter().any(|(job, _)| options.wants(job))) {
        match case.setup(&normal) {
            Some(setup) => {
                placed.push((case, contenders.len()));
                contenders.push(start(case.name(), &setup)?);
            }
            None => placed.push((case, 0)),
        }
    }
    let index = tables.len();
    let note =
        format!("Medians of {} x {} s on {}.", options.rounds, options.seconds, ByteSize(filled));
    tables.push(Comparison::new("Limit cases / normal run", note));
    for job in [SMALL_WRITES, LARGE_WRITES, SMALL_READS, SINGLE_READS] {
        // Twice the mixed-slot limit. The warm-up also fills the overlay, which could absorb a short run.
        let warm_up_bytes = if job == SMALL_WRITES { 2 * filled / MIXED_SHARE } else { 0 };
        let load = Load { warm_up_bytes, ..Load::of(job) };
        let mut turns = vec![(0, load)];
        let mut names = Vec::new();
        for &(case, contender) in &placed {
            for &(_, beside) in case.jobs().iter().filter(|(name, _)| *name == job) {
                let writer = beside.map(|writes| format!(" beside {}", writes.name));
                names.push(format!("{}: {job}{}", case.name(), writer.unwrap_or_default()));
                turns.push((contender, Load { beside, ..load }));
            }
        }
        if names.is_empty() || !options.wants(job) {
            continue;
        }
        let runs = take_turns(&mut contenders, &turns, options)?;
        let is_write = matches!(job, SMALL_WRITES | LARGE_WRITES);
        let goals = if is_write { Goals::throughput(KEPT_AT_LIMITS) } else { Goals::default() };
        for ((name, case), (_, load)) in names.iter().zip(&runs[1..]).zip(&turns[1..]) {
            let pair = Pair::new(name, case, &runs[0], goals);
            tables[index].push(if load.beside.is_some() { pair.without_costs() } else { pair });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tidewater_chunkserver::store::StoreConfig;

    use super::*;

    #[test]
    fn each_cluster_has_the_limit_that_its_case_describes() {
        let normal = Setup::of(640 << 20);
        let of = |case: Case| case.setup(&normal).expect("has a cluster");
        let mut store = StoreConfig::new("unused", 1);
        store.set_cache(of(Case::RowCache).cache_bytes.expect("set"));
        assert_eq!(store.cached_rows(), 64);
        assert_eq!(of(Case::FullDevice).device_bytes, 800 << 20);
        assert_eq!(of(Case::MixedLimit).device_bytes, (640 + 80 + 192) << 20);
    }
}
