//! Parses the times and numbers of a CSV file. An error is a cause for the user to read.

use jiff::{Timestamp, civil::DateTime, tz::Offset};

use crate::RATE_MAX;

/// Quotes a cell for a message, shortened and with control characters escaped.
pub(super) fn quoted(cell: &str) -> String {
    format!("{:?}", cell.chars().take(40).collect::<String>())
}

/// Returns milliseconds since the epoch. A date without a zone is UTC. A number is in units of
/// `unit_ms`, or else in the unit that its magnitude suggests.
pub(super) fn time(cell: &str, unit_ms: Option<f64>) -> Result<i64, String> {
    if let Ok(number) = cell.parse::<f64>() {
        let unit_ms = unit_ms.unwrap_or(match number.abs() {
            ..1e11 => 1e3,
            ..1e14 => 1.0,
            ..1e17 => 1e-3,
            _ => 1e-6,
        });
        let ms = (number * unit_ms).round();
        return if ms.abs() < 1e15 {
            Ok(ms as i64)
        } else {
            Err(format!("time {} is out of range", quoted(cell)))
        };
    }
    let text = cell.trim_end_matches(" UTC").replacen('/', "-", 2);
    let zoned = text.parse::<Timestamp>();
    let time = zoned.or_else(|_| Offset::UTC.to_timestamp(text.parse::<DateTime>()?));
    time.map(Timestamp::as_millisecond).map_err(|_| {
        format!(
            "time {} is invalid or ambiguous; use RFC 3339 (2026-01-31T12:00:00Z) or an epoch time",
            quoted(cell)
        )
    })
}

/// Parses values, and checks that the whole file uses one decimal mark.
#[derive(Default)]
pub(super) struct Numbers {
    /// The decimal mark, once a value has shown it beyond doubt.
    mark: Option<char>,
    /// The first values of the forms `1.234` and `1,234`, where the mark could group thousands.
    doubtful: [Option<(u64, String)>; 2],
}

impl Numbers {
    /// Returns `None` for a gap.
    pub(super) fn parse(&mut self, cell: &str, line: u64) -> Result<Option<f32>, String> {
        const GAPS: [&str; 9] = ["", "-", "nan", "null", "none", "na", "n/a", "#n/a", "undefined"];
        if GAPS.iter().any(|gap| cell.eq_ignore_ascii_case(gap)) {
            return Ok(None);
        }
        let Ok(value) = cell.replacen(',', ".", 1).parse::<f32>() else {
            return Err(format!(
                "value {} is not a number; export raw values without units or thousands separators",
                quoted(cell)
            ));
        };
        if !(0.0..=RATE_MAX).contains(&value) {
            return Err(format!("value {} is outside 0 to {RATE_MAX:e}", quoted(cell)));
        }
        if let Some((whole, fraction)) = cell.split_once(['.', ',']) {
            let mark = if cell.contains(',') { ',' } else { '.' };
            if (1..=3).contains(&whole.len()) && !whole.starts_with('0') && fraction.len() == 3 {
                self.doubtful[usize::from(mark == ',')].get_or_insert_with(|| (line, quoted(cell)));
            } else if *self.mark.get_or_insert(mark) != mark {
                return Err(format!(
                    "value {} uses another decimal mark than earlier rows",
                    quoted(cell)
                ));
            }
        }
        Ok(Some(value))
    }

    /// Returns the line and cause if a mark that was read as decimal may group thousands.
    pub(super) fn ambiguity(&self) -> Option<(u64, String)> {
        let (line, cell) = self.doubtful[usize::from(self.mark != Some(','))].as_ref()?;
        let cause =
            format!("value {cell} is ambiguous; use a decimal point and no thousands separators");
        Some((*line, cause))
    }
}
