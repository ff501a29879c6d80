//! Reads series from CSV files and from the output of sysstat.
//!
//! A parser for each format feeds a [`Scan`]. Its series are then named, converted to rates if they are counters, and
//! put on a common time grid.

mod counters;
mod iostat;
mod names;
mod numbers;
mod scan;
mod sysstat;
mod table;
#[cfg(test)]
mod tests;
mod times;

use std::io::{self, Read};

use jiff::Timestamp;

use self::scan::Scan;
use super::{
    grid::{self, Trace},
    text,
};

const MIB_MAX: u64 = 256;
/// The header must be among this many non-blank lines at the start.
const TITLE_LINES_MAX: usize = 50;
/// Earlier times, before 1990, count from the start of a recording.
const DATED_MS_MIN: i64 = 631_152_000_000;

/// Why a trace cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Reading or decompressing failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The content is invalid, ambiguous or too large.
    #[error("line {line}: {cause}")]
    Invalid {
        /// The line number, from 1.
        line: u64,
        /// The problem and its remedy.
        cause: String,
    },
}

pub(super) fn invalid(line: u64, cause: impl Into<String>) -> ReadError {
    ReadError::Invalid { line, cause: cause.into() }
}

/// The order of the numbers in a date such as `01/02/26`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DateOrder {
    /// Day, month, year.
    DayFirst,
    /// Month, day, year.
    MonthFirst,
    /// Year, month, day.
    YearFirst,
}

/// Settings for files that can be read in more than one way. `None` lets the content decide.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ReadOptions {
    /// How to read numeric dates.
    pub date_order: Option<DateOrder>,
    /// Whether the decimal mark is a comma. The other mark groups thousands.
    pub decimal_comma: Option<bool>,
    /// Whether every series name ends in a metric, or none does.
    pub names_have_metrics: Option<bool>,
    /// Whether every series is a cumulative counter, or none is.
    pub counters: Option<bool>,
}

/// A trace, and how its file was interpreted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Input {
    /// The series.
    pub trace: Trace,
    /// The time of the first sample, unless the file's times are relative.
    pub start: Option<Timestamp>,
    /// A sentence for each conversion, assumption and omission.
    pub notes: Vec<String>,
}

/// Reads a trace with the default options.
pub fn read(input: &mut dyn Read) -> Result<Trace, ReadError> {
    read_with(input, ReadOptions::default()).map(|input| input.trace)
}

/// Reads a trace. The order of rows and columns does not affect the result.
pub fn read_with(input: &mut dyn Read, options: ReadOptions) -> Result<Input, ReadError> {
    let text = text::read(input, MIB_MAX)?;
    let parse = if iostat::is_recognised(&text) { iostat::parse } else { table::parse };
    let mut scan = Scan::new(options);
    let mut header_line = parse(&text, &mut scan)?;
    if let Some(settled) = scan.settle(options)? {
        scan = Scan::new(settled);
        header_line = parse(&text, &mut scan)?;
    }
    drop(text);
    let (columns, mut notes) = scan.finish()?;
    let mut series = names::assign(columns, options.names_have_metrics, &mut notes);
    series.values_mut().try_for_each(grid::sort)?;
    let series = counters::convert(series, options.counters, &mut notes);
    let start_ms = series.values().map(|samples| samples[0].ms).min();
    let start = start_ms.filter(|&ms| ms >= DATED_MS_MIN);
    let start = start.and_then(|ms| Timestamp::from_millisecond(ms).ok());
    Ok(Input { trace: Trace::align(series, header_line)?, start, notes })
}

/// Reduces a name to lower-case letters and digits.
fn keyword(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}
