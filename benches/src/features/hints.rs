//! Replays block traces against a model of a live restore, with and without the backup's hints.
//!
//! The requests before the backup go through a shard's heat tracking, and the hints are ranked as a backup ranks them.
//! The reads of the next ten minutes then run one at a time against the restore. A trace's addresses are stretched over
//! the whole volume. The model has no read-ahead, and writes never wait.

use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use tidewater_base::block_trace::{self, Request};
use tidewater_chunkserver::tiering::{
    Access, ChunkId, Location, Placement, SegmentKey, ShardTiering,
};
use tidewater_proto::{
    geometry::{CHUNK_BYTES, SEGMENT_BYTES},
    tiering::rank_by_visits,
};

use crate::table::{
    self,
    Column::{Left, Right},
    print_row,
};

const VOLUME_CHUNKS: u32 = 200 << 10;
/// The time for which one chunk occupies a link of 100 MiB/s.
const TRANSFER: Duration = Duration::from_millis(10);
/// The time for which a read waits for each missing chunk.
const DEMAND: Duration = Duration::from_millis(50);
/// The time from the start of the restore to the program's first read.
const START_UP: Duration = Duration::from_secs(10);
const PLAYED: Duration = Duration::from_mins(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Block traces, in any format that `tidewater tier replay` reads
    #[arg(required = true)]
    traces: Vec<PathBuf>,
    /// The points at which backups are taken, in percent of a trace's requests
    #[arg(long, value_delimiter = ',', default_values_t = [50, 75], value_parser = clap::value_parser!(u8).range(1..100))]
    at: Vec<u8>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let columns = [
        Left("trace"),
        Right("waiting in address order, s"),
        Right("waiting with hints, s"),
        Right("total with hints"),
    ];
    println!("{}", table::header(&columns));
    for path in &args.traces {
        let trace = Trace::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut plain = Vec::new();
        let mut hinted = Vec::new();
        for &percent in &args.at {
            let (before, after) =
                trace.requests.split_at(trace.requests.len() * usize::from(percent) / 100);
            plain.push(trace.waiting(after, &[]).as_secs_f64());
            hinted.push(trace.waiting(after, &hints(before)).as_secs_f64());
        }
        let list =
            |all: &[f64]| all.iter().map(|s| format!("{s:.2}")).collect::<Vec<_>>().join(", ");
        let share = match (hinted.iter().sum::<f64>(), plain.iter().sum::<f64>()) {
            (_, 0.0) => String::new(),
            (hinted, plain) => format!("{:.0} %", 100.0 * hinted / plain),
        };
        print_row![
            path.file_name().unwrap_or_default().display(),
            list(&plain),
            list(&hinted),
            share
        ];
    }
    println!(
        "\nTargets: at most 50 % on the DTRS, P3 and P6 traces, and at most 120 % on any trace."
    );
    Ok(())
}

/// The requests of one volume.
struct Trace {
    requests: Vec<Request>,
    size_chunks: u64,
}

impl Trace {
    /// Lays the volumes of a trace out one after another.
    fn read(path: &Path) -> anyhow::Result<Self> {
        let mut requests = block_trace::read(File::open(path)?)?;
        let mut sizes = BTreeMap::<u32, u64>::new();
        for request in &requests {
            let size = sizes.entry(request.volume).or_default();
            *size = end(request).div_ceil(CHUNK_BYTES).max(*size);
        }
        let mut size_chunks = 0;
        let mut starts = BTreeMap::new();
        for (volume, size) in sizes {
            starts.insert(volume, size_chunks * CHUNK_BYTES);
            size_chunks += size;
            anyhow::ensure!(size_chunks <= u32::MAX.into(), "its addresses exceed 4 PiB");
        }
        for request in &mut requests {
            request.offset += starts[&request.volume];
        }
        Ok(Self { requests, size_chunks })
    }

    /// The position in the restored volume of one of the trace's chunks.
    fn stretched(&self, chunk: u64) -> usize {
        (chunk * self.volume_chunks() / self.size_chunks) as usize
    }

    /// A larger trace is not compressed, because its chunks would coincide.
    fn volume_chunks(&self) -> u64 {
        self.size_chunks.max(VOLUME_CHUNKS.into())
    }

    /// Replays the start of `requests` during a restore that copies `hints` first. Returns the total time that reads wait.
    fn waiting(&self, requests: &[Request], hints: &[u32]) -> Duration {
        let mut is_copied = vec![false; self.volume_chunks() as usize];
        let hinted = hints.iter().map(|&chunk| self.stretched(chunk.into()));
        let mut order = hinted.chain(0..is_copied.len());
        let mut link_busy_until = Duration::ZERO;
        let mut waited = Duration::ZERO;
        for request in requests.iter().filter(|request| request.is_read) {
            let played = Duration::from_micros(request.time_us - requests[0].time_us);
            if played >= PLAYED {
                break;
            }
            // A wait delays all later reads.
            while link_busy_until < START_UP + played + waited
                && let Some(next) = order.find(|&chunk| !is_copied[chunk])
            {
                is_copied[next] = true;
                link_busy_until += TRANSFER;
            }
            for chunk in request.offset / CHUNK_BYTES..end(request).div_ceil(CHUNK_BYTES) {
                if !std::mem::replace(&mut is_copied[self.stretched(chunk)], true) {
                    waited += DEMAND;
                    link_busy_until += TRANSFER;
                }
            }
        }
        waited
    }
}

fn end(request: &Request) -> u64 {
    request.offset + u64::from(request.bytes)
}

/// The hints of a backup that is taken after `requests`.
fn hints(requests: &[Request]) -> Vec<u32> {
    let mut tiering = ShardTiering::default();
    let mut now = Duration::ZERO;
    let mut last_index = 0;
    for request in requests {
        now = Duration::from_micros(request.time_us);
        for index in request.offset / SEGMENT_BYTES..end(request).div_ceil(SEGMENT_BYTES) {
            let start = request.offset.max(index * SEGMENT_BYTES);
            let access = Access {
                segment: (0, index as u32),
                offset: start % SEGMENT_BYTES,
                bytes: end(request).min((index + 1) * SEGMENT_BYTES) - start,
                is_read: request.is_read,
            };
            tiering.inventory.add_segment(access.segment);
            tiering.access(now, &access, &OneDevice);
            last_index = last_index.max(index as u32);
        }
    }
    let mut visited = Vec::new();
    for index in 0..=last_index {
        let first = index * (SEGMENT_BYTES / CHUNK_BYTES) as u32;
        let counts = tiering.inventory.visits((0, index), now);
        visited.extend(counts.map(|(chunk, visits)| (first + u32::from(chunk), visits)));
    }
    rank_by_visits(&mut visited);
    visited.into_iter().map(|(chunk, _)| chunk).collect()
}

/// A server with one device, which holds every chunk.
struct OneDevice;

impl Placement for OneDevice {
    fn list(&self, _: SegmentKey, _: &mut Vec<Location>) -> bool {
        false
    }

    fn holds(&self, _: ChunkId) -> bool {
        true
    }

    fn tier(&self, _: ChunkId) -> Option<usize> {
        Some(0)
    }

    fn leads(&self, _: SegmentKey) -> bool {
        true
    }
}
