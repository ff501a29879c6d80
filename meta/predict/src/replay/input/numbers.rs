//! Parses values, with their decimal marks, thousands separators and units.

use std::collections::BTreeSet;

use super::{ReadError, invalid};
use crate::replay::text::quoted;

const NOT_A_NUMBER: &str = "is not a number";
const MARKS: [char; 2] = ['.', ','];
/// Thousands separators that cannot be decimal marks.
const SPACERS: [char; 5] = [' ', '\u{a0}', '\u{202f}', '\'', '’'];

/// Whether a cell stands for a missing sample.
pub(super) fn is_gap(cell: &str) -> bool {
    const GAPS: [&str; 10] =
        ["", "-", "nan", "null", "none", "na", "n/a", "#n/a", "undefined", "no data"];
    GAPS.iter().any(|gap| cell.eq_ignore_ascii_case(gap))
}

/// Parses values, and checks that the whole file uses one decimal mark.
pub(super) struct Numbers {
    /// The decimal mark, once an option or a value has shown it beyond doubt.
    mark: Option<char>,
    is_given: bool,
    /// Whether a value has used the other mark to group thousands beyond doubt.
    has_groups: bool,
    /// The first values of the forms `1.234` and `1,234`, whose mark was assumed to be decimal.
    doubtful: [Option<(u64, String)>; 2],
}

impl Numbers {
    pub(super) fn new(decimal_comma: Option<bool>) -> Self {
        let mark = decimal_comma.map(|comma| MARKS[usize::from(comma)]);
        Self { mark, is_given: mark.is_some(), has_groups: false, doubtful: [None, None] }
    }

    /// Returns a value and its unit without a prefix. An error completes a sentence about the cell.
    pub(super) fn parse<'a>(
        &mut self,
        cell: &'a str,
        line: u64,
    ) -> Result<(f64, &'a str), &'static str> {
        let (digits, suffix) = split(cell);
        if !digits.contains(|c: char| c.is_ascii_digit()) {
            return Err(NOT_A_NUMBER);
        }
        let (scale, unit) = unit(suffix).ok_or(NOT_A_NUMBER)?;
        Ok((self.number(digits, line)? * scale, unit))
    }

    fn number(&mut self, digits: &str, line: u64) -> Result<f64, &'static str> {
        let Some(last) = digits.rfind(MARKS) else {
            return ungrouped(digits)?.parse().map_err(|_| NOT_A_NUMBER);
        };
        let whole = &digits[..last];
        let fraction = &digits[last + 1..];
        let is_comma = digits[last..].starts_with(',');
        let mark = MARKS[usize::from(is_comma)];
        let other = MARKS[usize::from(!is_comma)];
        let is_doubtful = (1..=3).contains(&whole.len())
            && !whole.starts_with('0')
            && fraction.len() == 3
            && whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
        let is_grouping =
            whole.contains(mark) || is_doubtful && self.is_given && self.mark == Some(other);
        let text = if is_grouping {
            ungrouped(digits)?
        } else {
            format!("{}.{fraction}", ungrouped(whole)?)
        };
        let value = text.parse().map_err(|_| NOT_A_NUMBER)?;
        let decimal = if is_grouping { other } else { mark };
        if is_doubtful && !self.is_given {
            self.doubtful[usize::from(is_comma)].get_or_insert_with(|| (line, quoted(digits)));
        } else if *self.mark.get_or_insert(decimal) != decimal {
            return Err("uses another decimal mark than the rest of the file");
        }
        self.has_groups |= whole.contains(MARKS);
        Ok(value)
    }

    /// If some marks that were read as decimal group thousands, returns whether the decimal mark is a comma.
    pub(super) fn settle(&self, notes: &mut BTreeSet<String>) -> Result<Option<bool>, ReadError> {
        let is_comma = self.mark == Some(',');
        if let (None, Some((_, cell))) = (self.mark, &self.doubtful[0]) {
            notes.insert(format!(
                "Read the point in {cell} as a decimal mark; if it groups thousands, use --decimal-mark comma."
            ));
        }
        match &self.doubtful[usize::from(!is_comma)] {
            None => Ok(None),
            Some(_) if self.has_groups => Ok(Some(is_comma)),
            Some((line, cell)) => Err(invalid(
                *line,
                format!(
                    "value {cell} is ambiguous; use --decimal-mark point or --decimal-mark comma"
                ),
            )),
        }
    }
}

