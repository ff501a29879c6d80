//! Reads series from CSV, plain or gzipped.
//!
//! The long layout has a time column, `value`, and `program` or `metric`. The wide layout has a
//! time column and one column per series.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
};

use csv::{ReaderBuilder, StringRecord, Trim};
use flate2::read::MultiGzDecoder;

use super::{
    cells::{self, Numbers, quoted},
    grid::{Sample, Trace},
};

const BYTES_MAX: usize = 256 << 20;
const LINE_BYTES_MAX: usize = 1 << 20;
const SERIES_MAX: usize = 5000;
pub(super) const SAMPLES_MAX: usize = 5_000_000;
/// The header must be among this many non-blank lines at the start.
const TITLE_LINES_MAX: usize = 50;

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

/// Reads a trace. The order of rows and columns does not affect the result.
pub fn read(input: &mut dyn Read) -> Result<Trace, ReadError> {
    let text = text(input)?;
    let (mut header, body) = Header::find(&text)?;
    header.skip_text_columns(body);
    let (mut numbers, mut count) = (Numbers::default(), 0);
    let mut series: BTreeMap<_, Vec<Sample>> = BTreeMap::new();
    for record in records(body, header.separator) {
        let record = record.map_err(io::Error::from)?;
        // A record's position is that of the blank lines before it.
        let line = record.position().map_or(0, |position| {
            let rest = &body.as_bytes()[position.byte() as usize..];
            header.line + position.line() + rest.iter().take_while(|&&b| b == b'\n').count() as u64
        });
        if record.iter().all(str::is_empty) || record == header.names {
            continue;
        }
        let at = |cause| invalid(line, cause);
        header.check_width(&record).map_err(at)?;
        let ms = cells::time(&record[header.time], header.unit_ms).map_err(at)?;
        for &column in &header.values {
            let cell = record.get(column).unwrap_or("");
            if let Some(value) = numbers.parse(cell, line).map_err(at)? {
                let name = header.series_name(&record, column).map_err(at)?;
                series.entry(name).or_default().push(Sample { ms, value, line: line as u32 });
                count += 1;
            }
        }
        if series.len() > SERIES_MAX || count > SAMPLES_MAX {
            return Err(at(format!(
                "more than {SERIES_MAX} series or {SAMPLES_MAX} samples; split the file"
            )));
        }
    }
    match numbers.ambiguity() {
        Some((line, cause)) => Err(invalid(line, cause)),
        None => Trace::align(series, header.line),
    }
}

/// Decompresses and decodes the input, and converts its line endings to LF.
fn text(input: &mut dyn Read) -> Result<String, ReadError> {
    let mut magic = Vec::new();
    input.take(2).read_to_end(&mut magic)?;
    let (input, mut bytes) = (magic.as_slice().chain(input), Vec::new());
    let input: Box<dyn Read> =
        if magic == [0x1f, 0x8b] { Box::new(MultiGzDecoder::new(input)) } else { Box::new(input) };
    if input.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > BYTES_MAX {
        let line = bytes.split(|&byte| byte == b'\n').count() as u64;
        return Err(invalid(line, "the input exceeds 256 MiB uncompressed; split the file"));
    }
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&bytes.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let mut text = match bytes[..] {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        // Only names can be other than ASCII, and reading them as Latin-1 keeps them distinct.
        _ => String::from_utf8(bytes)
            .unwrap_or_else(|error| error.as_bytes().iter().copied().map(char::from).collect()),
    };
    for (from, to) in [("\u{feff}", ""), ("\r\n", "\n"), ("\r", "\n")] {
        if text.contains(from) {
            text = text.replace(from, to);
        }
    }
    match text.lines().position(|line| line.len() > LINE_BYTES_MAX) {
        Some(index) => Err(invalid(index as u64 + 1, "the line exceeds 1 MiB")),
        None => Ok(text),
    }
}

fn records(text: &str, separator: u8) -> csv::StringRecordsIntoIter<&[u8]> {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(separator).has_headers(false).flexible(true).trim(Trim::All);
    builder.from_reader(text.as_bytes()).into_records()
}

