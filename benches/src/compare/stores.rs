//! The comparison of Tidewater with other stores and with another build, in steady state.

use std::{collections::BTreeMap, path::Path};

use anyhow::Context;
use tidewater_chunkserver::store::{JOURNAL_BYTES, OVERLAY_BYTES};
use tidewater_launcher::ScratchDir;
use tidewater_proto::units::{ByteSize, Span};

use super::{
    Options, SERVERS,
    ceph::{Ceph, CephSizes},
    contender::{Amount, CEPH, Contender, Length, Load, PEER, finish_idle_work, take_turns},
    details,
    disk::Disk,
    gateway,
    native::Client,
    peer::PeerArgs,
    rows::{self, Kind, Row},
    table::{Comparison, Goals, Pair},
    turn::{Turn, share_out},
};
use crate::{
    fio::Writes,
    frontend::Frontend,
    scene::{Scene, Setup},
    targets::{DISK_VERSUS_CEPH, KEPT_FROM_RELEASE, SCATTERED_READS_VERSUS_CEPH, target},
};

/// The names of Tidewater's clusters in the tables.
const NBD: &str = "Tidewater";
const INDIRECT: &str = "Tidewater without direct reads";
const LIBRARY: &str = "Tidewater's library";
const VHOST: &str = "Tidewater's vhost-user";
const BASELINE: &str = "baseline";

/// Ceph's default number of shards for an OSD on flash.
const SHARDS_MAX: usize = 8;
/// Each run of the reads after random writes first overwrites 1/N of the data, the same on every store.
const SCATTERED_SHARE: u64 = 10;

/// Compares Tidewater with Ceph, with another `tidewater` binary, with both or with neither. All tables share the
/// runs of the binary under test. Finished jobs are printed to standard error, and are in `tables` even after a
/// failure.
///
/// # Errors
///
/// Fails if a store does not start, or a job fails.
pub fn stores(
    options: &Options,
    with_ceph: bool,
    baseline: Option<&Path>,
    tables: &mut Vec<Comparison>,
) -> anyhow::Result<()> {
    let stores = Stores { with_ceph, baseline, ..Stores::default() };
    stores.compare(options, tables)
}

/// The stores that take turns with the binary under test.
#[derive(Default)]
#[allow(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Stores<'a> {
    pub(crate) with_ceph: bool,
    pub(crate) baseline: Option<&'a Path>,
    pub(crate) peer: Option<&'a PeerArgs>,
    /// Adds a cluster of the binary under test that is measured through the library.
    pub(crate) with_library: bool,
    /// Adds such a cluster that is measured over vhost-user-blk.
    pub(crate) with_vhost: bool,
    /// Adds such a cluster for the read jobs, whose gateway sends every read to the primary.
    pub(crate) with_indirect: bool,
    /// Whether each store's volume is a clone that inherits its data.
    pub(crate) on_clones: bool,
    /// Omits the runs that measure the disk's limit.
    pub(crate) no_limits: bool,
}