/// Splits a cell into its number and the text after it.
fn split(cell: &str) -> (&str, &str) {
    let is_digit_at = |at: usize| cell.as_bytes().get(at).is_some_and(u8::is_ascii_digit);
    let mut previous = 'e';
    for (at, c) in cell.char_indices() {
        let next = at + c.len_utf8();
        let belongs = match c {
            '0'..='9' | '.' | ',' => true,
            '+' | '-' => matches!(previous, 'e' | 'E'),
            'e' | 'E' => is_digit_at(next) || cell[next..].starts_with(['+', '-']),
            _ => SPACERS.contains(&c) && is_digit_at(next),
        };
        if !belongs {
            return cell.split_at(at);
        }
        previous = c;
    }
    (cell, "")
}

/// Removes the separators from a whole number, whose groups must have three digits.
fn ungrouped(digits: &str) -> Result<String, &'static str> {
    let groups = || digits.split(|c| MARKS.contains(&c) || SPACERS.contains(&c));
    if groups().skip(1).any(|group| group.len() != 3) {
        return Err(NOT_A_NUMBER);
    }
    Ok(groups().collect())
}

/// Returns the factor of a suffix such as `K io/s` or ` MiB/s`, and the unit that remains.
fn unit(suffix: &str) -> Option<(f64, &str)> {
    if suffix.is_empty() {
        return Some((1.0, ""));
    }
    let is_text = |c: char| c.is_alphabetic() || c.is_whitespace() || "%/".contains(c);
    if !suffix.chars().all(is_text) {
        return None;
    }
    let trimmed = suffix.trim_start();
    let (first, rest) = trimmed.split_once(char::is_whitespace).unwrap_or((trimmed, ""));
    // Grafana writes billions as `1.2B io/s`, and bytes as `12 B`.
    let (count, unit) = match first {
        "k" | "K" => (1e3, rest),
        "M" | "Mil" => (1e6, rest),
        "B" if !rest.is_empty() => (1e9, rest),
        "G" | "Bil" => (1e9, rest),
        "T" | "Tri" => (1e12, rest),
        _ => (1.0, trimmed),
    };
    let (unit, seconds) = match unit.trim_start().rsplit_once('/') {
        Some((unit, "s" | "sec")) => (unit, 1.0),
        Some((unit, "m" | "min")) => (unit, 60.0),
        Some((unit, "h")) => (unit, 3600.0),
        _ => (unit.trim_start(), 1.0),
    };
    let (scale, unit) = base_unit(unit);
    Some((count * scale / seconds, unit))
}

/// Converts sizes to bytes and durations to seconds. Any other unit is left as it is.
fn base_unit(unit: &str) -> (f64, &str) {
    let seconds = match unit {
        "ns" => Some(1e-9),
        "µs" | "μs" | "us" => Some(1e-6),
        "ms" => Some(1e-3),
        "min" | "mins" => Some(60.0),
        "hour" | "hours" => Some(3600.0),
        _ => None,
    };
    if let Some(seconds) = seconds {
        return (seconds, "s");
    }
    let power = (1..)
        .zip("KMGTP".chars())
        .find(|(_, prefix)| unit.starts_with(*prefix) || *prefix == 'K' && unit.starts_with('k'));
    let (scale, base) = match power {
        Some((power, _)) if unit[1..].starts_with("iB") || unit[1..].starts_with("ib") => {
            (1024_f64.powi(power), &unit[2..])
        }
        Some((power, _)) => (1000_f64.powi(power), &unit[1..]),
        None => (1.0, unit),
    };
    match base {
        "B" | "Bs" | "Bps" | "bytes" => (scale, "B"),
        "b" | "bps" | "bit" | "bits" => (scale / 8.0, "B"),
        "p" | "Hz" | "ops" | "iops" | "IOPS" => (scale, base),
        _ => (1.0, unit),
    }
}
