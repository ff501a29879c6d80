//! Parses CSV.
//!
//! The long layout has a time column, `value`, and columns that name the series. The wide layout has a time column
//! and one column per series. A further header starts a new table, as in the output of `sadf -d`.

use std::collections::BTreeSet;

use super::{
    ReadError, TITLE_LINES_MAX, invalid, keyword,
    numbers::is_gap,
    scan::{SERIES_MAX, Scan},
    sysstat,
};
use crate::replay::{
    grid::Sample,
    text::{self, Row, Rows, SEPARATORS, quoted},
};

/// Columns that name the owner of a row.
const OWNERS: [&str; 3] = ["program", "volume", "series"];
/// Columns that do so in the absence of those, unless they hold numbers.
const LABELS: [&str; 8] =
    ["hostname", "host", "instance", "server", "node", "name", "dev", "device"];
const SUMMARIES: [&str; 11] = [
    "total",
    "totals",
    "subtotal",
    "grandtotal",
    "sum",
    "summary",
    "average",
    "avg",
    "mean",
    "min",
    "max",
];
/// Every activity of `sadf` that has a useful metric has one among this many columns.
const SADF_COLUMNS_MAX: usize = 8;
const TABLES_MAX: usize = 100_000;
/// Columns without numbers that get a note.
const NOTES_MAX: usize = 5;

/// Returns the line of the first header.
pub(super) fn parse(text: &str, scan: &mut Scan) -> Result<u64, ReadError> {
    let (first_line, start, separator) = find_header(text)?;
    let mut rows = Rows::new(&text[start..], separator, first_line);
    let Some(names) = rows.advance()? else { return Ok(first_line) };
    let mut table = Table::new(names.clone())?;
    let mut tables = 1;
    while let Some(row) = rows.advance()? {
        let is_dated = row.cell(table.time).contains(|c: char| c.is_ascii_digit());
        // A row of units directly under the header may name the time column again.
        if !is_dated && (table.is_sadf || table.layout.is_some()) && is_header(row) {
            tables += 1;
            if tables > TABLES_MAX {
                let cause = format!("more than {TABLES_MAX} headers; split the file");
                return Err(invalid(row.line(), cause));
            }
            std::mem::replace(&mut table, Table::new(row.clone())?).finish(scan);
        } else if row.cell(0).starts_with("# ") || !is_dated && table.is_annotation(row) {
            scan.skip(row.line());
        } else {
            table.row(row, scan)?;
        }
    }
    table.finish(scan);
    Ok(first_line)
}

/// Returns the line, the offset and the separator of the first header.
fn find_header(text: &str) -> Result<(u64, usize, u8), ReadError> {
    for found in text::lines(text).take(TITLE_LINES_MAX) {
        let (line, start, content) = found?;
        let fits = |&separator: &u8| Row::parse(content, separator).is_some_and(|r| is_header(&r));
        if let Some(separator) = SEPARATORS.into_iter().find(fits) {
            return Ok((line, start, separator));
        }
    }
    Err(invalid(
        1,
        "no header with a time column; expected `timestamp_s,program,metric,value`, `Time` and one column per series, or the output of `sadf -d` or `iostat -x -t`",
    ))
}

