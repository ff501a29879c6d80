//! The same reads against a slow tier, on two clusters of which only one predicts them.

use std::{fs::File, path::Path, time::Duration};

use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tidewater_base::{
    block_trace::{self, Request},
    failure::{Code, Failure},
};
use tidewater_proto::units::Span;

use super::{
    Options,
    report::Screen,
    slow_tier::{Excerpt, HDD_LATENCY, Rig, Tiering, mean_ms, side_by_side},
};

const BOOTS: usize = 4;
const BOOT_CHUNKS: u64 = 64;
/// The distance between the reads within a chunk. With three reads in each, not even their pieces fit on flash.
const BOOT_STRIDE: usize = 384 << 10;
/// Larger than the reads that the block cache keeps.
const BOOT_READ_BYTES: u32 = 32 << 10;
/// The time from one read of a boot to the next.
const BOOT_GAP_US: u64 = 25_000;
/// These keep a trace's run to a few minutes, and its data below 2 GiB per server.
const TRACE_READS: usize = 20_000;
const TRACE_CHUNKS: usize = 2_048;
const TRACE_GAP_MAX: Duration = Duration::from_millis(10);
const TRACE_PARTS: usize = 10;

/// A machine that boots several times, and reads its scattered data in the same order each time.
fn boots(seed: u64) -> Excerpt {
    let offsets = |chunk: u64| (chunk << 20..(chunk + 1) << 20).step_by(BOOT_STRIDE);
    let mut order: Vec<_> = (0..BOOT_CHUNKS).flat_map(offsets).collect();
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    let read = |(number, offset): (u64, u64)| Request {
        time_us: number * BOOT_GAP_US,
        volume: 0,
        offset,
        bytes: BOOT_READ_BYTES,
        is_read: true,
    };
    Excerpt { requests: (0..).zip(order.repeat(BOOTS)).map(read).collect(), chunks: BOOT_CHUNKS }
}

fn recorded(path: &Path) -> Result<Excerpt, Failure> {
    let invalid = |cause: String| {
        Failure::new(Code::Usage, format!("{}: {cause}", path.display()))
            .hint("the tiering scenario takes a block trace, as `predict replay` does")
    };
    let file = File::open(path).map_err(|error| invalid(error.to_string()))?;
    let mut trace = block_trace::read(file).map_err(|error| invalid(error.to_string()))?;
    trace.retain(|request| request.is_read);
    if trace.len() < TRACE_PARTS {
        return Err(invalid(format!("the trace has fewer than {TRACE_PARTS} reads")));
    }
    Ok(Excerpt::new(&trace, TRACE_READS, TRACE_CHUNKS, TRACE_GAP_MAX))
}

pub(super) fn run(args: &Options, screen: &Screen) -> Result<(), Failure> {
    let (excerpt, parts, part) = match &args.trace {
        Some(path) => (recorded(path)?, TRACE_PARTS, "part"),
        None => (boots(args.seed.unwrap_or_else(rand::random)), BOOTS, "boot"),
    };
    tidewater_launcher::stop_at_signal()?;
    screen
        .print_line("tidewater demo: data moves to NVMe before it is read; every read is checked");
    screen.print_line(&format!(
        "starting   two clusters, each with 3 replicas of {}MiB on HDDs that seek in {}, and NVMe for a tenth",
        excerpt.chunks,
        Span(HDD_LATENCY)
    ));
    let result = compare(args, screen, &excerpt, parts, part);
    if tidewater_launcher::is_interrupted() {
        return Err(Failure::new(Code::Interrupted, "interrupted"));
    }
    Ok(result?)
}

fn compare(
    args: &Options,
    screen: &Screen,
    Excerpt { requests, chunks }: &Excerpt,
    parts: usize,
    part: &str,
) -> anyhow::Result<()> {
    let start = |tiering| Rig::tiered(*chunks, tiering, args.dir.clone());
    let rigs = side_by_side([Tiering::Reacting, Tiering::Predicting], start)?;
    for rig in &rigs {
        screen.print_line(&format!("directory  {}", rig.cluster.directory().display()));
    }
    let means = |[without, with]: [&[Duration]; 2]| {
        format!("{:5.2} ms without prediction, {:5.2} ms with it", mean_ms(without), mean_ms(with))
    };
    let mut all = [Vec::new(), Vec::new()];
    for (number, requests) in (1..).zip(requests.chunks(requests.len().div_ceil(parts))) {
        let found = side_by_side(&rigs, |rig| rig.play(requests))?;
        let reads = requests.len();
        let means = means([&found[0], &found[1]]);
        screen.print_line(&format!("{part} {number:<5} {reads} reads, mean {means}"));
        all.iter_mut().zip(found).for_each(|(all, found)| all.extend(found));
    }
    let means = means(all.each_ref().map(|all| &all[all.len() / 2..]));
    screen.print_line(&format!("result     mean of the second half: {means}"));
    if args.trace.is_some() {
        screen
            .print_line("           prediction helps only where a trace repeats an order of reads");
    }
    Ok(())
}
