//! The options of `predict replay` for reading series, and its account of what was read.

use std::{collections::BTreeSet, time::Duration};

use tidewater_meta::predict::replay::{DateOrder, Input, ReadOptions, Trace};

use crate::{
    failure::Failure,
    output::{Format, Output, line},
    units::Span,
};

const NAMES_SHOWN: usize = 6;
const NAME_CHARS_MAX: usize = 80;
const STRAY_SAMPLES: usize = 5;

#[derive(Debug, clap::Args)]
#[group(id = "series")]
pub(crate) struct Args {
    /// Order of day, month and year in dates such as 01/02/26 (default: from the file)
    #[arg(long, value_name = "ORDER")]
    date_order: Option<Order>,
    /// Decimal mark of values such as 1,234 (default: from the file)
    #[arg(long, value_name = "MARK")]
    decimal_mark: Option<Mark>,
    /// What a column's name consists of (default: a metric is split off if it is a familiar one)
    #[arg(long, value_name = "FORM")]
    series_names: Option<Names>,
    /// Series to convert from cumulative counters to rates (default: those that only grow)
    #[arg(long, value_name = "WHICH")]
    counters: Option<Counters>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Order {
    Dmy,
    Mdy,
    Ymd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Mark {
    Point,
    Comma,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Names {
    Program,
    #[value(name = "program/metric")]
    ProgramAndMetric,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Counters {
    All,
    None,
}

impl Args {
    pub(super) fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.date_order = self.date_order.map(|order| match order {
            Order::Dmy => DateOrder::DayFirst,
            Order::Mdy => DateOrder::MonthFirst,
            Order::Ymd => DateOrder::YearFirst,
        });
        options.decimal_comma = self.decimal_mark.map(|mark| mark == Mark::Comma);
        options.names_have_metrics = self.series_names.map(|names| names != Names::Program);
        options.counters = self.counters.map(|counters| counters == Counters::All);
        options
    }
}

/// Prints what was read, above the tables, or on standard error if a program reads the output.
pub(super) fn describe(output: Output, input: &Input) -> Result<(), Failure> {
    let Input { trace, start, notes, .. } = input;
    let programs = trace.series.iter().map(|series| series.program.as_str());
    let metrics = trace.series.iter().map(|series| series.metric.as_str());
    let span = trace.step * trace.steps().saturating_sub(1) as u32;
    let dates = start
        .and_then(|start| Some(format!(", from {start} to {}", start.checked_add(span).ok()?)));
    let mut lines = vec![
        list("program", &programs.collect()),
        list("metric", &metrics.collect()),
        format!(
            "Read steps of {} over {}{}.",
            Span(trace.step),
            length(span),
            dates.unwrap_or_default()
        ),
    ];
    lines.extend_from_slice(notes);
    let text = lines.join("\n");
    if output.format == Format::Table && output.headers {
        line(&format!("{text}\n"))?;
    } else {
        eprintln!("{text}");
    }
    warn_of_strays(trace);
    Ok(())
}

fn list(noun: &str, names: &BTreeSet<&str>) -> String {
    let printable = |name: &&str| -> String {
        let name = if name.is_empty() { "(unnamed)" } else { name };
        name.chars().map(|c| if c.is_control() { '?' } else { c }).take(NAME_CHARS_MAX).collect()
    };
    let shown: Vec<_> = names.iter().take(NAMES_SHOWN).map(printable).collect();
    let count = names.len();
    let plural = if names.len() == 1 { "" } else { "s" };
    let rest = match count - shown.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("Read {count} {noun}{plural}: {}{rest}.", shown.join(", "))
}

fn length(span: Duration) -> String {
    match span.as_secs_f64() {
        seconds @ 172_800.0.. => format!("{:.1} days", seconds / 86_400.0),
        seconds @ 7200.0.. => format!("{:.1} hours", seconds / 3600.0),
        seconds @ 120.0.. => format!("{:.1} minutes", seconds / 60.0),
        seconds => format!("{seconds:.1} seconds"),
    }
}

/// A mistyped name splits a few rows off into a series of their own, and leaves gaps in the real one.
fn warn_of_strays(trace: &Trace) {
    for series in
        trace.series.iter().filter(|s| s.values.iter().flatten().count() < STRAY_SAMPLES).take(10)
    {
        let name = format!("{} {}", series.program, series.metric);
        eprintln!(
            "warning: series {:?} has fewer than {STRAY_SAMPLES} samples; is its name misspelt?",
            name.trim()
        );
    }
}