impl Stores<'_> {
    /// See [`stores`].
    pub(crate) fn compare(
        &self,
        options: &Options,
        tables: &mut Vec<Comparison>,
    ) -> anyhow::Result<()> {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let shards = (cores / SERVERS).clamp(1, SHARDS_MAX);
        let scratch = ScratchDir::create(Some(&options.parent))?;
        let peer =
            self.peer.map(|peer| peer.prepare(options, &scratch, self.on_clones)).transpose()?;
        let disk = (!self.no_limits).then(|| Disk::fill(options, &scratch)).transpose()?;
        // Ceph comes first, because it outlives the Tidewater clusters.
        let mut contenders = Vec::new();
        let mut references = Vec::new();
        if self.with_ceph {
            let sizes = CephSizes::new(options.prefill_bytes, shards, options.journal_bytes);
            let ceph = Ceph::start(&options.parent, sizes).context("starting Ceph")?;
            ceph.fill_image()?;
            let version = ceph.version();
            let buffer = ByteSize(sizes.buffer_bytes);
            references.push((CEPH, format!("{version}, with RocksDB write buffers of {buffer}")));
            contenders.push(Contender::ceph(ceph));
        }
        references
            .extend(self.baseline.map(|binary| (BASELINE, format!("`{}`", binary.display()))));
        references.extend(peer.as_ref().map(|peer| (PEER, format!("`{}`", peer.engine.join(" ")))));

        let first = tables.len();
        let method = method(options, self.on_clones);
        let mut pairs = Vec::new();
        let clients = self.clients();
        if self.with_indirect {
            references
                .push((INDIRECT, "the same binary with `TIDEWATER_DIRECT_READS=0`".to_owned()));
        }
        for (theirs, description) in references {
            let is_other_store = matches!(theirs, CEPH | PEER);
            for &ours in clients.iter().filter(|&&ours| ours == NBD || is_other_store) {
                let note = format!("{method} Reference: {description}.");
                tables.push(Comparison::new(&format!("{ours} / {theirs}"), note));
                pairs.push([ours, theirs]);
            }
        }
        let note = if pairs.is_empty() { format!("{method} ") } else { String::new() };
        tables.push(Comparison::listing("Each store", note + details::NOTE, details::header()));
        tables.push(Comparison::listing(
            "Rates and costs",
            gateway::NOTE.to_owned(),
            gateway::header(),
        ));

        let lasting = contenders.len();
        let mut running = None;
        for row in rows::selected(options) {
            let takes_part = |name: &str| name != INDIRECT || row.kind == Kind::Reads;
            contenders.retain(|contender| takes_part(contender.name()));
            // Small writes get new clusters even if the journal is the same, so that no earlier work is charged to them.
            let is_small = matches!(row.kind, Kind::SmallWrites { .. });
            if running.replace(is_small) != Some(is_small) {
                contenders.truncate(lasting);
                let start = |name, binary| {
                    tidewater(name, binary, options, shards, is_small, self.on_clones)
                };
                for &name in clients.iter().filter(|name| takes_part(name)) {
                    contenders.push(start(name, None)?);
                }
                if self.baseline.is_some() {
                    contenders.push(start(BASELINE, self.baseline)?);
                }
                let buffer_bytes = contenders[lasting].buffer_bytes();
                contenders.extend(peer.clone().map(|peer| Contender::peer(peer, buffer_bytes)));
            }
            let runs = measure(row, &mut contenders, options)?;
            let limit = disk.as_ref().map(|disk| disk.limit(row, options)).transpose()?;
            let runs: BTreeMap<_, _> = contenders.iter().map(Contender::name).zip(runs).collect();
            record(row, &runs, limit, &pairs, &mut tables[first..]);
        }
        tables[first..].iter_mut().for_each(Comparison::push_geometric_mean);
        Ok(())
    }

    /// The clusters of the binary under test.
    fn clients(&self) -> Vec<&'static str> {
        let clients = [
            Some(NBD),
            self.with_indirect.then_some(INDIRECT),
            self.with_vhost.then_some(VHOST),
            self.with_library.then_some(LIBRARY),
        ];
        clients.into_iter().flatten().collect()
    }
}

/// Adds a job's runs to `tables`, which has a table for each of `pairs` and then the two listings.
fn record(
    row: Row,
    runs: &BTreeMap<&str, Vec<Turn>>,
    disk_limit: Option<f64>,
    pairs: &[[&str; 2]],
    tables: &mut [Comparison],
) {
    let (ratios, [listing, costs]) =
        tables.split_last_chunk_mut().expect("the listings were added");
    for (table, pair) in ratios.iter_mut().zip(pairs) {
        let [Some(ours), Some(theirs)] = pair.map(|name| runs.get(name)) else { continue };
        let name = details::marked(row.title, ours.iter().chain(theirs));
        table.push(Pair::new(&name, ours, theirs, goals(pair[1], row)));
        eprintln!("{}", table.latest(1));
    }
    for (store, turns) in runs {
        listing.push_line(details::line(row.title, store, turns, disk_limit));
        costs.push_line(gateway::line(row.title, store, turns));
    }
    eprintln!("{}\n{}", listing.latest(runs.len()), costs.latest(runs.len()));
}

fn method(options: &Options, on_clones: bool) -> String {
    let clone = if on_clones { "a clone of " } else { "" };
    let Options { rounds, seconds, multiple, .. } = options;
    let [prefill, journal, overlay, small] =
        [options.prefill_bytes, JOURNAL_BYTES, OVERLAY_BYTES, options.journal_bytes].map(ByteSize);
    format!(
        "Medians of {rounds} runs on {clone}{prefill}. Reads last {seconds} s, or one pass after 1/{SCATTERED_SHARE} of \
         the data was overwritten. A write run lasts until it has written {multiple} times the store's write \
         buffer, or for at most {}, and includes deferred work. A Tidewater shard has two overlays of at most \
         {overlay} and a journal of {journal}, or {small} for the 4 KiB writes and the mix.",
        Span(options.time_limit)
    )
}

