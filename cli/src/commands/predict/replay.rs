//! `predict replay`: evaluates the forecasters and the planner on a trace file.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use tidewater_meta::predict::replay::{self, DemandRow, Evaluation, FleetRow, ReadError, Report};
use tidewater_proto::units::counted;

use super::{replay_html, replay_input};
use crate::{
    failure::{Code, Failure},
    output::{Format, Output, item, line},
    progress::Progress,
};

pub(super) const DEMAND_NOTE: &str = "Forecast error on the last 40% of each series. \
    A MASE below 1 beats the last value's error on the first 60%.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// CSV file, plain or gzipped, or - for standard input. Its columns are either
    /// `timestamp_s,program,metric,value`, or a time and one column per series. The output of
    /// `sadf -d` and `iostat -x -t` works too. A block trace evaluates tiering instead
    file: PathBuf,
    /// Also write a self-contained report with plots
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Seed of the LSTM's initial weights and of the simulated layouts
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Also score the forecast without the LSTM and without the HMM, which takes longer
    #[arg(long)]
    ablate: bool,
    /// Also simulate the fleet with volumes that follow their programs
    #[arg(long)]
    proximity: bool,
    #[command(flatten)]
    series: replay_input::Args,
    #[command(flatten)]
    block: crate::commands::tiering::replay::Args,
}

pub(crate) fn run(output: Output, args: &Args) -> Result<(), Failure> {
    let name = args.file.display().to_string();
    let (is_block, mut input) = tidewater_base::block_trace::sniff(open(&args.file)?)
        .map_err(|error| Failure::new(Code::Other, format!("read {name}: {error}")))?;
    if is_block && args.html.is_some() {
        return Err(Failure::new(Code::Usage, "--html needs a series, and this is a block trace"));
    } else if is_block {
        return crate::commands::tiering::replay::run(output, &name, input, &args.block);
    }
    let input =
        replay::read_with(&mut input, args.series.options()).map_err(|error| match error {
            ReadError::Io(error) => Failure::new(Code::Other, format!("read {name}: {error}")),
            error => Failure::new(Code::Usage, format!("{name}: {error}"))
                .hint("docs/reference/replay.md describes the accepted formats"),
        })?;
    replay_input::describe(output, &input)?;
    // Open the page first, so that a wrong path fails before the long part.
    let page = args.html.as_deref().map(|path| create_page(path, &args.file)).transpose()?;
    let progress = Progress::start("replaying");
    let share = if args.ablate { 0.5 } else { 1.0 };
    let mut evaluation =
        replay::evaluate_with(&input.trace, args.seed, args.proximity, &mut |done| {
            progress.set(share * done);
        });
    if args.ablate {
        evaluation
            .add_ablations(&input.trace, args.seed, &mut |done| progress.set(share + share * done));
    }
    drop(progress);
    if let Some(mut page) = page {
        let html = replay_html::page(&name, &evaluation, output.sizes());
        page.write_all(html.as_bytes()).context("write the --html file")?;
    }
    if output.format != Format::Table {
        return output.one(&evaluation);
    }
    let report = &evaluation.report;
    let note = |text: &str| if output.headers { line(text) } else { Ok(()) };
    note(&summary(report))?;
    if !report.demand.is_empty() {
        note(&format!("\n{DEMAND_NOTE}\n"))?;
        output.list(&report.demand)?;
    }
    note(&format!("\n{}", fleet_note(&evaluation)))?;
    if evaluation.fleet.is_empty() {
        return Ok(());
    }
    note("")?;
    output.list(&evaluation.fleet)
}

fn open(path: &Path) -> Result<Box<dyn Read>, Failure> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdin().lock()));
    }
    let file = File::open(path).map_err(|error| {
        let missing = error.kind() == io::ErrorKind::NotFound;
        let code = if missing { Code::NotFound } else { Code::Other };
        Failure::new(code, format!("open {}: {error}", path.display()))
    })?;
    Ok(Box::new(file))
}

fn create_page(path: &Path, trace: &Path) -> Result<File, Failure> {
    let inode = |path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    if inode(path).is_some() && inode(path) == inode(trace) {
        return Err(Failure::new(Code::Usage, "--html names the trace file")
            .hint("choose another file for the report"));
    }
    Ok(File::create(path).with_context(|| format!("create {}", path.display()))?)
}

pub(super) fn summary(report: &Report) -> String {
    let Report { series, series_scored, step_seconds, .. } = report;
    let unscored = match series - series_scored {
        0 => String::new(),
        count => format!("; {count} too short or constant to be scored"),
    };
    format!("{series} series, sampled every {}{unscored}.", duration(step_seconds))
}

pub(super) fn duration(seconds: &serde_json::Number) -> String {
    match seconds.as_u64() {
        Some(seconds) if seconds.is_multiple_of(3600) => format!("{}h", seconds / 3600),
        Some(seconds) if seconds.is_multiple_of(60) => format!("{}m", seconds / 60),
        _ => format!("{seconds}s"),
    }
}

/// Says what was simulated, or why nothing was.
pub(super) fn fleet_note(evaluation: &Evaluation) -> String {
    let Some(setup) = &evaluation.fleet_setup else {
        let cause = evaluation.fleet_skipped.as_deref().unwrap_or_default();
        return format!("No fleet was simulated: {cause}.");
    };
    let round = serde_json::Number::from_f64(setup.round_seconds);
    let round = round.filter(|_| setup.round_seconds.fract() > 0.0);
    let placement = evaluation.placement.iter().map(|row| {
        let overload = 100.0 * row.overload_share;
        format!("{} {overload:.3}% and {:.2}", row.policy, row.capacity_needed)
    });
    format!(
        "{} on {}, planned every {}; the mean of {}.\n\
         The reactive policy did best with {}.\n\
         Overload and capacity needed after placement alone: {}.",
        counted(setup.volumes, "striped volume"),
        counted(setup.servers, "equal server"),
        duration(&round.unwrap_or((setup.round_seconds as u64).into())),
        counted(setup.layouts, "layout"),
        setup.reactive_basis,
        placement.collect::<Vec<_>>().join("; ")
    )
}

item! {
    "Replay" for Evaluation, |self, _|
    name: summary(&self.report);
    "SERIES" => summary(&self.report),
}

item! {
    "ReplayDemand" for DemandRow, |self, _|
    name: self.model;
    "HORIZON" => duration(&self.horizon_seconds),
    "MODEL" => self.model,
    "MASE MEDIAN" => format!("{:.3}", self.mase_median),
    "MASE MEAN" => format!("{:.3}", self.mase_mean),
    "WORST RATIO" => format!("{:.3}", self.worst_ratio),
    "P90 COVERAGE" => format!("{:.3}", self.coverage90),
}

item! {
    "ReplayFleet" for FleetRow, |self, sizes|
    name: self.policy;
    "POLICY" => self.policy,
    "OVERLOAD" => format!("{:.3}%", 100.0 * self.overload_share),
    "CAPACITY NEEDED" => format!("{:.2}", self.capacity_needed),
    "HANDOVERS/DAY" => format!("{:.1}", self.handovers_per_day),
    "COPIED/DAY" => sizes.show(self.bytes_per_day.round() as u64),
}