fn is_header(row: &Row) -> bool {
    // A title such as `Date,2026-01-31` also contains the name of a time column.
    let is_date = |name: &str| {
        let day = name.split([' ', 'T']).next().unwrap_or(name);
        day.split(['-', '/', '.']).count() == 3 && !day.contains(char::is_alphabetic)
    };
    row.cells().any(|name| time_unit(name).is_some() && !name.ends_with(':'))
        && row.cells().filter(|name| !name.is_empty() && !is_date(name)).count() > 1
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

/// A column of values.
struct Column {
    index: usize,
    name: String,
    scale: f64,
    has_number: bool,
    /// The first cell that is not a number. It is an error only if the column also has numbers.
    first_text: Option<ReadError>,
}

/// The columns that name a row's series, and those that hold its values.
struct Layout {
    owners: Vec<usize>,
    metric: Option<usize>,
    columns: Vec<Column>,
}

struct Table {
    names: Row,
    /// The number of columns up to the last one with a name.
    width: usize,
    time: usize,
    /// The time of day, if `time` holds only the date.
    clock: Option<usize>,
    unit_ms: Option<f64>,
    is_sadf: bool,
    /// Known from the first row on.
    layout: Option<Layout>,
}

impl Table {
    fn new(names: Row) -> Result<Self, ReadError> {
        let refuse = |cause: &str| Err(invalid(names.line(), cause));
        let named: Vec<_> = (0..names.width()).filter(|&c| !names.cell(c).is_empty()).collect();
        if named.len() > SERIES_MAX + 1 {
            return refuse(&format!("more than {SERIES_MAX} series; split the file"));
        }
        let is_sadf = names.cell(0) == "# hostname";
        if is_sadf && names.cells().any(|name| name.ends_with("[...]")) {
            return refuse("several devices share a row; run `sadf -d` without -h");
        }
        let mut seen = BTreeSet::new();
        if let Some(&twice) = named.iter().find(|&&c| !seen.insert(names.cell(c).to_lowercase())) {
            return refuse(&format!(
                "column {} appears twice; rename one",
                quoted(names.cell(twice))
            ));
        }
        let find = |wanted: &str| named.iter().copied().find(|&c| keyword(names.cell(c)) == wanted);
        let times: Vec<_> =
            named.iter().filter_map(|&c| Some((c, time_unit(names.cell(c))?))).collect();
        let (time, clock, unit) = match (&times[..], find("date"), find("time")) {
            (&[(time, unit)], ..) => (time, None, unit),
            ([_, _], Some(date), Some(clock)) => (date, Some(clock), 0.0),
            _ => return refuse("more than one column could be the time; keep only one"),
        };
        if find("metric").is_some() && find("value").is_none() {
            return refuse("the header has `metric` but no `value` column");
        }
        let width = named.last().map_or(0, |c| c + 1);
        let unit_ms = (unit > 0.0).then_some(unit);
        Ok(Self { names, width, time, clock, unit_ms, is_sadf, layout: None })
    }

    /// Whether a row without a time holds totals, or no number at all, as a row of units does.
    fn is_annotation(&self, row: &Row) -> bool {
        let is_number =
            |cell: &str| cell.starts_with(|c: char| c.is_ascii_digit()) && cell != "1/s";
        let first = row.cells().find(|cell| !cell.is_empty()).unwrap_or_default();
        let is_summary = |cell: &str| SUMMARIES.contains(&&*keyword(cell));
        !row.cells().any(is_number) || is_summary(first) || is_summary(row.cell(self.time))
    }

    fn layout(&self, first: &Row) -> Layout {
        let names = &self.names;
        let named = (0..self.width).filter(|&c| !names.cell(c).is_empty());
        let named: Vec<_> = named.map(|c| (c, keyword(names.cell(c)))).collect();
        let find = |wanted: &str| named.iter().find(|(_, name)| name == wanted).map(|&(c, _)| c);
        let column = |index, name: &str, scale| Column {
            index,
            name: name.to_owned(),
            scale,
            has_number: false,
            first_text: None,
        };
        if self.is_sadf {
            let has_directions = names.cells().any(sysstat::is_read_requests);
            let columns = names.cells().enumerate().filter_map(|(index, name)| {
                sysstat::metric(name, has_directions)
                    .map(|(name, scale)| column(index, name, scale))
            });
            let owners = ["hostname", "dev"].into_iter().filter_map(find).collect();
            return Layout { owners, metric: None, columns: columns.collect() };
        }
        let metric = find("metric");
        let value = find("value");
        let mut owners: Vec<_> = OWNERS.into_iter().filter_map(find).collect();
        if owners.is_empty() {
            let is_label = |&c: &usize| {
                let word = first.cell(c).split(' ').next().unwrap_or_default();
                let digits = word.trim_end_matches(|c: char| c.is_alphabetic() || c == '%');
                !is_gap(word) && digits.replacen(',', ".", 1).parse::<f64>().is_err()
            };
            owners.extend(LABELS.into_iter().filter_map(find).filter(is_label));
        }
        let only = value.filter(|_| metric.is_some() || !owners.is_empty());
        let holds_values = |&c: &usize| match only {
            Some(value) => c == value,
            None => c != self.time && Some(c) != self.clock && !owners.contains(&c),
        };
        let columns = named.iter().map(|&(c, _)| c).filter(holds_values);
        let columns = columns.map(|c| column(c, names.cell(c), 1.0)).collect();
        Layout { owners, metric, columns }
    }

    fn row(&mut self, row: &Row, scan: &mut Scan) -> Result<(), ReadError> {
        let line = row.line();
        if self.is_sadf {
            scan.sysstat_line.get_or_insert(self.names.line());
            // Restarts and comments have no interval. CPU -1 is the mean of all processors.
            let is_one_processor = self.names.cell(3) == "CPU" && row.cell(3) != "-1";
            let mut names = self.names.cells().take(SADF_COLUMNS_MAX);
            let is_other_activity = names.all(|name| sysstat::metric(name, false).is_none());
            if matches!(row.cell(1), "-1" | "0") || is_one_processor || is_other_activity {
                return Ok(());
            }
        }
        let mut layout = self.layout.take().unwrap_or_else(|| self.layout(row));
        let keys = || layout.owners.iter().chain(&layout.metric).copied();
        // A short row may lack only trailing values, and a long row may add only empty cells.
        if keys().chain([self.time]).any(|key| key >= row.width())
            || row.cells().skip(self.width).any(|cell| !cell.is_empty())
        {
            let found = row.width();
            let wanted = self.width;
            let cause = format!("the row has {found} fields but the header has {wanted}");
            return Err(invalid(line, cause));
        }
        let ms = match self.clock.map(|clock| row.cell(clock)) {
            Some(clock) => {
                scan.times.parse(&format!("{} {clock}", row.cell(self.time)), None, line)
            }
            None => scan.times.parse(row.cell(self.time), self.unit_ms, line),
        }?;
        let unnamed = keys().find(|&key| row.cell(key).is_empty());
        let owner = layout.owners.iter().map(|&c| row.cell(c)).collect::<Vec<_>>().join("/");
        let metric = layout.metric.map(|c| row.cell(c));
        for column in layout.columns.iter_mut().take_while(|column| column.index < row.width()) {
            let cell = row.cell(column.index);
            if is_gap(cell) {
                continue;
            }
            let (value, unit) = match scan.numbers.parse(cell, line) {
                Ok(number) => number,
                Err(cause) => {
                    let error = || invalid(line, format!("value {} {cause}", quoted(cell)));
                    if column.has_number {
                        return Err(error());
                    }
                    column.first_text.get_or_insert_with(error);
                    continue;
                }
            };
            column.has_number = true;
            if let Some(error) = column.first_text.take() {
                return Err(error);
            } else if let Some(key) = unnamed {
                let cause = format!("column {} is empty", quoted(self.names.cell(key)));
                return Err(invalid(line, cause));
            }
            let sample = Sample { ms, value: value * column.scale, line: line as u32 };
            scan.push((&owner, metric.unwrap_or(&column.name)), sample, unit)?;
        }
        self.layout = Some(layout);
        Ok(())
    }

    fn finish(self, scan: &mut Scan) {
        for column in self.layout.into_iter().flat_map(|layout| layout.columns) {
            let Some(error) = column.first_text else { continue };
            scan.first_text.get_or_insert(error);
            if scan.notes.len() < NOTES_MAX {
                let name = quoted(&column.name);
                scan.notes.insert(format!("Skipped column {name}, which holds no numbers."));
            }
        }
    }
}
