//! `predict replay` for block traces.

use std::io::Read;

use serde::Serialize;
use tidewater_base::block_trace::{self, TraceError};
use tidewater_proto::units::counted;
use tidewater_replay::{Score, Setup, replay_parts, replay_pieces, replay_with_progress};

use crate::{
    failure::{Code, Failure},
    output::{Format, Output, item, line},
    progress::Progress,
    units::{ByteSize, Span},
};

#[derive(Debug, clap::Args)]
#[group(id = "block")]
pub(crate) struct Args {
    /// Block traces: size of the fast tier, as a percentage of the data that the trace touches
    #[arg(long, default_value_t = 10, value_name = "PERCENT")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    fast_percent: u8,
    /// Block traces: least time from the start of a promotion to its first hit
    #[arg(long, default_value = "20ms", value_name = "DURATION")]
    promotion_delay: Span,
    /// Block traces: bytes per second that each policy may move
    #[arg(long, default_value = "64MiB", value_name = "SIZE")]
    move_rate: ByteSize,
    /// Block traces: leave out the writes
    #[arg(long)]
    reads_only: bool,
    /// Block traces: also score the policy without its pieces, without prediction, and a cache of pieces alone
    #[arg(long)]
    pieces: bool,
}

pub(crate) fn run(
    output: Output,
    name: &str,
    input: impl Read,
    args: &Args,
) -> Result<(), Failure> {
    let mut requests = block_trace::read(input).map_err(|error| match error {
        TraceError::Io(error) => Failure::new(Code::Other, format!("read {name}: {error}")),
        error => Failure::new(Code::Usage, format!("{name}: {error}"))
            .hint("docs/reference/replay.md describes the block trace formats"),
    })?;
    requests.retain(|request| request.is_read || !args.reads_only);
    if requests.is_empty() {
        return Err(Failure::new(Code::Usage, format!("{name}: the trace has no reads")));
    }
    let setup = Setup {
        fast_share: f64::from(args.fast_percent) / 100.0,
        delay: args.promotion_delay.0,
        bytes_per_second: args.move_rate.0,
    };
    let progress = Progress::start("replaying");
    // The additional policies take about half of the time.
    let share = if args.pieces { 0.5 } else { 1.0 };
    let mut outcome = replay_with_progress(&requests, setup, &|done| progress.set(share * done));
    if args.pieces {
        outcome.scores.push(replay_pieces(&requests, setup, outcome.fast_bytes));
        let report = |done: f64| progress.set(share + (1.0 - share) * done);
        outcome.scores.extend(replay_parts(&requests, setup, &report));
    }
    drop(progress);
    let rounded = |ratio: f64| (ratio * 1e4).round() / 1e4;
    let row = |score: &Score| PolicyRow {
        name: score.name,
        hit_ratio: rounded(score.hit_ratio),
        bytes_moved: score.bytes_moved,
        slow_read_ratio: rounded(score.slow_read_ratio),
        slow_disk_time: rounded(score.slow_disk_time),
        wasted_promotions: score.wasted_promotions,
        mean_wait_ms: rounded(score.mean_wait.as_secs_f64() * 1e3),
    };
    let report = Report {
        requests: requests.len(),
        data_bytes: outcome.data_bytes,
        fast_tier_bytes: outcome.fast_bytes,
        promotion_delay_ms: setup.delay.as_millis() as u64,
        move_bytes_per_second: setup.bytes_per_second,
        policies: outcome.scores.iter().map(row).collect(),
    };
    if output.format.is_json() {
        return output.one(&report);
    }
    if output.format == Format::Table && output.headers {
        line(&format!(
            "{} on {} of data. Fast tier {}, promotion delay {}, budget {}/s. \
             Ratios, disk time and waits cover the second half of the requests.\n",
            counted(report.requests, "request"),
            ByteSize(report.data_bytes),
            ByteSize(report.fast_tier_bytes),
            args.promotion_delay,
            args.move_rate
        ))?;
        if args.pieces {
            line(
                "Servers run the policy tidewater. The last three policies exist only in the replay.\n",
            )?;
        }
    }
    output.list(&report.policies)
}

#[derive(Serialize)]
struct Report {
    requests: usize,
    data_bytes: u64,
    fast_tier_bytes: u64,
    promotion_delay_ms: u64,
    move_bytes_per_second: u64,
    policies: Vec<PolicyRow>,
}

item! {
    "BlockReplay" for Report, |self, _|
    name: self.requests;
    "REQUESTS" => self.requests,
}

#[derive(Serialize)]
struct PolicyRow {
    name: &'static str,
    hit_ratio: f64,
    bytes_moved: u64,
    slow_read_ratio: f64,
    slow_disk_time: f64,
    wasted_promotions: u64,
    mean_wait_ms: f64,
}

item! {
    "TierPolicyScore" for PolicyRow, |self, sizes|
    name: self.name;
    let percent = |ratio: f64| format!("{:.1}%", 100.0 * ratio);
    "POLICY" => self.name,
    "HIT RATIO" => percent(self.hit_ratio),
    "MOVED" => sizes.show(self.bytes_moved),
    "SLOW READS" => percent(self.slow_read_ratio),
    "SLOW-DISK TIME" => percent(self.slow_disk_time),
    "WASTED PROMOTIONS" => self.wasted_promotions,
    "MEAN WAIT" => format!("{:.2}ms", self.mean_wait_ms),
}