/// Reduces a column name to lower-case letters and digits.
fn keyword(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// If `name` is a time column, returns the unit that it states in milliseconds, or 0 for none.
fn time_unit(name: &str) -> Option<f64> {
    let name = keyword(name);
    let stems = ["timestamp", "datetime", "unixtime", "time", "date", "epoch", "ts"];
    match stems.iter().find_map(|stem| name.strip_prefix(stem))? {
        // Seconds are the default, and a magnitude that rules them out overrides the name.
        "" | "utc" | "s" | "sec" | "seconds" => Some(0.0),
        "ms" => Some(1.0),
        "us" => Some(1e-3),
        "ns" => Some(1e-6),
        _ => None,
    }
}

struct Header {
    line: u64,
    separator: u8,
    names: StringRecord,
    time: usize,
    unit_ms: Option<f64>,
    values: Vec<usize>,
    /// The columns that name a row's owner in the long layout.
    owners: Vec<usize>,
    metric: Option<usize>,
}

impl Header {
    /// Returns the header and the text after it.
    fn find(text: &str) -> Result<(Self, &str), ReadError> {
        let lines = text.split_inclusive('\n').zip(1..).scan(0, |end, (content, line)| {
            *end += content.len();
            Some((content, line, *end))
        });
        for (content, line, end) in lines.filter(|l| !l.0.trim().is_empty()).take(TITLE_LINES_MAX) {
            let split = |separator| Some((separator, records(content, separator).next()?.ok()?));
            let plausible = |(_, names): &(u8, StringRecord)| {
                // A title such as `Date,2026-01-31` also contains the name of a time column.
                let date = |name: &str| name.contains('-') && cells::time(name, None).is_ok();
                names.iter().any(|name| time_unit(name).is_some() && !name.ends_with(':'))
                    && names.iter().filter(|name| !name.is_empty() && !date(name)).count() > 1
            };
            if let Some((separator, names)) =
                b",;\t|".iter().copied().filter_map(split).find(plausible)
            {
                let header =
                    Self::new(line, separator, names).map_err(|cause| invalid(line, cause))?;
                return Ok((header, &text[end..]));
            }
        }
        Err(invalid(
            1,
            "no header with a time column; expected `timestamp_s,program,metric,value`, or `Time` and one column per series",
        ))
    }

    fn new(line: u64, separator: u8, names: StringRecord) -> Result<Self, String> {
        let named = || (0..names.len()).filter(|&column| !names[column].is_empty());
        let mut seen = BTreeSet::new();
        if let Some(column) = named().find(|&column| !seen.insert(names[column].to_lowercase())) {
            return Err(format!("column {} appears twice; rename one", quoted(&names[column])));
        }
        if seen.len() > SERIES_MAX + 1 {
            return Err(format!("more than {SERIES_MAX} series; split the file"));
        }
        let times: Vec<_> = named().filter_map(|c| Some((c, time_unit(&names[c])?))).collect();
        let [(time, unit)] = times[..] else {
            return Err("more than one column could be the time; keep only one".into());
        };
        let find = |wanted: &str| named().find(|&column| keyword(&names[column]) == wanted);
        let owners: Vec<_> = ["program", "volume", "series"].into_iter().filter_map(find).collect();
        let metric = find("metric");
        let values: Vec<_> = match (find("value"), metric) {
            (Some(value), _) if metric.is_some() || !owners.is_empty() => vec![value],
            (None, Some(_)) => return Err("the header has `metric` but no `value` column".into()),
            _ => named().filter(|column| *column != time && !owners.contains(column)).collect(),
        };
        let unit_ms = (unit > 0.0).then_some(unit);
        Ok(Self { line, separator, names, time, unit_ms, values, owners, metric })
    }

    /// Drops the columns of a wide file that never contain a digit, such as notes.
    fn skip_text_columns(&mut self, body: &str) {
        let (mut textual, mut rows) =
            (self.values.clone(), records(body, self.separator).flatten());
        while !textual.is_empty()
            && let Some(row) = rows.next()
        {
            let has_digit = |cell: &str| cell.contains(char::is_numeric);
            textual.retain(|&column| !row.get(column).is_some_and(has_digit));
        }
        if textual.len() < self.values.len() {
            self.values.retain(|column| textual.binary_search(column).is_err());
        }
    }

    /// A short row may lack only trailing values, and a long row may add only empty cells.
    fn check_width(&self, record: &StringRecord) -> Result<(), String> {
        let mut keys = self.owners.iter().chain(&self.metric).chain([&self.time]);
        let width =
            (0..self.names.len()).rfind(|&c| !self.names[c].is_empty()).map_or(0, |c| c + 1);
        if keys.any(|&key| key >= record.len()) || record.iter().skip(width).any(|c| !c.is_empty())
        {
            return Err(format!("the row has {} fields but the header has {width}", record.len()));
        }
        Ok(())
    }

    /// Returns the program and metric. A wide column may be named `program/metric`.
    fn series_name(
        &self,
        record: &StringRecord,
        column: usize,
    ) -> Result<(String, String), String> {
        if let Some(&key) = self.owners.iter().chain(&self.metric).find(|&&c| record[c].is_empty())
        {
            return Err(format!("column {} is empty", quoted(&self.names[key])));
        }
        let metric =
            self.metric.map_or(&self.names[column], |metric| &record[metric]).to_lowercase();
        let owners: Vec<_> = self.owners.iter().map(|&owner| &record[owner]).collect();
        Ok(match metric.rsplit_once(['/', ':', ' ', '.']) {
            _ if !owners.is_empty() => (owners.join("/"), metric),
            Some((program, metric)) => (program.into(), metric.into()),
            None => (metric, String::new()),
        })
    }
}