fn tidewater(
    name: &'static str,
    binary: Option<&Path>,
    options: &Options,
    shards: usize,
    is_small: bool,
    is_clone: bool,
) -> anyhow::Result<Contender> {
    let journal_bytes = if is_small { options.journal_bytes } else { JOURNAL_BYTES };
    // A small write stays in the journal for as long as it is in an overlay. A large one may bypass the journal.
    let buffer_bytes = if is_small { journal_bytes } else { journal_bytes.max(2 * OVERLAY_BYTES) };
    let setup = Setup {
        binary: binary.map(Path::to_path_buf),
        shards,
        journal_bytes,
        scrub: false,
        is_shared: name == LIBRARY,
        is_clone,
        is_indirect: name == INDIRECT,
        ..Setup::of(options.prefill_bytes)
    };
    eprintln!("starting {name} with a journal of {}", ByteSize(journal_bytes));
    let scene = Scene::start_with(Some(options.parent.clone()), &setup);
    let mut scene = scene.with_context(|| format!("starting {name}"))?;
    scene.destage()?;
    let client = match name {
        LIBRARY => Some(Client::Library(scene.place())),
        VHOST => Some(Client::Gateway(Frontend::VhostUser(scene.serve_vhost_user()?))),
        _ => None,
    };
    Ok(Contender::tidewater(name, scene, buffer_bytes * shards as u64)?.through(client))
}

/// Runs the rounds of one row, and returns the turns of each contender.
fn measure(
    row: Row,
    contenders: &mut [Contender],
    options: &Options,
) -> anyhow::Result<Vec<Vec<Turn>>> {
    let buffers: Vec<_> = contenders.iter().map(Contender::buffer_bytes).collect();
    let turns: Vec<_> = loads(row, &buffers, options).into_iter().enumerate().collect();
    let mut runs = take_turns(contenders, &turns, options)?;
    if matches!(row.kind, Kind::LargeWrites { .. } | Kind::SmallWrites { .. }) {
        for (idle, turns) in finish_idle_work(contenders)?.into_iter().zip(&mut runs) {
            share_out(idle, turns);
        }
    }
    Ok(runs)
}

/// The load of each store, given the sizes of their write buffers.
fn loads(row: Row, buffers: &[u64], options: &Options) -> Vec<Load> {
    let timed = Load::of(row.job);
    let multiple = u64::from(options.multiple);
    let largest = buffers.iter().copied().max().unwrap_or(0);
    let writing = |bytes, block_bytes, percent| Load {
        length: Length::Amount(Amount { bytes, block_bytes, percent }),
        ..timed
    };
    let load = |&buffer: &u64| match row.kind {
        Kind::Reads => Load { warms_up_reads: true, ..timed },
        Kind::ReadsAfterWrites => {
            let warm_up_bytes = (options.prefill_bytes / SCATTERED_SHARE).next_multiple_of(4096);
            Load { length: Length::OnePass, warm_up_bytes, ..timed }
        }
        Kind::ReadsNeverIdle => Load { beside: Some(Writes::LIGHT), ..timed },
        // Large writes are fast enough for every store to write as much as the one with the largest buffer.
        Kind::LargeWrites { kib, is_sequential } => {
            let least = if is_sequential { options.prefill_bytes } else { 0 };
            writing((multiple * largest).max(least), kib << 10, 100)
        }
        Kind::SmallWrites { percent } => writing(multiple * buffer, 4096, percent),
    };
    buffers.iter().map(load).collect()
}

fn goals(reference: &str, row: Row) -> Goals {
    match reference {
        CEPH => goals_versus_ceph(row),
        BASELINE => Goals::keeping(KEPT_FROM_RELEASE),
        _ => Goals::default(),
    }
}

fn goals_versus_ceph(row: Row) -> Goals {
    let throughput = match row.kind {
        Kind::ReadsAfterWrites | Kind::ReadsNeverIdle => Some(SCATTERED_READS_VERSUS_CEPH),
        _ => target(row.job).and_then(|target| target.versus_ceph),
    };
    let disk = matches!(row.kind, Kind::LargeWrites { .. }).then_some(DISK_VERSUS_CEPH);
    Goals { throughput, p99: Some(1.0), cpu: None, disk }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_write_job_writes_a_multiple_of_each_buffer_size() {
        let options = Options { prefill_bytes: 2 << 30, ..Options::example(&[]) };
        let written = |name: &str| {
            let row = rows::ROWS.into_iter().find(|row| row.name == name).expect("a row");
            let mebibytes = |load: Load| match load.length {
                Length::Amount(amount) => amount.bytes >> 20,
                Length::Seconds | Length::OnePass => 0,
            };
            loads(row, &[32 << 20, 64 << 20], &options)
                .into_iter()
                .map(mebibytes)
                .collect::<Vec<_>>()
        };
        for small in ["randwrite-4k-qd1", "randwrite-4k-qd32", "mixed7030-4k-qd32"] {
            assert_eq!(written(small), [96, 192], "{small}");
        }
        assert_eq!(written("randwrite-128k-qd16"), [192, 192]);
        assert_eq!(written("seqwrite-1m-qd8"), [2048, 2048], "covers all data");
    }

    #[test]
    fn every_row_has_a_target() {
        for row in rows::ROWS {
            assert!(goals_versus_ceph(row).throughput.is_some(), "{}", row.name);
        }
    }
}
