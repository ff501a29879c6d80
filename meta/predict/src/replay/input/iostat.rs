//! Parses the output of `iostat -t`: a banner, and then a time and tables for each report.

use std::collections::BTreeMap;

use super::{ReadError, TITLE_LINES_MAX, invalid, scan::Scan, sysstat};
use crate::replay::{
    grid::Sample,
    text::{self, quoted},
};

/// The header of a table of devices.
struct Table {
    width: usize,
    /// The first column, or with `--pretty` the last.
    device: usize,
    metrics: Vec<(usize, &'static str, f64)>,
}

impl Table {
    fn parse(words: &[&str]) -> Option<Self> {
        let is_device = |&column: &usize| matches!(words[column], "Device" | "Device:");
        let device = [0, words.len() - 1].into_iter().find(is_device)?;
        let has_directions = words.iter().copied().any(sysstat::is_read_requests);
        let metrics = words.iter().enumerate().filter_map(|(column, word)| {
            sysstat::metric(word, has_directions).map(|(name, scale)| (column, name, scale))
        });
        Some(Self { width: words.len(), device, metrics: metrics.collect() })
    }
}

pub(super) fn is_recognised(text: &str) -> bool {
    text::lines(text).map_while(Result::ok).take(TITLE_LINES_MAX).any(|(_, _, content)| {
        let words: Vec<_> = content.split_whitespace().collect();
        Table::parse(&words).is_some_and(|table| !table.metrics.is_empty())
    })
}

/// One run of `iostat`. A file may hold several.
#[derive(Default)]
struct Run {
    /// The host and a slash.
    prefix: String,
    /// The time of the current report.
    ms: Option<i64>,
    /// Whether the current report is the first after a banner, which holds the means since boot.
    is_since_boot: bool,
    /// The time of the last sample of each device and metric.
    seen: BTreeMap<(String, &'static str), i64>,
}

impl Run {
    /// Ends the current report. With `-z`, a device that is missing from it was idle.
    fn end_report(&mut self, line: u64, scan: &mut Scan) -> Result<(), ReadError> {
        let Some(ms) = self.ms.take() else { return Ok(()) };
        self.is_since_boot = false;
        for ((device, metric), _) in self.seen.iter().filter(|(_, last)| **last != ms) {
            scan.push((device, metric), Sample { ms, value: 0.0, line: line as u32 }, "")?;
        }
        Ok(())
    }

    fn row(
        &mut self,
        table: &Table,
        words: &[&str],
        line: u64,
        scan: &mut Scan,
    ) -> Result<(), ReadError> {
        let ms = self.ms.ok_or_else(|| invalid(line, "the report has no time; run `iostat -t`"))?;
        if words.len() != table.width {
            let found = words.len();
            let wanted = table.width;
            let cause = format!("the row has {found} fields but the header has {wanted}");
            return Err(invalid(line, cause));
        } else if self.is_since_boot {
            return Ok(());
        }
        let device = format!("{}{}", self.prefix, words[table.device]);
        for &(column, metric, scale) in &table.metrics {
            let value = value(words[column], scale).ok_or_else(|| {
                invalid(line, format!("value {} is not a number", quoted(words[column])))
            })?;
            scan.push((&device, metric), Sample { ms, value, line: line as u32 }, "")?;
            self.seen.insert((device.clone(), metric), ms);
        }
        Ok(())
    }
}

/// With `--human`, a size has a binary prefix in place of its column's unit.
fn value(word: &str, scale: f64) -> Option<f64> {
    let power = (0..).zip("BkMGTP".chars()).find(|(_, prefix)| word.ends_with(*prefix));
    let (digits, scale) = match power {
        Some((power, _)) => (&word[..word.len() - 1], 1024_f64.powi(power)),
        None => (word, scale),
    };
    Some(digits.replacen(',', ".", 1).parse::<f64>().ok()? * scale)
}

/// Returns the line of the first header.
pub(super) fn parse(text: &str, scan: &mut Scan) -> Result<u64, ReadError> {
    // A run that was killed may end in the middle of a line.
    let text = text.rsplit_once('\n').map_or(text, |(complete, _)| complete);
    let mut run = Run::default();
    let mut table = None;
    let mut previous = 0;
    for found in text::lines(text) {
        let (line, _, content) = found?;
        if std::mem::replace(&mut previous, line) + 1 < line {
            table = None;
        }
        let words: Vec<_> = content.split_whitespace().collect();
        if let ["Linux", _, host, ..] = words[..] {
            let prefix = format!("{}/", host.trim_matches(['(', ')']));
            run = Run { prefix, is_since_boot: true, ..Run::default() };
            table = None;
        } else if let Some(header) = Table::parse(&words) {
            scan.sysstat_line.get_or_insert(line);
            table = Some(header);
        } else if content.starts_with(|c: char| c.is_ascii_digit())
            && (table.is_none() && content.contains(':') || words.len() == 1)
        {
            run.end_report(line, scan)?;
            run.ms = Some(scan.times.parse(content, None, line)?);
            table = None;
            if run.is_since_boot {
                let note = "Skipped the first report, which holds the means since boot.";
                scan.notes.insert(note.to_owned());
            }
        } else if let Some(table) = &table {
            run.row(table, &words, line, scan)?;
        }
    }
    Ok(scan.sysstat_line.unwrap_or(1))
}
